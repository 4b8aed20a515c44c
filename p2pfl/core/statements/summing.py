"""The statements of a sum in their order: uploads, the vote on the survivors, results, and adoption."""

from dataclasses import dataclass
from typing import ClassVar

from p2pfl.core.ids import Round


@dataclass(frozen=True, slots=True)
class Commitments:
    """What the signer uploads: for each member, the digest (`p2pfl.gossip.round.chunks.digest`) of its chunk."""

    kind: ClassVar[int] = 4
    round: Round
    session: bytes
    digests: tuple[bytes, ...]


@dataclass(frozen=True, slots=True)
class Acknowledged:
    """The signer has received the chunk that it sums from these uploaders, and accepts no more."""

    kind: ClassVar[int] = 5
    round: Round
    session: bytes
    uploaders: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class Proposal:
    """The signer proposes who is in the sum.

    Attributes:
        live: the members whose acknowledgements support the proposal.
        survivors: the members whose vectors are in the sum.
    """

    kind: ClassVar[int] = 6
    round: Round
    session: bytes
    live: tuple[int, ...]
    survivors: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class Vote:
    """The signer agrees that exactly these members are in the sum. Enough equal votes are a certificate."""

    kind: ClassVar[int] = 7
    round: Round
    session: bytes
    survivors: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class SecondVote(Vote):
    """The signer agrees that these members are in the sum, because others of the first survivors have lied."""

    kind: ClassVar[int] = 20


@dataclass(frozen=True, slots=True)
class Result:
    """The digest of a chunk's sum over the certified survivors; without masks, of its average.

    Attributes:
        summands: names what was summed: the SHA-256 over the survivors and what each has signed of its upload of this
            chunk. So the signer cannot be blamed if an uploader has signed something else for others. Empty, and not
            encoded, where members never compare results with uploads.
    """

    kind: ClassVar[int] = 8
    round: Round
    session: bytes
    chunk: int
    digest: bytes
    summands: bytes = b""


@dataclass(frozen=True, slots=True)
class Adopted:
    """What the signer adopted in this round. Signatures of more members than may collude prove it to everybody.

    Attributes:
        session: the session. If all members had the same average after training, and so needed no sum, the digest of
            that average; see `p2pfl.gossip.round.stages.common_base`.
        results: the SHA-256 over the digests of all results, in the chunks' order, with zeros for a chunk that is lost;
            zeros if nothing was summed.
        unchecked: bit i is set if the signer does not know whether the result of chunk i is right.
    """

    kind: ClassVar[int] = 16
    round: Round
    session: bytes
    results: bytes
    unchecked: int
