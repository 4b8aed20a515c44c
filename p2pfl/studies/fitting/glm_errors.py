"""The covariance of the parameters of a generalized linear model, once `glm.py` has found their best values.

Ordinary errors are the inverse of the information, times Pearson's dispersion in a family that has one. Robust errors,
and those for clusters of rows, are a *sandwich* (`sandwich.py`), which does not rely on the family's variance.

Every member runs this on its own rows. Each `yield from` adds arrays up over all members. `rows` is their number of
rows together, and `residual_df` that number less the estimated coefficients.
"""

import math
from typing import NamedTuple

from p2pfl.mpc.study import Array, StudyMember, Sums
from p2pfl.studies.algebra import times, whitening_basis
from p2pfl.studies.fitting.families import LINEAR, RowLikelihoods
from p2pfl.studies.fitting.glm_likelihood import Likelihood
from p2pfl.studies.fitting.glm_options import GlmOptions
from p2pfl.studies.fitting.newton import Maximum
from p2pfl.studies.fitting.own_intercept import centered
from p2pfl.studies.fitting.sandwich import sandwich
from p2pfl.studies.sums import add_up


class Errors(NamedTuple):
    """The covariance of the parameters; Pearson's dispersion, or NaN if it is not used; the number of clusters."""

    covariance: Array
    dispersion: float = math.nan
    clusters: int = 0


def errors_of(
    member: StudyMember, likelihood: Likelihood, maximum: Maximum, options: GlmOptions, rows: int, residual_df: int
) -> Sums[Errors]:
    """Return the errors that the options ask for. Ordinarily they follow from the information alone."""
    by_row = likelihood.by_row(maximum.parameters)
    if options.has_sandwich:
        return (yield from _sandwich_errors(member, likelihood, by_row, maximum, options, rows, residual_df))
    if not likelihood.family.has_dispersion:
        # The fit has divided the sample weights by their mean, which multiplied the covariance by that mean.
        return Errors(maximum.covariance / options.mean_weight)
    inverse, squares = yield from _expected_information(likelihood, by_row)
    dispersion = float(squares / residual_df) if residual_df > 0 else math.nan
    return Errors(inverse * dispersion, dispersion)


def _sandwich_errors(
    member: StudyMember,
    likelihood: Likelihood,
    by_row: RowLikelihoods,
    maximum: Maximum,
    options: GlmOptions,
    rows: int,
    residual_df: int,
) -> Sums[Errors]:
    """Return robust errors, or those for clusters."""
    family = likelihood.family
    columns = likelihood.z  # [parameters, rows]
    sample_weights = likelihood.weights  # [rows]
    # The "bread" of a sandwich covariance is the inverse of the information.
    bread = maximum.covariance
    if family.has_dispersion and options.clusters is not None:
        bread, _ = yield from _expected_information(likelihood, by_row)
    elif options.member_intercepts:
        # Each member's own intercept is not among the parameters. Centering the columns accounts for its estimation.
        curvatures = sample_weights * by_row.weight  # `weight` is minus the second derivative of the log likelihood.
        columns = centered(columns, curvatures)
    scores = columns * (sample_weights * by_row.score)  # each row's gradient, [parameters, rows]
    # Weights or clusters could single out rows, so with either, `sandwich` applies further rules of disclosure.
    is_plain = options.weights is None and options.clusters is None
    covariance, clusters = yield from sandwich(member, scores, bread, options.clusters, is_plain=is_plain)
    if clusters:  # The factors for small samples are the defaults of R's `vcovCL`, for `glm` and for `lm`.
        covariance *= clusters / (clusters - 1)
        if family is LINEAR:
            covariance *= (rows - 1) / residual_df if residual_df > 0 else math.nan
    return Errors(covariance, clusters=clusters)


def _expected_information(likelihood: Likelihood, by_row: RowLikelihoods) -> Sums[tuple[Array, Array]]:
    """Return the inverse of the expected information, as R uses it, and the sum of the squared Pearson residuals.

    In the families with a dispersion, each row has the expected curvature 1, and its score is its Pearson residual.
    """
    columns = likelihood.z
    sample_weights = likelihood.weights
    own_gram = (columns * sample_weights) @ columns.T
    own_squares = sample_weights @ by_row.score**2
    gram, squares = yield from add_up("dispersion", own_gram, own_squares)
    root, _ = whitening_basis(gram)  # root @ root.T is the inverse of `gram`
    return times(root, root.T), squares
