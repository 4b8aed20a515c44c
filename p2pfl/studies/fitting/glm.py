"""Fits a generalized linear model with an intercept to all members' rows, by Newton's method."""

import math
from collections.abc import Sequence
from functools import partial
from typing import NamedTuple

import numpy as np

from p2pfl.core.study import Array, NoAnswer, StudyMember, Sums
from p2pfl.crypto.small_cells import has_rows
from p2pfl.studies.algebra import ROUNDING, times, whitening_basis
from p2pfl.studies.answer import Answer, table_of_figures
from p2pfl.studies.fitting.coefficients import INTERCEPT, Coefficients, standard_errors
from p2pfl.studies.fitting.families import LINEAR, Family
from p2pfl.studies.fitting.newton import maximum_of
from p2pfl.studies.fitting.whitening import Outcome, Whitened, whitened
from p2pfl.studies.sums import add_up, total_of

BLOCK = 4096
"""Rows at a time, so that they stay in the cache."""
LOG_2 = 0.6931471805599453
"""Written out, because `log` may differ between processors."""


class GlmFit(NamedTuple):
    """A fitted model.

    Attributes:
        answer: the tables "coefficients" and "fit", their notes, and the forest plot.
        intercept: its estimate.
        slopes: the coefficient of each column; 0 for one that is constant or collinear.
        means: the pooled mean of each column.
        rows: the pooled number of rows.
    """

    answer: Answer
    intercept: float
    slopes: Array
    means: Array
    rows: int


class _Response(NamedTuple):
    """Outcome and offset as Newton's method gets them. The real linear predictor is `shift` + `scale` times its one."""

    y: Array
    offset: Array
    shift: float = 0.0
    scale: float = 1.0


def fit_glm(
    member: StudyMember,
    names: Sequence[str],
    x: Array,
    outcome: Outcome,
    offset: Array,
    family: Family,
    *,
    robust: bool = False,
) -> Sums[GlmFit]:
    """Return the model of greatest likelihood.

    Args:
        member: this member.
        names: of the columns, without the intercept.
        x: this member's values, float64 [columns, rows]. They are overwritten.
        outcome: this member's.
        offset: [rows].
        family: the outcome's.
        robust: whether to give sandwich errors (HC0).

    Raises:
        NoAnswer: a rule of disclosure refuses the model, or it has no finite estimate.
    """
    net_outcome = Outcome(outcome.name, family.net_outcome(outcome.values, offset))
    columns = yield from whitened(member, names, x, net_outcome)
    z = np.r_[np.ones((1, len(offset))), columns.z]  # The first parameter is the intercept.
    response = yield from _response(member, outcome, offset, family, columns.rows)
    to_coefficients = _to_coefficients(columns)
    likelihood = partial(_pooled_likelihood, family, z, response)
    maximum = yield from maximum_of(member, likelihood, names, to_coefficients[1:])

    residual_df = columns.rows - len(z)
    scores = family.likelihoods(maximum.parameters @ z + response.offset, response.y).score
    if robust:
        covariance = yield from _sandwich_covariance(z, scores, maximum.covariance)
    elif family.has_dispersion:
        covariance = yield from _covariance_with_dispersion(z, scores, residual_df)
    else:
        covariance = maximum.covariance

    estimates = times(to_coefficients, maximum.parameters) * response.scale
    estimates[0] += response.shift
    coefficients = Coefficients(
        names=[INTERCEPT, *names],
        is_estimated=np.r_[True, columns.is_used],
        estimates=estimates,
        errors=standard_errors(to_coefficients * response.scale, covariance),
        df=residual_df if family is LINEAR and not robust else math.inf,
        ratio=family.ratio,
    )
    figures = {"rows": columns.rows, "residual df": residual_df, "deviance": -2 * maximum.value * response.scale**2}
    if family is LINEAR:  # The standardized outcome has the sum of squares `rows`.
        figures["R squared"] = 1 + 2 * maximum.value / columns.rows
    notes = coefficients.notes()
    if robust:
        notes.append("The errors are robust (HC0).")
    answer = Answer([coefficients.table(), table_of_figures("fit", "Fit", figures)], notes, [coefficients.plot()])
    return GlmFit(answer, float(estimates[0]), estimates[1:], columns.means, columns.rows)


def _response(member: StudyMember, outcome: Outcome, offset: Array, family: Family, rows: int) -> Sums[_Response]:
    """Return the outcome and the offset in a form for which 0 is a good start.

    Raises:
        NoAnswer: the outcome is constant.
    """
    y = outcome.values
    constant = NoAnswer(f"the outcome {outcome.name!r} is the same in all rows; choose other rows")
    if family is LINEAR:
        # The outcome is standardized, so that the criterion of convergence does not depend on its unit.
        total = yield from total_of("shift", (y - offset).sum())
        mean = float(total / rows)
        centered = y - offset - mean
        squares = yield from total_of("scale", (centered**2).sum())
        deviation = math.sqrt(squares / rows)
        if deviation <= ROUNDING * abs(mean):
            raise constant
        return _Response(centered / deviation, np.zeros(len(y)), shift=mean, scale=deviation)

    not_all_zero, not_all_one = yield from has_rows(member, np.array([(y != 0).sum(), (y != 1).sum()]))
    if not (not_all_zero and not_all_one):
        raise constant
    if family.link != "log":
        return _Response(y, offset)
    # From 0, Newton's method would need a step for each factor of e. So it starts at a power of two near the mean rate.
    total, exposure = yield from add_up("shift", y.sum(), np.exp(offset).sum())
    _, power_of_two = math.frexp(total / exposure)
    shift = power_of_two * LOG_2
    return _Response(y, offset + shift, shift=shift)


def _to_coefficients(columns: Whitened) -> Array:
    """Return the matrix [1 + columns, 1 + parameters] that undoes whitening and centering. The intercept is first."""
    width, parameters = columns.basis.shape
    matrix = np.zeros((1 + width, 1 + parameters))
    matrix[0, 0] = 1
    matrix[0, 1:] = -times(columns.means, columns.basis)
    matrix[1:, 1:] = columns.basis
    return matrix


def _pooled_likelihood(family: Family, z: Array, response: _Response, parameters: Array) -> Sums[list[Array]]:
    """Return the pooled log likelihood, its gradient and the observed information, for z [parameters, own rows]."""
    value = 0.0
    gradient = np.zeros(len(z))
    information = np.zeros((len(z), len(z)))
    for begin in range(0, len(response.y), BLOCK):
        block = slice(begin, begin + BLOCK)
        by_row = family.likelihoods(parameters @ z[:, block] + response.offset[block], response.y[block])
        value += by_row.value.sum()
        gradient += z[:, block] @ by_row.score
        weighted = z[:, block] * np.sqrt(by_row.weight)
        information += weighted @ weighted.T
    return (yield from add_up("newton", value, gradient, information))


def _sandwich_covariance(z: Array, scores: Array, bread: Array) -> Sums[Array]:
    """Return the covariance HC0 of the parameters (White 1980). `bread` is the inverse of the information."""
    meat = yield from total_of("sandwich", (z * scores**2) @ z.T)
    return times(times(bread, meat), bread)


def _covariance_with_dispersion(z: Array, scores: Array, residual_df: int) -> Sums[Array]:
    """Return the inverse of the expected information times Pearson's dispersion, as R and statsmodels do.

    This holds for the linear and the gamma family: each row has the expected weight 1, and its score is its Pearson
    residual.
    """
    gram, squares = yield from add_up("dispersion", z @ z.T, scores @ scores)
    root, _ = whitening_basis(gram)
    dispersion = squares / residual_df if residual_df > 0 else math.nan
    return np.asarray(times(root, root.T) * dispersion)
