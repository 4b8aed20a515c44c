"""Estimates survival from the rows of all members: each group's curves, its median, and its values at given times.

The curves come from a *life table*, which has the events and the rows at risk over time (`life_tables.py`). It is
either *exact*, with a point at each event, or it has *intervals*, each with so many events that no single one shows.
The *given times* are those at which the study asks for the estimates, such as 180 and 365 days.

Each member runs this code on its own rows, a `FollowUp` for each group. A `yield from` computes sums over all members.
"""

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from p2pfl.core.study import Array, StudyMember, Sums
from p2pfl.studies.answer import HIDDEN, Cell, shown
from p2pfl.studies.disclosure import counts_shown
from p2pfl.studies.time_to_event.curves import Curve, incidence_curve, survival_curve
from p2pfl.studies.time_to_event.follow_up import COMPETING, EVENT, FollowUp
from p2pfl.studies.time_to_event.intervals import interval_ends, times_far_apart
from p2pfl.studies.time_to_event.life_tables import LifeTable, event_times, exact_table, has_rough_end, interval_table
from p2pfl.studies.time_to_event.medians import exact_medians, interval_medians

CELLS_AT_A_TIME = 5
"""The rows at risk, the share, its error, and the two ends of its interval."""


class Estimate(NamedTuple):
    """The estimates of a group.

    Attributes:
        incidences: of the event and of the competing ones; empty without these.
        medians: the median time, and the ends of its 95 % interval.
        is_time_shown: for each given time, whether the curves may be read there.
        rows_at_risk: at each given time, unweighted; `HIDDEN_COUNT` if they are few.
    """

    survival: Curve
    incidences: list[Curve]
    medians: list[Cell]
    is_time_shown: Array
    rows_at_risk: Array

    @property
    def median(self) -> Cell:
        """The median time; None if the curve does not reach 0.5."""
        return self.medians[0]

    def cells_at(self, index: int, time: float) -> list[list[Cell]]:
        """Return for each curve the rows at risk, the share, its error and its interval at the given time `index`."""
        curves = [self.survival, *self.incidences]
        if not self.is_time_shown[index]:
            return [[HIDDEN] * CELLS_AT_A_TIME for _ in curves]
        at_risk = shown(self.rows_at_risk[index])
        point = self.survival.times.searchsorted(time, "right") - 1  # the curves' last point up to this time
        if point < 0:  # Before the first event, survival is 1 and incidence 0, without any error.
            return [[at_risk, 1.0, 0.0, 1.0, 1.0], *([at_risk, 0.0, 0.0, 0.0, 0.0] for _ in self.incidences)]
        is_beyond_follow_up = at_risk == 0 and time > self.survival.times[-1]
        if is_beyond_follow_up and self.survival.share[-1] > 0:  # A curve that has reached 0 stays there.
            return [[0, None, None, None, None] for _ in curves]
        return [[at_risk, each.share[point], each.error[point], each.low[point], each.high[point]] for each in curves]


def exact_estimates(
    member: StudyMember, groups: Sequence[FollowUp], counts: Array, times: Array, *, has_competing: bool
) -> Sums[dict[int, Estimate]]:
    """Return each group's estimates by its position, with a point at each time of an event.

    Args:
        member: this member.
        groups: its rows.
        counts: the pooled rows and events of each group, int64 [groups, 2].
        times: the given times, ascending.
        has_competing: whether the terms name competing events.
    """
    is_shown = np.ones((len(groups), len(times)), bool)
    at_risk = yield from _rows_at_risk(member, groups, times, is_shown)
    _, events = counts.T
    all_times = yield from event_times(groups, events)
    estimates = {}
    for at, group in enumerate(groups):
        table = yield from exact_table(group, all_times[at])
        survival, *incidences = yield from _curves(group, table, has_competing=has_competing)
        estimates[at] = Estimate(survival, incidences, exact_medians(survival), is_shown[at], at_risk[at])
    return estimates


def interval_estimates(
    member: StudyMember, groups: Sequence[FollowUp], counts: Array, times: Array, *, has_competing: bool
) -> Sums[dict[int, Estimate]]:
    """Return what `exact_estimates` does, from intervals with many events each.

    A group is left out if it has too few events for one interval.
    """
    groups = [group.by_time() for group in groups]
    # A given time becomes the end of an interval, if enough events lie before and after it. Both are [groups, times].
    is_usable = yield from times_far_apart(member, groups, times, causes=2 if has_competing else 1)
    at_risk = yield from _rows_at_risk(member, groups, times, is_usable)
    # A time at which nobody is at risk ends no interval: it would draw the curve out beyond the follow-up.
    given_ends = [times[has_rows_at_risk] for has_rows_at_risk in at_risk != 0]
    ends = yield from interval_ends(member, groups, counts, given_ends)

    fits: dict[int, _Fit] = {}  # by the group's position
    for at, group in enumerate(groups):
        table = yield from interval_table(member, group, ends[at])
        if len(table.times):
            survival, *incidences = yield from _curves(group, table, has_competing=has_competing)
            fits[at] = _Fit(group, table, survival, incidences)
    if not fits:
        return {}

    medians = yield from interval_medians(
        member,
        [fit.group for fit in fits.values()],
        [fit.table for fit in fits.values()],
        [fit.survival for fit in fits.values()],
    )
    estimates = {}
    for (at, fit), median in zip(fits.items(), medians, strict=True):
        estimates[at] = yield from _interval_estimate(fit, median, times, is_usable[at], at_risk[at])
    return estimates


class _Fit(NamedTuple):
    """A member's rows of a group, with the life table and the curves of all members' rows."""

    group: FollowUp
    table: LifeTable
    survival: Curve
    incidences: list[Curve]


def _interval_estimate(fit: _Fit, median: list[Cell], times: Array, is_usable: Array, at_risk: Array) -> Sums[Estimate]:
    """Return a group's estimate, without what its intervals cannot tell. The arrays are [given times]."""
    last_end = fit.table.times[-1]
    # A curve is known at a given time if an interval ends there, or if no event is left to change it.
    ends_an_interval = at_risk != 0
    is_past_all_events = fit.table.is_complete & (times >= last_end)
    is_shown = is_usable & (ends_an_interval | is_past_all_events)
    survival, incidences = fit.survival, fit.incidences
    # If most rows are censored within the last interval, the curves' last point is too inexact to show.
    if (yield from has_rough_end(fit.group, fit.table)):
        is_shown &= times < last_end
        survival = _without_last_point(survival)
        incidences = [_without_last_point(curve) for curve in incidences]
    return Estimate(survival, incidences, median, is_shown, at_risk)


def _without_last_point(curve: Curve) -> Curve:
    return Curve(*(column[:-1] for column in curve))


def _rows_at_risk(member: StudyMember, groups: Sequence[FollowUp], times: Array, is_shown: Array) -> Sums[Array]:
    """Return the pooled rows at risk [groups, times], with 0 where a time is not shown."""
    own = np.array([group._replace(weights=None).at_risk(times) for group in groups], np.int64)
    if not own.size:
        return own
    return (yield from counts_shown(member, np.where(is_shown, own, 0)))


def _curves(group: FollowUp, table: LifeTable, *, has_competing: bool) -> Sums[list[Curve]]:
    """Return the survival, and with competing events both incidences."""
    curves = [(yield from survival_curve(group, table))]
    if has_competing:
        curves.append((yield from incidence_curve(group, table, EVENT)))
        curves.append((yield from incidence_curve(group, table, COMPETING)))
    return curves
