"""Finds columns with a rare and telling value that no tree has split off, because of the floor (`floor.py`).

Nobody sees a blocked split. So each member looks at the residuals of its own rows, and sends nothing.
"""

from collections.abc import Collection, Iterator

import numpy as np

from p2pfl.mpc.study import Array
from p2pfl.studies.boosting.bins import Binned
from p2pfl.studies.boosting.candidates import Candidate
from p2pfl.studies.boosting.floor import counted_rows
from p2pfl.studies.boosting.growth import DRAWN_SHARE
from p2pfl.studies.boosting.splits import UNIT

LEAST_SURPRISE = 14
"""Residuals stand out if their chance is below exp(-14), about one in a million: thousands of sides may be tested."""


def blocked_columns(
    binned: Binned, slopes: Array, made: Collection[Candidate], floor: int, all_rows: int
) -> dict[int, int]:
    """Return the places of such columns, each with about how many rows of other members count for that split.

    Args:
        binned: this member's training rows.
        slopes: their gradients and hessians after the last tree, int64 [margins, rows, 2].
        made: the splits of all trees.
        floor: the least counted rows of a leaf.
        all_rows: the training rows of all members.
    """
    own_rows = slopes.shape[1]
    blocked: dict[int, int] = {}
    for of_margin in slopes:
        residuals = of_margin[:, 0] / UNIT
        if not residuals.any():
            continue
        mean_square = float(np.mean(residuals**2))
        largest = float(np.abs(residuals).max())
        histogram = binned.histogram(np.arange(own_rows, dtype=np.int32), of_margin)
        for column, sides, (span_gradient, _, span_rows) in _unsplit_sides(binned, histogram, made):
            gradients, hessians, rows = sides.T
            excess = np.abs(gradients - rows * (span_gradient / max(span_rows, 1))) / UNIT
            variance = np.maximum(rows.clip(1) * mean_square, hessians / UNIT)
            own_count = counted_rows(rows, (hessians * DRAWN_SHARE).astype(np.int64))
            others_count = own_count * ((all_rows - own_rows) or own_rows) // own_rows
            is_small = np.minimum(own_count, others_count) < floor
            surprise = np.where(is_small, _surprise(excess, variance, largest), 0)
            if surprise.max(initial=0) > LEAST_SURPRISE:
                blocked[column] = int(others_count[surprise.argmax()])
    return blocked


def _unsplit_sides(binned: Binned, histogram: Array, made: Collection[Candidate]) -> Iterator[tuple[int, Array, Array]]:
    """Yield a column, the sums [sides, 3] of groups that no tree has split off, and the sums [3] of their *span*.

    A span is bins that the trees treat alike: the levels without a split, or a number's bins beyond its outermost one.
    """
    for column, bins in enumerate(np.split(histogram, binned.layout.starts[1:-1])):
        used = [split.bin for split in made if split.column == column]
        if isinstance(binned.cuts[column], int):
            levels = np.delete(bins[:-1], used, axis=0)  # The last bin has the missing values.
            yield column, levels, levels.sum(0)
        else:
            lowest = bins[:-1][: min(used, default=len(bins)) + 1]
            highest = bins[:-1][max(used, default=-1) + 1 :]
            yield column, lowest.cumsum(0), lowest.sum(0)
            yield column, highest[::-1].cumsum(0), highest.sum(0)


def _surprise(excess: Array, variance: Array, largest: float) -> Array:
    """Return minus the log of Bennett's bound on a sum of terms up to `largest`. It holds for rare events, too."""
    ratio = largest * excess / variance
    return np.asarray(variance / largest**2 * ((1 + ratio) * np.log1p(ratio) - ratio))
