"""Pools the events and the rows at risk over time: at each time of an event, or in intervals that show none."""

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from p2pfl.core.study import Array, StudyMember, Sums
from p2pfl.crypto.small_cells import has_rows
from p2pfl.studies.quantiles import order_statistics
from p2pfl.studies.sums import total_of
from p2pfl.studies.time_to_event.follow_up import CENSORED, COMPETING, EVENT, FollowUp


class LifeTable(NamedTuple):
    """A group's pooled counts, or sums of weights.

    Attributes:
        times: ascending.
        events: since the time before, up to and including this one.
        competing: the same for competing events.
        at_risk: the rows at risk of them.
        is_complete: whether no event comes after the last time.
    """

    times: Array
    events: Array
    competing: Array
    at_risk: Array
    is_complete: bool


def event_times(groups: Sequence[FollowUp], events: Array) -> Sums[list[Array]]:
    """Return for each group the distinct times of its pooled `events`. They show single rows."""
    own_times = [group.event_times() for group in groups]
    pooled_times = yield from order_statistics(own_times, [np.arange(count) for count in events])
    return [np.unique(times) for times in pooled_times]


def exact_table(group: FollowUp, times: Array) -> Sums[LifeTable]:
    """Return the table of Kaplan and Meier, given the pooled `event_times`."""
    return (yield from _pooled_table(group, times, group.at_risk(times), is_complete=True))


def interval_table(member: StudyMember, group: FollowUp, ends: Array) -> Sums[LifeTable]:
    """Return the table of the intervals with these ends. It equals the exact one while each has one time of events."""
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
    lost = ((group.time > begin) & (group.time < end) & (group.status == CENSORED)).sum()
    left = (group.time >= end).sum()
    return bool((yield from total_of("lost", lost - left, np.int64)) > 0)


def _pooled_table(group: FollowUp, times: Array, own_at_risk: Array, *, is_complete: bool) -> Sums[LifeTable]:
    """Return the sum of the members' tables, without the times that have no event."""
    endings = group.endings(times)[:, :-1]
    own = np.array([endings[EVENT], endings[COMPETING], own_at_risk])
    if group.weights is None:
        # Whole numbers: a fraction would show the time of a censored row.
        events, competing, at_risk = yield from total_of("life table", np.rint(own), np.int64)
    else:
        events, competing, at_risk = yield from total_of("life table", own)
    # Rows that enter within an interval can have more events than there are rows at risk on average.
    at_risk = np.maximum(at_risk, events + competing)
    has_event = events + competing > 0
    return LifeTable(times[has_event], events[has_event], competing[has_event], at_risk[has_event], is_complete)


def _effective_at_risk(group: FollowUp, ends: Array) -> Array:
    """Return for each interval the number of rows among which its events take the share that the curve loses in it.

    A member knows that share for its own rows, from their own Kaplan-Meier curve. With few events it is uncertain, so
    the rows at risk in the middle of the interval count like one more event.
    """
    interval = ends.searchsorted(group.time)
    has_event = (group.status != CENSORED) & (interval < len(ends))
    times, place = np.unique(group.time[has_event], return_inverse=True)
    tied = np.bincount(place, group.row_weights[has_event], len(times))
    with np.errstate(divide="ignore"):  # The last row at risk can have the event.
        log_left = np.log1p(-tied / np.maximum(group.at_risk(times), tied))
    share_lost = -np.expm1(np.bincount(ends.searchsorted(times), log_left, len(ends)))
    events = np.bincount(interval[has_event], minlength=len(ends))
    by_events = np.bincount(ends.searchsorted(times), tied, len(ends)) / np.where(events > 0, share_lost, 1)

    # Here a row with an event stays at risk to the end of its interval.
    extended = group._replace(time=np.where(has_event, np.r_[ends, 0][interval], group.time))
    begins = np.minimum(np.maximum(np.r_[0, ends][:-1], group.start.min(initial=np.inf)), ends)
    in_the_middle = extended.at_risk((begins + ends) / 2)
    return np.asarray((events * by_events + in_the_middle) / (events + 1))
