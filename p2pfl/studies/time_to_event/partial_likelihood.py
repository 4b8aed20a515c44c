"""The partial likelihood of one stratum (Cox 1972), with ties after Efron (1977) or Breslow (1974)."""

import math
from typing import Literal

import numpy as np

from p2pfl.core.study import Array

LOWEST_EXPONENT = -600
"""Keeps each risk above 0, so that no risk set is empty: `exp` leaves the normal floats at -708."""


class Stratum:
    """Rows that share a baseline hazard. Nothing here is summed over members.

    Args:
        time: of each row's event or censoring, float64 [rows].
        event: 1.0 for a row with the event, else 0.0.
        z: the columns, [parameters, rows].
        offset: [rows].
        ties: how events at the same time count.
    """

    def __init__(self, time: Array, event: Array, z: Array, offset: Array, ties: Literal["efron", "breslow"]) -> None:
        self._event = event
        self._z = z
        self._offset = offset
        distinct_times, self._time_of_row = np.unique(time, return_inverse=True)
        self._times = len(distinct_times)
        events_at = self._sums_by_time(event[None])[0].astype(int)
        self._time_of_event = np.repeat(np.arange(self._times), events_at)
        # After Efron, the k-th of d tied events, from 0, finds the share k / d of them gone from its risk set.
        self._share_gone = np.zeros(len(self._time_of_event))
        if ties == "efron":
            events_before = events_at.cumsum() - events_at
            place_in_tie = np.arange(events_at.sum()) - events_before[self._time_of_event]
            self._share_gone = place_in_tie / events_at[self._time_of_event]

    def likelihood(self, parameters: Array) -> tuple[float, Array, Array]:
        """Return the log partial likelihood, its gradient [parameters] and the information [parameters, parameters]."""
        z, event = self._z, self._event
        eta = parameters @ z + self._offset
        eta = np.maximum(eta - eta.max(initial=-math.inf), LOWEST_EXPONENT)  # The baseline takes up any constant.
        risk = np.exp(eta)
        sums = self._risk_set_sums(np.r_[risk[None], z * risk])
        total_risk = sums[0]
        risk_set_means = sums[1:] / total_risk
        expected = risk * self._cumulative_hazard(total_risk)

        value = event @ eta - np.log(total_risk).sum()
        gradient = z @ (event - expected)
        # Second moments need no matrix for each time: a row enters them with its expected number of events.
        information = (z * expected) @ z.T - risk_set_means @ risk_set_means.T
        return value, gradient, information

    def _sums_by_time(self, values: Array) -> Array:
        """Return the sums of `values` [k, rows] over the rows of each distinct time, as [k, times]."""
        return np.array([np.bincount(self._time_of_row, each, self._times) for each in values], float)

    def _risk_set_sums(self, values: Array) -> Array:
        """Return the sums of `values` [k, rows] over the risk set of each event, as [k, events]."""
        from_then_on = self._sums_by_time(values)[:, ::-1].cumsum(1)[:, ::-1]
        of_tied_events = self._sums_by_time(values * self._event)
        sums = from_then_on[:, self._time_of_event]
        sums -= self._share_gone * of_tied_events[:, self._time_of_event]
        return np.asarray(sums)

    def _cumulative_hazard(self, total_risk: Array) -> Array:
        """Return the baseline hazard that each row has met, given the total risk in each event's risk set."""
        hazard = np.bincount(self._time_of_event, 1 / total_risk, self._times)
        missed_in_tie = np.bincount(self._time_of_event, self._share_gone / total_risk, self._times)
        return np.asarray(hazard.cumsum()[self._time_of_row] - self._event * missed_in_tie[self._time_of_row])
