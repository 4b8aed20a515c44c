"""A member's rows in a survival analysis: each row is a span of time in which one person was observed.

A span ends with the event that is studied, with a competing event, or censored. `FollowUp` counts the rows at risk and
the events at given times, as life tables and the log-rank test need them.
"""

from typing import NamedTuple

import numpy as np

from p2pfl.core.errors import about_settings
from p2pfl.mpc.study import Array
from p2pfl.studies.rows import Rows, count, verify_rows

CENSORED = 0
EVENT = 1
COMPETING = 2
_STATUSES = 3


class FollowUp(NamedTuple):
    """A member's rows in one of the groups that a study compares.

    A row is at risk after its `start`, up to and including its `time`.

    Attributes:
        start: float64 [rows]; minus infinity for a row that is at risk from the beginning, also at the time 0.
        time: float64 [rows].
        status: how each row ends: `CENSORED`, `EVENT` or `COMPETING`.
        weights: float64 [rows], or None if each row counts once.
        mean_weight: the mean of the weights over the rows of all members.
        column: the name of the column that has `time`.
    """

    start: Array
    time: Array
    status: Array
    weights: Array | None = None
    mean_weight: float = 1.0
    column: str = ""

    @property
    def row_weights(self) -> Array:
        """The weight of each row, float64 [rows]; 1 if there are no weights."""
        return np.ones(len(self.time)) if self.weights is None else self.weights

    def take(self, chosen: Array) -> FollowUp:
        """Return the rows that a mask or a list of positions chooses."""
        weights = None if self.weights is None else self.weights[chosen]
        return self._replace(
            start=self.start[chosen], time=self.time[chosen], status=self.status[chosen], weights=weights
        )

    def by_time(self) -> FollowUp:
        """Return the rows in the order of their times, in which the many searches among them are much faster."""
        return self.take(np.argsort(self.time))

    def event_times(self) -> Array:
        """Return the times of the rows with an event of either kind."""
        return np.asarray(self.time[self.status != CENSORED])

    def at_risk(self, times: Array) -> Array:
        """Return the weight of the rows at risk at each of these ascending times."""
        weights = self.row_weights
        not_yet_ended = _weight_at_or_above(self.time, weights, times)
        not_yet_started = _weight_at_or_above(self.start, weights, times)
        return np.asarray(not_yet_ended - not_yet_started)

    def endings(self, ends: Array) -> Array:
        """Return the weight of the rows that end in each interval, by status: [3, len(ends) + 1].

        The ascending times `ends` cut the time axis into intervals. Interval i is (ends[i - 1], ends[i]], and the last
        one has all later times.
        """
        intervals = len(ends) + 1
        interval_of_row = ends.searchsorted(self.time)
        flat_index = self.status * intervals + interval_of_row
        return np.bincount(flat_index, self.row_weights, _STATUSES * intervals).reshape(_STATUSES, intervals)


def _weight_at_or_above(values: Array, weights: Array, times: Array) -> Array:
    """Return for each of these ascending times the total weight of the values at or above it."""
    times_reached = times.searchsorted(values, "right")  # for each value, how many of the times are at or below it
    reaching_exactly = np.bincount(times_reached, weights, len(times) + 1)
    reaching_at_least = reaching_exactly[::-1].cumsum()[::-1]
    # A value is at or above times[i] if it reaches at least i + 1 of the times.
    return np.asarray(reaching_at_least[1:], float)


def starts_of(rows: Rows, start: str | None) -> Array:
    """Return each row's start, given its column if there is one."""
    return rows[start].numbers() if start else np.full(count(rows), -np.inf)


def verify_times(rows: Rows, start: str | None, time: str) -> None:
    """Check that no time is negative, and that each row starts before it ends."""
    with about_settings("time"):
        times = rows[time].numbers()
        verify_rows(times < 0, f"the time {time!r} is negative", "correct them", column=time)
    if not start:
        return
    with about_settings("start", "formula"):
        verify_rows(rows[start].numbers() < 0, f"the time {start!r} is negative", "correct them")
        advice = "correct them, or take them out of the table"
        verify_rows(rows[start].numbers() >= times, f"{time!r} is not after {start!r}", advice)
