"""Standard errors and intervals for figures that are computed from noisy counts, such as a rate or a quantile.

Studies with differential privacy only have tables of counts with Gaussian noise, whose standard deviation is called
`deviation` here. A figure is then uncertain for two reasons: the rows are a sample, and the counts have noise. A
parametric bootstrap covers both: it simulates many tables around the noisy one, and computes the figure from each.

Each member does this locally, on totals that all of them have.
"""

import math
from collections.abc import Callable, Iterable, Sequence
from typing import NamedTuple

import numpy as np

from p2pfl.mpc.study import Array
from p2pfl.studies.answer import WITH_ERROR, Cell, Table
from p2pfl.studies.distributions import critical_value

DRAWS = 300
"""How many tables the bootstrap simulates."""
STANDS_OUT = 3
"""A count below this many deviations of its noise may be nothing but noise."""


class Estimate(NamedTuple):
    """Figures and their standard errors, which include the noise. Both have the same shape."""

    value: Array
    error: Array

    def interval(self, least: float = -math.inf, most: float = math.inf) -> tuple[Array, Array]:
        """Return the ends of the 95 % intervals, clipped to the possible values from `least` to `most`."""
        reach = critical_value() * self.error
        return np.clip(self.value - reach, least, most), np.clip(self.value + reach, least, most)

    def cells(self, least: float = -math.inf, most: float = math.inf) -> list[Cell]:
        """Return four cells of an answer's table for a single figure: its value, its error, and its interval's ends."""
        return [float(np.clip(self.value, least, most)), float(self.error), *map(float, self.interval(least, most))]


def redrawn(counts: Array, deviation: float | Array, *, matches_moments: bool = True) -> Array:
    """Return simulated tables [DRAWS, *counts.shape], normally distributed around the noisy counts.

    The seed is fixed. Plain draws would thus put a standard error off by about 4 %, the same way in each study of a
    shape. `matches_moments` prevents that, if there are more draws than cells. It suits nearly linear statistics.
    """
    # Unlike the newer generators, this one gives the same draws in every version of numpy, and so at every member.
    draws = np.random.RandomState(0).standard_normal((DRAWS, counts.size))
    if matches_moments and counts.size < DRAWS:
        draws = _with_exact_moments(draws)
    sampling_variance = counts.clip(0)  # The variance of a Poisson count is its mean.
    return np.asarray(counts + draws.reshape(DRAWS, *counts.shape) * np.sqrt(sampling_variance + deviation * deviation))


def _with_exact_moments(draws: Array) -> Array:
    """Return draws [DRAWS, cells] in which the cells have exactly the mean 0, the variance 1 and no correlation."""
    orthonormal, triangle = np.linalg.qr(draws - draws.mean(0))
    signs = np.sign(triangle.diagonal())  # Libraries are free to choose each column's sign, and members must agree.
    return np.asarray(orthonormal * signs * math.sqrt(DRAWS))


def estimate_of(statistic: Callable[[Array], Array], counts: Array, deviation: float | Array) -> Estimate:
    """Return a statistic of noisy counts, corrected for the bias that the bootstrap finds, with its standard error.

    `statistic` must also accept many tables at once, stacked along a new first axis.
    """
    tables = redrawn(counts, deviation)
    # Each table is also mirrored at the counts (antithetic draws). So a linear statistic gets exactly the bias 0.
    mirrored = 2 * counts - tables
    simulated = statistic(np.concatenate([tables, mirrored]))
    # The bias is the simulated mean less the observed value. Subtracting it leaves twice the observed, less that mean.
    corrected = 2 * statistic(counts) - simulated.mean(0)
    return Estimate(corrected, simulated.std(0))


def rising(values: Array) -> Array:
    """Return the values made non-decreasing along the last axis. Noise can make a cumulative figure fall."""
    highest_before = np.maximum.accumulate(values, -1)
    lowest_after = np.minimum.accumulate(values[..., ::-1], -1)[..., ::-1]
    return np.asarray((highest_before + lowest_after) / 2)


def quantile_of(share: float, points: Array, below: Estimate) -> list[Cell]:
    """Return a quantile and the ends of its 95 % interval; None for what lies outside the points.

    Args:
        share: which quantile, such as 0.5 for the median.
        points: ascending values at which the distribution function was estimated.
        below: that estimate: the share of the values at or below each point.
    """
    shares = rising(below.value)
    is_inside = len(points) > 0 and shares[0] <= share <= shares[-1]
    quantile = float(np.interp(share, shares, points)) if is_inside else None
    # Nothing is known of the values between two points, so the interval ends at points.
    low_shares, high_shares = below.interval()
    surely_below = points[rising(high_shares) < share]
    surely_above = points[rising(low_shares) >= share]
    return [quantile, max(surely_below.tolist(), default=None), min(surely_above.tolist(), default=None)]


def intervals_table(keys: Sequence[str], lines: Iterable[Sequence[Cell]]) -> Table:
    """Return an answer's table "intervals".

    Args:
        keys: the heads of the first columns, which say which figure a line is about.
        lines: each has a cell for each key, and then the four of `Estimate.cells`.
    """
    head = [*keys, *WITH_ERROR]
    return Table("intervals", "Standard errors, with the noise", head, list(lines))


def count_note(deviation: float, what: str = "each count") -> str:
    """Return a note on the size of the noise in counts."""
    return f"The noise in {what} has a standard deviation of {deviation:,.1f} rows."
