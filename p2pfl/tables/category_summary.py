"""Summarizes a column of text for the other members: which of its values they learn, or why it is no category.

From all members' summaries, a draft of the common table's columns is made. A value that few rows have could identify
somebody. So a summary lists only the *common* values, which at least `MIN_COUNT` rows have, and those that the member
has *declared* in its settings, under `reading.columns`. The *target*, the column to predict, has exceptions, because a
model needs all of its classes. A *mark* is a text that stands for a missing value, such as "n/a".
"""

import re
from collections.abc import Collection
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from p2pfl.core.table_terms import LONGEST_TEXT, MAX_VALUES
from p2pfl.tables.column_summary import (
    MANY_VALUES,
    MAX_CLASSES,
    MIN_COUNT,
    ColumnSummary,
    Summarized,
    hint,
    missing_share,
    unused,
)
from p2pfl.tables.columns import Columns, TextColumn
from p2pfl.tables.faults import listed
from p2pfl.tables.identifiers import are_persons
from p2pfl.tables.matching import folded, plain_text
from p2pfl.tables.missing import ALL_MISSING, MARKS
from p2pfl.tables.notes import Note
from p2pfl.tables.numerals import ANSWERS, is_number
from p2pfl.tables.read_options import setting

MAX_PROPOSED = 300
"""A draft takes no category with more common values. A guess: other columns hold names, places or keys."""
MIN_COMMON = 0.5
"""The share of rows whose values must be common, in a column with more than `MAX_CLASSES` values."""
MIN_COMMON_OF_MANY = 0.8
"""The same share in a column with more than `MANY_VALUES` common values."""
_LIKE_NUMBER = re.compile(r"[-+<>]? ?\d[\d.,]* ?[^\d\s.,]{1,8}|\d{1,2}[-/.](?:\d{1,2}|[^\W\d]{3})[-/.]\d\d")
"""A number with a unit, or a date without its century."""
_VALUES_IF_COMMON = frozenset({"None", "none", "NONE", "nil", "Nil", "NIL", "无"})
"""Marks that count as values if they are common in a column, as "none" is in a column about pain."""
_MAYBE_VALUES = MARKS | {"None", "NA"}
"""Marks that are read as missing, but get a hint, because they may be meant as values: "NA" for North America."""


class _Tally(NamedTuple):
    """The distinct cells of a column, counted.

    Attributes:
        marks: the texts that are read as missing in this column.
        common: the cells that at least `MIN_COUNT` rows have, marks included.
        cells: the distinct cells that are no marks, as they are written.
        values: each of `cells` in normalized form, as a summary would list it.
        counts: how many rows have each of `cells`.
    """

    marks: Collection[str]
    common: set[str]
    cells: list[str]
    values: list[str]
    counts: NDArray[np.int64]


def summarize_category(columns: Columns, name: str, *, is_target: bool, stays_here: bool) -> Summarized:
    """Summarize a column as a category, or as unused if it is none.

    Args:
        columns: the member's table.
        name: the column.
        is_target: whether it is the column to predict.
        stays_here: whether the summary is sent to nobody, as in a rehearsal. Then it lists all classes of a target.
    """
    text = columns.text(name)
    declared = columns.options.of(name)
    tally = _tally(text, declared.values, declared.missing)
    values = tally.values

    notes = []
    if values and all(map(_LIKE_NUMBER.fullmatch, values)):
        advice = "for numbers leave out the unit, and for dates write years with four digits"
        notes.append(Note("suspect", f"is read as text; {advice}"))
    if declared.kind is None and (why := _why_no_category(name, values, tally.counts, is_target=is_target)):
        if tally.common.difference(tally.marks):
            notes.append(hint("if it is a category", name, "kind", '"category"'))
        return unused(why, notes)

    disclosable = tally.common
    if is_target:
        disclosable = _disclosable_classes(values, tally.common | set(declared.values), stays_here=stays_here)
    shown = set(declared.values) | _values_among(disclosable, tally)  # what the summary lists
    if not shown:
        return unused(f"has no value in {MIN_COUNT} rows or more", notes)
    if len(shown) > MAX_VALUES:
        return unused(f"has over {MAX_VALUES:,} values", notes)

    if is_target and (rare := tuple(value for value in values if value not in shown)):
        advice = f"merge or drop them, or list them in {setting(name, 'values', '[...]')}"
        notes.append(Note("suspect", f"{listed(rare)}: too rare to be told as classes; {advice}", setting="values"))
    notes += _hints_on_marks(columns, name, text, tally.marks, shown)
    has_unlisted_values = not set(map(folded, shown)).issuperset(map(folded, values))  # in any spelling
    summary = ColumnSummary(
        kind="category",
        missing=missing_share(len(columns) - int(tally.counts.sum()), len(columns)),
        values=tuple(sorted(shown)),
        rare=has_unlisted_values,
        exact=declared.values,
    )
    return Summarized(summary, notes)


def _tally(text: TextColumn, declared_values: Collection[str], declared_marks: Collection[str]) -> _Tally:
    # `text.values` are the distinct cells. `text.codes` has each row's index into them, or is negative without a cell.
    counts = np.bincount(text.codes[text.codes >= 0], minlength=len(text.values))
    common = {cell for cell, count in zip(text.values, counts.tolist(), strict=True) if count >= MIN_COUNT}
    meant_as_values = {*declared_values, *(_VALUES_IF_COMMON & common)}
    marks = (ALL_MISSING - meant_as_values).union(declared_marks)
    cells = [cell for cell in text.values if cell not in marks]
    is_value = np.array([cell not in marks for cell in text.values], np.bool_)
    return _Tally(marks, common, cells, values=[plain_text(cell) for cell in cells], counts=counts[is_value])


def _values_among(disclosable: set[str], tally: _Tally) -> set[str]:
    """Return the values that are `disclosable`, as they are written or normalized, and that fit into a charter."""
    pairs = zip(tally.cells, tally.values, strict=True)
    return {value for cell, value in pairs if _fits_charter(value) and (cell in disclosable or value in disclosable)}


def _why_no_category(name: str, values: list[str], counts: NDArray[np.int64], *, is_target: bool) -> str | None:
    """Return why a column looks like keys or names; None if it is a category. `counts` has the rows of each value."""
    if len(values) > MIN_COUNT and counts.max() == 1:
        return "looks like a key, with a different text in each row"
    if is_target:
        return None
    if len(values) <= MAX_CLASSES and not (counts >= MIN_COUNT).any():
        return None  # It is a category with too few rows, which the caller reports.
    if _are_spread_thinly(counts) or are_persons(name, values, MANY_VALUES):
        return f"has {len(values)} values, like names or keys"
    return None


def _are_spread_thinly(counts: NDArray[np.int64]) -> bool:
    """Return whether a column has no common values, or too many, or too few of its rows have one."""
    common_counts = counts[counts >= MIN_COUNT]
    if not 0 < len(common_counts) <= MAX_PROPOSED:
        return True
    if len(common_counts) > MANY_VALUES:
        return bool(common_counts.sum() < MIN_COMMON_OF_MANY * counts.sum())
    if len(counts) > MAX_CLASSES:
        return bool(common_counts.sum() < MIN_COMMON * counts.sum())
    return False


def _disclosable_classes(values: list[str], common: set[str], *, stays_here: bool) -> set[str]:
    """Return the classes of a target that the summary may list: the common ones, and some rare ones.

    Of two classes, both are listed, since no model can be drafted with one. That does not hold for numbers, which may
    be somebody's amounts. `ANSWERS` are the ways to write yes and no.
    """
    has_amounts = any(is_number(value) and value not in ANSWERS for value in values)
    has_two_classes = len(values) <= 2 and not has_amounts
    if stays_here or has_two_classes:
        return common | set(filter(_fits_charter, values))
    harmless = set(map(folded, common)) | ANSWERS  # `folded` makes other spellings of a common class equal to it.
    return common | {value for value in values if _fits_charter(value) and folded(value) in harmless}


def _fits_charter(value: str) -> bool:
    """Return whether a value can be written into the charter, the members' signed agreement."""
    return 0 < len(value) <= LONGEST_TEXT and value.isprintable()


def _hints_on_marks(
    columns: Columns, name: str, text: TextColumn, marks: Collection[str], shown: set[str]
) -> list[Note]:
    """Return a hint for each mark that may be meant as a value, and for each shown value that may be a mark."""
    declared = columns.options.of(name)
    hints = []
    for code, value in enumerate(text.values):
        if value in _MAYBE_VALUES and value in marks and value not in declared.missing:
            remark = f"{value!r} is read as missing in {columns.where(text.codes == code)}; if it is a value"
            hints.append(hint(remark, name, "values", f"[{value!r}]", "missing"))
    for value in sorted(_VALUES_IF_COMMON.intersection(shown).difference(declared.values)):
        hints.append(hint(f"{value!r} is a value; if it stands for none", name, "missing", f"[{value!r}]"))
    return hints
