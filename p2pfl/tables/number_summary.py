"""Summarizes a column of numbers for the other members: a wide range, a typical size, and its values if it has few.

The members draft their agreement on the columns from such summaries. A summary leaves the member, so it should show no
value that fewer than `MIN_COUNT` rows have. The notes that come with it are for the member itself.
"""

import math
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from p2pfl.core.table_terms import Notation
from p2pfl.tables.column_summary import (
    MAX_CLASSES,
    MIN_COUNT,
    ColumnSummary,
    Summarized,
    hint,
    missing_share,
    unused,
)
from p2pfl.tables.columns import Columns
from p2pfl.tables.notes import Note
from p2pfl.tables.number_reader import NumberColumn
from p2pfl.tables.special_codes import code_warning

_DAY_OF_2000, _DAY_OF_2035 = 36_526, 49_310
"""The first days of these years, as spreadsheets count days."""


def summarize_numbers(columns: Columns, name: str, number: NumberColumn, *, is_target: bool) -> Summarized:
    """Summarize a column that has been read as `number`. The notes begin with those of `number`."""
    present = number.values[~number.empty]
    listed = _listed_values(columns, name, number, present, is_target=is_target)
    has_classes = is_target and bool(listed.values)
    if len(present) < MIN_COUNT and not has_classes:
        return unused(f"has values in fewer than {MIN_COUNT} rows")

    low, high = wide_range(present)
    notation = columns.options.of(name).notation or _written_notation(columns, name, number)
    notes = list(number.notes)
    if warning := code_warning(name, present, are_dates=notation == "date"):
        notes.append(warning)
    if notation is None and _may_be_day_numbers(present):
        notes.append(hint("may be a spreadsheet's day numbers; if so", name, "notation", '"date"'))
    outside = int(((present < low) | (present > high)).sum())
    if outside:
        what = "a number is" if outside == 1 else f"{outside} numbers are"
        text = f"{what} far from the others, and outside the drafted range: {low:.15g} to {high:.15g}"
        notes.append(Note("outside_draft", text))
    summary = ColumnSummary(
        kind="number",
        missing=missing_share(int(number.empty.sum()), len(columns)),
        low=low,
        high=high,
        beyond=outside > 0,
        size=_typical_size(present),
        values=listed.values,
        rare=listed.has_rare,
        notation=notation,
    )
    return Summarized(summary, notes)


class _ListedValues(NamedTuple):
    """The `values` that a summary lists, as they are written in the file, and whether rare ones were left out."""

    values: tuple[str, ...]
    has_rare: bool = False


def _listed_values(
    columns: Columns, name: str, number: NumberColumn, present: NDArray[np.float64], *, is_target: bool
) -> _ListedValues:
    """Return the values of a column that has only a few different ones, and so may be a category; else none."""
    if _has_many_values(present):
        return _ListedValues(())
    if is_target:
        return _ListedValues(_classes(columns, name, number))
    return _common_values(columns, name, number)


def _has_many_values(present: NDArray[np.float64]) -> bool:
    # The first rows settle it for most columns, which saves sorting all.
    return len(np.unique(present[:1000])) > MAX_CLASSES or len(np.unique(present)) > MAX_CLASSES


def _classes(columns: Columns, name: str, number: NumberColumn) -> tuple[str, ...]:
    """Return the classes of a target column in ascending order, in each spelling that occurs, such as 1 and 1.0.

    Return none if the target is to be predicted as a number.
    """
    present = number.values[~number.empty]
    numbers, counts = np.unique(present, return_counts=True)
    is_binary = np.isin(numbers, (0, 1)).all()
    # A rare value other than 0 or 1 may be one person's amount, which a list of classes would reveal.
    has_rare_amounts = not is_binary and (counts < MIN_COUNT).any()
    if has_rare_amounts or columns.options.of(name).kind == "number":
        return ()
    text = columns.text(name)  # Row i is written as `text.values[text.codes[i]]`.
    codes, first_rows = np.unique(text.codes[~number.empty], return_index=True)
    ascending = np.argsort(present[first_rows], kind="stable")
    return tuple(text.values[code] for code in codes[ascending])


def _common_values(columns: Columns, name: str, number: NumberColumn) -> _ListedValues:
    """Return the numbers that at least `MIN_COUNT` rows have, in ascending order, each in its first spelling."""
    _, first_rows, counts = np.unique(number.values[~number.empty], return_index=True, return_counts=True)
    is_common = counts >= MIN_COUNT
    text = columns.text(name)
    codes = text.codes[~number.empty]
    spellings = tuple(text.values[codes[row]] for row in first_rows[is_common])
    return _ListedValues(spellings, has_rare=not is_common.all())


def wide_range(values: NDArray[np.float64]) -> tuple[float, float]:
    """Return a range that other members' numbers will mostly fit, too, and that no few rows decide.

    1. The outermost numbers are left out: the *inner* ones go from the `MIN_COUNT`-th least to the `MIN_COUNT`-th
       greatest. If they are all 0 or 1, the column is a flag, and its range is 0 to 1.
    2. Their span is scaled up to all rows, as if the numbers were spread evenly. The range is twice as wide as that.
    3. Its ends are rounded outward. It starts at 0 or above if no inner number is negative.
    """
    rank = min(MIN_COUNT, (len(values) + 1) // 2)  # Few values have only their middle as inner numbers.
    first, last = rank - 1, len(values) - rank
    ordered = np.partition(values, (first, last))
    least, most = float(ordered[first]), float(ordered[last])
    if least >= 0 and most <= 1:
        inner = values[(least <= values) & (values <= most)]
        if np.isin(inner, (0.0, 1.0)).all():
            return 0.0, 1.0

    inner_span = most - least
    if inner_span:
        inner_share_of_rows = max(0.1, 1 - 2 * rank / len(values))  # So the span is scaled up tenfold at most.
        full_span = inner_span / inner_share_of_rows
    else:  # All inner numbers are equal, so only their size gives a scale.
        full_span = abs(most)
    width = 2 * full_span
    margin = (width - inner_span) / 2  # on each side of the inner numbers

    step = 10.0 ** math.floor(math.log10(full_span))
    low = _without_rounding_error(math.floor((least - margin) / step) * step)
    high = _without_rounding_error(math.ceil((most + margin) / step) * step)
    if least >= 0 and low < 0:
        low = 0.0
    return low, high


def _without_rounding_error(number: float) -> float:
    return float(f"{number:.12g}")


def _written_notation(columns: Columns, name: str, number: NumberColumn) -> Notation | None:
    """Return "date" or "fraction" if the file shows the cells as dates or in percent; else None."""
    if number.notation == "date":
        return "date"
    is_in_percent = number.notation == "fraction" or columns.names.index(name) in columns.shown_in_percent
    return "fraction" if is_in_percent else None


def _may_be_day_numbers(present: NDArray[np.float64]) -> bool:
    return bool(present.min() >= _DAY_OF_2000 and present.max() <= _DAY_OF_2035 and not (present % 1).any())


def _typical_size(values: NDArray[np.float64]) -> float | None:
    """Return the median magnitude of the numbers other than 0, rounded to one digit; None if they are too few."""
    sizes = np.abs(values[values != 0])
    return float(f"{np.median(sizes):.0e}") if len(sizes) >= MIN_COUNT else None
