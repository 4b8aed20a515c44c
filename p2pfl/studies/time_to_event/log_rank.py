"""The log-rank test (Mantel 1966) of whether groups differ in survival, with each member's rows as a stratum.

A group's *excess* is its observed less its expected number of events. Each member computes the excesses of its own
rows, and `yield from add_up` sums them over all members. A competing event counts as censoring.
"""

import math
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from p2pfl.mpc.study import Array, StudyMember, Sums
from p2pfl.studies.algebra import times, whitening_basis
from p2pfl.studies.distributions import chi_squared_p
from p2pfl.studies.fitting import rules
from p2pfl.studies.sums import add_up
from p2pfl.studies.time_to_event.follow_up import EVENT, FollowUp

LEAST_VARIANCE = 1e-9
"""A lower variance of an excess is a rounding error of 0: that group is never at risk together with another."""


class LogRank(NamedTuple):
    """A chi-squared test. It has no statistic if no member can compare two groups."""

    statistic: float | None
    df: int
    p: float | None


def log_rank_test(member: StudyMember, groups: Sequence[FollowUp], colluders: int, *, open_sums: bool) -> Sums[LogRank]:
    """Return the test of whether groups differ. Each member compares its own rows, so no time of an event leaves it.

    Raises:
        NoAnswer: so few members can compare groups that they would learn each other's sums. `open_sums` allows that.
    """
    own_excess, own_covariance = _excess_events(groups)
    if not open_sums:
        is_active = bool((np.diag(own_covariance) > LEAST_VARIANCE).any())
        yield from rules.verify_many_members(
            member, colluders, is_active=is_active, needs="events with two groups at risk", advice="take more rows"
        )
    excess, covariance = yield from add_up("log-rank", own_excess, own_covariance)
    # The statistic is excess' covariance^-1 excess. The covariance is singular, because the excesses add up to 0, so
    # `whitening_basis` leaves out the redundant groups. It returns W, for which W W' is the inverse over the others.
    is_compared = np.diag(covariance) > LEAST_VARIANCE
    whitening, is_used = whitening_basis(covariance * is_compared, tolerance=1e-10)
    df = int(is_used.sum())
    if not df:
        return LogRank(None, 0, None)
    whitened_excess = times(excess, whitening)  # a matrix product
    statistic = math.fsum(whitened_excess**2)
    return LogRank(statistic, df, chi_squared_p(statistic, df))


def _excess_events(groups: Sequence[FollowUp]) -> tuple[Array, Array]:
    """Return observed less expected events [groups] in one stratum, and their hypergeometric covariance."""
    event_times = np.unique(np.concatenate([group.time[group.status == EVENT] for group in groups]))
    at_risk = np.array([group.at_risk(event_times) for group in groups])  # [groups, times]
    # `endings` counts rows by status and time. Its last column, for rows after the last time, is dropped.
    events = np.array([group.endings(event_times)[EVENT, :-1] for group in groups], float)
    all_events = events.sum(0)
    all_at_risk = at_risk.sum(0)
    shares = at_risk / all_at_risk
    weights = all_events * (all_at_risk - all_events) / np.maximum(all_at_risk - 1, 1)
    covariance = np.diag(shares @ weights) - (shares * weights) @ shares.T
    return events.sum(1) - shares @ all_events, covariance
