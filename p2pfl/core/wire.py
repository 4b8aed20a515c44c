"""The messages between peers, and their encoding.

A frame is: header length (2 bytes, big endian), header, payload, BLAKE3 hash of the payload. The payload is there only
if the header announces one, and its hash only where `has_digest` says so. The header is a msgpack array of the protocol
version, the message's kind, the charter's hash, the round, and the fields of that kind. It has at most
`MAX_HEADER_BYTES` before a payload, and at most `MAX_MESSAGE_BYTES` otherwise. Headers are checked before any memory is
allocated for a payload. The channel below authenticates all bytes; the hash detects mistakes in putting a payload
together.

A link between two peers has one-way streams, its *lanes*. Messages with a payload have a lane of their own.

Every message has the fields `charter`, the hash of the terms that all members have signed, and `round`. Members are
named by their *place*, their index in the sorted list of members (the *roster*). Peers that average with their
neighbors send each other an `Update`. Most other messages serve the sum of a group, a *session*:

1. The members agree on each step by signed *statements*: `StatementMessage`, and `Have` to get the missing ones.
2. Each member cuts its vector into *chunks*, and *uploads* each to the member that sums that chunk. That member
   sends back the sum, the chunk's *result*. Both travel as a `Chunk`, and `Want` asks for a missing one.
3. When all results are there, the average is *released*. A `Proof` shows that to members who were not in the session.

Peers with different versions work together. A `Hello` has the same encoding in all versions and says which versions its
sender speaks. The link then uses the highest version that both speak. A release with a new version also speaks the one
before.

The file has three parts, because a new message changes all of them: the messages, encoding, and decoding.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from enum import IntEnum
from typing import Any, ClassVar

import msgpack
from blake3 import blake3

from p2pfl.core.errors import Malformed, TooLarge, WrongVersion
from p2pfl.core.ids import Round
from p2pfl.core.statements import (
    ALL_KINDS,
    FIRST_KINDS,
    KINDS,
    MAX_ATTEMPTS,
    MAX_GROUP,
    MAX_ROUND,
    Statement,
    decode_statement,
)
from p2pfl.core.untrusted import ascii_text, finite, fixed_bytes, integer, place, short_bytes
from p2pfl.core.upload_log import SESSION_BYTES

VERSION = 5
"""Since version 5, no hash follows the payload of a `Chunk`."""
MAX_VERSION = 2**16 - 1
MAX_HEADER_BYTES = 200
MAX_MESSAGE_BYTES = 40 * 1024
"""The largest message is the proof of an average: 34 kB for a group of 64 members with the 128-byte signatures of
`gm`."""
MAX_STATEMENTS = 3 * MAX_GROUP
CHARTER_HASH_BYTES = 32
LENGTH_BYTES = 2
DIGEST_BYTES = 32
MAX_ADDRESSES, MAX_ADDRESS_BYTES = 8, 300
"""The addresses of one member. A host name has at most 253 characters."""
MAX_SEQUENCE = 2**48
MAX_PEER_ID_BYTES = 64
SIGNATURE_BYTES = 64
MAX_WEIGHT = 2**16
"""The weight of a whole member: `WEIGHT_ONE` of `p2pfl.crypto.masking.sum_header`."""
MAX_TOPIC, MAX_BODY_BYTES = 255, 128
"""Limits of a `JobMessage`. With them its header has at most `MAX_HEADER_BYTES`."""
MAX_PAYLOAD_BYTES = 2**36
"""64 GiB. This only bounds the arithmetic; the real limit is the size of the charter's model."""


@dataclass(frozen=True, slots=True)
class Versions:
    """The protocol versions that a peer speaks: all from `lowest` to `highest`."""

    lowest: int
    highest: int

    def __contains__(self, version: object) -> bool:
        return isinstance(version, int) and self.lowest <= version <= self.highest

    def __str__(self) -> str:
        """Return the versions for people to read: 4, or 4 to 6."""
        return f"{self.lowest}" if self.lowest == self.highest else f"{self.lowest} to {self.highest}"

    def common(self, other: "Versions") -> int:
        """Return the highest version that both peers speak.

        Raises:
            WrongVersion: the two peers have no version in common.
        """
        highest = min(self.highest, other.highest)
        if highest < max(self.lowest, other.lowest):
            older = "it" if other.highest < self.lowest else "this peer"
            raise WrongVersion(f"speaks wire version {other}, this peer {self}: {older} needs a newer p2pfl")
        return highest


SPOKEN = Versions(4, VERSION)


@dataclass(frozen=True, slots=True)
class Hello:
    """The first message on a control lane: the sender's charter and protocol versions.

    The header begins with the lowest version. If the sender speaks more versions, one more field has the highest.
    """

    kind: ClassVar[int] = 0
    charter: bytes
    round: Round
    versions: Versions = SPOKEN


@dataclass(frozen=True, slots=True)
class Ping:
    """The sender is alive, and in this round."""

    kind: ClassVar[int] = 1
    charter: bytes
    round: Round


@dataclass(frozen=True, slots=True)
class Update:
    """A peer's vector of one round; the payload is `length` bytes of little-endian float32.

    Attributes:
        length: the payload's bytes.
        spread: 0 in training rounds. After training, peers go on averaging until their vectors are close. Then this is
            the largest squared distance between two neighbors' vectors that the sender knows of.
        complete: after training, whether `spread` covers every link that the sender could have heard of; see
            `p2pfl.gossip.overlay.settle`.
        weight: the sender's weight, in units of 1 / MAX_WEIGHT.
    """

    kind: ClassVar[int] = 2
    charter: bytes
    round: Round
    length: int
    spread: float
    complete: bool
    weight: int = MAX_WEIGHT


@dataclass(frozen=True, slots=True)
class Bye:
    """The sender leaves after this round, and has sent all its updates up to it.

    Groups end with further rounds without training, which give all members the same final average. A sender that lacks
    this average names at most the last training round, so that nobody takes it to have the final model.
    """

    kind: ClassVar[int] = 3
    charter: bytes
    round: Round


@dataclass(frozen=True, slots=True)
class StatementMessage:
    """A signed statement, by the sender or passed on by it."""

    kind: ClassVar[int] = 4
    charter: bytes
    round: Round
    statement: Statement


@dataclass(frozen=True, slots=True)
class Have:
    """Which statements of a round the sender has. The receiver answers with the missing ones.

    Attributes:
        attempt: which of the round's attempts to begin a session the sender is in.
        session: the session that the sender takes part in or follows; 32 zeros for none.
        held: one bit mask for each kind of statement that members sign, in the order of `ALL_KINDS`. Bit i says whether
            the sender has the statement of the group's i-th member; for results, the one about chunk i.
    """

    kind: ClassVar[int] = 5
    charter: bytes
    round: Round
    attempt: int
    session: bytes
    held: tuple[int, ...]


class Part(IntEnum):
    """What a `Want` asks for, or a `Chunk` carries.

    `ANNOUNCED` and the later parts occur only under charters that older releases refuse, so these never get them.

    Attributes:
        UPLOAD: a chunk of a member's vector.
        RESULT: the sum of a chunk.
        AVERAGE: a whole average, for a member that has missed rounds and catches up.
        ANNOUNCED: the average that a group announces to the other groups, with `averaging.defense`.
        SUMMANDS: all uploads of a chunk in the clear, with which the receiver can recompute the chunk's result
            (`averaging.protection = 4`). In a *star*, where one member sums the whole vectors of all others, that
            member shows one masked upload at a time; `chunk` is then the uploader's number in the session.
        FORWARDED: an upload that is passed on by a third member, not by its uploader (`averaging.protection = 4`); see
            `p2pfl.gossip.round.stages.forward`.
    """

    UPLOAD = 0
    RESULT = 1
    AVERAGE = 2
    ANNOUNCED = 3
    SUMMANDS = 4
    FORWARDED = 5


@dataclass(frozen=True, slots=True)
class Want:
    """A request for a chunk, an average, or the proof of an average.

    Attributes:
        round: the session's round. With `Part.AVERAGE` the request is for the latest released average, and this is the
            earliest round whose average the sender can use.
        session: the session's id. With `Part.AVERAGE` or `Part.ANNOUNCED`, 32 zeros ask for the average's proof only.
        part: what is asked for.
        chunk: the chunk's number.
        uploader: with `Part.FORWARDED`, the place of the member whose upload is asked for. With other parts it is None,
            and not encoded.
    """

    kind: ClassVar[int] = 6
    charter: bytes
    round: Round
    session: bytes
    part: Part
    chunk: int
    uploader: int | None = None


@dataclass(frozen=True, slots=True)
class Chunk:
    """A chunk of a vector, or its result. `p2pfl.gossip.round.chunks` describes the payload of `length` bytes.

    `uploader` is as in a `Want`.
    """

    kind: ClassVar[int] = 7
    charter: bytes
    round: Round
    session: bytes
    part: Part
    chunk: int
    length: int
    uploader: int | None = None


@dataclass(frozen=True, slots=True)
class Proof:
    """Statements that prove that an average was released, or that a member has lied; see `p2pfl.gossip.round`.

    A peer sends the proof of an average before the average itself, and before its `Bye` to show that it has the final
    one. An empty proof says that the sender has no average of this round to announce.
    """

    kind: ClassVar[int] = 8
    charter: bytes
    round: Round
    statements: tuple[Statement, ...]


@dataclass(frozen=True, slots=True)
class Whereabouts:
    """Where a member can be reached: the sender itself, or another member. `round` has no meaning.

    Attributes:
        member: the member's peer id.
        sequence: the record with the highest number is the current one.
        addresses: multiaddresses.
        signature: 64 bytes, by the member; see `p2pfl.node.network.discovery`.
    """

    kind: ClassVar[int] = 9
    charter: bytes
    round: Round
    member: str
    sequence: int
    addresses: tuple[str, ...]
    signature: bytes


@dataclass(frozen=True, slots=True)
class Withheld:
    """Declines a `Want` with `Part.FORWARDED`: the sender will forward no upload of the member at the place `uploader`.

    Either that member withholds its uploads from the sender as well, or the sender is not active in the session.
    """

    kind: ClassVar[int] = 10
    charter: bytes
    round: Round
    session: bytes
    uploader: int


@dataclass(frozen=True, slots=True)
class JobMessage:
    """A message of a job that is no training, such as a study. The job's protocol defines what the fields mean.

    It goes only to members that have signed the job's charter. Older releases cannot read such a charter, so they never
    get this message, and it needs no new protocol version.

    Attributes:
        round: the number of a step.
        topic: what the message is about; 0 to `MAX_TOPIC`.
        body: at most `MAX_BODY_BYTES`.
        length: the payload's bytes; 0 if there is none. The job bounds it before memory is allocated.
    """

    kind: ClassVar[int] = 11
    charter: bytes
    round: Round
    topic: int
    body: bytes = b""
    length: int = 0


Message = (
    Hello | Ping | Update | Bye | StatementMessage | Have | Want | Chunk | Proof | Whereabouts | Withheld | JobMessage
)


def payload_length(message: Message) -> int:
    """Return the length of the payload that follows the header of `message`."""
    return message.length if isinstance(message, (Update, Chunk, JobMessage)) else 0


def has_digest(message: Message, version: int) -> bool:
    """Return whether a hash follows the payload of a message in a protocol version.

    Not behind a chunk since version 5: each receiver compares it with a signed commitment, which is a hash as well.
    """
    return version < 5 or not isinstance(message, Chunk)


def digest(payload: bytes | bytearray | memoryview) -> bytes:
    """Return the BLAKE3 hash that follows a payload. On the size of a chunk it is five times as fast as SHA-256."""
    return blake3(payload).digest()


# Encoding


def encode_header(message: Message, version: int = VERSION) -> bytes:
    """Return the frame of `message` up to its payload, in a protocol version that the receiver speaks."""
    if isinstance(message, Hello):
        version = message.versions.lowest
    header: bytes = msgpack.packb([version, message.kind, message.charter, message.round, *_fields(message)])
    return len(header).to_bytes(LENGTH_BYTES, "big") + header


def fits_proof(statements: Sequence[Statement]) -> bool:
    """Return whether receivers accept the size of a `Proof` with these statements, in any round and version."""
    fields = [MAX_VERSION, Proof.kind, bytes(CHARTER_HASH_BYTES), MAX_ROUND, [*map(_packed, statements)]]
    return len(statements) <= MAX_STATEMENTS and len(msgpack.packb(fields)) <= MAX_MESSAGE_BYTES


def _fields(message: Message) -> list[object]:
    match message:
        case StatementMessage():
            return _packed(message.statement)
        case Hello() if message.versions.highest != message.versions.lowest:
            return [message.versions.highest]
        case Update():
            return [message.length, message.spread, message.complete, message.weight]
        case Have():
            return [message.attempt, message.session, message.held]
        case Want():
            return [message.session, int(message.part), message.chunk, *_if_given(message.uploader)]
        case Chunk():
            return [message.session, int(message.part), message.chunk, message.length, *_if_given(message.uploader)]
        case Withheld():
            return [message.session, message.uploader]
        case JobMessage():
            return [int(message.topic), message.body, message.length]
        case Proof():
            return [[_packed(statement) for statement in message.statements]]
        case Whereabouts():
            return [message.member, message.sequence, message.addresses, message.signature]
    return []


def _if_given(field: int | None) -> list[int]:
    return [] if field is None else [field]


def _packed(statement: Statement) -> list[object]:
    return [statement.signer, statement.body, statement.signature]


# Decoding


def header_length(prefix: bytes | bytearray | memoryview, max_length: int = MAX_MESSAGE_BYTES) -> int:
    """Return the length of a frame's header.

    Args:
        prefix: the first `LENGTH_BYTES` of the frame.
        max_length: the largest length allowed: `MAX_HEADER_BYTES` on a lane that only has messages with a payload.

    Raises:
        Malformed: the header is empty.
        TooLarge: the header is longer than `max_length`.
    """
    length = int.from_bytes(prefix, "big")
    if length == 0:
        raise Malformed("the frame has no header")
    if length > max_length:
        raise TooLarge(f"the header has {length} bytes; at most {max_length} are allowed")
    return length


_OF_STATEMENT = int, int, bytes, int, int, bytes, bytes
"""The types of the fields in the header of a `StatementMessage`."""


def decode_header(header: bytes | bytearray | memoryview, versions: Versions = SPOKEN) -> Message:
    """Decode the header of a frame. Every message has exactly one valid encoding.

    Args:
        header: the bytes after the length.
        versions: the protocol versions that this peer speaks. A `Hello` is decoded in any version.

    Raises:
        Malformed: the bytes are not a header of these versions.
        TooLarge: the header is too long to have a payload.
    """
    try:
        fields = msgpack.unpackb(header, use_list=True, max_array_len=MAX_STATEMENTS, max_map_len=0, max_ext_len=0)
    except (ValueError, msgpack.exceptions.UnpackException) as error:
        raise Malformed("the header is not valid msgpack") from error
    if not isinstance(fields, list) or len(fields) < 4:
        raise Malformed("the header is not a list of at least four fields")
    statement_message = _decode_statement_quickly(fields, header, versions)
    if statement_message is not None:
        return statement_message
    version, kind, charter, round, *rest = fields
    is_hello = kind == Hello.kind
    accepted = Versions(0, MAX_VERSION) if is_hello else versions  # A Hello may come in any version.
    if version not in accepted or isinstance(version, bool):
        raise Malformed(f"wire version {ascii(version)[:20]}; this peer speaks {versions}")
    charter = _charter(charter)
    round = Round(integer("round", round, MAX_ROUND))
    message = Hello(charter, round, _versions(version, rest)) if is_hello else _message(kind, charter, round, rest)
    # Refuse other encodings of this message: to Python, True and 1.0 equal 1, and msgpack can encode a number in
    # several lengths.
    if encode_header(message, version)[LENGTH_BYTES:] != header:
        raise Malformed("the header is not in the one valid encoding")
    if payload_length(message) and len(header) > MAX_HEADER_BYTES:
        raise TooLarge(f"the header has {len(header)} bytes before a payload; at most {MAX_HEADER_BYTES} are allowed")
    return message


def _decode_statement_quickly(
    fields: list[Any], header: bytes | bytearray | memoryview, versions: Versions
) -> StatementMessage | None:
    """Decode a valid `StatementMessage`, the most frequent message, faster than the rest of `decode_header` does.

    The general code encodes the decoded message again, to check that the header was its one valid encoding. If all
    fields have exactly the expected types, it is enough to pack the fields again.

    Returns:
        None for any other header, also a faulty one. The general code then decodes it, or says what is wrong.
    """
    if tuple(map(type, fields)) != _OF_STATEMENT:
        return None
    version, kind, charter, round, signer, body, signature = fields
    if kind != StatementMessage.kind or version not in versions:
        return None
    if len(charter) != CHARTER_HASH_BYTES or not 0 <= round <= MAX_ROUND or msgpack.packb(fields) != header:
        return None
    return StatementMessage(charter, round, decode_statement(signer, body, signature))


def _versions(lowest: int, rest: list[object]) -> Versions:
    """Return the versions that a `Hello` announces, from the header's first field and those after the round."""
    match rest:
        case []:
            return Versions(lowest, lowest)
        case [highest]:
            return Versions(lowest, max(lowest, integer("version", highest, MAX_VERSION)))
    raise Malformed(f"a Hello has at most 1 further field, got {len(rest)}")


def _message(kind: object, charter: bytes, round: Round, rest: list[object]) -> Message:
    match kind, rest:
        case StatementMessage.kind, [signer, body, signature]:
            return StatementMessage(charter, round, _statement([signer, body, signature]))
        case Ping.kind, []:
            return Ping(charter, round)
        case Bye.kind, []:
            return Bye(charter, round)
        case Update.kind, [length, spread, bool(complete), weight]:
            length = integer("length", length, MAX_PAYLOAD_BYTES)
            return Update(charter, round, length, finite("spread", spread), complete, _weight(weight))
        case Have.kind, [attempt, session, list(held)]:
            masks = _have_masks(held)
            return Have(charter, round, integer("attempt", attempt, MAX_ATTEMPTS - 1), _session(session), masks)
        case Want.kind, [session, part, chunk, *more]:
            chunk = integer("chunk", chunk, MAX_GROUP - 1)
            return Want(charter, round, _session(session), _part(part), chunk, _uploader(_part(part), more))
        case Withheld.kind, [session, uploader]:
            return Withheld(charter, round, _session(session), place("uploader", uploader))
        case Chunk.kind, [session, part, chunk, length, *more]:
            chunk = integer("chunk", chunk, MAX_GROUP - 1)
            # An empty payload would make this a message without one, which belongs on another lane.
            length = integer("length", length, MAX_PAYLOAD_BYTES)
            if length == 0:
                raise Malformed("the chunk is empty")
            return Chunk(charter, round, _session(session), _part(part), chunk, length, _uploader(_part(part), more))
        case Proof.kind, [list(statements)]:
            return Proof(charter, round, tuple(map(_statement, statements)))
        case Whereabouts.kind, [member, sequence, list(addresses), signature]:
            sequence = integer("sequence", sequence, MAX_SEQUENCE)
            signature = fixed_bytes("signature", signature, SIGNATURE_BYTES)
            member = ascii_text("peer id", member, MAX_PEER_ID_BYTES)
            return Whereabouts(charter, round, member, sequence, _addresses(addresses), signature)
        case JobMessage.kind, [topic, body, length]:
            topic = integer("topic", topic, MAX_TOPIC)
            length = integer("length", length, MAX_PAYLOAD_BYTES)
            return JobMessage(charter, round, topic, short_bytes("body", body, MAX_BODY_BYTES), length)
    raise Malformed(f"a message of unknown kind {ascii(kind)[:20]} with {len(rest)} further fields")


def _statement(value: object) -> Statement:
    match value:
        case [signer, bytes(body), bytes(signature)]:
            return decode_statement(place("signer", signer), body, signature)
    raise Malformed("a statement needs signer, body and signature")


def _have_masks(values: list[object]) -> tuple[int, ...]:
    masks = tuple(integer("mask", mask, 2**MAX_GROUP - 1) for mask in values)
    # Which kinds of statements members sign depends on the charter's protection. There are three such lists.
    if len(masks) not in (len(FIRST_KINDS), len(KINDS), len(ALL_KINDS)):
        needed = f"{len(FIRST_KINDS)}, {len(KINDS)} or {len(ALL_KINDS)} masks, one for each kind of statement"
        raise Malformed(f"a Have needs {needed}, got {len(masks)}")
    return masks


def _session(value: object) -> bytes:
    return fixed_bytes("session", value, SESSION_BYTES)


def _part(value: object) -> Part:
    return Part(integer("part", value, max(Part)))


def _uploader(part: Part, fields: list[object]) -> int | None:
    expected = 1 if part is Part.FORWARDED else 0
    if len(fields) != expected:
        raise Malformed(f"only a forwarded chunk names its uploader, once; got {len(fields)} for part {part.name}")
    return place("uploader", fields[0]) if fields else None


def _charter(value: object) -> bytes:
    return fixed_bytes("charter hash", value, CHARTER_HASH_BYTES)


def _addresses(value: list[object]) -> tuple[str, ...]:
    if len(value) > MAX_ADDRESSES:
        raise Malformed(f"got {len(value)} addresses; at most {MAX_ADDRESSES} are allowed")
    return tuple(ascii_text("address", address, MAX_ADDRESS_BYTES) for address in value)


def _weight(value: object) -> int:
    weight = integer("weight", value, MAX_WEIGHT)
    if weight == 0:
        raise Malformed("an update needs a weight above 0")
    return weight
