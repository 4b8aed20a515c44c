"""The rules on small cells that several studies share: what is hidden, and what is joined with its neighbor.

A study sums counts over all members. A *cell* is one such count, for example that of a category. It is *small* if some
member, after subtracting its own rows, would see 1 to `min_rows` - 1 rows of the others in it. `small_cells` tests that
without revealing the counts. The rules for models are in `fitting/rules.py`, and those for `--by` in `groups.py`.

All members run these functions in step. One that returns `Sums[T]` is a generator: it yields this member's numbers,
receives their sum over all members, and finally returns a T. Call it with `yield from`.
"""

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from p2pfl.mpc.small_cells import has_rows, small_cells
from p2pfl.mpc.study import Array, NoAnswer, StudyMember, SumRequest, Sums
from p2pfl.studies.sums import joined, split_like, sums_by

HIDDEN_COUNT = -1
"""Stands for a hidden count in an array of counts."""
LOWER_MIN_ROWS = "lower --min-rows if all members allow that"
"""The advice that lifts every rule on small cells."""


def fewest_members(colluders: int) -> int:
    """Return the fewest members among whom a study's total hides each member's own sums.

    The colluders can take their own numbers off the total. What is left must be the sum of at least two members.
    """
    return colluders + 2


def is_small_count(member: StudyMember, count: int, min_rows: int | None = None) -> Sums[bool]:
    """Return `small_cells` for a single count."""
    is_small = yield from small_cells(member, np.array([count], np.int64), min_rows)
    return bool(is_small[0])


def any_member_has(member: StudyMember, is_marked: Array) -> Sums[bool]:
    """Return whether any member has a marked row, without showing which member or how many rows."""
    is_filled = yield from has_rows(member, np.array([is_marked.sum()]))
    return bool(is_filled[0])


def small_cells_of(member: StudyMember, tables: Sequence[Array]) -> Sums[list[Array]]:
    """Return `small_cells` for each of several tables of counts, from one test."""
    is_small = yield from small_cells(member, joined(tables))
    return split_like(is_small, tables)


def filled_cells_of(member: StudyMember, tables: Sequence[Array]) -> Sums[list[Array]]:
    """Return `has_rows` for each of several tables of counts, from one sum."""
    is_filled = yield from has_rows(member, joined(tables))
    return split_like(is_filled, tables)


def counts_shown(member: StudyMember, counts: Array) -> Sums[Array]:
    """Return pooled counts in the shape of this member's `counts`, with `HIDDEN_COUNT` for small ones."""
    is_hidden = yield from small_cells(member, counts)
    # Every member sees every total. So a hidden count must stay out of the sum, and not only out of the answer.
    totals = yield SumRequest("counts", np.where(is_hidden, 0, counts))
    return np.where(is_hidden, HIDDEN_COUNT, totals)


def class_counts(member: StudyMember, target: str, labels: Array) -> Sums[Array]:
    """Return the pooled rows without and with the event, int64 [2], for this member's `labels` of 0 and 1.

    Raises:
        NoAnswer: a class is empty, or small. Then any result by class would be about its few rows.
    """
    counts = yield from counts_shown(member, np.bincount(labels, minlength=2))
    if (counts == HIDDEN_COUNT).any():
        raise NoAnswer(f"too few rows have one of the two values of {target!r}; {LOWER_MIN_ROWS}")
    if not counts.all():
        raise NoAnswer(f"all rows have the same value of {target!r}; widen --where, or name another --target")
    return counts


def few_rows_differ(member: StudyMember, samples: Sequence[Array]) -> Sums[Array]:
    """Return for each sample whether its sum over all members would reveal the values of a few rows, bool [samples].

    That is so if it has few rows, or if all but a few have one usual value. For example, if all rows but one are 0, the
    sum is the value of that one. The test uses only counts of rows, and no values.
    """
    counts = np.array([_differing_rows(sample, member.min_rows) for sample in samples], np.int64)
    is_small = yield from small_cells(member, counts.reshape(len(samples), len(_RowCounts._fields)))
    return np.asarray(is_small.any(1))


class _RowCounts(NamedTuple):
    """A member's counts of rows in a sample. Each is pooled over the members, and must then not be small.

    Attributes:
        rows: all rows.
        not_zero, not_one: those that are not 0, and those that are not 1.
        unusual: those without this member's `_usual_value`. If it has only 0 and 1, see `_differing_rows`.
    """

    rows: int
    not_zero: int
    not_one: int
    unusual: int


def _differing_rows(sample: Array, min_rows: int) -> _RowCounts:
    not_zero = int(np.count_nonzero(sample != 0))
    not_one = int(np.count_nonzero(sample != 1))
    zeros, ones = len(sample) - not_zero, len(sample) - not_one
    is_binary = zeros + ones == len(sample)
    if not is_binary:
        unusual = int(np.count_nonzero(sample != _usual_value(sample, min_rows)))
    elif min(zeros, ones) >= min_rows:
        # Both 0 and 1 are common at this member, so the pooled column varies enough. Adding at least `min_rows` tells
        # the test so. With 0, another member's few unusual rows would make the pooled count small.
        unusual = min(zeros, ones)
    else:
        unusual = 0  # A rare 0 or 1 is protected by the pooled `not_zero` and `not_one`.
    return _RowCounts(len(sample), not_zero, not_one, unusual)


def _usual_value(sample: Array, min_rows: int) -> float:
    """Return the value that all but fewer than `min_rows` rows have; if there is none, any value of the sample.

    Such a value fills more than half of the first 2 * `min_rows` rows, so it is their median.
    """
    first_rows = np.sort(sample[: 2 * min_rows])
    value: float = first_rows[len(first_rows) // 2]
    return value


def parts_hidden(member: StudyMember, tables: Sequence[Array], always_hidden: Sequence[Array]) -> Sums[list[Array]]:
    """Return which cells to hide in each of several tables whose totals are public, each bool [cells].

    Hiding the small cells is not enough: the total minus the cells that are shown is the sum of the hidden ones. So
    further cells are hidden until that sum is not small (complementary suppression).

    Args:
        member: this member.
        tables: its counts, each int64 [cells], such as the rows in each category of a column.
        always_hidden: for each table, the cells that are hidden in any case, and not tested; bool [cells].
    """
    tested = [np.where(is_hidden, 0, counts) for counts, is_hidden in zip(tables, always_hidden, strict=True)]
    small = yield from small_cells_of(member, tested)
    filled = yield from filled_cells_of(member, tested)
    hidden = [is_small | is_hidden for is_small, is_hidden in zip(small, always_hidden, strict=True)]
    has_changed = True
    while has_changed:  # Each pass hides one more cell in each table that needs it.
        hidden_rows = [counts[is_hidden].sum() for counts, is_hidden in zip(tables, hidden, strict=True)]
        is_still_small = yield from small_cells(member, np.array(hidden_rows, np.int64))
        has_changed = False
        for table in np.flatnonzero(is_still_small):
            is_candidate = filled[table] & ~hidden[table]  # An empty cell would add no row to the hidden ones.
            cell = _next_to_hide(hidden[table], is_candidate)
            if cell is not None:
                hidden[table][cell] = True
                has_changed = True
    return hidden


def _next_to_hide(is_hidden: Array, is_candidate: Array) -> int | None:
    """Return the first candidate after the first hidden cell, or else the first candidate; None if there is none.

    The choice goes by position, because choosing the smallest cell would reveal something about the counts.
    """
    candidates = np.flatnonzero(is_candidate)
    if not len(candidates):
        return None
    later = candidates[candidates >= is_hidden.argmax()]
    return int(later[0] if len(later) else candidates[0])


def merged_groups(member: StudyMember, tables: Sequence[Array]) -> Sums[list[Array]]:
    """Return each cell's group, after neighbors have joined until no group is small or only one is left.

    Args:
        member: this member.
        tables: its counts in ordered cells, each int64 [cells, classes]. Groups are numbered from 0 in each table.
    """
    groups = [np.arange(len(table)) for table in tables]
    # The first pass joins cells by their rows in all classes together, and only the second looks at each class.
    # Otherwise the test would find a tiny cell small in one class and not in the other, and so show its rows' class.
    sizes = {at: table.sum(1, keepdims=True) for at, table in enumerate(tables)}
    yield from _merge(member, sizes, groups)
    with_classes = {at: table for at, table in enumerate(tables) if table.shape[1] > 1}
    yield from _merge(member, with_classes, groups)
    return groups


def _merge(member: StudyMember, tables: dict[int, Array], groups: list[Array]) -> Sums[None]:
    """Join groups until none is small, or only one is left in its table.

    Args:
        member: this member.
        tables: its counts in the tables to test, each int64 [cells, classes], by the table's index in `groups`.
        groups: for every table, the group of each cell, int64 [cells]. The list is changed in place.
    """
    waiting = [at for at in tables if _has_several(groups[at])]
    while waiting:
        counts = [sums_by(groups[at], tables[at]) for at in waiting]
        small_by_table = yield from small_cells_of(member, counts)
        changed = []
        for at, is_small in zip(waiting, small_by_table, strict=True):
            if is_small.any():
                new_group_of_old = _joined_with_neighbors(np.asarray(is_small.any(1)))
                groups[at] = new_group_of_old[groups[at]]
                changed.append(at)
        waiting = [at for at in changed if _has_several(groups[at])]


def _has_several(group_of_cell: Array) -> bool:
    return bool(group_of_cell.any())  # Groups are numbered from 0.


def _joined_with_neighbors(is_small: Array) -> Array:
    """Return the new number of each group, after each small one has joined the next; the last joins the one before it.

    For example, if the second of four groups is small, the new numbers are 0, 1, 1, 2.
    """
    begins_group = np.ones(len(is_small), bool)  # False for a group that is joined to the one before it
    last = len(is_small) - 1
    for at in np.flatnonzero(is_small).tolist():
        if begins_group[at]:  # Otherwise it has just grown, and is tested again before it grows further.
            begins_group[min(at + 1, last)] = False
    return np.asarray(np.cumsum(begins_group) - 1)


def in_order(values: Array) -> Array:
    """Return the values sorted. They often are already, and checking that is far cheaper than sorting them again."""
    return values if (values[:-1] <= values[1:]).all() else np.sort(values)


def without_extremes(member: StudyMember, values: Array) -> Array:
    """Return a member's values in order, with the `min_rows` - 1 outermost at each end set to the next one.

    Otherwise the totals of a search for quantiles would show single extreme rows.
    """
    ordered = in_order(values)
    if member.members == 1 or not len(ordered):  # Nobody else sees the totals, or there is nothing to see.
        return ordered
    if len(ordered) < 2 * member.min_rows:  # The two ends would meet, so all values become their median.
        return np.full_like(ordered, ordered[(len(ordered) - 1) // 2])
    return np.asarray(ordered.clip(ordered[member.min_rows - 1], ordered[-member.min_rows]))
