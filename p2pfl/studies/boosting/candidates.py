"""The splits that a node of a boosted tree can try, and one member's sums on both sides of each.

A node's *histogram* has the bins of all columns, one column after the other. Each column's last bin is for missing
values. A bin has three sums over the node's rows: of their gradients, of their hessians, and their number.

Members compare splits on secret shares, which is slow. So a node tries only some of each column's splits, the column's
*quota*, and the next node tries others.
"""

from collections.abc import Iterator, Sequence
from typing import NamedTuple

import numpy as np

from p2pfl.mpc.study import Array
from p2pfl.studies.boosting.bins import Binned

MOST_TRIED = 511
"""The splits that a node tries, besides `NO_SPLIT`, unless its columns need more for `LEAST_QUOTA`."""
LEAST_QUOTA = 4
"""A node tries at least so many splits of each column, if the column has them."""
NO_SPLIT = 0
"""The place of the candidate that sends all rows left. It is also the first that each node tries."""


class Candidate(NamedTuple):
    """A split of one column.

    Attributes:
        bin: of a number, the last bin that goes left; of a category, the one level that goes right.
        direction: 1 if the right child's value must be the higher one, -1 if the left one's, else 0.
    """

    column: int
    bin: int
    missing_left: bool
    direction: int = 0


class _LeftBins(NamedTuple):
    """The bins of a histogram that a split sends left, as two ranges of indices, each without its end."""

    first_start: int
    first_end: int
    second_start: int
    second_end: int


class Candidates:
    """All splits of all columns, after `NO_SPLIT`.

    Args:
        binned: the member's rows in bins. `layout.starts` says where each column begins in a histogram.
        has_missing: for each column, whether missing values are tried on both sides. Otherwise they go right.
        monotone: for each column 1 if predictions may only rise with it, -1 if only fall, else 0.

    Attributes:
        listed: the candidates. Other methods name them by their place in this list.
        directions: each candidate's `direction`.
        tried_per_node: how many a node tries.
    """

    def __init__(self, binned: Binned, has_missing: Array, monotone: Sequence[int]) -> None:
        by_column = [
            list(_splits_of(column, cuts, monotone[column], has_missing=has_missing[column]))
            for column, cuts in enumerate(binned.cuts)
        ]
        splits = [split for of_column in by_column for split in of_column]
        no_split = Candidate(column=0, bin=0, missing_left=True)
        self.listed = [no_split, *splits]
        self.directions = np.array([each.direction for each in self.listed])
        self._bins_of_first_column = int(binned.layout.starts[1])
        all_rows = _LeftBins(0, self._bins_of_first_column, 0, 0)  # Each row is in one bin of the first column.
        ranges = [all_rows, *(_left_bins(binned, split) for split in splits)]
        self._left_ranges = np.array(ranges).T.copy()  # [4, candidates]

        self._split_counts = np.array([len(of_column) for of_column in by_column], np.int64)
        self._quotas = _quotas(self._split_counts)
        self.tried_per_node = 1 + int(self._quotas.sum())

    def tried(self, shifts: Array) -> Array:
        """Return the candidates that nodes try, [tried, nodes]: each column's quota, evenly spaced.

        Of a column with 12 splits and a quota of 4, a node tries 0, 3, 6, 9, or 1, 4, 7, 10, or 2, 5, 8, 11.

        Args:
            shifts: public random numbers, unsigned [columns, nodes]. They decide where in a column the quota starts.
        """
        # For each candidate that a node tries: its column, and its index in the column's quota. Both are [tried - 1].
        column = np.repeat(np.arange(len(self._split_counts)), self._quotas)
        index_in_quota = np.concatenate([np.arange(quota) for quota in self._quotas])
        count = self._split_counts[column, None]
        quota = self._quotas[column, None]
        shift = shifts[column] % count  # [tried - 1, nodes]
        within_column = (index_in_quota[:, None] * count + shift) // quota  # steps of count / quota, rounded down
        # The place of each column's first split in `listed`, which begins with `NO_SPLIT`.
        first_of_column = 1 + np.cumsum(self._split_counts) - self._split_counts
        no_split = np.full((1, shifts.shape[1]), NO_SPLIT)
        return np.concatenate([no_split, first_of_column[column, None] + within_column])

    def sides(self, histogram: Array, tried: Array) -> tuple[Array, Array]:
        """Return the sums left and right of a node's tried splits, each [tried, 3], for its histogram [bins, 3]."""
        # With running sums, the sum over a range of bins is the difference of those at its end and at its start.
        before_bin = np.zeros((len(histogram) + 1, 3), np.int64)
        np.cumsum(histogram, 0, out=before_bin[1:])
        bounds = self._left_ranges.take(tried, 1)  # the fields of `_LeftBins`, [4, tried]
        first_start, first_end, second_start, second_end = before_bin.take(bounds, 0)
        left = (first_end - first_start) + (second_end - second_start)
        total = before_bin[self._bins_of_first_column]  # Each row is in one bin of the first column.
        return left, total - left


def _left_bins(binned: Binned, split: Candidate) -> _LeftBins:
    """Return the bins of a histogram that a split sends left."""
    start, end = binned.layout.starts[split.column : split.column + 2].tolist()
    at = start + split.bin
    missing_bin = end - 1
    left_end = end if split.missing_left else missing_bin
    is_category = isinstance(binned.cuts[split.column], int)
    if is_category:  # The levels before `at` go left, and those after it.
        return _LeftBins(start, at, at + 1, left_end)
    # The bins up to `at` go left. The second range is the bin of missing values, or empty.
    return _LeftBins(start, at + 1, missing_bin, left_end)


def _splits_of(column: int, cuts: Array | int, direction: int, *, has_missing: bool) -> Iterator[Candidate]:
    """Yield the splits of a column. `cuts` are the edges between a number's bins, or a category's number of levels."""
    is_category = isinstance(cuts, int)
    count = cuts if isinstance(cuts, int) else len(cuts)
    for at in range(count):
        yield Candidate(column, at, missing_left=False, direction=direction)
    if not has_missing:
        return
    if not is_category:  # One more split sends only missing values right. They have no order, so no direction.
        yield Candidate(column, count, missing_left=False)
    for at in range(count):
        yield Candidate(column, at, missing_left=True, direction=direction)


def _quotas(counts: Array) -> Array:
    """Return how many of each column's splits a node tries: the same number, or all that the column has."""
    quota = LEAST_QUOTA
    while quota < counts.max() and np.minimum(counts, quota + 1).sum() <= MOST_TRIED:
        quota += 1
    return np.asarray(np.minimum(counts, quota))
