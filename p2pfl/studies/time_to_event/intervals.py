"""Chooses the time intervals of a life table over all members' rows, so that no interval shows a few people's events.

An interval includes its end. So n ends cut the time into n + 1 *cells*, of which the last has no end. A cell is *small*
if, for some member, the others together have 1 to `min_rows` - 1 rows of some kind in it. The members test that without
learning the counts (`small_cells`). A *group* is the rows of one survival curve.

`interval_ends` starts with quantiles of the events' times as ends, and merges small cells with their neighbors. The
study's proposer may also ask for the survival at certain times. Those that `times_far_apart` allows become *fixed*
ends, which no merge removes.
"""

from collections.abc import Sequence

import numpy as np

from p2pfl.core.study import Array, StudyMember, Sums
from p2pfl.crypto.small_cells import small_cells
from p2pfl.studies.disclosure import merged_groups
from p2pfl.studies.fitting.rules import LEAST_WEIGHT
from p2pfl.studies.quantiles import values_at
from p2pfl.studies.time_to_event.follow_up import CENSORED, COMPETING, EVENT, FollowUp

MAX_INTERVALS = 50


def interval_ends(
    member: StudyMember, groups: Sequence[FollowUp], counts: Array, fixed: Sequence[Array]
) -> Sums[list[Array]]:
    """Return for each group the ascending ends of intervals with about equally many events, and never few.

    Args:
        member: this member.
        groups: its rows in each group.
        counts: the pooled rows and events of each group, int64 [groups, 2].
        fixed: for each group, times that are ends in any case. They come from `times_far_apart`.
    """
    candidates = yield from _candidates(member, groups, counts)
    all_ends = [np.union1d(each, times) for each, times in zip(candidates, fixed, strict=True)]
    periods_by_group = [
        _periods(group, ends, times) for group, ends, times in zip(groups, all_ends, fixed, strict=True)
    ]
    # The periods of all groups are merged in one call, which saves rounds of messages. Each is reversed, so that cells
    # merge from the end backward, and as few events as possible are left after the last end.
    reversed_periods = [period[::-1] for periods in periods_by_group for period in periods]
    merged = iter((yield from merged_groups(member, reversed_periods)))

    kept_ends = []
    for ends, periods in zip(all_ends, periods_by_group, strict=True):
        closes_interval = []
        for _ in periods:
            interval_of_cell = next(merged)[::-1]
            closes_interval.append(_closes_interval(interval_of_cell))
        is_kept = np.concatenate(closes_interval)[:-1]  # The very last cell has no end.
        kept_ends.append(ends[is_kept])
    return kept_ends


def _periods(group: FollowUp, ends: Array, fixed: Array) -> list[Array]:
    """Return a group's `_cells`, split at the fixed ends into *periods*.

    Cells merge only within a period. That suffices, since `times_far_apart` leaves no period that is small as a whole.
    """
    first_cells_of_later_periods = ends.searchsorted(fixed) + 1
    return np.split(_cells(group, ends), first_cells_of_later_periods)


def _closes_interval(interval_of_cell: Array) -> Array:
    """Return which cells of a period are the last of their interval."""
    return np.asarray(np.r_[np.diff(interval_of_cell) != 0, True])


def _candidates(member: StudyMember, groups: Sequence[FollowUp], counts: Array) -> Sums[list[Array]]:
    """Return quantiles of each group's events, and a late time of its follow-up, which may lie behind all events."""
    samples = []
    all_ranks = []
    for group, (rows, events) in zip(groups, counts.tolist(), strict=True):
        # With twice min_rows events in each, most intervals are large enough without joining.
        intervals = np.clip(events // (2 * member.min_rows), 2, MAX_INTERVALS)
        ranks = np.arange(1, intervals) * events // intervals - 1
        # Each group has two searches: among the times of its events, and among the times of all its rows.
        samples.append(group.event_times())
        all_ranks.append(ranks[ranks >= member.min_rows - 1])  # Ranks count from 0.
        samples.append(group.time)
        all_ranks.append(np.array([rows - member.min_rows]))  # the latest time that `min_rows` rows reach
    times = yield from values_at(member, samples, all_ranks)
    of_events, of_follow_up = times[::2], times[1::2]
    return [np.union1d(one.values, other.values) for one, other in zip(of_events, of_follow_up, strict=True)]


def _cells(group: FollowUp, ends: Array) -> Array:
    """Return this member's counts in each cell that must not be small, int64 [ends + 1, kinds of rows].

    The first two kinds are the rows with the event, and those with a competing one. Without weights there are no more.
    """
    if group.weights is None:
        return _rows_by_class(group, ends)[:, :2]
    # The weight at risk changes from one interval to the next by that of the rows that leave or enter, so these must
    # not be few either. And rows with a tiny weight hide nobody in a sum, so all is counted again without them.
    heavy = group.take(group.weights >= LEAST_WEIGHT * group.mean_weight)
    return np.asarray(np.c_[_rows_by_class(group, ends), _rows_by_class(heavy, ends)])


def _rows_by_class(group: FollowUp, ends: Array) -> Array:
    """Return the rows with the event, with a competing one, that are censored, and that enter; int64 [ends + 1, 4]."""
    endings = group._replace(weights=None).endings(ends)
    entering = np.bincount(ends.searchsorted(group.start[group.start > 0], "right"), minlength=len(ends) + 1)
    return np.array([endings[EVENT], endings[COMPETING], endings[CENSORED], entering], np.int64).T


def times_far_apart(member: StudyMember, groups: Sequence[FollowUp], times: Array, causes: int) -> Sums[Array]:
    """Return which of a proposer's ascending `times` may end an interval of each group, as bool [groups, times].

    The times are tried in order. One is kept if there are many events of each of the 1 or 2 `causes` since the last
    kept time, and neither the cell before it nor the one after it is small. Here an empty cell fails too: otherwise
    close times would show on which day somebody had the event.
    """
    is_kept = np.zeros((len(groups), len(times)), bool)
    is_exhausted = np.zeros(len(groups), bool)  # whether a group's remaining times are not tried any more
    for index, time in enumerate(times):
        before, after = _cells_around(time, groups, [times[kept] for kept in is_kept])
        has_few_events = yield from _few_or_none(member, before[:, :causes])
        is_tried = ~is_exhausted & ~has_few_events.any(1)
        # The other groups send zeros, so that the test shows nothing about them.
        is_small = yield from small_cells(member, np.where(is_tried[:, None], np.c_[before, after], 0))
        _, is_small_after = np.split(is_small, 2, axis=1)
        # If few events follow this time, tests of later times would show when the last one happens.
        is_exhausted |= is_small_after.any(1)
        is_kept[:, index] = is_tried & ~is_small.any(1)
    return is_kept


def _cells_around(time: float, groups: Sequence[FollowUp], kept_times: Sequence[Array]) -> tuple[Array, Array]:
    """Return the counts from each group's last kept time to `time`, and those after it; each [groups, kinds]."""
    before = []
    after = []
    for group, earlier in zip(groups, kept_times, strict=True):
        cells = _cells(group, np.r_[earlier, time])
        before.append(cells[-2])
        after.append(cells[-1])
    return np.array(before), np.array(after)


def _few_or_none(member: StudyMember, counts: Array) -> Sums[Array]:
    """Return for each cell whether, for any member, the others have fewer than `min_rows` rows in it, or none."""
    if member.min_rows == 1:
        return np.zeros(counts.shape, bool)
    # `small_cells` lets an empty cell pass. So each member adds one row, and the limit rises by the others' added rows.
    other_members = max(member.members - 1, 1)
    return (yield from small_cells(member, counts + 1, member.min_rows + other_members))
