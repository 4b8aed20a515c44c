"""Pools the members' own estimates of several coefficients, each by itself, as metafor's `rma` does.

`estimates` and `variances` are float64 [fits, coefficients]. Where a fit has no estimate, it has 0 with an infinite
variance, and so the weight 0.
"""

from typing import NamedTuple

import numpy as np

from p2pfl.core.study import Array, Sums
from p2pfl.studies.sums import add_up, total_of

SUMS_OF_A_COEFFICIENT = 6
"""What `heterogeneity` and `weighted_mean` add up: w, w b, w² and Q, and then w and w b with other weights."""
SAFE_OTHERS = SUMS_OF_A_COEFFICIENT // 2 + 1
"""The fewest fits whose estimates and variances, two unknowns each, do not follow from these sums."""


class Heterogeneity(NamedTuple):
    """How much the estimates of each coefficient differ. Each is float64 [coefficients].

    Attributes:
        q: Cochran's statistic.
        tau_squared: the variance of the true coefficients.
        typical_variance: that of one estimate, after Higgins and Thompson (2002).
    """

    q: Array
    tau_squared: Array
    typical_variance: Array

    def i_squared(self) -> Array:
        """Return the percentage of the estimates' variance that is not chance."""
        return np.asarray(100 * self.tau_squared / (self.tau_squared + self.typical_variance))


def heterogeneity(estimates: Array, variances: Array, fits: Array) -> Sums[Heterogeneity]:
    """Return the estimate of DerSimonian and Laird (1986). `fits` counts each coefficient's estimates; at least 2."""
    weights = 1 / variances
    own_sums = weights.sum(0), (weights * estimates).sum(0), (weights**2).sum(0)
    total, weighted, squares = yield from add_up("fixed effect", *own_sums)
    q = yield from total_of("heterogeneity", (weights * (estimates - weighted / total) ** 2).sum(0))
    # If one fit has all the weight but for rounding, the difference must not become 0.
    spread = np.maximum(total - squares / total, total * np.finfo(float).eps)
    df = fits - 1
    return Heterogeneity(q, np.maximum(q - df, 0) / spread, df / spread)


def weighted_mean(estimates: Array, variances: Array, tau_squared: Array) -> Sums[tuple[Array, Array]]:
    """Return the pooled estimate of each coefficient, and its variance."""
    weights = 1 / (variances + tau_squared)
    total, weighted = yield from add_up("random effects", weights.sum(0), (weights * estimates).sum(0))
    return weighted / total, 1 / total


def reml_tau_squared(estimates: Array, variances: Array) -> float:
    """Return the tau² of greatest restricted likelihood (Viechtbauer 2005), for all estimates of one coefficient.

    It is never computed from sums: those of its many steps would determine each member's estimate.
    """
    from scipy.optimize import brentq  # noqa: PLC0415 - a standing peer reads the terms of studies

    has_estimate = np.isfinite(variances)
    estimates = estimates[has_estimate]
    variances = variances[has_estimate]

    def weights_and_residuals(tau_squared: float) -> tuple[Array, Array]:
        weights = 1 / (variances + tau_squared)
        return weights, estimates - weights @ estimates / weights.sum()

    def likelihood(tau_squared: float) -> float:
        weights, residuals = weights_and_residuals(tau_squared)
        return float(np.log(weights).sum() - np.log(weights.sum()) - weights @ residuals**2)

    def slope(tau_squared: float) -> float:
        weights, residuals = weights_and_residuals(tau_squared)
        return float(weights**2 @ residuals**2 - weights.sum() + weights @ weights / weights.sum())

    # The likelihood can have several peaks, so all are looked for. It falls beyond the end of this grid.
    end = 4 * (np.ptp(estimates) ** 2 + variances.max())
    grid = np.r_[0, np.geomspace(variances.min() / 100, end, 200)]
    is_rising = np.array([slope(each) > 0 for each in grid])
    before_peaks = np.flatnonzero(is_rising[:-1] & ~is_rising[1:])
    peaks = [brentq(slope, grid[at], grid[at + 1], xtol=1e-12 * grid[at + 1]) for at in before_peaks]
    return float(max([0.0, *peaks], key=likelihood))
