"""The means and variances of the noisy study "describe".

Noise can hide a row only if what that row adds to a sum is bounded. So `limits_of` chooses a range for each number,
from noisy histograms that the study has made before. `noisy_moments` then clips each value to that range, scales it to
a number u between -1 and 1, and sums 1, u and u² over all members' rows.

A *deviation* here is always the standard deviation of the noise in a figure.
"""

import math
from collections.abc import Mapping
from typing import NamedTuple

import numpy as np

from p2pfl.mpc.study import Array, Sums
from p2pfl.studies.descriptive.column_summaries import Key
from p2pfl.studies.noisy.describe_groups import Groups
from p2pfl.studies.noisy.errors import STANDS_OUT, Estimate
from p2pfl.studies.noisy.gate import Gate
from p2pfl.studies.noisy.survey import Histogram, rounded
from p2pfl.studies.rows import SMALLEST

SHORT_TAIL = 3.3
"""A number with a lower kurtosis has no long tail. That of a normal distribution is 3."""
EVEN_TAILS = 0.3
"""Its skewness must also be below this, since the noise can hide the far end of a tail."""
_FACTORS = np.array([0.3, 1, 0.6])
"""1, u and u² are multiplied by these before the noise is added. So u, which the mean needs most, suffers least."""


class Limits(NamedTuple):
    """The range to which a number is limited."""

    low: float
    high: float

    @property
    def center(self) -> float:
        """The middle of the range."""
        return (self.low + self.high) / 2

    @property
    def reach(self) -> float:
        """The distance from the center to each limit."""
        return (self.high - self.low) / 2

    def __str__(self) -> str:
        """Return the range as tables show it."""
        return f"values limited to {self.low:.15g} ... {self.high:.15g}"


class Moments(NamedTuple):
    """The mean of limited values, and their variance. Each is None if the noise hides it."""

    mean: Estimate | None
    variance: Estimate | None


def limits_of(histogram: Histogram, closer: Histogram | None, sum_deviation: float) -> Limits:
    """Return round limits for a number. Wider ones bring more noise, and narrower ones lose more of a long tail.

    Their *reach* is their distance from the center. It is what the tails need, or more if the noise stays small.

    Args:
        histogram: the coarse histogram of the number. Its *ends* enclose the cells that stand out of the noise.
        closer: a finer histogram between these ends; None if there is none.
        sum_deviation: of the noise in the sum over all rows, for a reach of 1.
    """
    if closer and closer.kurtosis < SHORT_TAIL and abs(closer.skewness) < EVEN_TAILS:
        center, spread = closer.center, closer.spread
        needed_reach = _reach_of_short_tails(histogram, closer)
    else:
        center, spread = histogram.center, histogram.spread
        needed_reach = _reach_of_long_tails(histogram)
    # The mean of n rows has the noise reach * sum_deviation / n, and the sampling error spread / sqrt(n). With this
    # reach, the noise is a fifth of the sampling error.
    affordable_reach = 0.2 * spread * math.sqrt(math.fsum(histogram.rows)) / sum_deviation
    reach = max(needed_reach, affordable_reach, SMALLEST)
    return Limits(rounded(center - reach, reach / 10), rounded(center + reach, reach / 10))


def _reach_of_short_tails(histogram: Histogram, closer: Histogram) -> float:
    """Return a reach that goes twice as far as the finer histogram's ends, and at least to the coarse one's."""
    return max(2 * _farthest(closer.ends(), closer.center), _farthest(histogram.ends(), closer.center))


def _reach_of_long_tails(histogram: Histogram) -> float:
    """Return a reach that goes one cell beyond the histogram's ends, and at least twice as far as these."""
    center = histogram.center
    low, high = histogram.ends(more_cells=1)
    return max(high - center, center - low, 2 * _farthest(histogram.ends(), center))


def _farthest(ends: tuple[float, float], center: float) -> float:
    """Return the distance from `center` to the farther of two ends."""
    return max(abs(end - center) for end in ends)


def noisy_moments(
    gate: Gate, share: float, numbers: Mapping[str, Array], limits: Mapping[str, Limits], groups: Groups
) -> Sums[dict[Key, Moments]]:
    """Return the moments of each number in each group.

    Args:
        gate: sums over all members, and adds the noise.
        share: of the privacy budget, for all numbers together.
        numbers: this member's values by name, float64 [rows]. A row with NaN adds nothing.
        limits: the range of each number.
        groups: the groups of the answer.
    """
    vectors = []  # for each number, what each row adds: [rows, 3]
    for name, values in numbers.items():
        u = ((values - limits[name].center) / limits[name].reach).clip(-1, 1)
        vectors.append(np.c_[np.ones(len(u)), u, u * u] * _FACTORS)
    longest_vector = math.sqrt(math.fsum(_FACTORS * _FACTORS))
    cell_of_row = [groups.cells.of_row] * len(numbers)
    cell_counts = [groups.cells.size] * len(numbers)
    total = yield from gate.counts("means", share, cell_of_row, cell_counts, vectors, longest_vector)

    moments = {}
    for name, by_cell in zip(numbers, total.value, strict=True):
        for group, sums, deviation in groups.totals(by_cell, total.deviation):
            moments[Key(name, group)] = _moments_of(sums / _FACTORS, deviation / _FACTORS, limits[name])
    return moments


def _moments_of(sums: Array, deviations: Array, limits: Limits) -> Moments:
    """Return the moments, given the sums of 1, u and u², and their deviations.

    Both are computed for u, and then scaled back. Each error has a part from sampling, and one from the noise in the
    three sums, by the delta method. A figure is left out if it is less than `STANDS_OUT` times its deviation.
    """
    rows, sum_of_u, sum_of_squares = sums.tolist()
    deviation_of_rows, _, _ = deviations
    if rows < STANDS_OUT * deviation_of_rows:
        return Moments(None, None)
    rows_noise, u_noise, squares_noise = (deviations / rows).tolist()  # each deviation, divided by the rows
    mean = sum_of_u / rows
    variance = sum_of_squares / rows - mean**2

    # The mean's derivatives by the sums of u and of 1 are (1, -mean) / rows.
    # Noise can make the variance too small, even negative. So the sampling error takes it as at least its noise.
    mean_error = math.sqrt(max(variance, squares_noise) / rows + u_noise**2 + (mean * rows_noise) ** 2)
    mean_estimate = Estimate(np.array(limits.center + limits.reach * mean), np.array(limits.reach * mean_error))

    # The variance's derivatives by the sums of u², u and 1 are (1, -2 mean, mean² - variance) / rows.
    variance_deviation = math.hypot(squares_noise, 2 * mean * u_noise, (variance - mean**2) * rows_noise)
    if variance < STANDS_OUT * variance_deviation:
        return Moments(mean_estimate, None)
    # `variance` is the mean of the values (u - mean)². These are at most about 1, so their own variance is at most
    # about their mean. That bounds the squared sampling error by variance / rows.
    variance_error = math.sqrt(variance / rows + variance_deviation**2)
    scale = limits.reach**2
    return Moments(mean_estimate, Estimate(np.array(scale * variance), np.array(scale * variance_error)))
