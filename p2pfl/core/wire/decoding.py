"""Turns the header of a received frame into a message, or refuses it.

Any peer can send any bytes. So each field is checked against its limit before any memory is allocated for a payload,
and only the one encoding that `encode_header` gives is accepted.
"""

from collections.abc import Sequence
from typing import Any

import msgpack

from p2pfl.core.errors import Malformed, TooLarge
from p2pfl.core.ids import Round
from p2pfl.core.statements import (
    ALL_KINDS,
    KINDS,
    MAX_ATTEMPTS,
    MAX_GROUP,
    MAX_ROUND,
    Statement,
    decode_statement,
)
from p2pfl.core.untrusted import ascii_text, finite, fixed_bytes, integer, place, short_bytes
from p2pfl.core.upload_log import SESSION_BYTES
from p2pfl.core.wire.frames import (
    CHARTER_HASH_BYTES,
    LENGTH_BYTES,
    MAX_HEADER_BYTES,
    MAX_MESSAGE_BYTES,
    MAX_PAYLOAD_BYTES,
    MAX_STATEMENTS,
    encode_header,
    payload_length,
)
from p2pfl.core.wire.messages import (
    MAX_ADDRESS_BYTES,
    MAX_ADDRESSES,
    MAX_BODY_BYTES,
    MAX_PEER_ID_BYTES,
    MAX_SEQUENCE,
    MAX_TOPIC,
    MAX_WEIGHT,
    SIGNATURE_BYTES,
    Activity,
    Bye,
    Hello,
    JobMessage,
    LinkReport,
    Message,
    Ping,
    Update,
    Whereabouts,
)
from p2pfl.core.wire.sum_messages import Chunk, Have, Part, Proof, StatementMessage, Want, Withheld
from p2pfl.core.wire.versions import MAX_VERSION, SPOKEN, Versions

_STATEMENT_TYPES = int, int, bytes, int, int, bytes, bytes
"""The types of the fields in the header of a `StatementMessage`."""


def header_length(prefix: bytes | bytearray | memoryview, max_length: int = MAX_MESSAGE_BYTES) -> int:
    """Return the length of a frame's header.

    Args:
        prefix: the first `LENGTH_BYTES` of the frame.
        max_length: the largest length allowed: `MAX_HEADER_BYTES` on a stream that only has messages with a payload.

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
    charter = fixed_bytes("charter hash", charter, CHARTER_HASH_BYTES)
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
    if tuple(map(type, fields)) != _STATEMENT_TYPES:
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


def _message(kind: object, charter: bytes, round: Round, rest: list[object]) -> Message:  # noqa: PLR0912
    """Return any message but a `Hello`. `rest` has the header's fields after the round."""
    match kind, rest:
        case StatementMessage.kind, [signer, body, signature]:
            return StatementMessage(charter, round, _statement([signer, body, signature]))
        case Ping.kind, [] | [_]:
            return Ping(charter, round, _activity(rest))
        case Ping.kind, [list(activity), report] if len(activity) <= 1 and report:
            return Ping(charter, round, _activity(activity), LinkReport(integer("report", report, sum(LinkReport))))
        case Bye.kind, []:
            return Bye(charter, round)
        case Update.kind, [length, spread, bool(complete), weight, *optional] if len(optional) <= 1:
            length = integer("length", length, MAX_PAYLOAD_BYTES)
            same_hops = integer("same_hops", optional[0], MAX_ROUND) if optional else None
            return Update(charter, round, length, finite("spread", spread), complete, _weight(weight), same_hops)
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
            # An empty payload would make this a message without one, which belongs on another stream.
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


def _activity(optional: Sequence[object]) -> Activity | None:
    return Activity(integer("activity", optional[0], max(Activity))) if optional else None


def _have_masks(values: list[object]) -> tuple[int, ...]:
    """Return the bit masks by which a `Have` says which statements its sender has."""
    masks = tuple(integer("mask", mask, 2**MAX_GROUP - 1) for mask in values)
    if len(masks) not in (len(KINDS), len(ALL_KINDS)):
        needed = f"{len(KINDS)} or {len(ALL_KINDS)} masks, one for each kind of statement"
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


def _addresses(value: list[object]) -> tuple[str, ...]:
    if len(value) > MAX_ADDRESSES:
        raise Malformed(f"got {len(value)} addresses; at most {MAX_ADDRESSES} are allowed")
    return tuple(ascii_text("address", address, MAX_ADDRESS_BYTES) for address in value)


def _weight(value: object) -> int:
    weight = integer("weight", value, MAX_WEIGHT)
    if weight == 0:
        raise Malformed("an update needs a weight above 0")
    return weight
