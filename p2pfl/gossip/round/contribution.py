"""A peer's own vector after its upload. Decoding compares it with the average, and reuses its memory."""

from dataclasses import dataclass, field

from p2pfl.core.machine import Vector


@dataclass(frozen=True, slots=True)
class Contribution:
    """The vector that this peer contributes to the sum, and whether it has been sent.

    Attributes:
        vector: float32 [parameters]; None before local training is done.
        weight: in units of 1 / WEIGHT_ONE.
        is_change: whether the vector is the change from the last average, and not a whole model.
        is_sent: whether all chunks have left this peer, so that the average may be written over the vector.
    """

    vector: Vector | None = field(repr=False)
    weight: int
    is_change: bool
    is_sent: bool
