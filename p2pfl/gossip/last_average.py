"""The last average that a peer adopted: all that it may show of its model to anybody, also after the training."""

from dataclasses import dataclass

from p2pfl.core.machine import Payload, Vector


@dataclass(frozen=True, slots=True)
class LastAverage:
    """An average without the peer's own update.

    Attributes:
        rounds: the number of rounds up to and with its own.
        vector: float32 [parameters].
        proof: the pieces of what `p2pfl.gossip.group.proven.verify_average` takes; none if there is no proof.
    """

    rounds: int
    vector: Vector
    proof: tuple[bytes | Payload, ...] = ()
