"""Estimates survival from the rows of all members: each group's curves, its median, and its values at given times.

The curves come from a *life table*, which has the events and the rows at risk over time (`life_tables.py`). It is
either *exact*, with a point at each event, or it has *intervals*, each with so many events that no single one shows.
The *given times* are those at which the study asks for the estimates, such as 180 and 365 days. A curve's
*share* is its value: the fraction of rows that have survived, or for an *incidence*, that have had a kind of event.

Each member runs this code on its own rows, a `FollowUp` for each group. A `yield from` computes sums over all members.
"""

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from p2pfl.mpc.study import Array, StudyMember, Sums
from p2pfl.studies.answer import HIDDEN, Cell, shown
from p2pfl.studies.disclosure import counts_shown
from p2pfl.studies.time_to_event.curves import Curve, incidence_curve, survival_curve
from p2pfl.studies.time_to_event.follow_up import COMPETING, EVENT, FollowUp
from p2pfl.studies.time_to_event.given_times import times_far_apart
from p2pfl.studies.time_to_event.intervals import interval_ends
from p2pfl.studies.time_to_event.life_tables import LifeTable, event_times, exact_table, has_rough_end, interval_table
from p2pfl.studies.time_to_event.medians import exact_medians, interval_medians

CELLS_AT_A_TIME = 5
"""The cells of a curve at a given time: the rows at risk, the share, its error, and its two confidence limits."""
_SURVIVAL_AT_START = (1.0, 0.0, 1.0, 1.0)
_INCIDENCE_AT_START = (0.0, 0.0, 0.0, 0.0)
"""The share, its error and its confidence limits before the first event."""


class Estimate(NamedTuple):
    """The estimates of a group.

    Attributes:
        incidences: two curves, of the event and of the competing events. Empty if the study has no competing events.
        medians: the median time, and its two 95 % confidence limits.
        is_time_shown: for each given time, whether the answer may show the curves' values there.
        rows_at_risk: at each given time, unweighted; `HIDDEN_COUNT` if they are few.
        is_complete: whether no event comes after the curves' last point.
    """

    survival: Curve
    incidences: list[Curve]
    medians: list[Cell]
    is_time_shown: Array
    rows_at_risk: Array
    is_complete: bool = True

    @property
    def median(self) -> Cell:
        """The median time; None if the curve does not reach 0.5."""
        return self.medians[0]

    def cells_at(self, index: int, time: float) -> list[list[Cell]]:
        """Return each curve's cells (see `CELLS_AT_A_TIME`) at `time`, which has this `index` among the given times."""
        curves = [self.survival, *self.incidences]
        if not self.is_time_shown[index]:
            return [[HIDDEN] * CELLS_AT_A_TIME for _ in curves]
        at_risk = shown(self.rows_at_risk[index])
        point = self.survival.times.searchsorted(time, "right") - 1  # the curves' last point up to this time
        if point < 0:  # There has been no event yet.
            return [[at_risk, *_SURVIVAL_AT_START], *([at_risk, *_INCIDENCE_AT_START] for _ in self.incidences)]
        is_beyond_follow_up = at_risk == 0 and time > self.survival.times[-1]
        if is_beyond_follow_up and self.survival.share[-1] > 0:  # Unknown, unless survival has reached 0.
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
        has_competing: whether the study has competing events, which rule out the event of interest.
    """
    is_shown = np.ones((len(groups), len(times)), bool)
    at_risk = yield from _rows_at_risk(member, groups, times, is_shown)
    _, events = counts.T
    all_times = yield from event_times(member, groups, events)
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
    kinds_of_event = 2 if has_competing else 1
    # These three arrays are [groups, times]. A given time is allowed if its estimate would not reveal a few events.
    is_allowed = yield from times_far_apart(member, groups, times, kinds_of_event)
    at_risk = yield from _rows_at_risk(member, groups, times, is_allowed)
    # An allowed time ends an interval, unless nobody is at risk then: that would draw the curve beyond the follow-up.
    ends_an_interval = is_allowed & (at_risk != 0)
    given_ends = [times[of_group] for of_group in ends_an_interval]
    ends = yield from interval_ends(member, groups, counts, given_ends)

    fits: dict[int, _Fit] = {}  # by the group's position
    for at, group in enumerate(groups):
        table = yield from interval_table(member, group, ends[at])
        if len(table.times):
            survival, *incidences = yield from _curves(group, table, has_competing=has_competing)
            is_rough = yield from has_rough_end(group, table)
            fits[at] = _Fit(group, table, survival, incidences, has_rough_end=is_rough)
    if not fits:
        return {}

    medians = yield from interval_medians(
        member,
        [fit.group for fit in fits.values()],
        [fit.table for fit in fits.values()],
        [fit.survival for fit in fits.values()],
        [fit.intervals_for_medians for fit in fits.values()],
    )
    estimates = {}
    for (at, fit), median in zip(fits.items(), medians, strict=True):
        # A curve is known at a given time if an interval ends there, or if no event is left to change it.
        is_past_all_events = fit.table.is_complete & (times >= fit.table.times[-1])
        is_shown = ends_an_interval[at] | (is_allowed[at] & is_past_all_events)
        estimate = Estimate(fit.survival, fit.incidences, median, is_shown, at_risk[at], fit.table.is_complete)
        if fit.has_rough_end:
            estimate = _without_last_interval(estimate, times, last_end=fit.table.times[-1])
        estimates[at] = estimate
    return estimates


class _Fit(NamedTuple):
    """A member's rows of a group, with the life table and the curves of all members' rows."""

    group: FollowUp
    table: LifeTable
    survival: Curve
    incidences: list[Curve]
    has_rough_end: bool
    """Whether most rows are censored within the last interval. The curves' last point is then too inexact to show."""

    @property
    def intervals_for_medians(self) -> int:
        """How many of the first intervals may give a median.

        A rough last one may not. Nor may the only one, which spans all follow-up and is not tested for being rough.
        """
        intervals = len(self.table.times)
        return intervals - 1 if self.has_rough_end or intervals == 1 else intervals


def _without_last_interval(estimate: Estimate, times: Array, last_end: float) -> Estimate:
    """Return an estimate without its curves' last point, and without values at the given times from there on."""
    return estimate._replace(
        survival=_without_last_point(estimate.survival),
        incidences=[_without_last_point(curve) for curve in estimate.incidences],
        is_time_shown=estimate.is_time_shown & (times < last_end),
        is_complete=False,
    )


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
