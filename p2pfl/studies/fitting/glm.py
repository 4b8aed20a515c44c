"""Fits a generalized linear model to all members' rows, by Newton's method.

The method runs on whitened columns, which are uncorrelated and have variance 1 (`whitening.py`). It finds their
*parameters*; a matrix `to_coefficients` leads back to the coefficients of the given columns. A shared intercept is the
first parameter. If each member has an intercept of its own, that is no parameter: the member finds it alone
(`own_intercept.py`).

`fit_glm` has the steps: whiten the columns, rescale the outcome, find the maximum, and compute errors and figures.
Every member runs it on its own rows. Each `yield from` adds arrays up over all members, and gives *pooled* ones.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Any, NamedTuple

import numpy as np

from p2pfl.core.study import Array, NoAnswer, StudyMember, Sums
from p2pfl.crypto.small_cells import has_rows
from p2pfl.studies.algebra import ROUNDING, times, whitening_basis
from p2pfl.studies.answer import Answer, table_of_figures
from p2pfl.studies.fitting.coefficients import INTERCEPT, Coefficients, covariance_of
from p2pfl.studies.fitting.families import LINEAR, LOGISTIC, Family, RowLikelihoods
from p2pfl.studies.fitting.fit_figures import Deviances, constant_of, likelihood_figures, null_test
from p2pfl.studies.fitting.newton import Maximum, maximum_of
from p2pfl.studies.fitting.own_intercept import centered, has_finite_intercept, own_intercept
from p2pfl.studies.fitting.sandwich import sandwich
from p2pfl.studies.fitting.whitening import Outcome, Weights, Whitened, whitened
from p2pfl.studies.sums import add_up, total_of

BLOCK = 4096
"""Rows at a time, so that they stay in the cache."""
LOG_2 = 0.6931471805599453
"""Written out, because `log` may differ between processors."""


@dataclass(frozen=True)
class GlmOptions:
    """How a model is fitted.

    Attributes:
        robust: whether to give sandwich errors (HC0).
        weights: prior weights, as in R's `glm`.
        clusters: each own row's cluster, numbered from 0, for sandwich errors as by `vcovCL` in R's sandwich.
        member_intercepts: whether each member has an intercept of its own.
        has_offset: whether any member's offset may differ from 0.
    """

    robust: bool = False
    weights: Weights | None = None
    clusters: Array | None = None
    member_intercepts: bool = False
    has_offset: bool = False

    @property
    def mean_weight(self) -> float:
        """The pooled mean of the weights as they were given."""
        return self.weights.mean if self.weights else 1.0

    @property
    def has_sandwich(self) -> bool:
        """Whether the errors do not rely on the family's variance."""
        return self.robust or self.clusters is not None


class GlmFit(NamedTuple):
    """A fitted model.

    Attributes:
        coefficients: with the intercept first, unless each member has its own.
        figures: the cells of the table "fit".
        intercept: the shared one, or this member's own; NaN if it has none.
        slopes: the coefficient of each column; 0 for one that is constant or collinear.
        means: the pooled mean of each column.
        rows: the pooled number of rows.
    """

    coefficients: Coefficients
    figures: dict[str, Any]
    intercept: float
    slopes: Array
    means: Array
    rows: int

    @property
    def answer(self) -> Answer:
        """`Coefficients.answer` without tests or contrasts, and the table "fit"."""
        return self.with_figures(self.coefficients.answer())

    def with_figures(self, answer: Answer) -> Answer:
        """Return an answer of the coefficients with the table "fit" in second place."""
        first, *others = answer.tables
        return replace(answer, tables=[first, table_of_figures("fit", "Fit", self.figures), *others])


class _Response(NamedTuple):
    """Outcome and offset as Newton's method gets them. The real predictor is `shift` + `scale` * the fitted one."""

    y: Array
    offset: Array
    shift: float = 0.0
    scale: float = 1.0


class _Likelihood:
    """A member's rows, and their share in the likelihood.

    Attributes:
        z: the columns, [parameters, rows].
        weights: of the rows; their pooled mean is 1.
        own_intercept: its value at the parameters that were tried last; None if this member fits none.
    """

    def __init__(self, family: Family, z: Array, response: _Response, weights: Array, *, fits_intercept: bool) -> None:
        self.family = family
        self.z = z
        self.response = response
        self.weights = weights
        self.own_intercept = 0.0 if fits_intercept else None

    def real_own_intercept(self) -> float:
        """Return `own_intercept` in the outcome's unit; NaN if there is none."""
        if self.own_intercept is None:
            return math.nan
        return self.response.shift + self.response.scale * self.own_intercept

    def by_row(self, parameters: Array) -> RowLikelihoods:
        """Return each row's log likelihood (`value`), its derivative (`score`) and its curvature (`weight`).

        The rows' prior weights, `self.weights`, are not applied yet.
        """
        return self.family.likelihoods(self._eta(parameters), self.response.y)

    def pooled(self, parameters: Array) -> Sums[list[Array]]:
        """Return the pooled log likelihood, its gradient and the observed information."""
        z, eta = self.z, self._eta(parameters)
        value = 0.0
        gradient = np.zeros(len(z))
        information = np.zeros((len(z), len(z)))
        row_information = np.empty(len(eta))
        for begin in range(0, len(eta), BLOCK):
            block = slice(begin, begin + BLOCK)
            by_row = self.family.likelihoods(eta[block], self.response.y[block])
            weights = self.weights[block]
            row_information[block] = weights * by_row.weight
            value += float(weights @ by_row.value)
            gradient += z[:, block] @ (weights * by_row.score)
            weighted = z[:, block] * np.sqrt(row_information[block])
            information += weighted @ weighted.T
        if self.own_intercept is not None and row_information.any():
            # The own intercept is refitted for any parameters, so their information is a Schur complement.
            with_intercept = z @ row_information
            information -= np.outer(with_intercept, with_intercept / row_information.sum())
        return (yield from add_up("newton", value, gradient, information))

    def _eta(self, parameters: Array) -> Array:
        """Return the linear predictor, [rows]. An own intercept is fitted to these parameters first, and kept."""
        eta: Array = parameters @ self.z + self.response.offset
        if self.own_intercept is None:
            return eta
        self.own_intercept = own_intercept(self.family, eta, self.response.y, self.weights, self.own_intercept)
        return eta + self.own_intercept


class _Problem(NamedTuple):
    """What Newton's method is to solve.

    Attributes:
        names: of the coefficients that all members share.
        to_coefficients: [names, parameters].
        is_estimated: for each name, whether its column varies and does not follow from others.
        intercepts: how many the model has over all members.
    """

    likelihood: _Likelihood
    names: list[str]
    to_coefficients: Array
    is_estimated: Array
    intercepts: int


def fit_glm(
    member: StudyMember,
    names: Sequence[str],
    x: Array,
    outcome: Outcome,
    offset: Array,
    family: Family,
    options: GlmOptions = GlmOptions(),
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
    is_within = options.member_intercepts  # then slopes come only from differences within each member
    # If a member's outcomes are all 0, say, an infinite intercept of its own fits them perfectly, whatever the slopes
    # are. That member is *idle*: its rows get the weight 0.
    is_idle = is_within and not has_finite_intercept(family, outcome.values)
    # The rules of disclosure in `whitened` judge the outcome as it enters the first gradient, net of the offset.
    net_outcome = Outcome(outcome.name, family.net_outcome(outcome.values, offset))
    columns = yield from whitened(member, names, x, net_outcome, options.weights, within=is_within, is_idle=is_idle)
    weights = options.weights.values if options.weights else np.ones(len(offset))
    response = yield from _response(member, outcome, offset, weights, family, columns.rows)

    if is_within:
        problem = yield from _with_own_intercepts(family, names, columns, response, weights, is_idle=is_idle)
    else:
        problem = _with_shared_intercept(family, names, columns, response, weights)
    likelihood = problem.likelihood
    maximum = yield from maximum_of(member, likelihood.pooled, problem.names, problem.to_coefficients)

    slope_count = int(columns.is_used.sum())
    residual_df = columns.rows - problem.intercepts - slope_count
    errors = yield from _errors(member, likelihood, maximum, options, columns.rows, residual_df)
    estimates, slopes, intercept = _estimates(problem, maximum, columns, has_own_intercept=is_within)
    coefficients = Coefficients(
        problem.names,
        problem.is_estimated,
        estimates,
        covariance_of(problem.to_coefficients * response.scale, errors.covariance),
        df=residual_df if family.has_dispersion and not options.has_sandwich else math.inf,
        ratio=family.ratio,
    )

    null_value = yield from _null_log_likelihood(member, likelihood, maximum, options, columns)
    constant = yield from constant_of(family, outcome.values, options.weights)  # the rest of the log likelihood
    # Log likelihoods are relative to a perfect fit, so -2 times one is a deviance. Newton's method has seen weights
    # with mean 1 and a rescaled outcome; `unit` undoes both.
    unit = options.mean_weight * response.scale**2
    deviances = Deviances(-2 * maximum.value * unit, -2 * null_value * unit, errors.dispersion * unit)
    figures = _deviance_figures(family, maximum, deviances, columns.rows, residual_df)
    figures |= likelihood_figures(family, deviances.fitted, constant, columns.rows, options.mean_weight, residual_df)
    if options.has_sandwich:  # A ratio of likelihoods would rely on the family's variance again.
        wald, df, p = coefficients.joint_test(set(names))
        figures |= {"Wald": wald, "df": df, "p": p}
    else:
        figures |= null_test(family, deviances, slope_count, residual_df)
    if errors.clusters:
        figures["clusters"] = errors.clusters
    return GlmFit(coefficients, figures, intercept, slopes, columns.means, columns.rows)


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


def _estimates(
    problem: _Problem, maximum: Maximum, columns: Whitened, *, has_own_intercept: bool
) -> tuple[Array, Array, float]:
    """Return the shared coefficients, the slopes among them, and the intercept, in the units of the given columns."""
    likelihood = problem.likelihood
    estimates = times(problem.to_coefficients, maximum.parameters) * likelihood.response.scale
    if has_own_intercept:  # All estimates are slopes. The intercept was fitted to centered columns.
        return estimates, estimates, likelihood.real_own_intercept() - float(estimates @ columns.centers)
    estimates[0] += likelihood.response.shift
    return estimates, estimates[1:], float(estimates[0])


def _with_shared_intercept(
    family: Family, names: Sequence[str], columns: Whitened, response: _Response, weights: Array
) -> _Problem:
    """Return the problem with one intercept for all members: a column of ones comes before the others."""
    z = np.r_[np.ones((1, len(weights))), columns.z]
    likelihood = _Likelihood(family, z, response, weights, fits_intercept=False)
    is_estimated = np.r_[True, columns.is_used]
    return _Problem(likelihood, [INTERCEPT, *names], to_coefficients_of(columns), is_estimated, intercepts=1)


def _with_own_intercepts(
    family: Family, names: Sequence[str], columns: Whitened, response: _Response, weights: Array, *, is_idle: bool
) -> Sums[_Problem]:
    """Return the problem in which each member that has rows fits an intercept of its own."""
    if not columns.is_used.any():
        raise NoAnswer("no column of the formula varies within a member; remove --member-intercepts")
    members_with_rows = int((yield from total_of("intercepts", len(weights) > 0, np.int64)))
    likelihood = _Likelihood(family, columns.z, response, np.where(is_idle, 0.0, weights), fits_intercept=not is_idle)
    return _Problem(likelihood, list(names), columns.basis, columns.is_used, intercepts=members_with_rows)


def _response(
    member: StudyMember, outcome: Outcome, offset: Array, weights: Array, family: Family, rows: int
) -> Sums[_Response]:
    """Return the outcome and the offset rescaled, so that Newton's method can start with all parameters at 0.

    Raises:
        NoAnswer: the outcome is constant.
    """
    y = outcome.values
    advice = "change --where, or leave out a column that the other rows lack"
    constant_outcome = NoAnswer(f"the outcome {outcome.name!r} is the same in all rows; {advice}")
    if family is LINEAR:
        # The outcome is standardized, so that the criterion of convergence does not depend on its unit.
        total = yield from total_of("shift", (weights * (y - offset)).sum())
        mean = float(total / rows)
        distances = y - offset - mean
        squares = yield from total_of("scale", (weights * distances**2).sum())
        deviation = math.sqrt(squares / rows)
        if deviation <= ROUNDING * abs(mean):
            raise constant_outcome
        return _Response(distances / deviation, np.zeros(len(y)), shift=mean, scale=deviation)

    # `has_rows` tells for each count whether it is above 0 at any member, without revealing the counts.
    own_counts = np.array([(y != 0).sum(), (y != 1).sum()])
    not_all_zero, not_all_one = yield from has_rows(member, own_counts)
    if not (not_all_zero and not_all_one):
        raise constant_outcome
    if family.link != "log":
        return _Response(y, offset)
    # From 0, Newton's method would need a step for each factor of e. So it starts at a power of two near the mean rate.
    total, exposure = yield from add_up("shift", (weights * y).sum(), (weights * np.exp(offset)).sum())
    _, power_of_two = math.frexp(total / exposure)
    shift = power_of_two * LOG_2
    return _Response(y, offset + shift, shift=shift)


def to_coefficients_of(columns: Whitened) -> Array:
    """Return the matrix [1 + columns, 1 + parameters] that undoes whitening and centering. The intercept is first."""
    width, parameters = columns.basis.shape
    matrix = np.zeros((1 + width, 1 + parameters))
    matrix[0, 0] = 1
    matrix[0, 1:] = -times(columns.means, columns.basis)
    matrix[1:, 1:] = columns.basis
    return matrix


class _Errors(NamedTuple):
    """The covariance of the parameters; Pearson's dispersion, or NaN if it is not used; the number of clusters."""

    covariance: Array
    dispersion: float = math.nan
    clusters: int = 0


def _errors(
    member: StudyMember, likelihood: _Likelihood, maximum: Maximum, options: GlmOptions, rows: int, residual_df: int
) -> Sums[_Errors]:
    """Return the errors that the options ask for. Ordinarily they follow from the information alone."""
    by_row = likelihood.by_row(maximum.parameters)
    if options.has_sandwich:
        return (yield from _sandwich_errors(member, likelihood, by_row, maximum, options, rows, residual_df))
    if not likelihood.family.has_dispersion:
        return _Errors(maximum.covariance / options.mean_weight)
    inverse, squares = yield from _expected_information(likelihood, by_row)
    dispersion = float(squares / residual_df) if residual_df > 0 else math.nan
    return _Errors(inverse * dispersion, dispersion)


def _sandwich_errors(
    member: StudyMember,
    likelihood: _Likelihood,
    by_row: RowLikelihoods,
    maximum: Maximum,
    options: GlmOptions,
    rows: int,
    residual_df: int,
) -> Sums[_Errors]:
    """Return robust errors, or those for clusters."""
    family, z, weights = likelihood.family, likelihood.z, likelihood.weights
    # The "bread" of a sandwich covariance is the inverse of the information.
    bread = maximum.covariance
    if family.has_dispersion and options.clusters is not None:
        bread, _ = yield from _expected_information(likelihood, by_row)
    elif options.member_intercepts:
        z = centered(z, weights * by_row.weight)
    scores = z * (weights * by_row.score)
    # Weights or clusters could single out rows, so with either, `sandwich` applies further rules of disclosure.
    is_plain = options.weights is None and options.clusters is None
    covariance, clusters = yield from sandwich(member, scores, bread, options.clusters, is_plain=is_plain)
    if clusters:  # The factors for small samples are the defaults of `vcovCL`, for `glm` and for `lm`.
        covariance *= clusters / (clusters - 1)
        if family is LINEAR:
            covariance *= (rows - 1) / residual_df if residual_df > 0 else math.nan
    return _Errors(covariance, clusters=clusters)


def _expected_information(likelihood: _Likelihood, by_row: RowLikelihoods) -> Sums[tuple[Array, Array]]:
    """Return the inverse of the expected information, as R uses it, and the sum of the squared Pearson residuals.

    In the families with a dispersion, each row has the expected weight 1, and its score is its Pearson residual.
    """
    z, weights = likelihood.z, likelihood.weights
    gram, squares = yield from add_up("dispersion", (z * weights) @ z.T, weights @ by_row.score**2)
    root, _ = whitening_basis(gram)
    return times(root, root.T), squares


def _null_log_likelihood(
    member: StudyMember, likelihood: _Likelihood, maximum: Maximum, options: GlmOptions, columns: Whitened
) -> Sums[float]:
    """Return the greatest log likelihood of the model that has only the intercepts and the offset."""
    family = likelihood.family
    if options.member_intercepts or family is LINEAR:  # Newton's method has begun at that model.
        return maximum.null_value
    if family is LOGISTIC and not options.has_offset:
        share = columns.outcome_mean
        return columns.rows * (share * math.log(share) + (1 - share) * math.log1p(-share))
    ones = likelihood.z[:1]  # the column of the shared intercept
    null = _Likelihood(family, ones, likelihood.response, likelihood.weights, fits_intercept=False)
    null_maximum = yield from maximum_of(member, null.pooled, [INTERCEPT], np.ones((1, 1)))
    return null_maximum.value
