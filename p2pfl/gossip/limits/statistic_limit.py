"""The step limit for statistics in buffers, in their own units.

Under masks a statistic is the sum of several places of the vector, each times a factor of up to 2^36; see
`p2pfl.learning.trainers.ranges`. So a step that is tiny as an L2 norm could make it millions.
"""

from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from p2pfl.core.machine import Vector

SIZES = 4.0
"""By how many times its size a statistic may move in a round. Members whose variances differ by a factor of a thousand
agree within four rounds, and the momentum of batch norm undoes a false step in a few."""


@dataclass(frozen=True, eq=False)
class Statistics:
    """Where a model's statistics are in its vector.

    Attributes:
        positions: of each place of each statistic, int64 [places, statistics].
        factors: of the places, float64 [places].
    """

    positions: NDArray[np.int64]
    factors: NDArray[np.float64]

    def of(self, vector: Vector) -> NDArray[np.float64]:
        """Return the statistics in a vector, float64 [statistics]."""
        return np.asarray((self.factors[:, None] * vector[self.positions]).sum(0))

    def limited(
        self,
        average: Vector,
        last: Vector,
        own: NDArray[np.float64],
        rounds: float,
        floor: float,
        *,
        clips: bool = True,
    ) -> Vector:
        """Return an average whose statistics are near the last ones; the same object if they were.

        Args:
            average: float32 [parameters].
            last: what this peer had before, float32 [parameters].
            own: the statistics after this peer's own steps, float64 [statistics]. Only their power of two counts, so
                the result tells little about them.
            rounds: for how many rounds the limit counts.
            floor: a distance that is allowed in any case.
            clips: whether a statistic beyond the limit moves up to it; else it stays as it was.
        """
        before = self.of(last)
        size = np.ldexp(1.0, np.frexp(np.maximum(np.maximum(np.abs(before), np.abs(own)), 2.0**-60))[1])
        allowed, moved = floor + rounds * SIZES * size, np.abs(self.of(average) - before)
        beyond = np.flatnonzero(moved > allowed)
        if not len(beyond):
            return average
        limited, places = average.copy(), self.positions[:, beyond]
        limited[places] = last[places] + clips * allowed[beyond] / moved[beyond] * (average[places] - last[places])
        return limited

    def first(self, average: Vector, initial: Vector) -> Vector:
        """Return the initial model with the moments of a table that an average brings, if they can be such moments."""
        if (np.abs(self.of(average) - self.of(initial)) > 1.001).any():
            return initial
        taken = initial.copy()
        taken[self.positions] = average[self.positions]
        return taken
