"""Pools the members' life tables, from which survival curves are computed: the events and the rows at risk over time.

There are two kinds. The exact table has a line for each time at which an event happens, and so reveals the times of
single persons. The table of intervals has a line for each interval with several events, and reveals no such time.

A `FollowUp` is this member's rows of one group. Each `yield from` pools figures of all members by masked sums.
"""

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from p2pfl.mpc.small_cells import has_rows
from p2pfl.mpc.study import Array, StudyMember, Sums
from p2pfl.studies.quantiles import order_statistics
from p2pfl.studies.sums import total_of
from p2pfl.studies.time_to_event.follow_up import CENSORED, COMPETING, EVENT, FollowUp


class LifeTable(NamedTuple):
    """A group's counts over all members, or its sums of weights. Each array has an entry for each time.

    Attributes:
        times: the times of the events, or the ends of the intervals, ascending.
        events: how many events happened after the previous time, up to and including this one.
        competing: the same for competing events, which rule the event out, such as death from another cause.
        at_risk: how many rows were at risk of these events.
        is_complete: whether no event comes after the last time.
    """

    times: Array
    events: Array
    competing: Array
    at_risk: Array
    is_complete: bool


def event_times(member: StudyMember, groups: Sequence[FollowUp], event_counts: Array) -> Sums[list[Array]]:
    """Return for each group the distinct times of all members' events. This reveals the times of single rows.

    `event_counts` has each group's number of events over all members.
    """
    own_times = [group.event_times() for group in groups]
    all_ranks = [np.arange(count) for count in event_counts]
    pooled_times = yield from order_statistics(own_times, all_ranks)
    for group, own, ranks, times in zip(groups, own_times, all_ranks, pooled_times, strict=True):
        member.observer.see_quantiles(group.column, own, len(ranks), ranks, times)
    return [np.unique(times) for times in pooled_times]


def exact_table(group: FollowUp, times: Array) -> Sums[LifeTable]:
    """Return the table of Kaplan and Meier, given the pooled `event_times`."""
    return (yield from _pooled_table(group, times, group.at_risk(times), is_complete=True))


def interval_table(member: StudyMember, group: FollowUp, ends: Array) -> Sums[LifeTable]:
    """Return the table of the intervals with these ends.

    It gives the same curve as the exact table as long as all events of an interval happen at one time.
    """
    later_events = (group.event_times() > ends.max(initial=-np.inf)).sum()
    (has_later_events,) = yield from has_rows(member, np.array([later_events]))
    return (yield from _pooled_table(group, ends, _effective_at_risk(group, ends), is_complete=not has_later_events))


def has_rough_end(group: FollowUp, table: LifeTable) -> Sums[bool]:
    """Return whether more rows are censored within the last of several intervals than are left at its end.

    The exact curve then depends on just when its few last events came, which an interval does not show.
    """
    if len(table.times) < 2:
        return False
    begin, end = table.times[-2:]
    censored = ((group.time > begin) & (group.time < end) & (group.status == CENSORED)).sum()
    remaining = (group.time >= end).sum()
    excess = yield from total_of("lost", censored - remaining, np.int64)
    return bool(excess > 0)


def _pooled_table(group: FollowUp, times: Array, own_at_risk: Array, *, is_complete: bool) -> Sums[LifeTable]:
    """Return the sum of the members' tables, without the times that have no event."""
    # [status, times]: how many rows end in each way. The last column, for rows that end later still, is dropped.
    endings = group.endings(times)[:, :-1]
    own = np.array([endings[EVENT], endings[COMPETING], own_at_risk])
    if group.weights is None:
        # The rows at risk are rounded, because a fraction could reveal the time of a censored row.
        events, competing, at_risk = yield from total_of("life table", np.rint(own), np.int64)
    else:
        events, competing, at_risk = yield from total_of("life table", own)
    # Rows that enter within an interval can have more events than there are rows at risk on average.
    at_risk = np.maximum(at_risk, events + competing)
    has_event = events + competing > 0
    return LifeTable(times[has_event], events[has_event], competing[has_event], at_risk[has_event], is_complete)


def _effective_at_risk(group: FollowUp, ends: Array) -> Array:
    """Return this member's effective number of rows at risk in each interval.

    Rows enter and leave within an interval, so there is no single number at risk. The effective one is the n for which
    events / n is the share that the Kaplan-Meier curve loses in the interval. For example, 10 events that take the
    curve from 0.8 to 0.6 make it lose a quarter, so n is 40.

    A member computes n from the curve of its own rows. With few events that is uncertain, so it is averaged with the
    number at risk in the middle of the interval. In that average, n counts once for each event, and that number once.
    """
    interval_of_row = ends.searchsorted(group.time)
    has_event = (group.status != CENSORED) & (interval_of_row < len(ends))
    events = np.bincount(interval_of_row[has_event], minlength=len(ends))
    by_curve = _at_risk_by_own_curve(group, ends, has_event, events)
    in_the_middle = _at_risk_in_the_middle(group, ends, has_event)
    return np.asarray((events * by_curve + in_the_middle) / (events + 1))


def _at_risk_by_own_curve(group: FollowUp, ends: Array, has_event: Array, events: Array) -> Array:
    """Return for each interval its events, divided by the share that this member's own curve loses in it.

    Args:
        group: this member's rows.
        ends: the ends of the intervals.
        has_event: bool [rows], whether a row has an event within any interval.
        events: the number of such rows in each interval. Where it is 0, so is the result.
    """
    times, time_of_event = np.unique(group.time[has_event], return_inverse=True)
    weight_at_time = np.bincount(time_of_event, group.row_weights[has_event], len(times))
    hazard = weight_at_time / np.maximum(group.at_risk(times), weight_at_time)
    with np.errstate(divide="ignore"):  # The hazard is 1 if the last row at risk has the event.
        log_share_left = np.log1p(-hazard)
    # Over an interval, the curve keeps the product of the shares that are left at each of its times.
    interval_of_time = ends.searchsorted(times)
    share_lost = -np.expm1(np.bincount(interval_of_time, log_share_left, len(ends)))
    weight_of_events = np.bincount(interval_of_time, weight_at_time, len(ends))
    return np.asarray(weight_of_events / np.where(events > 0, share_lost, 1))


def _at_risk_in_the_middle(group: FollowUp, ends: Array, has_event: Array) -> Array:
    """Return the weight of the rows at risk in the middle of each interval.

    A row with an event counts as at risk until the end of its interval, wherever in it the event happens.
    """
    exit_times = group.time.astype(float)
    exit_times[has_event] = ends[ends.searchsorted(group.time[has_event])]
    # An interval begins where the previous one ends, but not before the first row enters.
    previous_ends = np.r_[0, ends][:-1]
    first_entry = group.start.min(initial=np.inf)
    begins = np.minimum(np.maximum(previous_ends, first_entry), ends)
    return group._replace(time=exit_times).at_risk((begins + ends) / 2)
