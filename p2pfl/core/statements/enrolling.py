"""The statements that begin a session.

Each member announces itself (`Advert`). One proposes who takes part (`Enrollment`), and all of these confirm it
(`Ready`). If that fails, they make another attempt. Members with the same base may send only their changes from it.
"""

from dataclasses import dataclass
from typing import ClassVar

from p2pfl.core.ids import Round
from p2pfl.core.moved import Moved


@dataclass(frozen=True, slots=True)
class Advert:
    """The signer takes part in this round.

    Attributes:
        attempt: 0 at first, and one more each time that a proposed session does not begin.
        seconds: how long the signer expects to train.
        keys: if masks hide the vectors, the signer's public keys for this attempt and its commitments; see
            `p2pfl.gossip.round.secure_sum`.
        base: the digest (`p2pfl.gossip.round.chunks.digest`) of the average from which the signer would send its
            change; empty if it can only send its whole model.
        ranges: the hash of that base with its ranges, if the signer's change suits a sum in 16 bits; else empty.
        moved: under `averaging.trained_only`, what the signer's steps have changed, as the number of a `Moved`.
    """

    kind: ClassVar[int] = 1
    round: Round
    attempt: int
    seconds: float
    keys: bytes = b""
    base: bytes = b""
    ranges: bytes = b""
    moved: int = Moved.PARAMETERS


@dataclass(frozen=True, slots=True)
class Enrollment:
    """The signer proposes that these members begin a session.

    Attributes:
        members: their places, ascending.
        adverts: the SHA-256 of each member's signed advert, in the same order.
        base: the base that all these adverts name, if they name the same. Then members send their changes from it.
            Empty if they send whole models. Members refuse an enrollment that contradicts its adverts.
            With `averaging.halved`, it is the adverts' `ranges`.
    """

    kind: ClassVar[int] = 2
    round: Round
    attempt: int
    members: tuple[int, ...]
    adverts: tuple[bytes, ...]
    base: bytes = b""


@dataclass(frozen=True, slots=True)
class Ready:
    """The signer begins this session. Members upload once all of them have signed this.

    Attributes:
        deals: the SHA-256 over the `Deal` of each member, in their order, which proves that all have received the same
            secret shares; zeros if no masks hide the vectors.
    """

    kind: ClassVar[int] = 3
    round: Round
    session: bytes
    deals: bytes = bytes(32)
