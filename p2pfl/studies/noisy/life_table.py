"""Survival curves and the log-rank test from noisy counts, for `survival.py`.

Each row of the data is a subject that was followed for some time, and the time is cut into intervals. The rows of a
group are counted in a table [endings, intervals + 1]. The *ending* says how a row's follow-up ended: `CENSORED`,
`EVENT`, or `COMPETING` if the study has competing events.

* An event is counted in the column of the interval in which it happens.
* A censored row is counted in the column of the first interval in which it is not at risk. For that, its time is
  rounded to the nearest boundary: with boundaries 0, 10 and 20, a row censored at 4 is in column 0, and one at 6 is in
  column 1. For evenly spread times that is the actuarial method, and it is also right for times on a boundary.
* The last column holds the rows that outlast all intervals.

Standard errors come from drawing the counts again many times (`errors.py`). So an argument `tables` is one such table,
or a stack of them, [..., endings, intervals + 1].
"""

import math
from typing import NamedTuple

import numpy as np

from p2pfl.mpc.study import Array, NoAnswer
from p2pfl.studies.answer import Table
from p2pfl.studies.distributions import f_p
from p2pfl.studies.noisy.errors import DRAWS, Estimate, estimate_of, redrawn
from p2pfl.studies.noisy.survey import Cells
from p2pfl.studies.time_to_event.curves import Curve
from p2pfl.studies.time_to_event.follow_up import CENSORED, COMPETING, EVENT

LEAST_AT_RISK = 10
"""A curve ends where the rows at risk are fewer than this many standard deviations of one count's noise."""
LEAST_SIGNAL_TO_NOISE = 5
"""It also ends where they are fewer than this many standard deviations of the noise in their own total."""

# These select endings from a table.
ANY_EVENT = slice(EVENT, None)
THE_EVENT = slice(EVENT, EVENT + 1)
COMPETING_EVENT = slice(COMPETING, COMPETING + 1)


def life_table_cells(groups: Cells, endings: Cells, time: Array, ends: Array) -> Cells:
    """Return the cell in which each row is counted, as a flat index into [groups, endings, intervals + 1].

    Args:
        groups: each row's group.
        endings: each row's ending.
        time: [rows].
        ends: of the intervals, ascending. The first interval begins at 0.
    """
    middles = (np.r_[0, ends[:-1]] + ends) / 2
    column_if_censored = middles.searchsorted(time, "right")
    column_if_event = ends.searchsorted(time)
    column = np.where(endings.of_row == CENSORED, column_if_censored, column_if_event)
    column_count = len(ends) + 1
    cells_per_group = endings.size * column_count
    cell = groups.of_row * cells_per_group + endings.of_row * column_count + column
    return Cells(cell, groups.size * cells_per_group)


class LifeTable(NamedTuple):
    """The noisy counts of one group, and the part of the time that its curve covers.

    Attributes:
        counts: [endings, intervals + 1].
        deviation: the standard deviation of the noise in each count.
        times: the ends of the intervals that the curve covers. These are the first ones, with enough rows at risk.
    """

    counts: Array
    deviation: float
    times: Array

    @property
    def points(self) -> int:
        """How many of `times` are shown: not the last if more rows are censored within its interval than outlast it.

        That point depends on just when the events came, which no count shows. The study without noise drops it, too.
        """
        last = len(self.times) - 1
        if last < 1:
            return len(self.times)
        width_before, width = np.diff(np.r_[0, self.times])[-2:]
        if width == 1 and not (self.times % 1).any():  # No whole time lies within this interval.
            return len(self.times)
        # A column has the rows censored in two half intervals. Take them as evenly spread, also over the next half.
        in_half = self.counts[CENSORED, last] * width / (width_before + width)
        outlasting = self.counts[:, last + 1 :].sum() - in_half
        return last if 2 * in_half > outlasting else len(self.times)

    def at_risk(self, tables: Array) -> Array:
        """Return the rows at risk [..., times]. They are a divisor, so noise must not take them down to 0."""
        return _at_risk(tables)[..., : len(self.times)].clip(min=self.deviation)

    def events(self, tables: Array, endings: slice) -> Array:
        """Return the rows with these endings in each interval of the curve, [..., times]."""
        return np.asarray(tables[..., endings, : len(self.times)].sum(-2))

    def share_with(self, endings: slice) -> Estimate:
        """Return the share of rows that have had one of these endings by each time (Aalen and Johansen 1978)."""

        def incidence(tables: Array) -> Array:
            at_risk = self.at_risk(tables)
            survival = (1 - self.events(tables, ANY_EVENT) / at_risk).cumprod(-1)
            survival_before = np.concatenate([np.ones_like(survival[..., :1]), survival[..., :-1]], -1)
            return np.asarray((survival_before * self.events(tables, endings) / at_risk).cumsum(-1))

        estimate = estimate_of(incidence, self.counts, self.deviation)
        if not np.all(np.isfinite(estimate.error) & (estimate.error > 0)):  # False totals can overflow the product.
            raise NoAnswer("the totals give no curve, so a member may have sent false ones; propose the study anew")
        return Estimate(_isotonic(estimate).clip(0, 1), estimate.error)

    def curve(self, endings: slice, shares: Estimate) -> Curve:
        """Return the curve of these estimates [times], with the numbers of these endings and of the rows at risk."""
        events = whole_counts(self.events(self.counts, endings))
        at_risk = whole_counts(self.at_risk(self.counts))
        low, high = shares.interval(0, 1)
        columns = (self.times, events, at_risk, shares.value, shares.error, low, high)
        return Curve(*(column[: self.points] for column in columns))


def life_table_of(counts: Array, deviation: float, ends: Array) -> LifeTable:
    """Return a group's life table, whose curve ends before the first interval with too few rows at risk."""
    # The rows at risk are a sum of many cells, so their noise grows with the root of the number of cells.
    summed_cells = _at_risk(np.ones_like(counts))  # With 1 in each cell, the sums count their cells.
    least_at_risk = deviation * np.maximum(LEAST_AT_RISK, LEAST_SIGNAL_TO_NOISE * np.sqrt(summed_cells))
    has_enough_so_far = np.logical_and.accumulate(_at_risk(counts) > least_at_risk)
    return LifeTable(counts, deviation, ends[has_enough_so_far])


def _at_risk(tables: Array) -> Array:
    """Return the rows at risk [..., intervals]: the events of each interval, and all rows in later columns."""
    by_column = tables.sum(-2)
    from_here_on = np.flip(np.flip(by_column, -1).cumsum(-1), -1)
    censored_here = tables[..., CENSORED, :]
    return np.asarray(from_here_on - censored_here)[..., :-1]  # The last column is no interval.


def _isotonic(curve: Estimate) -> Array:
    """Return the nearest curve that never falls, by pooling adjacent violators (Ayer et al. 1955).

    Each point is weighted by its precision. Otherwise the last points, which are mostly noise, would move the others.
    """
    pools: list[list[int]] = []
    weights = 1 / curve.error**2

    def mean_of(pool: list[int]) -> float:
        return math.fsum(weights[pool] * curve.value[pool]) / math.fsum(weights[pool])

    for point in range(len(weights)):
        pool = [point]
        while pools and mean_of(pools[-1]) > mean_of(pool):
            pool = pools.pop() + pool
        pools.append(pool)
    return np.repeat([mean_of(pool) for pool in pools], [len(pool) for pool in pools])


def log_rank_test(groups: list[LifeTable]) -> Table:
    """Return Wald's test that each group has its expected events, over the intervals that all curves cover."""
    # The methods of the shortest curve cut every group's table to the intervals that all have in common.
    shortest = min(groups, key=lambda group: len(group.times))
    counts = np.array([group.counts for group in groups])  # [groups, endings, intervals + 1]

    def excess(tables: Array) -> Array:
        """Return the observed less the expected events of each group but the first, which follows from the others."""
        events = shortest.events(tables, THE_EVENT)  # [..., groups, times]
        at_risk = shortest.at_risk(tables)
        pooled_hazard = events.sum(-2, keepdims=True) / at_risk.sum(-2, keepdims=True)
        return np.asarray((events - at_risk * pooled_hazard).sum(-1)[..., 1:])

    redrawn_excess = excess(redrawn(counts, shortest.deviation))  # [DRAWS, groups - 1]
    covariance = np.atleast_2d(np.cov(redrawn_excess.T))
    statistic = float(excess(counts) @ np.linalg.pinv(covariance) @ excess(counts))
    df = len(groups) - 1
    # The covariance is estimated from draws, so the statistic has Hotelling's distribution, which is a scaled F.
    # That is a little cautious for small tables, whose draws have exact moments.
    p = f_p(statistic * (DRAWS - df) / (df * (DRAWS - 1)), df, DRAWS - df)
    return Table("test", "Do the groups differ?", ["test", "statistic", "df", "p"], [["log-rank", statistic, df, p]])


def whole_counts(counts: Array) -> Array:
    """Return noisy counts rounded to int64, as an answer shows them."""
    return np.rint(counts).astype(np.int64)
