"""What all aggregation rules of the simulator have in common, and the plainest of them, the weighted mean.

In each round, a peer combines its own vector with those of its neighbors. Each vector has a weight, and the weights sum
to 1. *Masks* hide the single vectors and reveal only their sum, so most rules cannot be used with them.

In shapes, a peer receives k vectors, so it has m = k + 1 with its own, and each has P values. "..." stands for any
leading dimensions, with which a rule works for many peers at once. In [..., m, P], axis -2 runs over the vectors.
"""

from abc import ABC, abstractmethod
from dataclasses import dataclass
from typing import Any, ClassVar

import numpy as np
from numpy.typing import NDArray

from p2pfl.core.errors import InvalidConfig

Floats = NDArray[np.floating[Any]]
Weights = NDArray[np.float64]
TOLERANCE = 1e-9
"""Weights below this are rounding errors: sums of weights are exact to 1e-15, and no peer has so small a weight."""


class Rule(ABC):
    """Combines a peer's own vector with the received ones.

    Attributes:
        name: the name in scenarios.
        source: the publication.
        needs_individual_updates: whether the rule compares vectors of single peers, which masks hide.
        centered: whether the peer's own vector has a special role. Otherwise all peers that receive the same vectors
            get the same result.
    """

    name: ClassVar[str]
    source: ClassVar[str]
    needs_individual_updates: ClassVar[bool] = True
    centered: ClassVar[bool] = False

    @abstractmethod
    def aggregate(self, own: Floats, received: Floats, weights: Weights) -> Floats:
        """Return the combined vector, [..., P].

        Args:
            own: the peer's own vector, [..., P].
            received: the other vectors, [..., k, P].
            weights: the weights of the other vectors, [..., k]. The peer's own vector gets the rest up to 1.
        """

    def verify(self, count: int) -> None:
        """Check that the rule works with this many vectors, the peer's own included.

        Raises:
            InvalidConfig: there are too few vectors.
        """
        del count


class Pool(Rule):
    """A rule that treats the peer's own vector like all others."""

    def aggregate(self, own: Floats, received: Floats, weights: Weights) -> Floats:
        """Return the combined vector; see `Rule`."""
        own_weight = 1.0 - weights.sum(-1, keepdims=True)
        return self.pool(
            np.concatenate([own[..., None, :], received], axis=-2), np.concatenate([own_weight, weights], axis=-1)
        )

    @abstractmethod
    def pool(self, vectors: Floats, weights: Weights) -> Floats:
        """Combine vectors [..., m, P] with weights [..., m] that sum to 1 into [..., P], in the vectors' dtype."""


@dataclass(frozen=True)
class Mean(Pool):
    """The weighted mean. A single attacker can move it anywhere."""

    name = "none"
    source = "no defense"
    needs_individual_updates = False

    def pool(self, vectors: Floats, weights: Weights) -> Floats:
        """Return the weighted mean."""
        return weighted_sum(vectors, weights)


def weighted_sum(vectors: Floats, weights: Weights) -> Floats:
    """Return the weighted sum of vectors [..., m, P] in their dtype, [..., P]."""
    total: Floats = np.einsum("...m,...mp->...p", weights.astype(vectors.dtype), vectors)
    return total


def norms(vectors: Floats) -> Weights:
    """Return the norms of vectors [..., P] as float64 [...]."""
    lengths: Weights = np.sqrt(np.einsum("...p,...p->...", vectors, vectors, dtype=np.float64))
    return lengths


def first_where(condition: NDArray[np.bool_], values: NDArray[Any], axis: int) -> NDArray[Any]:
    """Return the first of the values along an axis at which the condition holds. The result lacks that axis."""
    first = condition.argmax(axis, keepdims=True)
    return np.take_along_axis(values, first, axis).squeeze(axis)


def verify_share(share: float) -> None:
    """Raise `InvalidConfig` unless `share`, the weight that attackers may have, is from 0 to below a half."""
    if not 0.0 <= share < 0.5:
        raise InvalidConfig(f"share is {share}; it must be from 0 to below 0.5")
