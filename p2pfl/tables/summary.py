"""Describes a member's table to the others, so that all can agree on columns before anybody joins.

A summary leaves the member. Each range, value, size and share in it comes from at least `MIN_COUNT` rows. Of fewer
rows it only tells that there are some, and never what they hold.
"""

import math
import re
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Annotated, Literal

import numpy as np
from numpy.typing import NDArray
from pydantic import Field

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.settings import Settings
from p2pfl.core.table_terms import LONGEST_TEXT, MAX_COLUMNS, MAX_VALUES, Codes, Notation
from p2pfl.tables.columns import Columns, NoText, NumberColumn, TextColumn, read_columns
from p2pfl.tables.faults import UnclearReading, listed
from p2pfl.tables.header import looks_like_data
from p2pfl.tables.identifiers import are_persons, is_key, names_codes
from p2pfl.tables.limits import advice_on_limits, are_limits
from p2pfl.tables.matching import folded, plain_text
from p2pfl.tables.missing import ALL_MISSING, MARKS
from p2pfl.tables.notes import Note, NoteKind
from p2pfl.tables.numerals import ANSWERS, is_number
from p2pfl.tables.read_options import NO_OPTIONS, ColumnOptions, ReadOptions, setting
from p2pfl.tables.special_codes import code_warning

MIN_COUNT = 10
"""What fewer rows hold could identify somebody. The limit is a guess, as customary in statistics."""
MANY_VALUES, MAX_PROPOSED = 50, 300
"""A draft takes a category with more values than the first only if nearly all rows have common ones, and none with more
than the second. Guesses: other columns hold names, places or keys."""
MIN_COMMON, MIN_COMMON_OF_MANY = 0.5, 0.8
"""The share of rows whose values are common: of a column with more than `MAX_CLASSES` values, and with many."""
MAX_CLASSES = 20
"""A target with more distinct numbers is a number, not a class. A guess."""
MAX_FOREIGN = 0.1
"""The share of cells in a column of numbers that may hold something else. A guess at typing errors."""
_LIKE_NUMBER = re.compile(r"[-+<>]? ?\d[\d.,]* ?[^\d\s.,]{1,8}|\d{1,2}[-/.](?:\d{1,2}|[^\W\d]{3})[-/.]\d\d")
"""A number with a unit, or a date without its century."""
_WORDS = frozenset({"None", "none", "NONE", "nil", "Nil", "NIL", "无"})
"""Marks of missing values that are values where a category has them often: no pain."""
_MAYBE_VALUES = MARKS | {"None", "NA"}
"""Marks of missing values that a category may mean as values, such as North America."""
HEAD = 100
"""The first rows and columns, which show whether a file has a header."""
_DAYS = (36_526, 49_310)
"""The years 2000 to 2034, as spreadsheets count days."""
LARGEST = 1e27
"""Larger numbers are errors. A range around them would not fit a charter."""

_Share = Annotated[float, Field(ge=0, le=1)]
_Number = Annotated[float, Field(ge=-1e30, le=1e30, allow_inf_nan=False)]
_Text = Annotated[str, Field(min_length=1, max_length=LONGEST_TEXT)]


class ColumnSummary(Settings):
    """What the other members learn about a column.

    Attributes:
        kind: `number`, `category`, or `unused` for a column that cannot be an input.
        why: why it cannot, as a sentence without its subject.
        missing: the share of empty cells, rounded up to hundredths; fewer than `MIN_COUNT` cells count as that many.
        low: the lower end of a wide range around the numbers.
        high: its upper end.
        beyond: whether a few numbers are outside that range.
        size: how large the numbers typically are: the median of those that are not 0, without signs, to one digit.
        values: the values of a category, or of a number that has only a few.
        rare: whether there are more values, in fewer than `MIN_COUNT` rows each.
        notation: what the numbers mean, if they are dates or percent, or if the member said so.
        codes: the cells that the member declared to be missing values.
        exact: the values that the member declared to be values as they are written.
    """

    kind: Literal["number", "category", "unused"]
    why: _Text | None = None
    missing: _Share = 0.0
    low: _Number | None = None
    high: _Number | None = None
    beyond: bool = False
    size: _Number | None = None
    values: Annotated[tuple[_Text, ...], Field(max_length=MAX_VALUES, strict=False)] = ()
    rare: bool = False
    notation: Notation | None = None
    codes: Codes = ()
    exact: Codes = ()


class TableSummary(Settings):
    """What the other members learn about a table: its columns by name."""

    summary: Literal[1]
    columns: Annotated[dict[_Text, ColumnSummary], Field(min_length=1, max_length=MAX_COLUMNS)]


@dataclass(frozen=True)
class Described:
    """A summary; and what only the owner of the table should see: how it was read and what is odd, one line each."""

    summary: TableSummary
    notes: tuple[Note, ...] = ()


def describe_table(
    path: Path,
    target: str | None = None,
    options: ReadOptions = NO_OPTIONS,
    names: Sequence[str] | None = None,
    *,
    stays_here: bool = False,
) -> Described:
    """Summarize the columns of a file, or those in `names`.

    Of a target with two classes, both are told even if one is rare. With `stays_here`, as for a rehearsal, all are.

    Raises:
        InvalidConfig: the file cannot be read, has no rows, or leaves a choice of how to read it.
    """
    columns = read_columns(path, names, options).named_as(names or ([target] if target else []))
    if columns.ragged:
        row = columns.ragged[0]
        raise InvalidConfig(
            f"{path}: row {row} has more or fewer cells than the header; correct it, quote its cells, "
            f"or set reading.skip = [{row}]"
        )
    if not len(columns):
        raise InvalidConfig(f"{path}: has no rows below the header")
    if options.header is None and names is None and _lacks_header(columns):
        what = "its first row looks like data, and not like the names of columns"
        raise InvalidConfig(f"{path}: {what}; add a header, or set reading.header to the number of its line")
    in_file = set(map(folded, columns.names))
    if unknown := [name for name in options.columns if folded(name) not in in_file and names is None]:
        raise InvalidConfig(f"{path}: reading.columns names {unknown[0]!r}, and there is no such column; correct it")
    notes = [note.after(path.name) for note in columns.notes]
    summaries: dict[str, ColumnSummary] = {}
    for name in names or ():
        if name not in columns.names:
            raise InvalidConfig(f"{path}: there is no column {name!r}; the columns are {', '.join(columns.names[:20])}")
    for name in dict.fromkeys(names or columns.names):
        shown = name if name.isprintable() else ascii(name)
        if not 0 < len(name) <= LONGEST_TEXT or not name.isprintable():
            shown = shown or f"column {columns.names.index(name) + 1}"
            notes.append(Note("column_left_out", "left out: its name is empty, too long or cannot be printed", shown))
            continue
        try:
            column, column_notes = _column(columns, name, is_target=name == target, stays_here=stays_here)
        except UnclearReading as error:
            advice = f"{error.advice}; then add --config FOLDER, or use --read"
            raise InvalidConfig(f"{path}: column {name!r}: {error.problem}", advice=advice) from error
        except NoText as error:
            column, column_notes = _unused(f"cannot be read: {error.holds}; {error.advice}"), []
        declared = options.of(name)
        summaries[name] = column if column.kind == "unused" else column.model_copy(update={"codes": declared.missing})
        notes += [note.about(shown) for note in column_notes]
    if not 0 < len(summaries) <= MAX_COLUMNS:
        raise InvalidConfig(f"{path}: has {len(summaries):,} columns with a name; a table needs 1 to {MAX_COLUMNS:,}")
    return Described(TableSummary(summary=1, columns=summaries), tuple(notes))


def _lacks_header(columns: Columns) -> bool:
    """Return whether the names of the columns are somebody's values, which must not leave in a summary."""
    names = [name for name in columns.names if name]
    is_numbered = names[:3] in (["0", "1", "2"], ["1", "2", "3"]) and names[-1] == str(int(names[0]) + len(names) - 1)
    if is_numbered:  # as by pandas
        return False
    below = {name: columns.head(name, HEAD) for name in names[:HEAD]}
    recurring = sum(name in cells for name, cells in below.items())
    return any(looks_like_data(name, cells) for name, cells in below.items()) or 2 * recurring >= max(3, len(below))


def _declared_kind(declared: ColumnOptions) -> str | None:
    """Return the kind that the member has named, or that follows from its other answers."""
    if declared.kind is not None:
        return declared.kind
    if declared.notation is not None or declared.limits is not None:
        return "number"
    return "category" if declared.values else None


def _advice(remark: str, name: str, key: str, value: str, kind: NoteKind = "suspect") -> Note:
    """Return a note that ends with how to have a column read otherwise."""
    return Note(kind, f"{remark}, set {setting(name, key, value)}", setting=key)


def _unused(why: str) -> ColumnSummary:
    return ColumnSummary(kind="unused", why=why[:LONGEST_TEXT])


def _column(columns: Columns, name: str, *, is_target: bool, stays_here: bool) -> tuple[ColumnSummary, list[Note]]:
    """Return the summary of a column, and notes for the owner.

    Raises:
        NoText: the cells are neither text nor numbers.
        UnclearReading: they leave a choice that `reading` makes.
    """
    declared = columns.options.of(name)
    kind = _declared_kind(declared)

    def category() -> tuple[ColumnSummary, list[Note]]:
        return _category(columns, name, is_target=is_target, tells_rare=is_target and stays_here)

    if name in columns.twice:
        return _unused("occurs twice; rename one"), []
    if kind in ("category", "ignore"):
        return category() if kind == "category" else (_unused("is to be ignored"), [])
    number = columns.numbers(name)
    if (doubt := number.doubt) is not None:
        if doubt.setting is None:
            return _unused(f"cannot be read: {columns.problem_of(doubt)}; {doubt.advice}"), []
        raise UnclearReading(columns.problem_of(doubt), advice=doubt.advice, setting=doubt.setting)
    if number.empty.all():
        return _unused("is empty"), []
    notes = list(number.notes)
    foreign = ~(np.abs(number.values) <= LARGEST) & ~number.empty  # cells with text, or with an absurd number
    if foreign.any():
        text = columns.text(name)
        has_classes = is_target and len(text.values) <= MAX_CLASSES
        has_limits = are_limits(columns.cells(name))[foreign].all()
        is_measured = has_limits and _are_measurements(number.values[~number.empty & ~foreign])
        if kind is None and not is_measured and (has_classes or not _is_mostly_numbers(text, number, foreign)):
            return category()
        problem = f"not a number in {columns.where(foreign)}"
        if has_limits:
            notes.insert(0, Note("unreadable", f"{problem}; {advice_on_limits(name)}", setting="limits"))
        else:
            notes.insert(0, Note("unreadable", f"{problem}; correct it, or leave the cell empty"))
        number = replace(number, empty=number.empty | foreign)
    present = number.values[~number.empty]
    if kind is None and number.notation != "date":
        if not is_target and is_key(name, present):
            return _unused("looks like a key"), [_advice("if it is none", name, "kind", '"number"', "maybe_no_key")]
        if _are_codes(name, present, columns.padded(name)):
            summary, notes = category()
            return summary, [*notes, _advice("its numbers count as codes; if not", name, "kind", '"number"')]
    return _number(columns, name, number, notes, is_target=is_target)


def _are_codes(name: str, present: NDArray[np.float64], padded: float) -> bool:
    """Return whether whole numbers are codes, by their name or by leading zeros. Amounts of host systems have more."""
    if not padded and not names_codes(name):
        return False
    are_amounts = padded > 0.5 and not names_codes(name) and len(np.unique(present)) > MAX_CLASSES
    return not are_amounts and bool((present == np.floor(present)).all())


def _are_measurements(values: NDArray[np.float64]) -> bool:
    """Return whether numbers are more than a few whole ones. Beside these, a limit is a class: ">3" children."""
    return bool((values % 1).any()) or len(np.unique(values)) > MANY_VALUES


def _is_mostly_numbers(text: TextColumn, number: NumberColumn, foreign: NDArray[np.bool_]) -> bool:
    """Return whether the other texts in a column of numbers look like errors, and not like values of a category."""
    if foreign.sum() > MAX_FOREIGN * (~number.empty).sum():
        return False
    is_rare = np.bincount(text.codes[foreign]).max() < MIN_COUNT
    return bool(is_rare) or len(np.unique(number.values[~number.empty & ~foreign])) > MANY_VALUES


def _number(
    columns: Columns, name: str, number: NumberColumn, notes: list[Note], *, is_target: bool
) -> tuple[ColumnSummary, list[Note]]:
    present = number.values[~number.empty]
    values, rare = _few_values(columns, name, number, is_target=is_target)
    if len(present) < MIN_COUNT and not (is_target and values):
        return _unused(f"has values in fewer than {MIN_COUNT} rows"), []
    low, high = wide_range(present)
    notation = columns.options.of(name).notation or _written_notation(columns, name, number)
    if warning := code_warning(name, present, are_dates=notation == "date"):
        notes.append(warning)
    if notation is None and _DAYS[0] <= present.min() <= present.max() <= _DAYS[1] and not (present % 1).any():
        notes.append(_advice("may be a spreadsheet's day numbers; if so", name, "notation", '"date"'))
    outside = int(((present < low) | (present > high)).sum())
    if outside:
        what = "a number is" if outside == 1 else f"{outside} numbers are"
        notes.append(
            Note(
                "outside_draft", f"{what} far from the others, and outside the drafted range: {low:.15g} to {high:.15g}"
            )
        )
    summary = ColumnSummary(
        kind="number",
        missing=_share(int(number.empty.sum()), len(columns)),
        low=low,
        high=high,
        beyond=outside > 0,
        size=_size(present),
        values=values,
        rare=rare,
        notation=notation,
    )
    return summary, notes


def _written_notation(columns: Columns, name: str, number: NumberColumn) -> Notation | None:
    if number.notation == "date":
        return "date"
    is_in_percent = number.notation == "fraction" or columns.names.index(name) in columns.shown_in_percent
    return "fraction" if is_in_percent else None


def _few_values(columns: Columns, name: str, number: NumberColumn, *, is_target: bool) -> tuple[tuple[str, ...], bool]:
    """Return the values of a number that has only a few, in order, and whether there are more that are rare."""
    present = number.values[~number.empty]
    if len(np.unique(present[:1000])) > MAX_CLASSES or len(np.unique(present)) > MAX_CLASSES:
        return (), False
    numbers, firsts, counts = np.unique(present, return_index=True, return_counts=True)
    is_binary_target = is_target and bool(np.isin(numbers, (0, 1)).all())
    is_told = (counts >= MIN_COUNT) | is_binary_target
    if is_target and (not is_told.all() or columns.options.of(name).kind == "number"):
        return (), False  # The target is a number then, since rare amounts must not leave as classes.
    text = columns.text(name)
    codes = text.codes[~number.empty]
    if is_target:  # each way to write a class
        firsts = np.unique(codes, return_index=True)[1]
        return tuple(text.values[codes[first]] for first in firsts[np.argsort(present[firsts], kind="stable")]), False
    return tuple(text.values[codes[first]] for first in firsts[is_told]), not is_told.all()


def _category(columns: Columns, name: str, *, is_target: bool, tells_rare: bool) -> tuple[ColumnSummary, list[Note]]:
    """Return the summary of a column of text, and notes for the owner.

    The column's texts are narrowed in steps: `held` are those that mark no missing value, by their code; `usable`
    those that a charter can list; and `told` those that leave the member, because they are common or it listed them.
    With `tells_rare`, a target's rare classes leave, too.
    """
    text = columns.text(name)
    declared = columns.options.of(name)
    counts = np.bincount(text.codes[text.codes >= 0], minlength=len(text.values))
    common = {value for value, count in zip(text.values, counts.tolist(), strict=True) if count >= MIN_COUNT}
    marks = ALL_MISSING.difference(declared.values, _WORDS & common).union(declared.missing)
    held = {place: plain_text(value) for place, value in enumerate(text.values) if value not in marks}
    notes = []
    if held and all(map(_LIKE_NUMBER.fullmatch, held.values())):
        advice = "for numbers leave out the unit, and for dates write years with four digits"
        notes.append(Note("suspect", f"is read as text; {advice}"))
    if declared.kind is None and (
        why := _no_category(name, list(held.values()), counts[list(held)], is_target=is_target)
    ):
        hint = _advice("if it is a category", name, "kind", '"category"')
        return _unused(why), [*notes, hint] if common - marks else notes
    usable = {place: value for place, value in held.items() if 0 < len(value) <= LONGEST_TEXT and value.isprintable()}
    if is_target:
        common |= set(declared.values)
        alike = set(map(folded, common))
        has_amounts = any(is_number(value) and value not in ANSWERS for value in held.values())
        tells_rare |= len(held) <= 2 and not has_amounts  # Both of two classes are told.
        common |= {value for value in usable.values() if tells_rare or folded(value) in alike | ANSWERS}
    told = {value for place, value in usable.items() if text.values[place] in common or value in common}
    told |= set(declared.values)
    if not told:
        return _unused(f"has no value in {MIN_COUNT} rows or more"), notes
    if len(told) > MAX_VALUES:
        return _unused(f"has over {MAX_VALUES:,} values"), notes
    if is_target and (rare := tuple(value for value in held.values() if value not in told)):
        advice = f"merge or drop them, or list them in {setting(name, 'values', '[...]')}"
        notes.append(Note("suspect", f"{listed(rare)}: too rare to be told as classes; {advice}", setting="values"))
    for code, value in enumerate(text.values):
        if value in _MAYBE_VALUES and value in marks and value not in declared.missing:
            remark = f"{value!r} is read as missing in {columns.where(text.codes == code)}; if it is a value"
            notes.append(_advice(remark, name, "values", f"[{value!r}]", "missing"))
    for value in sorted(_WORDS.intersection(told).difference(declared.values)):
        notes.append(_advice(f"{value!r} is a value; if it stands for none", name, "missing", f"[{value!r}]"))
    summary = ColumnSummary(
        kind="category",
        missing=_share(len(columns) - int(counts[list(held)].sum()), len(columns)),
        values=tuple(sorted(told)),
        rare=not set(map(folded, told)).issuperset(map(folded, held.values())),
        exact=declared.values,
    )
    return summary, notes


def _no_category(name: str, values: list[str], counts: NDArray[np.int64], *, is_target: bool) -> str:
    """Return why texts, each in so many rows, are no values of a category; or nothing."""
    if len(values) > MIN_COUNT and counts.max() == 1:
        return "looks like a key, with a different text in each row"
    if is_target:
        return ""
    common = counts[counts >= MIN_COUNT]
    if not len(common) and len(values) <= MAX_CLASSES:
        return ""  # none will be told
    least = 0.0  # the share of rows whose values must be common
    if len(common) > MANY_VALUES:
        least = MIN_COMMON_OF_MANY
    elif len(values) > MAX_CLASSES:
        least = MIN_COMMON
    are_spread = not 0 < len(common) <= MAX_PROPOSED or common.sum() < least * counts.sum()
    if are_spread or are_persons(name, values, MANY_VALUES):
        return f"has {len(values)} values, like names or keys"
    return ""


def wide_range(values: NDArray[np.float64]) -> tuple[float, float]:
    """Return a range that other members' numbers will mostly fit, too, and that no few rows decide.

    It is found from the numbers without the least and the greatest `MIN_COUNT`. It is twice as wide as the span of
    all would be if they were spread evenly, and ends at multiples of the power of ten below that. For flags it is 0 to
    1. It starts at 0 if hardly a number is negative.
    """
    rank = min(MIN_COUNT, (len(values) + 1) // 2) - 1
    ordered = np.partition(values, (rank, len(values) - 1 - rank))
    least, most = float(ordered[rank]), float(ordered[len(values) - 1 - rank])
    if least >= 0 and most <= 1 and np.isin(values[(least <= values) & (values <= most)], (0.0, 1.0)).all():
        return 0.0, 1.0
    inside = max(0.1, 1 - 2 * (rank + 1) / len(values))
    width = 2 * ((most - least) / inside or abs(most))
    margin = (width - (most - least)) / 2
    step = 10.0 ** math.floor(math.log10(width / 2))
    low = math.floor((least - margin) / step) * step
    high = math.ceil((most + margin) / step) * step
    low, high = (float(f"{end:.12g}") for end in (low, high))
    return (0.0 if least >= 0 > low else low), high


def _size(values: NDArray[np.float64]) -> float | None:
    sizes = np.abs(values[values != 0])
    return float(f"{np.median(sizes):.0e}") if len(sizes) >= MIN_COUNT else None


def _share(count: int, rows: int) -> float:
    return min(1.0, math.ceil(100 * max(count, MIN_COUNT) / rows) / 100) if count else 0.0
