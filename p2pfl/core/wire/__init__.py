"""The messages between peers, and their encoding.

    messages.py       keeping a link, finding members, averaging with neighbors, other jobs; the type `Message`
    sum_messages.py   the sum of a group
    versions.py       how peers of different releases agree on a version
    frames.py         from a message to bytes
    decoding.py       from bytes to a message, with all checks

A link between two peers has one-way streams, its *lanes*. Messages with a payload have a lane of their own.
In each message, `kind` is its number in the encoding, and `charter` the charter's hash. A message with a `length` is
followed by a *payload* of so many bytes. Read `frames.py` first.
"""

from p2pfl.core.wire.decoding import decode_header, header_length
from p2pfl.core.wire.frames import (
    DIGEST_BYTES,
    LENGTH_BYTES,
    MAX_HEADER_BYTES,
    MAX_MESSAGE_BYTES,
    MAX_PAYLOAD_BYTES,
    digest,
    encode_header,
    fits_proof,
    has_digest,
    payload_length,
)
from p2pfl.core.wire.messages import (
    MAX_ADDRESS_BYTES,
    MAX_ADDRESSES,
    MAX_PEER_ID_BYTES,
    MAX_SEQUENCE,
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
from p2pfl.core.wire.versions import MAX_VERSION, SPOKEN, VERSION, Versions

__all__ = [
    "DIGEST_BYTES",
    "LENGTH_BYTES",
    "MAX_ADDRESSES",
    "MAX_ADDRESS_BYTES",
    "MAX_HEADER_BYTES",
    "MAX_MESSAGE_BYTES",
    "MAX_PAYLOAD_BYTES",
    "MAX_PEER_ID_BYTES",
    "MAX_SEQUENCE",
    "MAX_VERSION",
    "MAX_WEIGHT",
    "SIGNATURE_BYTES",
    "SPOKEN",
    "VERSION",
    "Activity",
    "Bye",
    "Chunk",
    "Have",
    "Hello",
    "JobMessage",
    "LinkReport",
    "Message",
    "Part",
    "Ping",
    "Proof",
    "StatementMessage",
    "Update",
    "Versions",
    "Want",
    "Whereabouts",
    "Withheld",
    "decode_header",
    "digest",
    "encode_header",
    "fits_proof",
    "has_digest",
    "header_length",
    "payload_length",
]  # fmt: skip
