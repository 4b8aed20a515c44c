"""Compares a member's rows with those of its training, column by column, by the population stability index (PSI).

At the end of a training, each member cuts each of its columns into bins, and counts its rows in them: the *reference*.
Later rows are counted in the same bins. With p and q as the two shares of a bin, the PSI is the sum over all bins of
(p - q) ln(p / q). Bins, counts and indices stay with the member.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Literal

import numpy as np

from p2pfl.core.settings import Settings
from p2pfl.core.table_terms import ColumnTerms
from p2pfl.crypto.draws import Array

QUANTILES = 10
"""A numeric column is cut into so many bins of equal size. Each end of its range gets a further bin."""
MAX_LEVELS = 20
"""So many of a category's most frequent levels get a bin each. All others share one."""
SHIFTED_PSI = 0.25
"""Above this, a column has shifted: the usual rule of thumb of scorecards."""
MIN_ROWS = 50
"""Fewer rows are not judged. A verdict on them would be one on single people."""
SMALLEST_SHARE = 1e-4
"""Stands for the share of an empty bin, whose logarithm would be infinite."""
CHANCE = 1e-4
"""The probability with which a column that has not changed is called shifted."""

Counts = Mapping[str, list[int]]
"""By column, the number of rows in each of its bins."""


class Bins(Settings):
    """The bins of one column. The last bin holds missing values.

    Attributes:
        cuts: for a numeric column, the lowest value of each bin but the first, ascending.
        levels: for a category, the codes of the levels that have a bin. One more bin holds all other levels.
        counts: the rows of the training in each bin.
    """

    cuts: tuple[float, ...] = ()
    levels: tuple[int, ...] = ()
    counts: tuple[int, ...] = ()

    def count(self, values: Array) -> list[int]:
        """Return how many values are in each bin. They are numbers or codes, float64 [rows], and NaN if missing."""
        present = values[~np.isnan(values)]
        if self.levels:
            counts = [int((present == level).sum()) for level in self.levels]
            counts.append(len(present) - sum(counts))
        else:
            places = np.searchsorted(self.cuts, present, side="right")
            counts = np.bincount(places, minlength=len(self.cuts) + 1).tolist()
        return [*counts, len(values) - len(present)]


@dataclass(frozen=True)
class Stability:
    """How later rows compare with the reference in one column.

    Attributes:
        column: its name.
        psi: the index.
        has_shifted: whether that is above `SHIFTED_PSI`, and more than chance explains.
    """

    column: str
    psi: float
    has_shifted: bool

    def __str__(self) -> str:
        """Return the column with its index."""
        return f"{self.column} (PSI {self.psi:.2f})"


class Reference(Settings):
    """The bins of all columns of a member, in the order in which the arrays `x` have them."""

    format: Literal[1] = 1
    columns: dict[str, Bins]

    def count(self, x: Array) -> Counts:
        """Return the counts of the rows `x`, float64 [columns, rows]."""
        return {name: bins.count(values) for (name, bins), values in zip(self.columns.items(), x, strict=True)}

    def compare(self, counts: Counts) -> list[Stability]:
        """Return how each column of these counts differs from the training, the largest index first."""
        columns = [stability(name, list(self.columns[name].counts), later) for name, later in counts.items()]
        return sorted(columns, key=lambda each: -each.psi)

    def shifted(self, counts: Counts) -> list[Stability]:
        """Return the columns of these counts that have shifted, the largest index first."""
        if rows_in(counts) < MIN_ROWS:
            return []
        return [each for each in self.compare(counts) if each.has_shifted]


def rows_in(counts: Counts) -> int:
    """Return how many rows were counted."""
    return sum(next(iter(counts.values()), []))


def reference_of(columns: Mapping[str, ColumnTerms], x: Array) -> Reference:
    """Return the reference for the rows of a training, float64 [columns, rows]."""
    binned = {}
    for (name, terms), values in zip(columns.items(), x, strict=True):
        present = values[~np.isnan(values)]
        bins = _level_bins(present) if terms.kind == "category" else _number_bins(present, terms)
        binned[name] = bins.model_copy(update={"counts": tuple(bins.count(values))})
    return Reference(columns=binned)


def _level_bins(present: Array) -> Bins:
    sizes = np.bincount(present.astype(int), minlength=1)
    return Bins(levels=tuple(np.argsort(-sizes, kind="stable")[:MAX_LEVELS].tolist()))


def _number_bins(present: Array, terms: ColumnTerms) -> Bins:
    # Values are clipped to the column's agreed range. If some come in another unit, such as cents for euros, they pile
    # up at one end of it. So each end gets a bin of its own. A cut is the lowest value of a bin, so the bin of a single
    # value ends with a cut at the next larger float.
    low, high = terms.low or 0.0, terms.high or 0.0
    cuts = {float(np.nextafter(low, np.inf)), float(high)}
    if len(present):
        quantiles = np.quantile(present, np.arange(1, QUANTILES) / QUANTILES, method="lower")
        values, repeats = np.unique(quantiles, return_counts=True)
        cuts.update(values.tolist())
        frequent_values = values[repeats > 1]  # Several quantiles fall on each, as often on 0. It gets a bin to itself.
        cuts.update(np.nextafter(frequent_values, np.inf).tolist())
    return Bins(cuts=tuple(sorted(cuts)))


def stability(column: str, earlier: list[int], later: list[int]) -> Stability:
    """Compare two counts of a column in the same bins. Each has at least one row."""
    counts = np.array([earlier, later], float)  # [2, bins]
    counts = counts[:, counts.sum(0) > 0]
    p, q = np.maximum(counts / counts.sum(1, keepdims=True), SMALLEST_SHARE)
    psi = float(((p - q) * np.log(p / q)).sum())
    has_shifted = psi > SHIFTED_PSI and sum(later) >= MIN_ROWS and _exceeds_chance(counts)
    return Stability(column, psi, has_shifted)


def _exceeds_chance(counts: Array) -> bool:
    """Return whether two counts [2, bins] differ by the G-test. Among few rows, chance alone gives a large PSI."""
    from scipy.special import chdtrc, xlogy  # noqa: PLC0415 - takes a while to load, and is rarely needed

    expected = np.outer(counts.sum(1), counts.sum(0)) / counts.sum()
    statistic = 2 * xlogy(counts, counts / expected).sum()
    degrees_of_freedom = counts.shape[1] - 1
    p_value = chdtrc(degrees_of_freedom, statistic)  # the upper tail of the chi-squared distribution
    return bool(p_value < CHANCE)


def mostly_clipped(columns: Mapping[str, ColumnTerms], raw: Mapping[str, Array]) -> list[str]:
    """Return the columns in which most numbers are outside the range of the training. `raw` is not clipped.

    This check replaces the PSI for models that were trained with release 0.2.0, which stored no reference.
    """
    clipped = []
    for name, terms in columns.items():
        if terms.kind == "number":
            present = raw[name][~np.isnan(raw[name])]
            is_outside = (present < terms.low) | (present > terms.high)
            if len(present) >= MIN_ROWS and is_outside.mean() > 0.5:
                clipped.append(name)
    return clipped
