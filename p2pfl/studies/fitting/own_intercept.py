"""Fits a member's own intercept, in a regression in which the members share all other coefficients.

For each value of the shared coefficients, a member finds its best intercept from its own rows, and sends it to nobody.
The likelihood that members then sum is the profile likelihood. Its maximum and its information matrix are those of a
regression on the pooled rows with an indicator column for each member.
"""

import math

import numpy as np

from p2pfl.mpc.study import Array
from p2pfl.studies.fitting.families import Family

MAX_STEPS = 200
"""Enough to double a step up to any size, and then to halve it down to rounding."""
_LAST_STEP = 1e-7
"""A smaller step ends the search. The error after it is about its square."""
_MIN_CURVATURE = 1e-300
"""Prevents a division by zero."""


def has_finite_intercept(family: Family, y: Array) -> bool:
    """Return whether the best intercept for the outcomes `y` is finite. Without any event, it is minus infinity."""
    if family.link == "identity":
        return len(y) > 0
    if family.link == "logit":
        return bool(y.any() and not y.all())
    return bool(y.any())


def own_intercept(family: Family, eta: Array, y: Array, weights: Array, start: float) -> float:
    """Return the intercept that maximizes the likelihood of a member's rows, given that `has_finite_intercept`.

    `eta` is the linear predictor without the intercept, `y` the outcome and `weights` the sample weight, all [rows].
    This is Newton's method from `start`. If a step leaves the interval known to hold the maximum, it bisects that.
    """
    intercept = start
    low, high = -math.inf, math.inf
    longest_step = 1.0
    for _ in range(MAX_STEPS):
        by_row = family.likelihoods(eta + intercept, y)
        slope = float(weights @ by_row.score)
        curvature = float(weights @ by_row.weight)
        step = slope / max(curvature, _MIN_CURVATURE)
        if abs(step) < _LAST_STEP:
            return intercept + step
        if slope > 0:
            low = intercept
        else:
            high = intercept
        intercept += min(max(step, -longest_step), longest_step)
        longest_step *= 2
        if not low < intercept < high:
            intercept = (low + high) / 2
    return intercept


def centered(z: Array, weights: Array) -> Array:
    """Return `z` [columns, rows] less each column's weighted mean, which the member's intercept absorbs."""
    total = weights.sum()
    return np.asarray(z - (z @ weights / total)[:, None]) if total > 0 else z
