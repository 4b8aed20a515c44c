"""Columns as one byte for each cell, and histograms of gradients over these bytes."""

from collections.abc import Sequence
from importlib import import_module
from typing import Any

import numpy as np
from numpy.typing import NDArray

from p2pfl.core.study import Array

MAX_BINS = 255
"""The most bins or levels of a column. The last value of a byte is left for missing values."""
BLOCK = 1 << 16
"""Cells that numpy counts at a time: they stay in the cache, and their sums are exact in float64."""

try:
    compiled: Any = import_module("p2pfl.studies.boosting._histogram")
except ImportError:
    compiled = None


def cut_ranks(rows: Array, bins: int) -> Array:
    """Return the ranks, int64 [columns, bins + 1], whose values `cuts_from` needs for columns of `rows` values each.

    They are those between the bins, and at each end the middle of the outermost bin.
    """
    ranks = rows[:, None] * np.arange(bins + 1) // bins
    half_bin = rows // (2 * bins)
    ranks[:, 0] = half_bin
    ranks[:, -1] = (rows - 1 - half_bin).clip(0)
    return ranks


def cuts_from(quantiles: Array) -> Array:
    """Return ascending cuts from the values at `cut_ranks`, of their type. A value at a cut is in the upper bin."""
    present = quantiles[np.isfinite(quantiles)]
    values, repeats = np.unique(present, return_counts=True)
    # A frequent value gets a cut on each side. Otherwise it would share its bin with rare values above or below it.
    frequent = values[repeats > 1]
    cuts = np.unique(np.r_[present[1:-1], frequent, np.nextafter(frequent, np.inf)])
    most_cuts = max(len(quantiles) - 2, 2)  # A flag needs two, since either of its values may be the rare one.
    excess = max(len(cuts) - most_cuts, 0)
    return cuts[(excess + 1) // 2 : len(cuts) - excess // 2]


def cuts_of(values: Array, bins: int) -> Array:
    """Return float32 cuts for at most `bins` bins of about equal size, if all `values` are here; NaN is missing."""
    present = np.sort(values[~np.isnan(values)].astype(np.float32))
    return cuts_from(present[cut_ranks(np.array([len(present)]), bins)[0]] if len(present) else present)


def slots_of(values: Array, cuts: Array) -> Array:
    """Return each value's bin. Missing values are in bin `len(cuts) + 1`. As in XGBoost, values count as float32."""
    return np.where(np.isnan(values), len(cuts) + 1, np.searchsorted(cuts, values.astype(np.float32), "right"))


class Layout:
    """Where each column's bins are in a histogram. A column's last bin holds its missing values.

    Args:
        sizes: each column's number of bins, with that for missing values.
        categories: for each column, whether its bins are levels without an order.
    """

    def __init__(self, sizes: Sequence[int], categories: Sequence[bool]) -> None:
        self.starts = np.r_[0, np.cumsum(sizes)].astype(np.int64)
        self.column_of = np.repeat(np.arange(len(sizes)), sizes)
        self.is_category = np.repeat(categories, sizes)
        self.has_categories = any(categories)
        self.is_missing = np.isin(np.arange(self.starts[-1]), self.starts[1:] - 1)


class Binned:
    """A member's rows in bins.

    Args:
        columns: float [rows] each, NaN where missing. A category holds the positions of its levels.
        cuts: for each column its cuts, or for a category the number of its levels; for at most `MAX_BINS` bins.

    Attributes:
        by_column: uint8 [columns, rows], for splitting.
        by_row: uint8 [rows, columns], for histograms.
    """

    def __init__(self, columns: Sequence[Array], cuts: Sequence[Array | int]) -> None:
        sizes = [each + 1 if isinstance(each, int) else len(each) + 2 for each in cuts]
        if max(sizes) > MAX_BINS + 1:
            raise ValueError(f"a column may have at most {MAX_BINS} bins or levels")
        self.cuts = cuts
        self.layout = Layout(sizes, [isinstance(each, int) for each in cuts])
        self.by_column = np.empty((len(columns), len(columns[0])), np.uint8)
        for out, values, each in zip(self.by_column, columns, cuts, strict=True):
            out[:] = np.nan_to_num(values, nan=each) if isinstance(each, int) else slots_of(values, each)
        self.by_row = np.ascontiguousarray(self.by_column.T)

    def histogram(self, rows: NDArray[np.int32], slopes: NDArray[np.int64]) -> NDArray[np.int64]:
        """Return [bins, 3]: the sums of gradients, hessians and ones over the listed `rows`.

        `slopes` [all rows, 2] holds each row's gradient and hessian as integers below 2^36.
        """
        starts = self.layout.starts[:-1]
        size = int(self.layout.starts[-1])
        out = np.zeros((size + MAX_BINS + 1, 3), np.int64)  # So the compiled loop need not check each byte.
        if compiled is not None:
            pairs, listed = np.ascontiguousarray(slopes, np.int64), np.ascontiguousarray(rows, np.int32)
            compiled.add(out, self.by_row, starts, pairs, listed)
            return out[:size]
        step = max(1, BLOCK // len(starts))
        for begin in range(0, len(rows), step):
            block = rows[begin : begin + step]
            keys = (self.by_row.take(block, 0) + starts).ravel()
            for kind, weights in enumerate(slopes.take(block, 0).T.astype(float)):
                out[:, kind] += np.bincount(keys, np.repeat(weights, len(starts)), len(out)).astype(np.int64)
            out[:, 2] += np.bincount(keys, minlength=len(out))
        return out[:size]
