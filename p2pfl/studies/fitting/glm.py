"""Fits a generalized linear model to all members' rows, by Newton's method.

The method runs on whitened columns, which are uncorrelated and have variance 1 (`whitening.py`). It finds their
*parameters*; a matrix `to_coefficients` leads back to the coefficients of the given columns. A shared intercept is the
first parameter. If each member has an intercept of its own, that is no parameter: the member finds it alone.

`fit_glm` sets up the problem, finds the maximum of the likelihood (`glm_likelihood.py`), and computes the standard
errors (`glm_errors.py`) and the figures of the fit. Every member runs it on its own rows. Each `yield from` adds arrays
up over all members, and gives *pooled* ones.
"""

import math
from collections.abc import Sequence
from dataclasses import replace
from typing import Any, NamedTuple

import numpy as np

from p2pfl.mpc.study import Array, NoAnswer, StudyMember, Sums
from p2pfl.studies.algebra import times
from p2pfl.studies.answer import Answer, table_of_figures
from p2pfl.studies.fitting.coefficients import INTERCEPT, Coefficients, covariance_of
from p2pfl.studies.fitting.families import LINEAR, LOGISTIC, Family
from p2pfl.studies.fitting.fit_figures import Deviances, constant_of, likelihood_figures, null_test
from p2pfl.studies.fitting.glm_errors import Errors, errors_of
from p2pfl.studies.fitting.glm_likelihood import Likelihood, Response, rescaled_response
from p2pfl.studies.fitting.glm_options import DEFAULT_OPTIONS, GlmOptions
from p2pfl.studies.fitting.newton import Maximum, maximum_of
from p2pfl.studies.fitting.own_intercept import has_finite_intercept
from p2pfl.studies.fitting.whitening import Outcome, Whitened, to_coefficients_of, whitened
from p2pfl.studies.sums import total_of

OWN_LEVEL_ERRORS = 3
"""A member's outcomes differ from the model's if its residuals add up to so many standard errors."""
MOVED_ERRORS, MOVED_SHARE = 2, 0.1
"""A slope moves far if by so many of its standard errors, and by this share of itself. Both are guesses."""


class GlmFit(NamedTuple):
    """A fitted model.

    Attributes:
        coefficients: with the intercept first, unless each member has its own.
        figures: the cells of the table "fit".
        intercept: the shared one, or this member's own; NaN if it has none.
        slopes: the coefficient of each column; 0 for one that is constant or collinear.
        means: the pooled mean of each column.
        rows: the pooled number of rows.
        confounded: the slopes that would be others if this member had its own intercept. Only this member knows them.
    """

    coefficients: Coefficients
    figures: dict[str, Any]
    intercept: float
    slopes: Array
    means: Array
    rows: int
    confounded: Sequence[str] = ()

    @property
    def answer(self) -> Answer:
        """`Coefficients.answer` without tests or contrasts, and the table "fit"."""
        return self.with_figures(self.coefficients.answer())

    def with_figures(self, answer: Answer) -> Answer:
        """Return an answer of the coefficients with the table "fit" in second place."""
        first, *others = answer.tables
        return replace(answer, tables=[first, table_of_figures("fit", "Fit", self.figures), *others])


class _Problem(NamedTuple):
    """What Newton's method is to solve.

    Attributes:
        columns: the whitened columns, with the pooled means and number of rows.
        names: of the coefficients that all members share.
        to_coefficients: [names, parameters].
        is_estimated: for each name, whether its column varies and does not follow from others.
        intercepts: how many the model has over all members.
    """

    likelihood: Likelihood
    columns: Whitened
    names: list[str]
    to_coefficients: Array
    is_estimated: Array
    intercepts: int

    @property
    def slope_count(self) -> int:
        """The number of slopes that are estimated."""
        return int(self.columns.is_used.sum())

    @property
    def residual_df(self) -> int:
        """The residual degrees of freedom."""
        return self.columns.rows - self.intercepts - self.slope_count


def fit_glm(
    member: StudyMember,
    names: Sequence[str],
    x: Array,
    outcome: Outcome,
    offset: Array,
    family: Family,
    options: GlmOptions = DEFAULT_OPTIONS,
) -> Sums[GlmFit]:
    """Return the model of greatest likelihood.

    Args:
        member: this member.
        names: of the columns, without the intercept.
        x: this member's values, float64 [columns, rows]. They are overwritten.
        outcome: the outcome's name, and its values in this member's rows.
        offset: is added to the linear predictor, [rows].
        family: the outcome's distribution, with its link function.
        options: weights, errors and intercepts.

    Raises:
        NoAnswer: a rule of disclosure refuses the model, or it has no finite estimate.
    """
    problem = yield from _problem_of(member, names, x, outcome, offset, family, options)
    likelihood = problem.likelihood
    columns = problem.columns
    maximum = yield from maximum_of(member, likelihood.pooled, problem.names, problem.to_coefficients)
    errors = yield from errors_of(member, likelihood, maximum, options, columns.rows, problem.residual_df)
    coefficients = _coefficients_of(problem, maximum, errors, options)
    if options.member_intercepts:
        slopes = coefficients.estimates
        # This member's intercept was fitted to centered columns.
        intercept = likelihood.real_own_intercept() - float(slopes @ columns.centers)
    else:
        intercept = float(coefficients.estimates[0])
        slopes = coefficients.estimates[1:]

    deviances = yield from _deviances_of(member, problem, maximum, errors, options)
    constant_term = yield from constant_of(family, outcome.values, options.weights)  # of the log likelihood
    figures = _deviance_figures(family, maximum, deviances, columns.rows, problem.residual_df)
    figures |= likelihood_figures(
        family, deviances.fitted, constant_term, columns.rows, options.mean_weight, problem.residual_df
    )
    # Test whether all slopes are 0. Whoever asks for sandwich (robust) errors doubts the family's variance, which the
    # usual test of the deviances assumes.
    if options.has_sandwich:
        wald, df, p = coefficients.joint_test(set(names))
        figures |= {"Wald": wald, "df": df, "p": p}
    else:
        figures |= null_test(family, deviances, problem.slope_count, problem.residual_df)
    if errors.clusters:
        figures["clusters"] = errors.clusters
    confounded = [] if options.member_intercepts else _confounded(problem, maximum, coefficients)
    return GlmFit(coefficients, figures, intercept, slopes, columns.means, columns.rows, confounded)


def _confounded(problem: _Problem, maximum: Maximum, coefficients: Coefficients) -> list[str]:
    """Return the slopes that one Newton step moves far once this member gets an intercept of its own. Takes no sum."""
    likelihood = problem.likelihood
    by_row = likelihood.by_row(maximum.parameters)
    scores = likelihood.weights * by_row.score
    curvatures = likelihood.weights * by_row.weight
    with_intercept = likelihood.z @ curvatures
    direction = maximum.covariance @ with_intercept
    information = curvatures.sum() - with_intercept @ direction  # of the new intercept, given all other parameters
    if information <= 1e-6 * curvatures.sum():  # This member has no rows or all, or a column names it.
        return []
    variance = (scores @ scores) * information / curvatures.sum()
    if scores.sum() ** 2 <= OWN_LEVEL_ERRORS**2 * variance:
        return []
    moves = problem.to_coefficients @ direction * (scores.sum() / information * likelihood.response.scale)
    least = np.maximum(MOVED_ERRORS * coefficients.errors, MOVED_SHARE * np.abs(coefficients.estimates))
    is_moved = problem.is_estimated & (np.abs(moves) > least)
    return [problem.names[at] for at in np.flatnonzero(is_moved) if at > 0]


def _problem_of(
    member: StudyMember,
    names: Sequence[str],
    x: Array,
    outcome: Outcome,
    offset: Array,
    family: Family,
    options: GlmOptions,
) -> Sums[_Problem]:
    """Whiten the columns, rescale the outcome, and set up the likelihood. The arguments are those of `fit_glm`."""
    is_within = options.member_intercepts  # then slopes come only from differences within each member
    # If a member's outcomes are all 0, say, an infinite intercept of its own fits them perfectly, whatever the slopes
    # are. That member is *idle*: its rows get the weight 0.
    is_idle = is_within and not has_finite_intercept(family, outcome.values)
    # `whitened` also refuses a model whose sums would expose a few rows. For that it needs the outcome as it will be
    # summed, which in a linear model is the outcome minus the offset.
    net_outcome = Outcome(outcome.name, family.net_outcome(outcome.values, offset))
    columns = yield from whitened(member, names, x, net_outcome, options.weights, within=is_within, is_idle=is_idle)
    weights = options.weights.values if options.weights else np.ones(len(offset))
    response = yield from rescaled_response(member, outcome, offset, weights, family, columns.rows)
    if is_within:
        return (yield from _with_own_intercepts(family, names, columns, response, weights, is_idle=is_idle))
    return _with_shared_intercept(family, names, columns, response, weights)


def _with_shared_intercept(
    family: Family, names: Sequence[str], columns: Whitened, response: Response, weights: Array
) -> _Problem:
    """Return the problem with one intercept for all members: a column of ones comes before the others."""
    z = np.r_[np.ones((1, len(weights))), columns.z]
    likelihood = Likelihood(family, z, response, weights, fits_intercept=False)
    is_estimated = np.r_[True, columns.is_used]
    return _Problem(likelihood, columns, [INTERCEPT, *names], to_coefficients_of(columns), is_estimated, intercepts=1)


def _with_own_intercepts(
    family: Family, names: Sequence[str], columns: Whitened, response: Response, weights: Array, *, is_idle: bool
) -> Sums[_Problem]:
    """Return the problem in which each member that has rows fits an intercept of its own."""
    if not columns.is_used.any():
        raise NoAnswer("no column of the formula varies within a member; remove --member-intercepts")
    members_with_rows = int((yield from total_of("intercepts", len(weights) > 0, np.int64)))
    likelihood = Likelihood(family, columns.z, response, np.where(is_idle, 0.0, weights), fits_intercept=not is_idle)
    return _Problem(likelihood, columns, list(names), columns.basis, columns.is_used, intercepts=members_with_rows)


def _coefficients_of(problem: _Problem, maximum: Maximum, errors: Errors, options: GlmOptions) -> Coefficients:
    """Return the shared coefficients and their covariance, in the units of the given columns and outcome."""
    family = problem.likelihood.family
    response = problem.likelihood.response  # The fit has seen (outcome - shift) / scale.
    estimates = times(problem.to_coefficients, maximum.parameters) * response.scale
    if not options.member_intercepts:
        estimates[0] += response.shift  # the shared intercept
    covariance = covariance_of(problem.to_coefficients * response.scale, errors.covariance)
    uses_t_distribution = family.has_dispersion and not options.has_sandwich
    df = problem.residual_df if uses_t_distribution else math.inf
    return Coefficients(problem.names, problem.is_estimated, estimates, covariance, df=df, ratio=family.ratio)


def _deviances_of(
    member: StudyMember, problem: _Problem, maximum: Maximum, errors: Errors, options: GlmOptions
) -> Sums[Deviances]:
    """Return the deviances of the fitted model and of the null model, and the dispersion."""
    null_value = yield from _null_log_likelihood(member, problem.likelihood, maximum, options, problem.columns)
    # Log likelihoods are relative to a perfect fit, so -2 times one is a deviance. Newton's method has seen weights
    # with mean 1 and a rescaled outcome; `unit` undoes both.
    unit = options.mean_weight * problem.likelihood.response.scale**2
    return Deviances(-2 * maximum.value * unit, -2 * null_value * unit, errors.dispersion * unit)


def _null_log_likelihood(
    member: StudyMember, likelihood: Likelihood, maximum: Maximum, options: GlmOptions, columns: Whitened
) -> Sums[float]:
    """Return the greatest log likelihood of the model that has only the intercepts and the offset."""
    family = likelihood.family
    if options.member_intercepts or family is LINEAR:  # Newton's method has begun at that model.
        return maximum.null_value
    if family is LOGISTIC and not options.has_offset:
        # That model gives every row the probability `share`, which is the mean outcome. A row with the outcome 1
        # adds log(share) to the log likelihood, and any other row log(1 - share).
        share = columns.outcome_mean
        return columns.rows * (share * math.log(share) + (1 - share) * math.log1p(-share))
    ones = likelihood.z[:1]  # the column of the shared intercept
    null = Likelihood(family, ones, likelihood.response, likelihood.weights, fits_intercept=False)
    null_maximum = yield from maximum_of(member, null.pooled, [INTERCEPT], np.ones((1, 1)))
    return null_maximum.value


def _deviance_figures(
    family: Family, maximum: Maximum, deviances: Deviances, rows: int, residual_df: int
) -> dict[str, Any]:
    """Return the first cells of the table "fit", in the order in which they are shown."""
    figures: dict[str, Any] = {"rows": rows, "residual df": residual_df, "deviance": deviances.fitted}
    if family is LINEAR:
        residual_squares = -2 * maximum.value
        figures["R squared"] = 1 - residual_squares / rows  # The standardized outcome has the sum of squares `rows`.
    figures["null deviance"] = deviances.null
    return figures
