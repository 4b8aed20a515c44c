"""The partial likelihood of a Cox model on one member's rows (Cox 1972), with its derivatives and residuals.

A row is *at risk* from its start to its end, where it may have an *event*. Rows are divided into *strata*, each with
its own baseline hazard. The *risk set* of an event is the rows of its stratum that are at risk at its time. Each event
adds

    log(risk of its row / total risk of its risk set),    where risk = exp(parameters @ columns + offset)

to the log likelihood. Events of a stratum at the same time are *tied*, and follow Efron (1977) or Breslow (1974).

A *moment* is a stratum together with a time at which it has events. Moments are numbered by stratum, then by time. So
each row is at risk during a range of consecutive moments, and one running sum gives the totals of all risk sets:

    moment (stratum, time)              0 (A, 2)   1 (A, 5)   2 (B, 3)    its moments
    row in A, event at 2                at risk                           range(0, 1)
    row in A, starts at 3, event at 5              at risk                range(1, 2)
    row in B, event at 3                                      at risk     range(2, 3)
"""

import math
from typing import Literal, NamedTuple

import numpy as np

from p2pfl.mpc.study import Array
from p2pfl.studies.time_to_event.follow_up import EVENT, FollowUp

LOWEST_EXPONENT = -600
"""Keeps each risk above 0, so that no risk set is empty: `exp` leaves the normal floats at -708."""
_TOTAL = 0
_COLUMNS = slice(1, None)
"""Where `RiskSets.risks` has the sums of the risks, and those of the weighted columns, in one array."""


class Risks(NamedTuple):
    """A model's risks at given parameters.

    Attributes:
        z: the model's columns, [parameters, rows].
        eta: the log of each row's risk, [rows].
        of_rows: each row's risk times its weight, [rows].
        totals: the sum of `of_rows` over the risk set of each event, [events].
        means: of the columns in that risk set, weighted by the risks; [parameters, events].
    """

    z: Array
    eta: Array
    of_rows: Array
    totals: Array
    means: Array


class _MomentRanges(NamedTuple):
    """Row i is at risk at the moments `range(first[i], end[i])`. There are `moment_count` moments in all."""

    first: Array
    end: Array
    moment_count: int


def _moment_ranges(rows: FollowUp, strata: Array) -> _MomentRanges:
    has_event = rows.status == EVENT
    event_times = np.unique(rows.time[has_event])

    def sort_keys(times: Array) -> Array:
        """Encode each row's stratum and a time of it as one integer, so that the pairs can be sorted and searched."""
        time_ranks = event_times.searchsorted(times, "right")  # how many event times have passed, 0 to all
        rank_count = len(event_times) + 1
        return np.asarray(strata * rank_count + time_ranks)

    start_keys = sort_keys(rows.start)
    end_keys = sort_keys(rows.time)
    moment_keys = np.unique(end_keys[has_event])
    # A moment is a stratum with a time at which it has an event. A row is at risk at the moments with
    # start_key < moment_key <= end_key. A search with "right" gives the index of the first moment above a key.
    first = moment_keys.searchsorted(start_keys, "right")  # An event exactly at the row's start is left out.
    end = moment_keys.searchsorted(end_keys, "right")  # An event exactly at the row's end is included.
    return _MomentRanges(first, end, len(moment_keys))


class RiskSets:
    """Which of a member's rows are at risk at each of its events. Nothing here is summed over members.

    Args:
        rows: the start, end, status and weight of the member's rows.
        strata: the number of each row's stratum, from 0, [rows].
        offset: a fixed term in the log of each row's risk, [rows].
        ties: how events at the same time count.

    Attributes:
        event_rows: the row of each event, by stratum and time. Arrays [events] have this order.
    """

    def __init__(self, rows: FollowUp, strata: Array, offset: Array, ties: Literal["efron", "breslow"]) -> None:
        self._offset = offset
        self._weights = rows.row_weights
        self._has_event = rows.status == EVENT
        self._first, self._end, self._moment_count = _moment_ranges(rows, strata)
        self._has_late_entries = bool(self._first.any())  # If all ranges begin at 0, `_sums_at_risk` saves a pass.

        event_rows = np.flatnonzero(self._has_event)
        self.event_rows = event_rows[np.argsort(self._end[event_rows], kind="stable")]
        self._moment_of_event = self._end[self.event_rows] - 1  # An event is at the last moment of its row.
        events_at_moment = np.bincount(self._moment_of_event)
        self._tie_sizes = events_at_moment[self._moment_of_event]  # [events]
        (tie_weights,) = self._sums_in_tie(self._weights[None, self.event_rows])
        self._event_weights = tie_weights / self._tie_sizes  # Tied events share their weights equally, as in R.
        self._share_gone = self._efron_shares() if ties == "efron" else np.zeros(len(self.event_rows))

    def _efron_shares(self) -> Array:
        """Return for each event the share of its tie's risk that has already left the risk set, [events].

        Efron treats d tied events as if they came one after another, so for the k-th of them, counted from 0, the share
        is k / d. With Breslow's rule, it is 0.
        """
        first_of_tie = self._moment_of_event.searchsorted(self._moment_of_event)
        rank_in_tie = np.arange(len(self._moment_of_event)) - first_of_tie
        return np.asarray(rank_in_tie / self._tie_sizes)

    def compared_events(self) -> int:
        """Return how many events carry information: their risk set has a row without an event at that time."""
        (rows_at_risk,) = self._sums_at_risk(np.ones((1, len(self._end))))
        return int((rows_at_risk > self._tie_sizes).sum())

    def blocks(self) -> tuple[Array, Array]:
        """Divide the rows that are ever at risk into *blocks*, such that no risk set has rows of two blocks.

        A block ends with its stratum, and wherever all rows at risk have ended before the next ones start. The model
        compares rows only within a block, so `cox_fit.py` checks for each block that no column singles out a few rows.

        Returns:
            The indices of these rows, sorted by block; and the positions in that array at which a block begins.
        """
        rows = np.flatnonzero(self._first < self._end)
        entering = np.bincount(self._first[rows], minlength=self._moment_count)
        leaving = np.bincount(self._end[rows] - 1, minlength=self._moment_count)
        staying = (entering - leaving).cumsum()  # for each moment, the rows that are at risk at it and at the next one
        ends_block = staying == 0
        block_of_moment = ends_block.cumsum() - ends_block  # the number of blocks that end before it
        block_of_row = block_of_moment[self._first[rows]]
        order = np.argsort(block_of_row, kind="stable")
        _, begins = np.unique(block_of_row[order], return_index=True)
        return rows[order], begins

    def risks(self, z: Array, parameters: Array) -> Risks:
        """Return the risks for the columns z [parameters, rows]."""
        eta = parameters @ z + self._offset
        # Subtracting a constant leaves the likelihood as it is, and keeps `exp` from overflowing.
        eta = np.maximum(eta - eta.max(initial=-math.inf), LOWEST_EXPONENT)
        risk = self._weights * np.exp(eta)
        # The risks and the risk-weighted columns are summed in one pass, as [1 + parameters, rows].
        values = np.vstack([risk, z * risk])
        tie_sums = self._sums_in_tie(values[:, self.event_rows])
        sums = self._sums_at_risk(values)
        # By rounding, the running sum can fall below the risk of the tied events, which are all in the risk set.
        sums[_TOTAL] = np.maximum(sums[_TOTAL], tie_sums[_TOTAL])
        sums -= self._share_gone * tie_sums
        return Risks(z, eta, of_rows=risk, totals=sums[_TOTAL], means=sums[_COLUMNS] / sums[_TOTAL])

    def log_likelihood(self, risks: Risks) -> float:
        """Return the log partial likelihood."""
        observed = self._weights[self.event_rows] @ risks.eta[self.event_rows]
        return float(observed - self._event_weights @ np.log(risks.totals))

    def derivatives(self, risks: Risks, factors: Array | float = 1.0) -> tuple[Array, Array]:
        """Return the gradient, [parameters], and the negative Hessian, [parameters, parameters].

        Both are sums over events. `factors`, [events], multiplies each event's term, for the test of proportional
        hazards.
        """
        expected = self._expected_events(risks, factors)
        residuals = -expected
        residuals[self.event_rows] += factors * self._weights[self.event_rows]
        gradient = risks.z @ residuals
        # The negative Hessian is the sum of the covariances E[z z'] - E[z] E[z]' in all risk sets. The first term can
        # be summed by row instead of by event, if each row is weighted by its expected number of events.
        mean_products = (risks.z * expected) @ risks.z.T
        products_of_means = (risks.means * (factors * self._event_weights)) @ risks.means.T
        return gradient, mean_products - products_of_means

    def residuals(self, risks: Risks) -> Array:
        """Return each row's observed less expected events. The gradient is their weighted product with the columns."""
        return np.asarray(self._has_event - self._expected_events(risks, 1.0) / self._weights)

    def scores(self, risks: Risks) -> Array:
        """Return each row's influence on the gradient, [parameters, rows]: the score residuals (Lin and Wei 1989)."""
        # A row's score is the sum over events of (z - mean of the risk set) * (observed - expected). Multiplied out,
        # that is z * (observed - expected) + mean * expected - mean * observed, which are the three steps here.
        scores = risks.z * (self._weights * self.residuals(risks))
        for column, means in enumerate(risks.means):
            scores[column] += self._expected_events(risks, factors=means)
        mean_in_tie = self._sums_in_tie(risks.means) / self._tie_sizes
        scores[:, self.event_rows] -= self._weights[self.event_rows] * mean_in_tie
        return np.asarray(scores)

    def _sums_in_tie(self, values: Array) -> Array:
        """Return the sums of `values` [k, events] over the events of each event's moment, as [k, events]."""
        return _sums_by(self._moment_of_event, values, self._moment_count)[:, self._moment_of_event]

    def _sums_at_risk(self, values: Array) -> Array:
        """Return the sums of `values` [k, rows] over the rows at risk at each event, as [k, events]."""
        # A row is at risk at the moment m if first <= m < end. So add the rows with end > m, and subtract those with
        # first > m. Both are sums over all positions from m + 1 on.
        changes = _sums_by(self._end, values, self._moment_count + 1)
        if self._has_late_entries:
            changes -= _sums_by(self._first, values, self._moment_count + 1)
        from_here_on = changes[:, ::-1].cumsum(1)[:, ::-1]
        return np.asarray(from_here_on[:, self._moment_of_event + 1])

    def _expected_events(self, risks: Risks, factors: Array | float) -> Array:
        """Return each row's expected number of events, with the hazard at each event times its factor [events]."""
        hazards = factors * self._event_weights / risks.totals
        hazard_of_moment = np.bincount(self._moment_of_event, hazards, self._moment_count)
        hazard_before_moment = np.r_[0.0, hazard_of_moment.cumsum()]
        hazard_of_row = hazard_before_moment[self._end] - hazard_before_moment[self._first]
        # Under Efron's rule, a row with an event has partly left the risk sets of its tie, and escapes that share.
        (escaped,) = self._sums_in_tie((self._share_gone * hazards)[None])
        hazard_of_row[self.event_rows] -= escaped
        return np.asarray(risks.of_rows * hazard_of_row)


def _sums_by(bins: Array, values: Array, size: int) -> Array:
    """Add the columns of `values` [k, n] into `size` bins, as [k, size]. `bins` [n] has the bin of each column."""
    return np.array([np.bincount(bins, each, size) for each in values], float).reshape(len(values), size)
