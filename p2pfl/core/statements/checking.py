"""The statements by which members check a sum before they adopt it.

* Is each result the sum of its uploads? Random checksums show that cheaply (`Challenge`, `Products`). If they do not,
  members add the uploads up again (`Recount`, `FalseSum`). A false result is replaced, and the new one is checked with
  the kinds that begin with `Second`.
* Has each member sent a right header, such as its weight, at the start of each masked chunk (`Headers`, `Opening`)?
* Is a member's update too long (`Projection`, `Mismatch`)?
"""

from dataclasses import dataclass
from typing import ClassVar

from p2pfl.core.ids import Round


@dataclass(frozen=True, slots=True)
class Challenge:
    """The signer has received a result for every chunk of a masked sum, and adds its part to the checksums' seed.

    Attributes:
        digests: the digests of the results, in the chunks' order.
        nonce: random bytes. All nonces together are the seed, so nobody knew it when the results were signed.
        by_deputy: bit i is set if the result of chunk i is signed by the deputy of its aggregator.
    """

    kind: ClassVar[int] = 12
    round: Round
    session: bytes
    digests: tuple[bytes, ...]
    nonce: bytes
    by_deputy: int


@dataclass(frozen=True, slots=True)
class Products:
    """The signer's checksums: inner products of its upload, without its masks, with random vectors.

    The survivors' checksums must add up to that of the result; see `p2pfl.crypto.masking.checksums`. The class is not
    called `Checksums` because saved traces contain its name.

    Attributes:
        products: the checksum of each chunk of the signer's upload; empty for a chunk that is not checked, or was not
            computed in time.
        witnessed: the checksums of other members' uploads, by chunk. Whoever signs a false result could hide that by
            a false checksum of its own upload. So the deputy computes that checksum if the aggregator has signed the
            result, and the other way round. The entry is empty for each chunk in which the signer has no such duty.
    """

    kind: ClassVar[int] = 13
    round: Round
    session: bytes
    products: tuple[bytes, ...]
    witnessed: tuple[bytes, ...]


@dataclass(frozen=True, slots=True)
class Recount:
    """The signer has compared results with the uploads, because checksums did not show that they are the sums.

    Attributes:
        digests: the digests of the results that it found to be right, in the chunks' order; zeros for all others.
        unchecked: bit i is set if the signer could not check chunk i, because several uploads were no longer to be
            had. This excuse requires that the member who signed the result has at least supplied its own upload.
    """

    kind: ClassVar[int] = 23
    round: Round
    session: bytes
    digests: tuple[bytes, ...]
    unchecked: int


@dataclass(frozen=True, slots=True)
class FalseSum:
    """The signer has added up the uploads that a result names, and the result is not their sum.

    Attributes:
        digest: of the signed result; see `Statement.digest`.
    """

    kind: ClassVar[int] = 27
    round: Round
    session: bytes
    digest: bytes


@dataclass(frozen=True, slots=True)
class SecondChallenge(Challenge):
    """A challenge for the results that replace refuted ones."""

    kind: ClassVar[int] = 14


@dataclass(frozen=True, slots=True)
class SecondProducts(Products):
    """The checksums for the results that replace refuted ones."""

    kind: ClassVar[int] = 15


@dataclass(frozen=True, slots=True)
class SecondRecount(Recount):
    """A recount of the results that replace refuted ones."""

    kind: ClassVar[int] = 24


@dataclass(frozen=True, slots=True)
class Headers:
    """The masked headers of the signer's chunks, in the chunks' order. Only masked sums have this statement.

    With them all members can check the sums of the headers, and find out who sent a wrong one.
    """

    kind: ClassVar[int] = 18
    round: Round
    session: bytes
    headers: tuple[bytes, ...]


@dataclass(frozen=True, slots=True)
class Opening:
    """The keys that unmask one member's headers, but not its vector, to see whether it has sent a wrong one.

    A member's masks come from a *seed* of its own, and from a *pair key* that it shares with each other member. Headers
    are masked with *header keys*, which are derived from the pair keys and do not reveal them.

    Attributes:
        owner: whose headers these are.
        seed: the owner's seed; empty if the signer is the owner, which has published it already.
        header_keys: the owner's header key with each member, in the members' order; empty at the owner's own place.
        key_digests: the hash of each pair key, in that order. With these, anybody can verify the header keys against
            the commitments that the owner published before the sum, in its `Deal`.
    """

    kind: ClassVar[int] = 19
    round: Round
    session: bytes
    owner: int
    seed: bytes
    header_keys: tuple[bytes, ...]
    key_digests: tuple[bytes, ...]


@dataclass(frozen=True, slots=True)
class Projection:
    """How long the signer's update is: a random projection of it, after the masks have come off the sum.

    See `p2pfl.gossip.round.checks.lengths`.

    Attributes:
        projections: one for each chunk, so that a chunk whose result is lost can be left out. Their format is in
            `p2pfl.crypto.masking.projections`.
    """

    kind: ClassVar[int] = 25
    round: Round
    session: bytes
    projections: tuple[bytes, ...]


@dataclass(frozen=True, slots=True)
class Mismatch:
    """The signer has adopted nothing, because the projections of the updates contradict that of their sum.

    Attributes:
        members: those who took part in the sum. One of them has lied.
    """

    kind: ClassVar[int] = 26
    round: Round
    session: bytes
    members: tuple[int, ...]
