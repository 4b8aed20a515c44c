"""A member's own intercept. It finds that alone, for each value of the shared parameters, so it enters no sum.

What members sum is then the profile likelihood. Its maximum and its information are those of the pooled model with an
indicator for each member.
"""

import math

import numpy as np

from p2pfl.core.study import Array
from p2pfl.studies.fitting.families import Family

MAX_STEPS = 200
"""Enough to double a step up to any size, and then to halve it down to rounding."""


def has_finite_intercept(family: Family, y: Array) -> bool:
    """Return whether a member's rows have an intercept. Without any event, it is minus infinity."""
    if family.link == "identity":
        return len(y) > 0
    if family.link == "logit":
        return bool(y.any() and not y.all())
    return bool(y.any())


def own_intercept(family: Family, eta: Array, y: Array, weights: Array, start: float) -> float:
    """Return the number that, added to each row's `eta`, maximizes their likelihood. See `has_finite_intercept`.

    This is Newton's method, kept within the interval that is known to hold the maximum.
    """
    intercept = start
    low, high = -math.inf, math.inf
    longest_step = 1.0
    for _ in range(MAX_STEPS):
        by_row = family.likelihoods(eta + intercept, y)
        score = float(weights @ by_row.score)
        step = score / max(float(weights @ by_row.weight), 1e-300)
        if abs(step) < 1e-7:  # The error after this step is about its square.
            return intercept + step
        if score > 0:
            low = intercept
        else:
            high = intercept
        intercept += min(max(step, -longest_step), longest_step)
        longest_step *= 2
        if not low < intercept < high:
            intercept = (low + high) / 2
    return intercept


def centered(z: Array, weights: Array) -> Array:
    """Return columns [columns, rows] less their weighted means: what an own intercept leaves of them."""
    total = weights.sum()
    return np.asarray(z - (z @ weights / total)[:, None]) if total > 0 else z
