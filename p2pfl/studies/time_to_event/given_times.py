"""Decides at which of the *given times*, such as 180 and 365 days, a study may show the survival of all members' rows.

Two estimates at close times would reveal the few events between them. So a time is allowed only if enough rows lie in
the two *cells* around it: from the last allowed time up to it, and from it onward. `intervals.py` then makes each
allowed time the end of an interval of the life table.

A cell is *small* if, for some member, the others together have 1 to `min_rows` - 1 rows of some kind in it. The members
test that together, without learning the counts (`small_cells`). A *group* is the rows of one survival curve.
"""

from collections.abc import Sequence

import numpy as np

from p2pfl.mpc.small_cells import small_cells
from p2pfl.mpc.study import Array, StudyMember, Sums
from p2pfl.studies.time_to_event.follow_up import FollowUp
from p2pfl.studies.time_to_event.intervals import cell_counts


def times_far_apart(member: StudyMember, groups: Sequence[FollowUp], times: Array, kinds_of_event: int) -> Sums[Array]:
    """Return which of the ascending `times` are allowed for each group, bool [groups, times].

    `kinds_of_event` is 2 if the study has competing events, and else 1.
    """
    is_allowed = np.zeros((len(groups), len(times)), bool)
    has_stopped = np.zeros(len(groups), bool)  # whether a group's remaining times are refused without a test
    for index, time in enumerate(times):
        allowed_so_far = [times[of_group] for of_group in is_allowed]
        before, after = _cells_around(time, groups, allowed_so_far)

        # First test: there must be many events of each kind before the time. No event at all fails too, since close
        # times would otherwise show on which day somebody had the event.
        has_few_events = yield from _few_or_none(member, before[:, :kinds_of_event])
        is_candidate = ~has_stopped & ~has_few_events.any(1)

        # Second test: neither cell may be small. The other groups send zeros, so that it shows nothing about them.
        tested_counts = np.where(is_candidate[:, None], np.c_[before, after], 0)
        is_small = yield from small_cells(member, tested_counts)
        is_allowed[:, index] = is_candidate & ~is_small.any(1)

        # If few events follow this time, tests of later times would show when the last one happens.
        _, is_small_after = np.split(is_small, 2, axis=1)
        has_stopped |= is_small_after.any(1)
    return is_allowed


def _cells_around(time: float, groups: Sequence[FollowUp], allowed_times: Sequence[Array]) -> tuple[Array, Array]:
    """Return this member's rows in the cells before and after `time`, each [groups, kinds], with the events first."""
    before = []
    after = []
    for group, earlier in zip(groups, allowed_times, strict=True):
        *_, cell_before, cell_after = cell_counts(group, np.r_[earlier, time])
        before.append(cell_before)
        after.append(cell_after)
    return np.array(before), np.array(after)


def _few_or_none(member: StudyMember, counts: Array) -> Sums[Array]:
    """Return for each cell whether, for any member, the others have fewer than `min_rows` rows in it, or none."""
    if member.min_rows == 1:
        return np.zeros(counts.shape, bool)
    # `small_cells` lets an empty cell pass. So each member adds one row, and the limit rises by the others' added rows.
    other_members = max(member.members - 1, 1)
    return (yield from small_cells(member, counts + 1, member.min_rows + other_members))
