"""Chooses the time intervals of a life table over all members' rows, so that no interval shows a few people's events.

The choice starts with many candidate *ends*, at quantiles of the events' times. n ends cut the time into n + 1 *cells*;
each includes its end, and the last has none. A cell is *small* if, for some member, the others together have 1 to
`min_rows` - 1 rows of some kind in it. Small cells are merged with their neighbors, and what remains are the intervals.

Some ends are *fixed*, because the study asks for the survival at those times (`given_times.py`). No merge removes them,
so they divide the cells into *periods* that are merged separately:

    candidate ends    30 | 90 | 180 (fixed) | 250 | 400 | later
    periods           [-- first period ---]   [- second period -]

A *group* is the rows of one survival curve. All members run this code together, and each `yield from` is a joint step
that does not reveal their counts.
"""

from collections.abc import Sequence

import numpy as np

from p2pfl.mpc.study import Array, StudyMember, Sums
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
        fixed: for each group, times that are ends in any case.
    """
    candidates = yield from _candidates(member, groups, counts)
    all_ends = [np.union1d(each, times) for each, times in zip(candidates, fixed, strict=True)]
    periods_by_group = [
        _periods(group, ends, times) for group, ends, times in zip(groups, all_ends, fixed, strict=True)
    ]
    keeps_end_by_group = yield from _merge_small_cells(member, periods_by_group)
    # The very last cell has no end.
    return [ends[keeps_end[:-1]] for ends, keeps_end in zip(all_ends, keeps_end_by_group, strict=True)]


def _candidates(member: StudyMember, groups: Sequence[FollowUp], counts: Array) -> Sums[list[Array]]:
    """Return for each group some quantiles of its events' times, and the latest time that `min_rows` rows reach."""
    # `values_at` finds the values at given ranks, counted from 0, in samples that are spread over the members. Each
    # group adds two consecutive samples: its events' times for the quantiles, and all its times for the latest one.
    samples = []
    ranks = []
    for group, (rows, events) in zip(groups, counts.tolist(), strict=True):
        samples += [group.event_times(), group.time]
        ranks += [_ranks_of_quantiles(events, member.min_rows), np.array([rows - member.min_rows])]
    times = yield from values_at(member, samples, ranks)
    for at, group in enumerate(groups):
        member.observer.see_quantiles(group.column, samples[2 * at], counts[at, 1], ranks[2 * at], times[2 * at].values)
    by_group = zip(times[::2], times[1::2], strict=True)
    return [np.union1d(quantiles.values, latest.values) for quantiles, latest in by_group]


def _ranks_of_quantiles(events: int, min_rows: int) -> Array:
    """Return the ranks that divide a group's events into equal cells, with at least `min_rows` events in the first."""
    # With twice `min_rows` events in each, most cells are large enough without merging.
    cells = np.clip(events // (2 * min_rows), 2, MAX_INTERVALS)
    events_up_to_end = np.arange(1, cells) * events // cells
    return np.asarray(events_up_to_end[events_up_to_end >= min_rows] - 1)


def _periods(group: FollowUp, ends: Array, fixed: Array) -> list[Array]:
    """Return a group's `cell_counts`, split after each fixed end. The choice of those ends leaves no period small."""
    first_cells_of_later_periods = ends.searchsorted(fixed) + 1
    return np.split(cell_counts(group, ends), first_cells_of_later_periods)


def _merge_small_cells(member: StudyMember, periods_by_group: Sequence[Sequence[Array]]) -> Sums[list[Array]]:
    """Merge the small cells within each period. Return for each group which cells keep their end, bool [cells]."""
    # One call for all groups saves rounds of messages. Each period is passed in reverse, so that cells merge from the
    # end backward, and as few events as possible are left after the last end.
    reversed_periods = [period[::-1] for periods in periods_by_group for period in periods]
    # For each period, `merged_groups` returns the number of each cell's interval, such as 0, 1, 1, 2.
    reversed_numbers = yield from merged_groups(member, reversed_periods)
    keeps_end_by_period = [_is_last_of_interval(numbers[::-1]) for numbers in reversed_numbers]

    keeps_end_by_group = []
    first = 0
    for periods in periods_by_group:
        keeps_end_by_group.append(np.concatenate(keeps_end_by_period[first : first + len(periods)]))
        first += len(periods)
    return keeps_end_by_group


def _is_last_of_interval(interval_of_cell: Array) -> Array:
    """Return which cells of a period are the last of their interval."""
    return np.asarray(np.r_[np.diff(interval_of_cell) != 0, True])


def cell_counts(group: FollowUp, ends: Array) -> Array:
    """Return this member's number of rows in each cell, int64 [ends + 1, kinds of rows].

    The first two kinds are the rows with the event, and those with a competing one. Without weights there are no more.
    """
    if group.weights is None:
        return _rows_by_kind(group, ends)[:, :2]
    # The weight at risk changes from one interval to the next by that of the rows that leave or enter, so these must
    # not be few either. And rows with a tiny weight hide nobody in a sum, so all is counted again without them.
    heavy = group.take(group.weights >= LEAST_WEIGHT * group.mean_weight)
    return np.asarray(np.c_[_rows_by_kind(group, ends), _rows_by_kind(heavy, ends)])


def _rows_by_kind(group: FollowUp, ends: Array) -> Array:
    """Count each cell's events, competing events, censored rows, and rows that enter late; int64 [ends + 1, 4]."""
    endings = group._replace(weights=None).endings(ends)
    entering = np.bincount(ends.searchsorted(group.start[group.start > 0], "right"), minlength=len(ends) + 1)
    return np.array([endings[EVENT], endings[COMPETING], endings[CENSORED], entering], np.int64).T
