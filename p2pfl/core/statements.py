"""What members sign during a round.

A signature proves who made a statement, so any member may pass it on. The body of a statement is a msgpack array with
exactly one valid encoding. The signature covers the charter's hash and these bytes. Statements refer to members by
their place in the roster.

The statements tell the story of one sum of the members' vectors (`p2pfl.gossip.round.session`):

1. Members enroll in a *session*: `Advert`, `Enrollment`, `Ready`.
2. Each uploads its vector in *chunks*, one to each member: `Commitments`, `Acknowledged`.
3. They vote on the *survivors*, the members whose vectors are in the sum: `Proposal`, `Vote`.
4. Each chunk is summed by its *aggregator*, or else by that member's *deputy*. The sum is the chunk's `Result`.
5. Members check the results with random checksums (`Challenge`, `Products`), or else by summing again (`Recount`).
6. They adopt the average: `Adopted`. It is their *base* in the next round, and they may send only the change from it.

*Masks* hide the single vectors, as in secure aggregation. A member adds one mask for each other member, drawn from
their *pair key*, and these cancel in the sum. It also adds a *self mask*, drawn from a seed. Pair keys come from the
members' *mask keys* by Diffie-Hellman. Before the upload, each member *deals* secret shares of its seed and its private
mask key to the others (`Deal`), encrypted by means of a second key pair, its *wrap key*. After the vote, the masks that
do not cancel are removed (`Reveal`, `ReturnedShares`). Each masked chunk begins with a *header* of a few numbers, such
as the member's weight, which are summed with it.

A kind whose name begins with `Second` repeats a step after a lie was found.

All kinds are in one file, because a review of the protocol begins with what can be said. The encoding follows from the
fields. To add a kind of statement, write its class, and add checks of new fields to `_CHECKS`.
"""

import hashlib
from collections.abc import Callable
from dataclasses import dataclass, fields
from itertools import pairwise
from operator import attrgetter
from typing import Any, ClassVar

import msgpack

from p2pfl.core.canonical import canonical
from p2pfl.core.errors import Malformed, TooLarge
from p2pfl.core.ids import Round
from p2pfl.core.untrusted import finite, fixed_bytes, integer, items, place, short_bytes
from p2pfl.core.upload_log import SESSION_BYTES

DOMAIN = "p2pfl/statement/1"
MAX_GROUP = 64
"""The largest group. Lists with one digest for each member then stay far below the limit of a message."""
MAX_ATTEMPTS = 3
MAX_BODY_BYTES = 20 * 1024
"""The deal of a group of 64 members has 17 kB."""
MAX_KEPT_BYTES = 19 * 1024
"""A peer ignores longer bodies, although older versions pass them on. To prove that a signer has contradicted itself,
two of its statements must fit into one message."""
MAX_KEYS_BYTES = 256
MAX_SEALED_BYTES = 256
MAX_CHECKSUMS_BYTES = 80
"""For one chunk: `CHECKSUM_BYTES` of `p2pfl.crypto.masking.checksums`. A group of 64 has 64 chunks, so 5.5 kB."""
MAX_SIGNATURE_BYTES = 256
DIGEST_BYTES = 32
KEY_BYTES = 32
"""The length of a private key, and the longest key of a mask."""
PROJECTION_BYTES = 128
"""`PROJECTION_BYTES` of `p2pfl.crypto.masking.projections`."""
MASKED_HEADER_BYTES = 16
"""`HEADER_BYTES` of `p2pfl.crypto.masking.sum_header`."""
MAX_ROUND = 2**48
MAX_SECONDS = 10.0**7


@dataclass(frozen=True, slots=True)
class Advert:
    """The signer takes part in this round.

    Attributes:
        attempt: 0 at first, and one more each time that a proposed session does not begin.
        seconds: how long the signer expects to train.
        keys: under masks, the signer's public keys for this attempt and its commitments; see
            `p2pfl.gossip.round.secure_sum`.
        base: the digest (`p2pfl.gossip.round.chunks.digest`) of the average from which the signer would send its
            change; empty if it can only send its whole model.
    """

    kind: ClassVar[int] = 1
    round: Round
    attempt: int
    seconds: float
    keys: bytes = b""
    base: bytes = b""


@dataclass(frozen=True, slots=True)
class Enrollment:
    """The signer proposes that these members begin a session.

    Attributes:
        members: their places, ascending.
        adverts: the SHA-256 of each member's signed advert, in the same order.
        base: the base that all these adverts name, if they name the same. Then members send their changes from it.
            Empty if they send whole models. Members refuse an enrollment that contradicts its adverts.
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
        deals: the SHA-256 over all members' deals, in their order, which proves that all have the same; zeros without
            masks.
    """

    kind: ClassVar[int] = 3
    round: Round
    session: bytes
    deals: bytes = bytes(32)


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
class Result:
    """The digest of a chunk's sum over the certified survivors; without masks, of its average.

    Attributes:
        summands: names what was summed: the SHA-256 over the survivors and what each has signed of its upload of this
            chunk. So the signer cannot be blamed if an uploader has signed something else for others. Empty, and not
            encoded, below `averaging.protection = 3` and where members never compare results with uploads.
    """

    kind: ClassVar[int] = 8
    round: Round
    session: bytes
    chunk: int
    digest: bytes
    summands: bytes = b""


@dataclass(frozen=True, slots=True)
class Deal:
    """Under masks: shares of the signer's secrets, so that the others can finish without the signer.

    All lists are in the members' order.

    Attributes:
        of_seed: commitments to the members' shares of the seed of the signer's self mask.
        of_key: commitments to the members' shares of the signer's private mask key.
        pairs: commitments to the signer's pair key with each member; empty for the signer.
        sealed: each member's two shares, encrypted for that member; empty for the signer.
    """

    kind: ClassVar[int] = 9
    round: Round
    session: bytes
    of_seed: tuple[bytes, ...]
    of_key: tuple[bytes, ...]
    pairs: tuple[bytes, ...]
    sealed: tuple[bytes, ...]


@dataclass(frozen=True, slots=True)
class Reveal:
    """Under masks, after the survivors are certified: the secrets that remove the signer's masks from their sum.

    Attributes:
        seed: the seed of the signer's self mask; empty if the signer is not in the sum.
        pairs: the signer's pair keys with the members that are not in the sum, in the members' order; empty if the
            signer is not in the sum.
    """

    kind: ClassVar[int] = 10
    round: Round
    session: bytes
    seed: bytes
    pairs: tuple[bytes, ...]


@dataclass(frozen=True, slots=True)
class ReturnedShares:
    """Under masks: the signer's shares of the secrets of silent members.

    Attributes:
        owners: the silent members, ascending.
        shares: for each of them the share of its seed if it is a survivor, else of its private mask key.
    """

    kind: ClassVar[int] = 11
    round: Round
    session: bytes
    owners: tuple[int, ...]
    shares: tuple[bytes, ...]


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
        its
            own checksum to a false sum. Only the other one of aggregator and deputy has that upload; else it is empty.
    """

    kind: ClassVar[int] = 13
    round: Round
    session: bytes
    products: tuple[bytes, ...]
    witnessed: tuple[bytes, ...]


@dataclass(frozen=True, slots=True)
class SecondChallenge(Challenge):
    """A challenge for the results that replace refuted ones."""

    kind: ClassVar[int] = 14


@dataclass(frozen=True, slots=True)
class SecondProducts(Products):
    """The checksums for the results that replace refuted ones."""

    kind: ClassVar[int] = 15


@dataclass(frozen=True, slots=True)
class Adopted:
    """What the signer adopted in this round. Signatures of more members than may collude prove it to everybody.

    Attributes:
        session: the session. If all members had the same base after training, and so needed no sum, the digest of that
            base; see `p2pfl.gossip.round.stages.common_base`.
        results: the SHA-256 over the digests of all results, in the chunks' order, with zeros for a chunk that is lost;
            zeros if nothing was summed.
        unchecked: bit i is set if the signer does not know whether the result of chunk i is right.
    """

    kind: ClassVar[int] = 16
    round: Round
    session: bytes
    results: bytes
    unchecked: int


@dataclass(frozen=True, slots=True)
class Complaint:
    """A member dealt something wrong to the signer, which therefore never joins this session.

    The signer's private keys of this attempt show it: with them everybody can open what it was dealt. No vector was or
    will be masked with them.

    Attributes:
        deal: the digest of the wrong deal, because the dealer may have signed several.
        mask_key: the signer's private mask key.
        wrap_key: the signer's private wrap key.
    """

    kind: ClassVar[int] = 17
    round: Round
    session: bytes
    deal: bytes
    mask_key: bytes
    wrap_key: bytes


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
class SecondVote(Vote):
    """The signer agrees that these members are in the sum, because others of the first survivors have lied."""

    kind: ClassVar[int] = 20


@dataclass(frozen=True, slots=True)
class SecondReveal(Reveal):
    """The secrets that remove the signer's masks from the sum of the second survivors."""

    kind: ClassVar[int] = 21


@dataclass(frozen=True, slots=True)
class SecondReturnedShares(ReturnedShares):
    """The signer's shares of the secrets of members that are silent after the second vote."""

    kind: ClassVar[int] = 22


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
class SecondRecount(Recount):
    """The same for results that replace refuted ones."""

    kind: ClassVar[int] = 24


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


Content = (
    Advert
    | Enrollment
    | Ready
    | Commitments
    | Acknowledged
    | Proposal
    | Vote
    | Result
    | Deal
    | Reveal
    | ReturnedShares
    | Challenge
    | Products
    | Adopted
    | Complaint
    | Headers
    | Opening
    | Recount
    | Projection
    | Mismatch
    | FalseSum
)
FIRST_KINDS: tuple[type[Content], ...] = (
    Advert, Enrollment, Ready, Commitments, Acknowledged, Proposal, Vote, Result,
    Deal, Reveal, ReturnedShares,
    Challenge, Products, SecondChallenge, SecondProducts,
)  # fmt: skip
"""The kinds that members sign under a charter with the protections of the first release."""
KINDS: tuple[type[Content], ...] = (
    *FIRST_KINDS, Adopted,
    Complaint, Headers, Opening, SecondVote, SecondReveal, SecondReturnedShares,
    Recount, SecondRecount,
)  # fmt: skip
"""The kinds that members sign with `averaging.protection = 2`."""
ALL_KINDS: tuple[type[Content], ...] = (*KINDS, Projection, Mismatch)
"""The kinds of rounds in which members also prove the length of their updates.

Members tell each other which statements they have by one bit mask for each kind, in the order of these three lists.
`FalseSum`, which is signed only with `protection = 3`, has no such mask.
"""
_KIND_BY_NUMBER: dict[int, type[Content]] = {kind.kind: kind for kind in (*ALL_KINDS, FalseSum)}


@dataclass(frozen=True, slots=True)
class Statement:
    """A signed statement.

    Attributes:
        signer: the signer's place in the roster.
        body: the encoded content.
        signature: over `message_to_sign`, by every key that the suite requires.
        content: the decoded body.
    """

    signer: int
    body: bytes
    signature: bytes
    content: Content

    def digest(self) -> bytes:
        """Return the SHA-256 over signer and body, by which other statements refer to this one."""
        return hashlib.sha256(canonical([self.signer, self.body])).digest()


def message_to_sign(charter: bytes, body: bytes) -> bytes:
    """Return what a statement's signature covers, beside the domain `DOMAIN`."""
    return canonical([charter, body])


def encode_body(content: Content) -> bytes:
    """Return the body of a statement."""
    values = _GET_VALUES[content.kind](content)
    if isinstance(content, Result) and not content.summands:
        values = values[:-1]  # empty summands, the last field, are not encoded
    body: bytes = msgpack.packb(values)
    return body


def decode_statement(signer: int, body: bytes, signature: bytes) -> Statement:
    """Decode a statement. The caller still has to check the signature.

    Raises:
        Malformed: the body is not a statement, or has another encoding than `encode_body` gives.
        TooLarge: the body or the signature is too long.
    """
    if len(body) > MAX_BODY_BYTES or len(signature) > MAX_SIGNATURE_BYTES:
        raise TooLarge(f"a statement of {len(body)} bytes with a signature of {len(signature)} bytes is too large")
    try:
        values = msgpack.unpackb(body, use_list=False, max_array_len=MAX_GROUP, max_map_len=0, max_ext_len=0)
    except (ValueError, msgpack.exceptions.UnpackException) as error:
        raise Malformed("the statement is not valid msgpack") from error
    if (
        not isinstance(values, tuple)
        or not values
        or not isinstance(values[0], int)
        or values[0] not in _KIND_BY_NUMBER
    ):
        raise Malformed("the statement has an unknown kind")
    number, *given = values
    kind: Any = _KIND_BY_NUMBER[number]
    names = _FIELD_NAMES[kind.kind]
    if kind is Result and len(given) == len(names) - 1:
        given.append(b"")  # empty summands, the last field, are not encoded
    if len(given) != len(names):
        raise Malformed(f"the statement has {len(given)} fields, but {kind.__name__} has {len(names)}")
    content: Content = kind(*[_CHECKS[name](name, value) for name, value in zip(names, given, strict=True)])
    if encode_body(content) != body:
        raise Malformed("the statement is not in the one valid encoding")
    return Statement(place("signer", signer), body, signature, content)


def _places(name: str, value: object) -> tuple[int, ...]:
    places = tuple(place(name, each) for each in items(name, value))
    if any(a >= b for a, b in pairwise(places)):
        raise Malformed(f"{name} must be ascending")
    return places


def _digests(name: str, value: object) -> tuple[bytes, ...]:
    return tuple(fixed_bytes(name, each, DIGEST_BYTES) for each in items(name, value))


def _short_items(name: str, value: object, maximum: int) -> tuple[bytes, ...]:
    return tuple(short_bytes(name, each, maximum) for each in items(name, value))


def _digest_or_empty(name: str, value: object) -> bytes:
    return b"" if value == b"" else fixed_bytes(name, value, DIGEST_BYTES)


# By a kind's number: the names of its fields, and a function that returns (number, *fields) of a content.
_FIELD_NAMES = {number: [field.name for field in fields(kind)] for number, kind in _KIND_BY_NUMBER.items()}
_GET_VALUES = {number: attrgetter("kind", *names) for number, names in _FIELD_NAMES.items()}
# By a field's name, in whatever kind: a function that returns a received value, or raises `Malformed`.
_CHECKS: dict[str, Callable[[str, object], object]] = {
    "round": lambda name, value: Round(integer(name, value, MAX_ROUND)),
    "attempt": lambda name, value: integer(name, value, MAX_ATTEMPTS - 1),
    "seconds": lambda name, value: finite(name, value, MAX_SECONDS),
    "keys": lambda name, value: short_bytes(name, value, MAX_KEYS_BYTES),
    "base": _digest_or_empty,
    "summands": _digest_or_empty,
    "deals": lambda name, value: fixed_bytes(name, value, DIGEST_BYTES),
    "of_seed": _digests,
    "of_key": _digests,
    "pairs": lambda name, value: _short_items(name, value, DIGEST_BYTES),
    "sealed": lambda name, value: _short_items(name, value, MAX_SEALED_BYTES),
    "seed": lambda name, value: short_bytes(name, value, DIGEST_BYTES),
    "owners": _places,
    "shares": lambda name, value: _short_items(name, value, MAX_SEALED_BYTES),
    "members": _places,
    "adverts": _digests,
    "session": lambda name, value: fixed_bytes(name, value, SESSION_BYTES),
    "digests": _digests,
    "uploaders": _places,
    "live": _places,
    "survivors": _places,
    "chunk": lambda name, value: integer(name, value, MAX_GROUP - 1),
    "nonce": lambda name, value: fixed_bytes(name, value, DIGEST_BYTES),
    "by_deputy": lambda name, value: integer(name, value, 2**MAX_GROUP - 1),
    "products": lambda name, value: _short_items(name, value, MAX_CHECKSUMS_BYTES),
    "witnessed": lambda name, value: _short_items(name, value, MAX_CHECKSUMS_BYTES),
    "digest": lambda name, value: fixed_bytes(name, value, DIGEST_BYTES),
    "results": lambda name, value: fixed_bytes(name, value, DIGEST_BYTES),
    "unchecked": lambda name, value: integer(name, value, 2**MAX_GROUP - 1),
    "deal": lambda name, value: fixed_bytes(name, value, DIGEST_BYTES),
    "mask_key": lambda name, value: fixed_bytes(name, value, KEY_BYTES),
    "wrap_key": lambda name, value: fixed_bytes(name, value, KEY_BYTES),
    "headers": lambda name, value: tuple(fixed_bytes(name, each, MASKED_HEADER_BYTES) for each in items(name, value)),
    "projections": lambda name, value: tuple(fixed_bytes(name, each, PROJECTION_BYTES) for each in items(name, value)),
    "owner": place,
    "header_keys": lambda name, value: _short_items(name, value, KEY_BYTES),
    "key_digests": lambda name, value: _short_items(name, value, DIGEST_BYTES),
}
