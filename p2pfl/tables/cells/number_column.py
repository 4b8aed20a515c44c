"""Parses a column of texts as numbers, and settles what single cells leave ambiguous.

The options, the terms and the other cells decide the decimal mark, percent signs, currencies, yes and no, and dates, in
this order. If nothing decides, the result has a `Doubt`, and its cells must not be used.
"""

import math
from dataclasses import replace
from typing import Any

import numpy as np
from numpy.typing import NDArray

from p2pfl.tables.cells.dates import read_dates
from p2pfl.tables.cells.decimal_marks import NO_MARK, decimal_marks, doubt_about_mark
from p2pfl.tables.cells.numerals import ANSWERS, NO, YES, Numerals, read_numerals
from p2pfl.tables.cells.parsed_column import FileHints, Flags, Numbers, ParsedColumn, decided_by_others
from p2pfl.tables.cells.units import Doubt, Span, doubt_about_dates, doubt_about_percent, notation_by_range
from p2pfl.tables.notes import Note
from p2pfl.tables.read_options import ColumnOptions

DATES_NOTE = Note("dates", "dates are read as years, 2024-07-02 as 2024.5")
PERCENT_NOTES = {
    "fraction": Note("percent", "12% is read as 0.12"),
    "percent": Note("percent", "12% is read as 12, as the charter counts in percent"),
}
"""By notation."""
YES_NO_NOTE = Note("spelling", "yes is read as 1, and no as 0")


def read_numbers(name: str, texts: Any, file: FileHints, span: Span | None, options: ColumnOptions) -> Numbers:
    """Read the distinct texts of a column as numbers.

    Args:
        name: of the column.
        texts: an Arrow array of strings without nulls or surrounding spaces.
        file: what else is known of the file.
        span: the charter's range of the column, if there is one.
        options: the member's reading options for the column, and the charter's notation.
    """
    numerals = read_numerals(texts)
    column = ParsedColumn(name, numerals, file, span, options)
    marks, decimal_notes = decimal_marks(column)
    values = np.where(marks == ",", numerals.values[","], numerals.values["."])
    numbers = Numbers(values, (*currency_notes(numerals), *decimal_notes))

    lacks_mark = numerals.is_ambiguous & (marks == NO_MARK)
    has_percent = numerals.has_percent
    is_mostly_text = np.isnan(values).mean() > 0.5
    if is_mostly_text and span is None:  # A column of names, of which a few look like numbers, raises no doubts.
        lacks_mark = np.zeros(len(values), np.bool_)
        has_percent = np.zeros(len(values), np.bool_)

    # A result has at most one doubt, so the first one ends the reading.
    numbers = _with_percentages(column, numbers, has_percent, lacks_mark)
    if numbers.doubt is not None:
        return numbers  # The notes still hold for the cells that are not in doubt.
    if len(numerals.currencies) > 1:
        # No notes: the whole column is at fault, and they would say that its first currency is simply left out.
        return Numbers(numbers.values, doubt=_doubt_about_currencies(numerals, lacks_mark))
    if lacks_mark.any():
        doubt = doubt_about_mark(name, lacks_mark, is_for_scoring=file.is_for_scoring)
        # In scoring, the other rows still get predictions, so the notes on them stay. For training, the member is
        # asked to name the mark, and the column is then read anew.
        notes = numbers.notes if file.is_for_scoring else ()
        return Numbers(numbers.values, notes, doubt)
    if _may_be_flag(numbers.values, span):
        flags = _yes_or_no(numerals.bare.to_pylist())
        if not np.isnan(flags).all():
            # The column's only numbers are 0 and 1, so the note on yes and no replaces the notes on numbers.
            return Numbers(np.fmax(numbers.values, flags), (YES_NO_NOTE,))  # `fmax` takes the one that is not nan.
    has_notation = options.notation is not None or numbers.notation is not None
    if options.notation == "date" or (is_mostly_text and not has_notation):
        return _with_dates(column, numbers)
    return numbers


# Percent signs


def _with_percentages(column: ParsedColumn, numbers: Numbers, has_percent: Flags, lacks_mark: Flags) -> Numbers:
    """Return the numbers with "12%" as 12 or as 0.12, or with a doubt about that. So far it is read as 12.

    The array of values is changed in place. `lacks_mark` says which texts have no decided decimal mark.
    """
    values = numbers.values
    if column.options.notation in {"plain", "date"}:  # Such a column allows no percent signs.
        values[has_percent] = np.nan
        return numbers
    is_percentage = has_percent & ~np.isnan(values)
    if not is_percentage.any():
        return numbers
    span = column.span_without_unit
    if span and (doubt := doubt_about_percent(column.name, is_percentage, span)):
        return replace(numbers, doubt=replace(doubt, cells=is_percentage | lacks_mark))

    notation = column.options.notation or notation_by_range(column.span)
    if notation == "fraction":
        values[is_percentage] /= 100
    numbers = Numbers(values, (*numbers.notes, PERCENT_NOTES[notation]), notation=notation)
    lacks_sign = ~is_percentage & ~np.isnan(values) & (values != 0)
    if not lacks_sign.any() or lacks_mark.any():  # A doubt about the decimal mark comes before one about signs.
        return numbers

    # Some numbers have a sign and others have none. Usually those without one are in doubt. But if a model counts in
    # percent they are right as they are, and a few stray signs should cost only their own rows a prediction.
    counts_in_percent = column.file.is_for_scoring and notation == "percent"
    if counts_in_percent and is_percentage.sum() < lacks_sign.sum():
        doubt = Doubt(is_percentage, "a number with a percent sign, and others have none", "write all alike")
    else:
        doubt = Doubt(lacks_sign, "a number without a percent sign, and others have one", "write all alike")
    return replace(numbers, doubt=doubt)


# Currencies


def currency_notes(numerals: Numerals) -> list[Note]:
    """Return how signs of a currency were read."""
    notes = []
    if numerals.is_dash.any():
        notes.append(Note("currency", "a dash with a currency sign is read as 0"))
    if numerals.currencies:
        notes.append(Note("currency", f"the currency sign {numerals.currencies[0]} is left out"))
    return notes


def _doubt_about_currencies(numerals: Numerals, lacks_mark: Flags) -> Doubt:
    problem = f"amounts are in {' and '.join(numerals.currencies)}"
    cells = (numerals.currency != "") | lacks_mark
    return Doubt(cells, problem, "convert them to one currency", is_of_column=True)


# Yes and no


def _may_be_flag(values: NDArray[np.float64], span: Span | None) -> bool:
    """Return whether the range holds 0 and 1, and the column has no other number. Then yes and no stand for them."""
    if span is None:
        return False
    low, high = span
    return low <= 0 and high >= 1 and bool((np.isnan(values) | np.isin(values, (0, 1))).all())


def _yes_or_no(texts: list[str]) -> NDArray[np.float64]:
    """Return 1 for yes, 0 for no, and nan for other texts."""
    words = [text.lower() for text in texts]
    # A single Latin letter counts only if all texts are answers: beside M, an F means female and not false.
    # Lengths are counted in bytes, so that an answer of one Chinese character always counts.
    has_only_answers = ANSWERS.issuperset(words)
    answers = [word for word in YES | NO if has_only_answers or len(word.encode()) > 1]
    value_of = {word: float(word in YES) for word in answers}
    return np.array([value_of.get(word, math.nan) for word in words], np.float64)


# Dates


def _with_dates(column: ParsedColumn, numbers: Numbers) -> Numbers:
    """Return the numbers with dates read as years, if this is a column of dates; else return them unchanged."""
    options = column.options
    dates = _dates(column.numerals.written.to_pylist(), options.dates, is_for_scoring=column.file.is_for_scoring)
    is_date = ~np.isnan(dates.values)
    # Unless the notation says that they are dates, they must outnumber the plain numbers.
    are_dates = is_date.any() if options.notation else is_date.sum() > (~np.isnan(numbers.values)).sum()
    if dates.doubt is None and not are_dates:
        return numbers
    span = column.span_without_unit
    doubt_about_unit = doubt_about_dates(column.name, is_date, span) if span else None
    values = np.where(is_date, dates.values, numbers.values)
    return replace(dates, values=values, doubt=doubt_about_unit or dates.doubt)


def _dates(texts: list[str], order: str | None, *, is_for_scoring: bool) -> Numbers:
    """Read texts as dates. A text like 31/01/2024 proves that days come first; else the member's `order` decides."""
    dates = read_dates(texts)
    notes = [DATES_NOTE]
    is_one_order_proven = dates.proves_day_first.any() != dates.proves_month_first.any()
    if is_one_order_proven:
        proven = "day-first" if dates.proves_day_first.any() else "month-first"
        is_ambiguous = dates.needs_order & ~dates.proves_day_first & ~dates.proves_month_first
        if is_for_scoring and proven != order and is_ambiguous.any():
            notes.append(Note("dates", decided_by_others(f"01/02/2024 is {proven}", f"dates={proven}")))
        order = proven
    doubt = None
    if order is None and dates.needs_order.any():
        advice = 'set reading.dates = "day-first" or "month-first" under [data] in peer.toml'
        doubt = Doubt(dates.needs_order, "a date like 01/02/2024", advice, "dates")
    is_month_first = order == "month-first" or (order is None and dates.proves_month_first.any())
    return Numbers(dates.month_first if is_month_first else dates.day_first, tuple(notes), doubt, "date")
