"""The linear mixed model y = x'b + u + e, with an intercept u for each cluster, as `lmer` of R's lme4 fits it.

Given the ratio of the variances of u and e, the coefficients and the residual variance follow from one matrix of sums
of products. So only that ratio is searched, as the root of the derivative of the profiled deviance.

The rows are spread over several members, and each runs this code on its own. A function that returns `Sums` is a
generator: at `yield from add_up(...)` it hands in this member's numbers, and gets their totals over all members.
"""

import math
from collections.abc import Callable
from typing import NamedTuple

import numpy as np

from p2pfl.mpc.study import Array, NoAnswer, StudyMember, Sums
from p2pfl.studies.algebra import times, whitening_basis
from p2pfl.studies.sums import add_up

_COLUMNS, _OUTCOME = slice(None, -1), -1
"""Where the model's columns are in a matrix of products, and where the outcome is."""
MAX_STEPS = 60
LARGEST_RATIO = 1e8
TOLERANCE = 1e-9
"""The search ends once a step changes the variance of a cluster's mean by less than this share."""
NO_RESIDUALS = "the model leaves no variance within the clusters; choose an outcome that varies within them"


class LikelihoodSums(NamedTuple):
    """A member's terms of the likelihood for one ratio. V is the covariance of its rows, over the residual variance.

    Attributes:
        products: Z' V^-1 Z, where Z has the model's columns and the outcome; [parameters + 1, parameters + 1].
        product_slopes: their derivatives by the ratio.
        log_determinant: of V.
        log_determinant_slope: its derivative by the ratio.
    """

    products: Array
    product_slopes: Array
    log_determinant: float
    log_determinant_slope: float


class Clusters:
    """A member's rows, reduced to what the likelihood needs.

    Args:
        columns: the intercept, the whitened columns, and last the centered outcome; [parameters + 1, rows].
        cluster_of_row: [rows], numbered from 0 without gaps.
    """

    def __init__(self, columns: Array, cluster_of_row: Array) -> None:
        self.sizes = np.bincount(cluster_of_row)
        self._means = np.array([np.bincount(cluster_of_row, column) for column in columns]) / self.sizes
        deviations = columns - self._means[:, cluster_of_row]
        self._within = deviations @ deviations.T

    def sums(self, ratio: float) -> LikelihoodSums:
        """Return this member's terms of the likelihood, for a ratio of the variances of u and e."""
        # A cluster of n rows has V = I + ratio 1 1', with the determinant 1 + n ratio. Its Z' V^-1 Z is the products
        # of its deviations, plus those of its means times the weight n / (1 + n ratio). That weight's derivative by the
        # ratio is -weight^2.
        weights = self.sizes / (1 + self.sizes * ratio)
        weighted = self._means * weights
        return LikelihoodSums(
            products=self._within + weighted @ self._means.T,
            product_slopes=-weighted @ weighted.T,
            log_determinant=np.log1p(self.sizes * ratio).sum(),
            log_determinant_slope=weights.sum(),
        )


class Profile(NamedTuple):
    """The best fit for one `ratio` of the clusters' variance to the residual `variance`.

    Attributes:
        covariance: of the `parameters`.
        deviance: -2 times the log likelihood; for REML, the restricted one of the whitened columns.
        slope: the derivative of the deviance by the ratio.
    """

    ratio: float
    parameters: Array
    covariance: Array
    variance: float
    deviance: float
    slope: float


def fit_random_intercept(
    member: StudyMember, clusters: Clusters, rows: int, mean_size: float, *, is_restricted: bool
) -> Sums[Profile]:
    """Return the fit of greatest likelihood, or of greatest restricted likelihood (REML).

    `rows` is the number of rows of all members together, and `mean_size` the mean number of rows in a cluster.

    Raises:
        NoAnswer: the residual variance is 0.
    """

    def profile(ratio: float) -> Sums[Profile]:
        member.tell("searches the variance of the clusters", 0, 0)  # Progress, without a count of steps.
        return _profile(clusters, ratio, rows, is_restricted=is_restricted)

    low = yield from profile(0.0)
    high = yield from profile(1.0)
    while high.slope < 0:  # Widen the interval until it holds the minimum.
        if high.ratio > LARGEST_RATIO:
            raise NoAnswer(NO_RESIDUALS)
        low = high
        high = yield from profile(8 * high.ratio)
    if low.slope >= 0:  # The deviance rises from the ratio 0 on.
        return low
    return (yield from _root(profile, low, high, mean_size))


def _root(profile: Callable[[float], Sums[Profile]], low: Profile, high: Profile, mean_size: float) -> Sums[Profile]:
    """Return the profile with the slope 0 between two with opposite slopes, by the Illinois method.

    That is the secant method between the `latest` point and the last one on the `opposite` side of the root. The height
    of the opposite point is halved whenever it stays, so that both ends close in.
    """

    def height(point: Profile) -> float:
        # The slope, scaled to be nearly linear in the ratio if clusters have one size. So few steps are needed.
        inflation = 1 + mean_size * point.ratio
        return point.slope * inflation * inflation

    opposite, latest = low, high
    opposite_height = height(opposite)
    for _ in range(MAX_STEPS):
        step = height(latest) * (opposite.ratio - latest.ratio) / (height(latest) - opposite_height)
        if abs(step) <= TOLERANCE * (latest.ratio + 1 / mean_size):
            return latest
        new = yield from profile(latest.ratio + step)
        is_on_same_side = (new.slope < 0) == (latest.slope < 0)
        if is_on_same_side:
            opposite_height /= 2
        else:
            opposite = latest
            opposite_height = height(latest)
        latest = new
    raise NoAnswer(f"the variance of the clusters does not converge in {MAX_STEPS} steps; use fewer columns")


def _profile(clusters: Clusters, ratio: float, rows: int, *, is_restricted: bool) -> Sums[Profile]:
    """Return the best fit for one ratio, from the sums of all members."""
    products, product_slopes, log_determinant, log_determinant_slope = yield from add_up("ratio", *clusters.sums(ratio))
    # The outcome is the last column. If the others explain it but for rounding, Cholesky's method leaves it out.
    basis, is_used = whitening_basis(products, tolerance=1e-12)
    if not is_used.all():
        raise NoAnswer(NO_RESIDUALS)
    # The basis W is triangular with W' products W = I, as from Gram-Schmidt. So its last column has the combination of
    # outcome and columns that gives the residuals, scaled to a sum of squares of 1. The rest of W factors the inverse
    # of the columns' products.
    inverse_factor = basis[_COLUMNS, _COLUMNS]
    to_residual = basis[:, _OUTCOME]
    squares = 1 / (to_residual[_OUTCOME] * to_residual[_OUTCOME])  # The residual sum of squares.
    inverse = times(inverse_factor, inverse_factor.T)

    df = rows - len(inverse_factor) if is_restricted else rows
    deviance = log_determinant + df * (1 + math.log(2 * math.pi * squares / df))
    # The derivative of log(squares) by the ratio. The parameters minimize the squares, so their change adds nothing.
    log_squares_slope = math.fsum(to_residual * times(product_slopes, to_residual))
    slope = log_determinant_slope + df * log_squares_slope
    if is_restricted:
        # REML adds log det A, where A is the columns' products. Its derivative is the trace of A^-1 times A's slopes.
        deviance -= 2 * np.log(np.diag(inverse_factor)).sum()
        slope += math.fsum((inverse * product_slopes[_COLUMNS, _COLUMNS]).ravel())
    variance = squares / df
    parameters = -to_residual[_COLUMNS] / to_residual[_OUTCOME]
    return Profile(ratio, parameters, inverse * variance, variance, float(deviance), float(slope))
