"""The statements by which members check a sum of their vectors before they adopt it.

Each member has *uploaded* its vector in *chunks*. Each chunk was summed by one member, its *aggregator*, or else by
that member's *deputy*, who signed the sum as the chunk's *result*. The *survivors* are the members whose vectors are in
the sum. Random *masks* may hide the single vectors. Three things are checked:

- whether each result is the sum of the uploads: by random checksums (`Challenge`, `Products`), or else by summing again
  (`Recount`, `FalseSum`). The kinds that begin with `Second` repeat this after a result was refuted and replaced;
- the *header* with which each masked chunk begins: a few numbers, such as the member's weight, which are summed with
  it (`Headers`, `Opening`);
- whether a member's update is too long (`Projection`, `Mismatch`).

The member that makes a statement is its *signer*, and `kind` is the statement's number in the encoding. `session` is
the id of the sum. Seeds, pair keys and deals are explained in `masking.py`.
"""

from dataclasses import dataclass
from typing import ClassVar

from p2pfl.core.ids import Round


@dataclass(frozen=True, slots=True)
class Challenge:
    """Under masks: the signer has a signed result of every chunk. All nonces together seed the checksums' randomness.

    Attributes:
        digests: the digests of the results, in the chunks' order.
        nonce: random bytes that nobody knew when the results were signed.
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
        witnessed: for each chunk, the checksum of the upload of the member that summed it, which could otherwise fit
            its own checksum to a false sum. Only the other one of aggregator and deputy has that upload. For all other
            signers the entry is empty.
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
        unchecked: bit i is set if the signer could not sum chunk i again, because it could no longer get the uploads of
            several members. If the upload of the result's own signer is among the missing ones, the bit is not set.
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
    """Under masks: the masked headers of the signer's chunks, in the chunks' order.

    With them all members can check the sums of the headers, and find out who sent a wrong one.
    """

    kind: ClassVar[int] = 18
    round: Round
    session: bytes
    headers: tuple[bytes, ...]


@dataclass(frozen=True, slots=True)
class Opening:
    """The keys that unmask one member's headers, but not its vector, to see whether it has sent a wrong one.

    Both lists are in the members' order.

    Attributes:
        owner: whose headers these are.
        seed: the seed of the owner's self mask; empty if the signer is the owner, which has revealed it.
        header_keys: the keys that mask the headers between the owner and each other member; empty for the owner.
        key_digests: the hashes of the pair keys from which the header keys are derived; both together match the owner's
            commitments in its deal.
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
        projections: for each chunk `PROJECTION_BYTES` of `p2pfl.crypto.masking.projections`, so that a chunk can be
            left out whose result is lost.
    """

    kind: ClassVar[int] = 25
    round: Round
    session: bytes
    projections: tuple[bytes, ...]


@dataclass(frozen=True, slots=True)
class Mismatch:
    """The signer has adopted nothing, because the projections of the updates contradict that of their sum.

    Attributes:
        members: of the session. One of them has lied.
    """

    kind: ClassVar[int] = 26
    round: Round
    session: bytes
    members: tuple[int, ...]
