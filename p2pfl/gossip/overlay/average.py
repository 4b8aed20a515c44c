"""One averaging round without masks: what a peer computes once it stops waiting for its neighbors."""

from collections.abc import Mapping
from dataclasses import dataclass

from p2pfl.core.ids import PeerId
from p2pfl.core.machine import Vector
from p2pfl.core.trace import Bounding
from p2pfl.gossip.vectors import is_sane, squared_distance, weighted_sum


@dataclass(frozen=True, slots=True)
class Average:
    """The result of a round.

    Attributes:
        vector: the weighted average, float32 [parameters].
        spread: the largest squared distance between the peer's own vector and a neighbor's.
        heard: the neighbors whose vectors are in the average.
        rejected: the neighbors whose vectors `is_sane` rejects.
        bounding: what a norm bound did; None if none was reached.
        same_hops: the peer's count of `p2pfl.gossip.overlay.pick`, if `vector` was picked and not averaged.
    """

    vector: Vector
    spread: float
    heard: tuple[PeerId, ...]
    rejected: tuple[PeerId, ...]
    bounding: Bounding | None = None
    same_hops: int | None = None


def average(own: Vector, contributions: Mapping[PeerId, Vector], weights: Mapping[PeerId, float]) -> Average:
    """Average a peer's own vector with those of its neighbors.

    Args:
        own: this peer's vector, float32 [parameters].
        contributions: the neighbors' vectors that arrived, of the same length.
        weights: this peer's row of the mixing matrix without the diagonal, in the order of summation. The weight of a
            missing or rejected neighbor goes to the peer itself, so the row always sums to 1.
    """
    arrived = [peer for peer in weights if peer in contributions]
    rejected = tuple(peer for peer in arrived if not is_sane(contributions[peer]))
    heard = tuple(peer for peer in arrived if peer not in rejected)
    others = [weights[peer] for peer in heard]
    vectors = [contributions[peer] for peer in heard]
    vector = weighted_sum([own, *vectors], [1.0 - sum(others), *others])
    spread = max((squared_distance(own, other) for other in vectors), default=0.0)
    return Average(vector, spread, heard, rejected)
