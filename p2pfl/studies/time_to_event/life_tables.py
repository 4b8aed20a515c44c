"""Pools the events and the rows at risk over time: at each time of an event, or in intervals that show none."""

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from p2pfl.core.study import Array, StudyMember, Sums
from p2pfl.studies.disclosure import merged_groups
from p2pfl.studies.pooled import order_statistics, quantile_cuts
from p2pfl.studies.sums import add_up, sums_by

MAX_INTERVALS = 50


class FollowUp(NamedTuple):
    """A member's rows of one group: how long each was observed, and whether that ended with the event."""

    time: Array
    has_event: Array

    def event_times(self) -> Array:
        """Return the times of the rows with the event."""
        return np.asarray(self.time[self.has_event])

    def at_risk(self, times: Array) -> Array:
        """Return for each of these times how many rows were observed at least so long."""
        return np.asarray(len(self.time) - np.sort(self.time).searchsorted(times))


class LifeTable(NamedTuple):
    """A group's pooled counts: ascending times, the events since the time before, and the rows at risk of them."""

    times: Array
    events: Array
    at_risk: Array


def exact_tables(groups: Sequence[FollowUp], events: Array) -> Sums[list[LifeTable]]:
    """Return for each group the table of Kaplan and Meier, given its pooled `events`. It shows each event's time."""
    own_times = [group.event_times() for group in groups]
    pooled_times = yield from order_statistics(own_times, [np.arange(count) for count in events])
    distinct = [np.unique(times, return_counts=True) for times in pooled_times]
    own_at_risk = [group.at_risk(times) for group, (times, _) in zip(groups, distinct, strict=True)]
    pooled_at_risk = yield from add_up("at risk", *own_at_risk, kind=np.int64)
    return [LifeTable(times, tied, at_risk) for (times, tied), at_risk in zip(distinct, pooled_at_risk, strict=True)]


def interval_tables(member: StudyMember, groups: Sequence[FollowUp], events: Array) -> Sums[list[LifeTable]]:
    """Return for each group a table of intervals with about equally many of its pooled `events`, and never few.

    The last interval is left out, because it has no end: that would be the time of a single row.
    """
    own_times = [group.event_times() for group in groups]
    # With twice min_rows events in each, most intervals are large enough without joining.
    intervals = np.minimum(MAX_INTERVALS, events // (2 * member.min_rows))
    all_cuts = yield from quantile_cuts(member, own_times, events, intervals)
    own_events = [
        np.bincount(cuts.searchsorted(times, "right"), minlength=len(cuts) + 1)
        for cuts, times in zip(all_cuts, own_times, strict=True)
    ]
    # An interval with few events would show about when these rows had theirs.
    merged = yield from merged_groups(member, [counts[:, None] for counts in own_events])

    all_ends = []
    own_tables = []
    for group, cuts, counts, interval_of in zip(groups, all_cuts, own_events, merged, strict=True):
        ends = cuts[interval_of[1:] > interval_of[:-1]]
        at_risk = [_at_risk_between(group, begin, end) for begin, end in zip(np.r_[0, ends], ends, strict=False)]
        all_ends.append(ends)
        # Whole numbers: a fraction would show the time of a censored row.
        own_tables.append(np.rint(np.array([sums_by(interval_of, counts)[:-1], at_risk])))
    totals = yield from add_up("life table", *own_tables, kind=np.int64)
    return [LifeTable(ends, counts, at_risk) for ends, (counts, at_risk) in zip(all_ends, totals, strict=True)]


def _at_risk_between(group: FollowUp, begin: float, end: float) -> float:
    """Return the rows at risk in an interval. A row that is censored within it counts for the part that it saw."""
    with_event = (group.event_times() >= begin).sum()
    censored_times = group.time[~group.has_event]
    shares_seen = (censored_times.clip(begin, end) - begin) / (end - begin)
    return float(with_event + shares_seen.sum())
