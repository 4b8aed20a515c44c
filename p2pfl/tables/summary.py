"""Describes a member's table to the others, so that all can agree on columns before anybody joins.

A summary leaves the member. Each range, value, size and share in it comes from at least `MIN_COUNT` rows. Of fewer
rows it only tells that there are some, and never what they hold.
"""

import math
import re
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Literal

import numpy as np
from numpy.typing import NDArray
from pydantic import Field

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.settings import Settings
from p2pfl.core.table_terms import LONGEST_TEXT, MAX_COLUMNS, MAX_VALUES
from p2pfl.tables.columns import Columns, NumberColumn, TextColumn, read_columns
from p2pfl.tables.matching import plain_text
from p2pfl.tables.missing import ALL_MISSING, MARKS
from p2pfl.tables.read_options import NO_OPTIONS, ReadOptions

MIN_COUNT = 10
"""What fewer rows hold could identify somebody. The limit is a guess, as customary in statistics."""
MAX_PROPOSED = 50
"""The most values of a category. A guess: columns with more hold names, places or keys."""
MAX_CLASSES = 20
"""A target with more distinct numbers is a number, not a class. A guess."""
MAX_FOREIGN = 0.1
"""The share of cells in a column of numbers that may hold something else. A guess at typing errors."""
KEY_DIGITS = 8
"""Different whole numbers of one length are keys from this length on: of accounts, patients or telephones. A guess."""
_KEY_NAME = re.compile(
    r"(?:\b|_)(?:id|no|key)\W*$|(?-i:[a-z]I[dD]$)|(?:nr\.?|nummer|number|kennung|编号|号码|号)$"
    r"|^Unnamed: 0$|^__index_level_0__$",
    re.I,
)
"""Names of columns with keys, if all their numbers differ."""
_LIKE_NUMBER = re.compile(r"[-+<>]? ?\d[\d.,]* ?[^\d\s.,]{1,8}|\d{1,2}[-/.](?:\d{1,2}|[^\W\d]{3})[-/.]\d\d")
"""A number with a unit, or a date without its century."""
_MAYBE_VALUES = MARKS | {"None", "NA"}
"""Marks of missing values that a category may mean as values: no symptoms, or North America."""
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


class TableSummary(Settings):
    """What the other members learn about a table: its columns by name."""

    summary: Literal[1]
    columns: Annotated[dict[_Text, ColumnSummary], Field(min_length=1, max_length=MAX_COLUMNS)]


@dataclass(frozen=True)
class Described:
    """A summary; and what only the owner of the table should see: how it was read and what is odd, one line each."""

    summary: TableSummary
    notes: tuple[str, ...] = ()


def describe_table(
    path: Path, target: str | None = None, options: ReadOptions = NO_OPTIONS, names: Sequence[str] | None = None
) -> Described:
    """Summarize the columns of a file, or those in `names`. Of `target`, rare classes are told, too.

    Raises:
        InvalidConfig: the file cannot be read, has no rows, or leaves a choice of how to read it.
    """
    columns = read_columns(path, None, options).named_as(names or ([target] if target else []))
    if columns.ragged:
        row = columns.ragged[0]
        raise InvalidConfig(
            f"{path}: row {row} has more or fewer cells than the header; correct it, or quote its cells"
        )
    if not len(columns):
        raise InvalidConfig(f"{path}: has no rows below the header")
    notes = [f"{path.name}: {note}" for note in columns.notes]
    found: dict[str, ColumnSummary] = {}
    for name in names or ():
        if name not in columns.names:
            raise InvalidConfig(f"{path}: there is no column {name!r}; the columns are {', '.join(columns.names[:20])}")
    for name in dict.fromkeys(names or columns.names):
        shown = name if name.isprintable() else ascii(name)
        if not 0 < len(name) <= LONGEST_TEXT or not name.isprintable():
            shown = shown or f"column {columns.names.index(name) + 1}"
            notes.append(f"{shown}: left out: its name is empty, too long or cannot be printed")
            continue
        try:
            column, told = _column(columns, name, is_target=name == target)
        except InvalidConfig as error:
            if "reading." in str(error):
                raise InvalidConfig(f"{path}: column {name!r}: {error}; then add --config FOLDER") from error
            column, told = _unused(f"cannot be read: {str(error).removeprefix(f'column {name!r}: ')}"), []
        found[name] = column
        notes += [f"{shown}: {note}" for note in told]
    if not 0 < len(found) <= MAX_COLUMNS:
        raise InvalidConfig(f"{path}: has {len(found):,} columns with a name; a table needs 1 to {MAX_COLUMNS:,}")
    return Described(TableSummary(summary=1, columns=found), tuple(notes))


def _unused(why: str) -> ColumnSummary:
    return ColumnSummary(kind="unused", why=why[:LONGEST_TEXT])


def _column(columns: Columns, name: str, *, is_target: bool) -> tuple[ColumnSummary, list[str]]:
    """Return the summary of a column, and notes for the owner.

    Raises:
        InvalidConfig: the cells are neither text nor numbers, or leave a choice.
    """
    if name in columns.twice:
        return _unused("occurs twice; rename one"), []
    number = columns.numbers(name)
    if number.doubt:
        raise InvalidConfig(number.doubt)
    if number.empty.all():
        return _unused("is empty"), []
    notes = list(number.notes)
    foreign = ~(np.abs(number.values) <= LARGEST) & ~number.empty
    if columns.has_codes(name):
        return _category(columns, columns.text(name), is_target=is_target)
    if foreign.any():
        text = columns.text(name)
        has_classes = is_target and len(text.values) <= MAX_CLASSES
        if has_classes or not _is_mostly_numbers(text, number, foreign):
            return _category(columns, text, is_target=is_target)
        notes.insert(0, f"not a number in {columns.where(foreign)}; correct it, or leave the cell empty")
        number = NumberColumn(number.values, number.empty | foreign)
    return _number(columns, name, number, notes, is_target=is_target)


def _is_mostly_numbers(text: TextColumn, number: NumberColumn, foreign: NDArray[np.bool_]) -> bool:
    """Return whether the other texts in a column of numbers look like errors, and not like values of a category."""
    if foreign.sum() > MAX_FOREIGN * (~number.empty).sum():
        return False
    is_rare = np.bincount(text.codes[foreign]).max() < MIN_COUNT
    return bool(is_rare) or len(np.unique(number.values[~number.empty & ~foreign])) > MAX_PROPOSED


def _number(
    columns: Columns, name: str, number: NumberColumn, notes: list[str], *, is_target: bool
) -> tuple[ColumnSummary, list[str]]:
    present = number.values[~number.empty]
    if is_key(name, present) and not is_target:
        return _unused("looks like a key, with a different whole number in each row"), []
    values, rare = _few_values(columns, name, number, is_target=is_target)
    if len(present) < MIN_COUNT and not is_target:
        return _unused(f"has values in fewer than {MIN_COUNT} rows"), []
    low, high = wide_range(present)
    outside = int(((present < low) | (present > high)).sum())
    if outside:
        what = "a number is" if outside == 1 else f"{outside} numbers are"
        notes.append(f"{what} far from the others, and outside the range that is told: {low:.15g} to {high:.15g}")
    summary = ColumnSummary(
        kind="number",
        missing=_share(int(number.empty.sum()), len(columns)),
        low=low,
        high=high,
        beyond=outside > 0,
        size=_size(present),
        values=values,
        rare=rare,
    )
    return summary, notes


def _few_values(columns: Columns, name: str, number: NumberColumn, *, is_target: bool) -> tuple[tuple[str, ...], bool]:
    """Return the values of a number that has only a few, in order, and whether there are more that are rare."""
    present = number.values[~number.empty]
    if len(np.unique(present[:1000])) > MAX_CLASSES or len(np.unique(present)) > MAX_CLASSES:
        return (), False
    text = columns.text(name)
    codes, firsts, counts = np.unique(text.codes[~number.empty], return_index=True, return_counts=True)
    order = np.argsort(present[firsts], kind="stable")
    told = [text.values[codes[place]] for place in order if is_target or counts[place] >= MIN_COUNT]
    return tuple(told), len(told) < len(codes)


def _category(columns: Columns, text: TextColumn, *, is_target: bool) -> tuple[ColumnSummary, list[str]]:
    counts = np.bincount(text.codes[text.codes >= 0], minlength=len(text.values))
    held = [place for place, value in enumerate(text.values) if value not in ALL_MISSING]
    plain = [plain_text(value) for value in text.values]
    usable = [place for place in held if 0 < len(plain[place]) <= LONGEST_TEXT and plain[place].isprintable()]
    told = [place for place in usable if is_target or counts[place] >= MIN_COUNT]
    notes = []
    if held and all(_LIKE_NUMBER.fullmatch(plain[place]) for place in held):
        notes.append("is read as text; for numbers leave out the unit, and for dates write years with four digits")
    if len(held) > MIN_COUNT and counts.max() == 1:
        return _unused("looks like a key, with a different text in each row"), notes
    if not told or len(told) > (MAX_VALUES if is_target else MAX_PROPOSED):
        return _unused(f"has {len(held)} values, like names or keys"), notes
    is_missing = np.array([value in ALL_MISSING for value in text.values] + [True])[text.codes]
    notes += [
        f"{value!r} is read as missing in {columns.where(text.codes == code)}; add it to the values if it is one"
        for code, value in enumerate(text.values)
        if value in _MAYBE_VALUES
    ]
    summary = ColumnSummary(
        kind="category",
        missing=_share(int(is_missing.sum()), len(columns)),
        values=tuple(sorted({plain[place] for place in told})),
        rare=len(told) < len(held),
    )
    return summary, notes


def is_key(name: str, values: NDArray[np.float64]) -> bool:
    """Return whether a column identifies rows: by different whole numbers, and by their order, their form or its name.

    The numbers are in order, have few gaps, or all have the same large number of digits; or the name says it.
    """
    if len(values) <= MIN_COUNT or any((part != np.floor(part)).any() for part in (values[:1000], values)):
        return False
    if (np.diff(values) > 0).all():
        return True
    least, most = float(values.min()), float(values.max())
    is_likely = (
        most - least < 2 * len(values)
        or (least >= 10 ** (KEY_DIGITS - 1) and len(f"{least:.0f}") == len(f"{most:.0f}"))
        or _KEY_NAME.search(name) is not None
    )
    return is_likely and len(np.unique(values)) == len(values)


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
    margin, step = (width - (most - least)) / 2, 10.0 ** math.floor(math.log10(width / 2))
    low = math.floor((least - margin) / step) * step
    high = math.ceil((most + margin) / step) * step
    low, high = (float(f"{end:.12g}") for end in (low, high))
    return (0.0 if least >= 0 > low else low), high


def _size(values: NDArray[np.float64]) -> float | None:
    sizes = np.abs(values[values != 0])
    return float(f"{np.median(sizes):.0e}") if len(sizes) >= MIN_COUNT else None


def _share(count: int, rows: int) -> float:
    return min(1.0, math.ceil(100 * max(count, MIN_COUNT) / rows) / 100) if count else 0.0
