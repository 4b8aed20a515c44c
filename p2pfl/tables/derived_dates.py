"""Warns of derived columns that compute with dates. R counts dates in days, and stored expressions count in years."""

from collections.abc import Collection, Iterable, Mapping

from p2pfl.tables.cells.numbers import DATES_NOTE
from p2pfl.tables.expressions import Call, Constant, Expression, Reference, declarations_for
from p2pfl.tables.notes import Note

_PER_YEAR = (1, 12, 52, 365)
"""Years, months, weeks and days. Whoever multiplies by about one of these knows the unit."""
_CONVERSIONS = ("as.numeric", "as.integer")


def date_warnings(wanted: Collection[str], derive: Mapping[str, str], notes: Iterable[Note]) -> list[Note]:
    """Return a warning for each derived column that R would compute in days. `notes` are those on its sources."""
    dates = {note.column for note in notes if note.column and note.text == DATES_NOTE.text}
    if not dates:
        return []
    warnings = []
    for name, expression in declarations_for(wanted, derive).items():
        if _counts_time(expression, dates):
            advice = "for days write round((end - start) * 365.25), and for years (end - start) * 1"
            warnings.append(Note("suspect", f"computes with dates in years, where R has days; {advice}", name))
        if _is_date(expression, dates):
            dates.add(name)
    return warnings


def _is_date(expression: Expression, dates: Collection[str]) -> bool:
    if not isinstance(expression, Call):
        return isinstance(expression, Reference) and expression.name in dates
    keeps_dates = expression.function in ("ifelse", "coalesce", "pmin", "pmax", *_CONVERSIONS)
    return keeps_dates and any(_is_date(each, dates) for each in expression.arguments)


def _counts_time(expression: Expression, dates: Collection[str]) -> bool:
    """Return whether an expression has a span of time or a date as a number, without a factor that names its unit."""
    if not isinstance(expression, Call):
        return False
    function, arguments = expression.function, expression.arguments
    if function == "*" and any(map(_is_per_year, arguments)):
        # The factor of (end - start <= 30) * 1 is not that of the span.
        return any(_counts_time(each, dates) for each in arguments if not _is_span(each))
    if function in ("+", *_CONVERSIONS) and any(_is_date(each, dates) for each in arguments):
        return True
    if function == "-" and _is_date(arguments[0], dates):  # 2026 - born can only mean years.
        return True
    return any(_counts_time(each, dates) for each in arguments)


def _is_span(expression: Expression) -> bool:
    if not isinstance(expression, Call):
        return False
    return expression.function == "-" or (
        expression.function in ("abs", "as.numeric") and _is_span(expression.arguments[0])
    )


def _is_per_year(factor: Expression) -> bool:
    return isinstance(factor, Constant) and isinstance(factor.value, float) and factor.value // 1 in _PER_YEAR
