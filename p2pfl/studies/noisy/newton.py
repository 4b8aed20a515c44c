"""Fits a logistic regression under differential privacy, by a fixed number of Newton steps on noisy sums.

`regression.py` calls `fit_logistic`. Each step gets a noisy `Slope` from `slope.py`: the *score* (the gradient of the
log likelihood) and the *information* (its negative Hessian). It costs a *share* of the privacy budget, and its noise
grows with the `Bounds` on what one row may add. The noise is equally large in every direction, so the rows are
*whitened*: multiplied by a basis in which the mean information is about the identity. The fit has three parts:

1. Cheap *rough* steps come near the optimum, and find that basis.
2. More precise *fine* steps keep the basis. Their results are averaged.
3. One more sum gives the covariance of the estimates, which includes the noise.

`Slope.power(p)` is the matrix power of the information, after eigenvalues that noise may have made tiny are raised to
a floor. `gate.multiplier(share)` is the deviation of the noise that a sum gets for each unit of its bound.

The factors in the bounds are tuning constants, which trade noise against bias; privacy does not depend on them.
Rounding may give members slightly different bases. That does no harm, as it affects neither the budget nor which sums
they make.
"""

import math
from typing import NamedTuple

import numpy as np

from p2pfl.mpc.study import Array, Sums
from p2pfl.studies.algebra import times, whitening_basis
from p2pfl.studies.noisy.gate import Gate
from p2pfl.studies.noisy.slope import (
    Bounds,
    Sample,
    Shares,
    Slope,
    floored_power,
    mean_of_slopes,
    row_terms,
    shrunk_toward,
    slope_at,
)

ROUGH_STEPS = 4
FINE_STEPS = 3
ROUGH = Shares(information=0.045, score=0.022)
FINE = Shares(information=0.07, score=0.155)
ERRORS_SHARE = 0.057
"""The shares of the fit's budget for each rough step, each fine step, and the covariance. They must add up to 1:
4 * (0.045 + 0.022) + 3 * (0.07 + 0.155) + 0.057. If you change a number of steps, change the shares too."""
_ROUGH_DAMPING = 0.85
"""A rough step goes this part of the way that Newton's method would go."""


class Fit(NamedTuple):
    """The result of `fit_logistic`.

    Attributes:
        estimates: the coefficients of `Sample.x`, [columns].
        covariance: of the estimates, [columns, columns].
        log_odds_deviation: the standard deviation of the fitted log odds over all rows.
        weights: of this member's rows in the fit, from 0 to 1. They are as private as the rows.
    """

    estimates: Array
    covariance: Array
    log_odds_deviation: float
    weights: Array


class _RowLengths(NamedTuple):
    """Rough sizes of whitened rows. The bounds are multiples of these, so that few rows are clipped.

    Attributes:
        width: the number of columns, which is the squared length of a typical row.
        extreme: the squared length of a row that has a rare level, or lies in a column's tail.
        squared_score: the squared length of a typical event's score. It grows as events become rare.
        tail_score: the length of the score of a row far out in a long tail.
    """

    width: int
    extreme: float
    squared_score: float
    tail_score: float


class _RoughFit(NamedTuple):
    """The estimates after the rough steps, the whitening basis [columns, columns], and the slope of the first step."""

    estimates: Array
    basis: Array
    first_slope: Slope


class _FineFit(NamedTuple):
    """The result of the fine steps.

    Attributes:
        estimates: the final coefficients.
        slope: the mean over the fine steps.
        last_step: the Newton step that `slope` gives, in the whitening basis.
        score_bound: the bound on a row's score in these steps.
    """

    estimates: Array
    slope: Slope
    last_step: Array
    score_bound: float


def fit_logistic(gate: Gate, budget: float, sample: Sample, rarest_share: float, kurtosis: float) -> Sums[Fit | None]:
    """Return the fit; None if the noise hides the information in some direction.

    Args:
        gate: adds the noise to this member's sums.
        budget: the share of the job's privacy budget that the fit spends.
        sample: this member's rows, as `x` [columns, rows] with a first column of ones; and the noisy number of all
            members' `rows`, with the `rate` of events among them.
        rarest_share: the fraction of the rows that have the rarest level with an indicator column. Standardizing makes
            such rows long, and they must not be clipped.
        kurtosis: the highest among the numeric columns. The bounds grow with it: if far rows counted much less, a model
            that does not quite fit would get other estimates than without noise.
    """
    lengths = _row_lengths(sample, rarest_share, kurtosis)
    rough = yield from _rough_steps(gate, ROUGH.of(budget), sample, lengths)
    whitened = times(rough.basis.T, sample.x)
    fine = yield from _fine_steps(gate, FINE.of(budget), sample, lengths, rough, whitened)
    if not _exceeds_noise(fine.slope):
        return None
    scores, _, weights = row_terms(sample, fine.estimates, whitened, fine.score_bound)
    score_covariance = yield from _score_covariance(gate, ERRORS_SHARE * budget, sample, lengths, fine, scores)
    covariance = _sandwich(fine, rough.basis, score_covariance / sample.rows)
    return Fit(fine.estimates, covariance, _log_odds_deviation(rough.first_slope, fine.estimates), weights)


def _row_lengths(sample: Sample, rarest_share: float, kurtosis: float) -> _RowLengths:
    width = len(sample.x)
    rarity = max(1, 0.25 / sample.outcome_variance)  # 1 if half of the rows have the event
    # Far rows of a very long tail have chances near 0 or 1. They add little information, so whitening stretches them.
    tail_score = max(1.7 * math.sqrt(kurtosis), kurtosis / 2) / math.sqrt(sample.outcome_variance)
    extreme = max(1 / rarest_share, kurtosis)
    return _RowLengths(width, extreme, squared_score=width * rarity, tail_score=tail_score)


def _rough_steps(gate: Gate, shares: Shares, sample: Sample, lengths: _RowLengths) -> Sums[_RoughFit]:
    """Start from the model with only an intercept. Each step improves both the estimates and the whitening basis."""
    identity = np.eye(lengths.width)
    estimates = np.r_[math.log(sample.rate / (1 - sample.rate)), np.zeros(lengths.width - 1)]
    basis = identity / math.sqrt(sample.outcome_variance)
    least = Bounds(
        information=max(1.5 * lengths.width, 1.2 * lengths.extreme), score=2.5 * math.sqrt(lengths.squared_score)
    )
    bounds = _widened(least, gate, shares, sample.rows, averaged_steps=1)
    slopes = []
    for _ in range(ROUGH_STEPS):
        slope = yield from slope_at(gate, sample, estimates, times(basis.T, sample.x), shares, bounds)
        slopes.append(slope)
        # Whitened information should be near the identity, so pulling it that way removes noise.
        shrunk = slope._replace(information=shrunk_toward(slope.information, identity, slope.information_noise))
        inverse = shrunk.power(-1, caution=2)  # with twice the usual floor, which shortens steps that noise drives
        step = _ROUGH_DAMPING * inverse @ shrunk.score
        # The step is shortened if it would change a typical row's log odds by more than 1. A row x changes by x·step,
        # and whitened rows have a mean square of about 1 / outcome_variance in every direction.
        log_odds_change = math.sqrt(step @ step / sample.outcome_variance)
        estimates = estimates + basis @ step / max(1, log_odds_change)
        basis = basis @ shrunk.power(-0.5)  # In the new basis, this information is the identity.
    return _RoughFit(estimates, basis, first_slope=slopes[0])


def _fine_steps(
    gate: Gate, shares: Shares, sample: Sample, lengths: _RowLengths, rough: _RoughFit, whitened: Array
) -> Sums[_FineFit]:
    """Refine the estimates. Each step uses the mean of all points and slopes so far, which averages the noise."""
    least = Bounds(
        information=max(4 * lengths.width, 2 * lengths.extreme),
        score=max(3.5 * math.sqrt(lengths.squared_score), lengths.tail_score),
    )
    bounds = _widened(least, gate, shares, sample.rows, averaged_steps=FINE_STEPS)
    estimates = rough.estimates
    points = []
    slopes = []
    for _ in range(FINE_STEPS):
        points.append(estimates)
        slopes.append((yield from slope_at(gate, sample, estimates, whitened, shares, bounds)))
        mean_slope = mean_of_slopes(slopes)
        step = mean_slope.power(-1) @ mean_slope.score
        estimates = np.mean(points, 0) + rough.basis @ step
    return _FineFit(estimates, mean_slope, step, bounds.score)


def _widened(least: Bounds, gate: Gate, shares: Shares, rows: float, averaged_steps: int) -> Bounds:
    """Return the `least` bounds, or wider ones if there are so many rows that the further noise hardly matters."""
    # A mean over the rows has the noise bound * multiplier / rows, so bound = tolerable noise * rows / multiplier.
    # For the information, which is near the identity, a noise of 0.04 is tolerable.
    information = 0.04 * rows / gate.multiplier(shares.information)
    # For the score, averaged over the steps, it is 0.4 times the sampling error, which is 1 / sqrt(rows).
    score = 0.4 * math.sqrt(rows) / gate.multiplier(shares.score * averaged_steps)
    return Bounds(max(least.information, information), max(least.score, score))


def _exceeds_noise(slope: Slope) -> bool:
    """Return whether the information stays positive definite when the size of its noise is taken off the diagonal."""
    width = len(slope.score)
    # `whitening_basis` uses Cholesky's method, which gives the same bits everywhere. So all members agree on this.
    _, is_positive = whitening_basis(slope.information - slope.information_noise * math.sqrt(width) * np.eye(width))
    return bool(is_positive.all())


def _score_covariance(
    gate: Gate, share: float, sample: Sample, lengths: _RowLengths, fine: _FineFit, scores: Array
) -> Sums[Array]:
    """Return the covariance of a row's score over all members, given this member's `scores` [rows, columns]."""
    # As in `_widened`, many rows allow a wider bound.
    affordable = 0.05 * sample.rows / gate.multiplier(share)
    squared_bound = max(8 * lengths.squared_score, lengths.tail_score**2 / 2, affordable)
    products = yield from gate.squares("errors", share, scores, min(math.sqrt(squared_bound), fine.score_bound))
    # If the model is right, this covariance equals the information, which is therefore the guess to shrink toward.
    information = fine.slope.power(1)
    shrunk = shrunk_toward(products.value / sample.rows, information, products.deviation / sample.rows)
    return floored_power(shrunk, fine.slope.information_noise, exponent=1)


def _sandwich(fine: _FineFit, basis: Array, mean_score_covariance: Array) -> Array:
    """Return the robust covariance of the estimates (White 1982), with the noise added to the sampling error."""
    slope = fine.slope
    # Noise e in the score and E in the information move the last step as if the score had the noise e - E @ last_step.
    noise_variance = slope.score_noise**2 + slope.information_noise**2 * (fine.last_step @ fine.last_step)
    bread = basis @ slope.power(-1)
    meat = mean_score_covariance + noise_variance * np.eye(len(basis))
    return np.asarray(bread @ meat @ bread.T)


def _log_odds_deviation(first_slope: Slope, estimates: Array) -> float:
    """Return the standard deviation of the fitted log odds over all rows, without a further sum."""
    # In the first step all rows had the same chance, so its information is the mean of the products of the columns.
    moments = first_slope.power(1)
    means = moments[0]  # the products with the first column, which is 1
    column_covariance = moments - np.outer(means, means) / moments[0, 0]
    return math.sqrt(max(estimates @ column_covariance @ estimates, 0))
