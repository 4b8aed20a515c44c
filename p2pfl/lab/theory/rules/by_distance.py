"""Aggregation rules that prefer vectors which lie close to the others.

A peer combines m vectors of P values each, whose weights sum to 1. They come as [..., m, P], so axis -2 runs over the
vectors. "..." stands for any leading dimensions, with which a rule works for many peers at once.
"""

from dataclasses import dataclass
from typing import ClassVar

import numpy as np
from numpy.typing import NDArray

from p2pfl.core.errors import InvalidConfig
from p2pfl.lab.theory.rules.rule import TOLERANCE, Floats, Pool, Weights, norms, verify_share, weighted_sum


@dataclass(frozen=True)
class Krum(Pool):
    """The vector with the smallest sum of squared distances to its m - f - 2 nearest others among m vectors.

    f is `share` times m, rounded up. Weights are ignored.

    Attributes:
        share: the fraction of the vectors that may come from attackers. The default is a guess. m must be at least
            2 f + 3.
    """

    share: float = 0.2

    name = "krum"
    source = "Blanchard, El Mhamdi, Guerraoui, Stainer 2017, arXiv 1703.02757"

    def __post_init__(self) -> None:
        verify_share(self.share)

    def attackers(self, count: int) -> int:
        """Return f for this many vectors."""
        return int(np.ceil(self.share * count - TOLERANCE))

    def verify(self, count: int) -> None:
        """Check that there are at least 2 f + 3 vectors.

        Raises:
            InvalidConfig: there are fewer.
        """
        needed = 2 * self.attackers(count) + 3
        if count < needed:
            raise InvalidConfig(
                f"{self.name} with a share of {self.share:g} needs {needed} vectors, not {count}; lower the "
                "share, or let peers average with more others"
            )

    def pool(self, vectors: Floats, weights: Weights) -> Floats:
        """Return the selected vector."""
        del weights
        best = self._order(vectors)[..., :1, None]  # [..., 1, 1]: one index, for all P values
        return np.take_along_axis(vectors, best, -2)[..., 0, :]

    def _order(self, vectors: Floats) -> NDArray[np.int64]:
        """Return the indices of the vectors by their sum of squared distances, from best to worst, [..., m]."""
        count = vectors.shape[-2]
        squared = np.empty((*vectors.shape[:-1], count))  # [..., m, m]: between each two vectors
        for other in range(count):
            moves = vectors - vectors[..., other : other + 1, :]
            squared[..., other] = norms(moves) ** 2
        # The smallest distance of each vector is that to itself, and is skipped.
        nearest = np.sort(squared, axis=-1)[..., 1 : 1 + self._trusted(count)]
        return np.argsort(nearest.sum(-1), axis=-1, kind="stable")

    def _trusted(self, count: int) -> int:
        """Return m - f - 2 for m vectors, but at least 1."""
        return max(1, count - self.attackers(count) - 2)


@dataclass(frozen=True)
class MultiKrum(Krum):
    """The weighted mean of the m - f - 2 vectors with the best scores of Krum."""

    name = "multi-krum"

    def pool(self, vectors: Floats, weights: Weights) -> Floats:
        """Return the mean of the selected vectors."""
        chosen = self._order(vectors)[..., : self._trusted(vectors.shape[-2])]
        chosen_vectors = np.take_along_axis(vectors, chosen[..., None], -2)
        chosen_weights = np.take_along_axis(weights, chosen, -1)
        return weighted_sum(chosen_vectors, chosen_weights / chosen_weights.sum(-1, keepdims=True))


@dataclass(frozen=True)
class GeometricMedian(Pool):
    """The point with the smallest weighted sum of distances to the vectors. Tolerates less than half of the weight.

    It is computed with Weiszfeld's iteration, which starts from the mean and treats distances as at least
    `MIN_DISTANCE`. The iteration ends when a step is shorter than a ten-thousandth of the smallest distance.
    """

    name = "geometric-median"
    source = "Pillutla, Kakade, Harchaoui 2022, arXiv 1912.13445 (RFA: smoothed Weiszfeld)"

    MIN_DISTANCE: ClassVar[float] = 1e-6
    """The paper's value."""
    STEPS: ClassVar[int] = 60
    """The paper uses 3. If some vectors are 10^k times as far away as the others, the iteration needs about 2 k steps
    to leave the mean; the rest is a guess."""

    def pool(self, vectors: Floats, weights: Weights) -> Floats:
        """Return an approximation of the geometric median."""
        point = np.einsum("...m,...mp->...p", weights, vectors)
        moving = np.ones(point.shape[:-1], bool)
        for _ in range(self.STEPS):
            moves = vectors - point[..., None, :]
            lengths = norms(moves)
            pulls = weights / np.maximum(lengths, self.MIN_DISTANCE)  # [..., m]: a near vector pulls harder
            pulls /= pulls.sum(-1, keepdims=True)
            step = np.where(moving[..., None], np.einsum("...m,...mp->...p", pulls, moves), 0.0)
            point = point + step
            # Each point stops on its own, so that results do not depend on the other peers in the arrays.
            moving &= norms(step) > 1e-4 * lengths.min(-1) + self.MIN_DISTANCE
            if not moving.any():
                break
        median: Floats = point.astype(vectors.dtype)
        return median
