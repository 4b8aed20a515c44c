"""The test of proportional hazards (Grambsch and Therneau 1994), as in `cox.zph` of R's survival 3.

It is the score test for adding each term's product with a function of time, g. At each event, let r be the row's
columns less their mean among the rows at risk (Schoenfeld's residual), and V their covariance among these rows. With
sums over all events, the statistic of Grambsch and Therneau is U' S⁻¹ U, where

    U = Σ g r                                the score of the added products
    S = Σ g² V - (Σ g V) (Σ V)⁻¹ (Σ g V)     its variance, given that the model's coefficients are estimated

The test of one term takes that term's part of U and of S.

The rows are spread over several members, who each run this code on their own. A function that returns `Sums` is a
generator: each `yield from` in it adds values up securely over all members, and gives back the pooled result.
"""

import itertools
from typing import Literal

import numpy as np

from p2pfl.mpc.small_cells import has_rows
from p2pfl.mpc.study import Array, NoAnswer, StudyMember, Sums
from p2pfl.studies.algebra import whitening_basis
from p2pfl.studies.answer import Table
from p2pfl.studies.disclosure import any_member_has, few_rows_differ
from p2pfl.studies.distributions import chi_squared_p
from p2pfl.studies.fitting.design import Design
from p2pfl.studies.fitting.rules import MAX_LEVERAGE
from p2pfl.studies.sums import add_up, total_of
from p2pfl.studies.time_to_event.cox_fit import CoxFit
from p2pfl.studies.time_to_event.curves import survival_of
from p2pfl.studies.time_to_event.follow_up import FollowUp
from p2pfl.studies.time_to_event.intervals import interval_ends
from p2pfl.studies.time_to_event.life_tables import interval_table
from p2pfl.studies.time_to_event.partial_likelihood import RiskSets

Transform = Literal["km", "identity", "log"]


def event_scale(member: StudyMember, rows: FollowUp, times: Array, fit: CoxFit, transform: Transform) -> Sums[Array]:
    """Return g at this member's event `times`, scaled to a pooled mean of 0 and a variance of 1.

    `transform` chooses g: the time itself, its logarithm, or for "km" 1 less the Kaplan-Meier survival.

    Raises:
        NoAnswer: a few events would dominate the sums, which would then reveal these people's columns.
    """
    if transform == "km":
        g = yield from _cumulative_incidence(member, rows._replace(weights=None), times, fit)
    else:
        g = np.log(times) if transform == "log" else times
    (few_differ,) = yield from few_rows_differ(member, [g])
    if few_differ:
        raise NoAnswer("too few events differ from the others in their time; leave out --zph")
    total = yield from total_of("mean time", g.sum())
    g = g - total / fit.events
    squares = yield from total_of("squares", g @ g)
    if member.min_rows > 1 and (yield from any_member_has(member, g**2 > MAX_LEVERAGE * squares)):
        advice = "leave out --zph" if transform == "km" else "take --zph km, or leave it out"
        raise NoAnswer(f"the time of a single event decides the test of proportional hazards; {advice}")
    # Divided by the events, this is variance <= (1e-12 * mean)²: the variance is 0, but for rounding errors.
    if squares <= 1e-24 * total**2 / fit.events:
        raise NoAnswer("all events have the same time, so hazards cannot change; leave out --zph")
    return np.asarray(g / np.sqrt(squares / fit.events))


def _cumulative_incidence(member: StudyMember, rows: FollowUp, times: Array, fit: CoxFit) -> Sums[Array]:
    """Return 1 less the pooled survival just before each of these times.

    Members do not share exact event times. So the Kaplan-Meier curve is approximated from a pooled life table, which
    counts the events in intervals of time; `table.times` are the intervals' ends.
    """
    pooled_counts = np.array([[fit.columns.rows, fit.events]])
    (ends,) = yield from interval_ends(member, groups=[rows], counts=pooled_counts, fixed=[np.zeros(0)])
    table = yield from interval_table(member, rows, ends)
    if not len(table.times):
        raise NoAnswer("too few events for --zph km; take --zph identity, or leave it out")
    # These arrays are [intervals]: when each begins, and the survival at its two ends.
    begins = np.r_[0, table.times[:-1]]
    lengths = np.where(table.times > begins, table.times - begins, 1)
    at_ends = survival_of(table)
    at_begins = np.r_[1, at_ends[:-1]]

    # Find the intervals in which any member has an event before the very end. With times in whole years, none has.
    interval = table.times.searchsorted(times)  # for each time; `len(begins)` if it is after the last interval
    is_before_end = ~np.isin(times, table.times)
    own_earlier = np.bincount(interval[is_before_end], minlength=len(begins) + 1)[:-1]
    has_earlier = yield from has_rows(member, own_earlier)

    # Estimate the survival just before each interval's end. Without earlier events, it has not fallen yet. With some,
    # assume that all events but one have happened by then.
    drop_per_event = (at_begins - at_ends) / table.events
    before_ends = np.where(has_earlier, at_ends + drop_per_event, at_begins)

    # Within an interval, the curve is a straight line. After the last, it goes on falling at that one's rate.
    is_inside = interval < len(begins)
    nearest = np.minimum(interval, len(begins) - 1)
    share_passed = (times - begins[nearest]) / lengths[nearest]
    inside = at_begins[nearest] + share_passed * (before_ends - at_begins)[nearest]
    share_surviving_last = 1 - table.events[-1] / table.at_risk[-1]
    later = at_begins[-1] * share_surviving_last**share_passed  # There, `share_passed` is above 1.
    return np.asarray(1 - np.where(is_inside, inside, later))


def hazards_test(risk_sets: RiskSets, fit: CoxFit, g: Array, design: Design, mean_weight: float) -> Sums[Table]:
    """Return the table "zph", with a test for each term that has an estimate, and one for all.

    Args:
        risk_sets: this member's rows at risk at each event.
        fit: the model.
        g: the `event_scale`, [events] in the order of `risk_sets.event_rows`.
        design: the model's terms, each with its columns: one for a number, and several for a category.
        mean_weight: what the fit has divided the weights by.
    """
    risks = risk_sets.risks(fit.columns.z, fit.maximum.parameters)
    # The score is [columns], and all matrices are [columns, columns], for the columns that have an estimate.
    own_score, own_g_v = risk_sets.derivatives(risks, g)  # Σ g r and Σ g V
    _, own_g2_v = risk_sets.derivatives(risks, g**2)  # Σ g² V
    score, g_v, g2_v = yield from add_up("zph", own_score, own_g_v, own_g2_v)
    # The fit works on whitened columns, each of which mixes several terms: z = basis' x. The score is linear in the
    # columns, so the inverse of basis' turns the score of z into that of x, the design's columns.
    to_columns = np.linalg.inv(fit.columns.basis[fit.columns.is_used]).T
    score = to_columns @ score
    whitened_variance = g2_v - g_v @ fit.maximum.covariance @ g_v  # S; the covariance is (Σ V)⁻¹
    variance = to_columns @ whitened_variance @ to_columns.T
    # A column whose variance is zero, but for rounding, cannot be tested.
    is_informed = np.diag(variance) > 1e-9 * np.diag(to_columns @ g2_v @ to_columns.T)

    used = list(itertools.compress(design.columns, fit.columns.is_used))
    lines = []
    for term, of_term in [*design.terms.items(), ("GLOBAL", used)]:
        is_tested = np.isin(used, of_term) & is_informed
        # root @ root.T is the inverse of the term's part of S.
        root, is_independent = whitening_basis(variance[np.ix_(is_tested, is_tested)], tolerance=1e-10)
        if df := int(is_independent.sum()):
            statistic = mean_weight * ((score[is_tested] @ root) ** 2).sum()
            lines.append([term, statistic, df, chi_squared_p(statistic, df)])
    return Table("zph", "Test of proportional hazards", ["term", "chi-squared", "df", "p"], lines)
