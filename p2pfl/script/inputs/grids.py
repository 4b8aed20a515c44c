"""The cells in which members count their numbers. They lie around a listed center, in units of the listed scale."""

import math
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

from p2pfl.core.inputs import Feature

Floats = NDArray[np.float64]


@dataclass(frozen=True)
class Grid:
    """Cells that are even in `forward`, `half` on each side. The last ones have no end.

    The middle cell has only the center itself, so that a constant column, or one of mostly zeros, is fitted exactly.
    """

    forward: Callable[[Any], Any]
    inverse: Callable[[Any], Any]
    width: float
    half: int

    @property
    def size(self) -> int:
        return 2 * self.half + 1

    def cells(self, distances: Floats) -> NDArray[np.intp]:
        """Return the cell of each distance from the center, in scales. NaN gets the cell after the last."""
        steps = self.forward(np.abs(distances))
        steps /= self.width
        np.minimum(np.ceil(steps, out=steps), self.half, out=steps)
        np.copysign(steps, distances, out=steps)
        steps += self.half
        cells: NDArray[np.intp] = np.fmin(steps, self.size, out=steps).astype(np.intp)
        return cells

    def edges(self, cells: NDArray[np.intp]) -> tuple[Floats, Floats]:
        """Return the lower and upper ends of cells, in scales from the center."""
        steps = cells - self.half
        inner = self.inverse(np.maximum(np.abs(steps) - 1, 0) * self.width)
        outer = np.where(np.abs(steps) == self.half, 1e30, self.inverse(np.abs(steps) * self.width))
        return np.where(steps < 0, -outer, inner), np.where(steps < 0, -inner, outer)


HISTOGRAM = Grid(np.arctan, np.tan, math.pi / 256, 128)
"""For quantiles: 1.2 % of the scale wide at the center, and coarse in the tails, where rows are alone."""
EXTREMES = Grid(np.arcsinh, np.sinh, 1 / 480, 7680)
"""For a minimum or maximum: to 0.1 % of its distance from the center, up to four million scales."""
_LEVELS = 30
_LEVEL_BITS = 8
"""Room for all members of an exact sum, whose largest number has 245 bits."""
EXTREME_WORDS = EXTREMES.size // _LEVELS + 1


def unit_of(feature: Feature) -> float:
    """Return the scale of a column's grids. A column that is constant at the proposer has none of its own."""
    return feature.scale or abs(feature.center or 0.0) or 1.0


def highest_words(cell: int) -> Floats:
    """Return words whose sum over all members shows the highest cell of `EXTREMES`, for a 30th of one-hot's size."""
    words = np.zeros(EXTREME_WORDS)
    word, level = divmod(cell, _LEVELS)
    words[word] = 2.0 ** (_LEVEL_BITS * level)
    return words


def highest_cell(words: Floats) -> int | None:
    """Return the highest of the cells in a sum of `highest_words`; None if no member has given one."""
    used = np.flatnonzero(words >= 1)
    if not len(used):
        return None
    level = (math.frexp(words[used[-1]])[1] - 1) // _LEVEL_BITS
    return min(int(used[-1]) * _LEVELS + level, EXTREMES.size - 1)
