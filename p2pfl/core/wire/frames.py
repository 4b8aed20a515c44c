"""How a message between peers becomes bytes. `decoding.py` does the reverse.

A message travels as a *frame* of up to four parts:

1. the length of the header: 2 bytes, big endian;
2. the *header*: a msgpack array of the protocol version, the message's kind, the charter's hash, the round, and the
   fields of that kind;
3. a payload, such as a model, if the header announces one;
4. the payload's BLAKE3 hash, where `has_digest` says so. It detects mistakes in putting a payload together; the
   encrypted channel below authenticates all bytes anyway.
"""

from collections.abc import Sequence

import msgpack
from blake3 import blake3

from p2pfl.core.statements import (
    MAX_GROUP,
    MAX_ROUND,
    Statement,
)
from p2pfl.core.wire.messages import (
    Hello,
    JobMessage,
    Message,
    Ping,
    Update,
    Whereabouts,
)
from p2pfl.core.wire.sum_messages import Chunk, Have, Proof, StatementMessage, Want, Withheld
from p2pfl.core.wire.versions import MAX_VERSION, VERSION

LENGTH_BYTES = 2
CHARTER_HASH_BYTES = 32
DIGEST_BYTES = 32
MAX_HEADER_BYTES = 200
"""The longest header before a payload."""
MAX_MESSAGE_BYTES = 40 * 1024
"""The longest header without a payload. The proof of an average has 34 kB for a group of 64 members with the 128-byte
signatures of the cipher suite `gm`."""
MAX_STATEMENTS = 3 * MAX_GROUP
MAX_PAYLOAD_BYTES = 2**36
"""64 GiB. This only bounds the arithmetic; the real limit is the size of the charter's model."""


def encode_header(message: Message, version: int = VERSION) -> bytes:
    """Return the frame of `message` up to its payload, in a protocol version that the receiver speaks."""
    if isinstance(message, Hello):  # No version is agreed yet. It names its lowest here, and its highest in `_fields`.
        version = message.versions.lowest
    header: bytes = msgpack.packb([version, message.kind, message.charter, message.round, *_fields(message)])
    return len(header).to_bytes(LENGTH_BYTES, "big") + header


def _fields(message: Message) -> list[object]:
    """Return the fields of a header that follow the round."""
    match message:
        case StatementMessage():
            return _packed(message.statement)
        case Hello() if message.versions.highest != message.versions.lowest:
            return [message.versions.highest]
        case Ping() if message.report:
            return [[] if message.activity is None else [int(message.activity)], int(message.report)]
        case Ping() if message.activity is not None:
            return [int(message.activity)]
        case Update():
            optional = [] if message.same_hops is None else [message.same_hops]
            return [message.length, message.spread, message.complete, message.weight, *optional]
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


def fits_proof(statements: Sequence[Statement]) -> bool:
    """Return whether receivers accept the size of a `Proof` with these statements, in any round and version."""
    fields = [MAX_VERSION, Proof.kind, bytes(CHARTER_HASH_BYTES), MAX_ROUND, [*map(_packed, statements)]]
    return len(statements) <= MAX_STATEMENTS and len(msgpack.packb(fields)) <= MAX_MESSAGE_BYTES


def payload_length(message: Message) -> int:
    """Return the length of the payload that follows the header of `message`."""
    return message.length if isinstance(message, (Update, Chunk, JobMessage)) else 0


def has_digest(message: Message) -> bool:
    """Return whether a hash follows the payload. A chunk has none: its receiver compares it with a signed one."""
    return not isinstance(message, Chunk)


def digest(payload: bytes | bytearray | memoryview) -> bytes:
    """Return the BLAKE3 hash that follows a payload. On the size of a chunk it is five times as fast as SHA-256."""
    return blake3(payload).digest()
