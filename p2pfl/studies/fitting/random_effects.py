"""Random-effects meta-analysis of the coefficients that members have fitted separately, as in R's `metafor::rma`.

`estimates` (b) and `variances` are float64 [fits, coefficients], and each coefficient is pooled by itself. Where a fit
has no estimate, it has 0 with an infinite variance, and so the weight (w) 0. A function that returns `Sums` runs at
every member, with the fits that this member passes. Each `yield from` in it is a sum over all members.
"""

from typing import NamedTuple

import numpy as np

from p2pfl.mpc.study import Array, Sums
from p2pfl.studies.sums import add_up, total_of

SUMS_OF_A_COEFFICIENT = 6
"""How many sums members learn for a coefficient: four in `heterogeneity`, and two in `weighted_mean`."""
SAFE_OTHERS = SUMS_OF_A_COEFFICIENT // 2 + 1
"""The fewest fits that these sums hide. Each has two unknowns, b and w, and there must be more unknowns than sums."""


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


def heterogeneity(estimates: Array, variances: Array, fit_counts: Array) -> Sums[Heterogeneity]:
    """Return the heterogeneity by the method of DerSimonian and Laird (1986).

    `fit_counts` is the number of estimates of each coefficient over all members, [coefficients]; at least 2.
    """
    weights = 1 / variances
    own_sums = weights.sum(0), (weights * estimates).sum(0), (weights**2).sum(0)
    total_weight, weighted_sum, squared_weights = yield from add_up("fixed effect", *own_sums)
    mean = weighted_sum / total_weight
    q = yield from total_of("heterogeneity", (weights * (estimates - mean) ** 2).sum(0))
    # Q is expected to be df + scale * tau². The floor keeps `scale` above 0 if one fit has nearly all the weight.
    scale = np.maximum(total_weight - squared_weights / total_weight, total_weight * np.finfo(float).eps)
    df = fit_counts - 1
    return Heterogeneity(q, tau_squared=np.maximum(q - df, 0) / scale, typical_variance=df / scale)


def weighted_mean(estimates: Array, variances: Array, tau_squared: Array) -> Sums[tuple[Array, Array]]:
    """Return the pooled estimate of each coefficient, and its variance."""
    weights = 1 / (variances + tau_squared)
    total, weighted = yield from add_up("random effects", weights.sum(0), (weights * estimates).sum(0))
    return weighted / total, 1 / total


def reml_tau_squared(estimates: Array, variances: Array) -> float:
    """Return the tau² of greatest restricted likelihood (Viechtbauer 2005), for all estimates of one coefficient.

    The caller must have all members' estimates, [fits]. Sums would not hide them, since the search needs so many.
    """
    from scipy.optimize import brentq  # noqa: PLC0415 - a standing peer imports this file, and needs no scipy

    has_estimate = np.isfinite(variances)
    estimates = estimates[has_estimate]
    variances = variances[has_estimate]

    def weights_and_residuals(tau_squared: float) -> tuple[Array, Array]:
        weights = 1 / (variances + tau_squared)
        return weights, estimates - weights @ estimates / weights.sum()

    def likelihood(tau_squared: float) -> float:
        """Return twice the restricted log likelihood, without its constant."""
        weights, residuals = weights_and_residuals(tau_squared)
        return float(np.log(weights).sum() - np.log(weights.sum()) - weights @ residuals**2)

    def slope(tau_squared: float) -> float:
        """Return the derivative of `likelihood` by tau². That of each weight w is -w²."""
        weights, residuals = weights_and_residuals(tau_squared)
        return float(weights**2 @ residuals**2 - weights.sum() + weights @ weights / weights.sum())

    # The likelihood can have several peaks, so all are looked for. It falls beyond the end of this grid.
    end = 4 * (np.ptp(estimates) ** 2 + variances.max())
    grid = np.r_[0, np.geomspace(variances.min() / 100, end, 200)]
    is_rising = np.array([slope(each) > 0 for each in grid])
    before_peaks = np.flatnonzero(is_rising[:-1] & ~is_rising[1:])
    peaks = [brentq(slope, grid[at], grid[at + 1], xtol=1e-12 * grid[at + 1]) for at in before_peaks]
    return float(max([0.0, *peaks], key=likelihood))
