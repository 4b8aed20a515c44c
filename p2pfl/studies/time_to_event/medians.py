"""Median survival times with their 95 % confidence intervals.

The median is the time at which a survival curve falls to 0.5. Its confidence interval runs from the time at which the
curve's lower confidence limit does so to the time at which the upper limit does. So each curve has three *lines* (the
estimate and its two limits), and gets three times, in this order.

There is a function for each kind of curve (see `life_tables.py`). `exact_medians` reads the times off a curve that has
a point for each event. `interval_medians` is for a curve that has points only at the ends of time intervals, each with
several events.
"""

import hashlib
import math
from collections.abc import Sequence

import numpy as np

from p2pfl.mpc.study import Array, StudyMember, Sums
from p2pfl.studies.answer import HIDDEN, Cell
from p2pfl.studies.quantiles import Searched, values_at
from p2pfl.studies.sums import add_up, total_of
from p2pfl.studies.time_to_event.curves import Curve
from p2pfl.studies.time_to_event.follow_up import FollowUp
from p2pfl.studies.time_to_event.life_tables import LifeTable

TOLERANCE = 2**-26
"""A line that is within this distance of 0.5 counts as exactly 0.5, as in R's `survfit`."""
NOT_REACHED = -1
"""Stands for the rank of a median that a curve does not reach."""
CLEAR_ERRORS = 2
"""A curve over time intervals only approximates the exact Kaplan-Meier curve. If it ends so many standard errors above
0.5, the exact curve is taken to end above 0.5 too."""


def exact_medians(curve: Curve) -> list[Cell]:
    """Return the median and its confidence limits, read off the curve; None where a line stays above 0.5."""
    return [_time_at_half(curve.times, line) for line in _lines_of(curve)]


def _lines_of(curve: Curve) -> tuple[Array, Array, Array]:
    return curve.share, curve.low, curve.high


def _time_at_half(times: Array, shares: Array) -> float | None:
    """Return when a line falls to 0.5. If it stays at exactly 0.5 for a while, return the middle of that time."""
    reached = times[shares < 0.5 + TOLERANCE]
    passed = times[shares < 0.5 - TOLERANCE]
    if not len(reached):
        return None
    return float((reached[0] + passed[0]) / 2 if len(passed) else reached[0])


def interval_medians(
    member: StudyMember,
    groups: Sequence[FollowUp],
    tables: Sequence[LifeTable],
    curves: Sequence[Curve],
    usable: Sequence[int],
) -> Sums[list[list[Cell]]]:
    """Return the median and its confidence limits for each curve over time intervals.

    The curve tells about which event takes a line to 0.5, such as the 57th. The members then search together for the
    time of the event with that rank. All members run this generator, and each `yield from` adds up figures of all.

    Args:
        member: this member.
        groups: its own rows, for each curve.
        tables: the life table of all members' rows, for each curve.
        curves: the curves that were computed from these tables.
        usable: for each curve, how many of its first intervals are fine enough to place a median in them.
    """
    event_times = [group.event_times() for group in groups]
    own_counts = [_events_so_far(times, curve) for times, curve in zip(event_times, curves, strict=True)]
    all_counts = yield from add_up("events so far", *own_counts, kind=np.int64)
    ranks = np.array([_ranks_at_half(curve, counts) for curve, counts in zip(curves, all_counts, strict=True)])
    yield from _verify_same_ranks(ranks)

    # The time of one of the first or last events would describe too few rows, so it is never searched for. The middle
    # event stands in for it in the search, and that result is not used.
    total_events = np.array([counts[-1] for counts in all_counts])[:, None]  # [curves, 1]
    events_up_to = ranks + 1  # [curves, 3]. Ranks begin at 0, and both counts include the event itself.
    events_from = total_events - ranks
    usable_events = np.array([counts[end] for counts, end in zip(all_counts, usable, strict=True)])[:, None]
    may_show = (events_up_to >= member.min_rows) & (events_from >= member.min_rows) & (events_up_to <= usable_events)
    ranks_to_search = np.where(may_show, ranks, total_events // 2)
    times_at_ranks = yield from values_at(member, event_times, list(ranks_to_search))
    by_curve = zip(tables, curves, ranks, may_show, times_at_ranks, strict=True)
    return [_cells_of(*of_curve) for of_curve in by_curve]


def _cells_of(table: LifeTable, curve: Curve, ranks: Array, may_show: Array, times: Searched) -> list[Cell]:
    """Return one curve's median and confidence limits. `ranks`, `may_show` and `times` have an entry for each line.

    A cell is None if its line clearly never falls to 0.5. It is `HIDDEN` if that is uncertain, if the event is one of
    the first or last few, if its interval is too rough, or if the search gave no exact time.
    """
    last_shares = np.array([line[-1] for line in _lines_of(curve)])
    ends_clearly_above = last_shares - CLEAR_ERRORS * curve.error[-1] > 0.5
    has_later_events = not table.is_complete  # After the last interval, a line may then still fall.
    cells: list[Cell] = []
    for line, time in enumerate(times.values.tolist()):
        if ranks[line] == NOT_REACHED and ends_clearly_above[line] and not has_later_events:
            cells.append(None)
        elif may_show[line] and times.is_exact[line]:
            cells.append(time)
        else:
            cells.append(HIDDEN)
    return cells


def _events_so_far(event_times: Array, curve: Curve) -> Array:
    """Return running counts of events, [intervals + 2]: 0, the count at the end of each interval, and the total."""
    up_to_each_end = np.sort(event_times).searchsorted(curve.times, "right")
    counts: Array = np.r_[0, up_to_each_end, len(event_times)]
    return counts


def _ranks_at_half(curve: Curve, events_so_far: Array) -> list[int]:
    return [_rank_at_half(line, events_so_far) for line in _lines_of(curve)]


def _rank_at_half(shares: Array, events_so_far: Array) -> int:
    """Return the rank, from 0, of the event that takes a line to 0.5.

    Within an interval, each event is assumed to lower the line by the same amount. Where rows are censored in it, later
    events lower it more, so the rank can be a little too low.

    Args:
        shares: the line's value at the end of each interval.
        events_so_far: the sum of all members' `_events_so_far`.
    """
    reached = np.flatnonzero(shares < 0.5 + TOLERANCE)
    if not len(reached):
        return NOT_REACHED
    interval = reached[0]
    share_at_start = shares[interval - 1] if interval > 0 else 1.0
    events_before = events_so_far[interval]
    events_within = events_so_far[interval + 1] - events_before
    fall_to_half = share_at_start - 0.5 - TOLERANCE
    fall_within = share_at_start - shares[interval]
    events_to_half = math.ceil(events_within * fall_to_half / fall_within)
    return int(events_before + events_to_half - 1)  # The first event has rank 0.


def _verify_same_ranks(ranks: Array) -> Sums[None]:
    """End the study if members have computed different ranks.

    That can happen, because confidence limits take logarithms, whose last bit depends on the processor. A sum fails
    unless all members give it the same label, so this requests a sum of zeros with a hash of the ranks in its label.
    """
    digest = hashlib.sha256(ranks.astype("<i8").tobytes()).hexdigest()
    yield from total_of(f"medians/{digest}", 0, np.int64)
