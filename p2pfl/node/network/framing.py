"""Reads and writes the messages of `p2pfl.core.wire` on lanes, and charges the reading to the sender's allowance.

    frame = length of the header | header | payload | trailer

The header is the encoded message. The trailer is the payload's digest, which chunks lack (`has_digest`).
`whole_frame` and `first_frame` are the fast path for small frames, and never wait.
"""

import hmac
from collections.abc import Callable, Iterator

from p2pfl.core.arrays import empty_bytes
from p2pfl.core.errors import Malformed, RemoteError, StreamReset
from p2pfl.core.machine import Block
from p2pfl.core.wire import (
    DIGEST_BYTES,
    LENGTH_BYTES,
    MAX_MESSAGE_BYTES,
    SPOKEN,
    VERSION,
    Message,
    Versions,
    decode_header,
    digest,
    encode_header,
    has_digest,
    header_length,
    payload_length,
)
from p2pfl.node.network.budget import HEADER_BYTES, SKIPPED_BYTES, Allowance
from p2pfl.node.network.transport import IncomingLane, OutgoingLane

WRITE_BYTES = 256 * 1024
"""Payloads up to this size, in bytes, are copied into one write with their header. Larger ones are written without a
copy. It is the size of a frame of the stream multiplexer."""
SMALL_PAYLOAD = 64 * 1024
"""Payloads up to this size, in bytes, may take the fast path. A guess."""
METERED_BYTES = 4 * WRITE_BYTES
"""A larger payload is read and written in pieces of this size, so that its progress shows."""


async def write_message(lane: OutgoingLane, *messages: Message, version: int = VERSION) -> None:
    """Write messages without a payload at once, in a protocol version that the receiver understands.

    Raises:
        StreamReset: the lane is broken.
    """
    await lane.write(b"".join([encode_header(message, version) for message in messages]))


async def write_bulk(
    lane: OutgoingLane,
    message: Message,
    payload: memoryview,
    trailer: bytes = b"",
    version: int = VERSION,
    *,
    count: Callable[[int], None] = lambda _: None,
) -> None:
    """Write a message and its payload, with the payload's digest if it has one.

    Args:
        lane: the lane.
        message: the message.
        payload: the message's payload.
        trailer: the payload's digest; empty to compute it here if it is needed.
        version: a protocol version that the receiver understands.
        count: called with the size of each piece of a large payload, once that is written.

    Raises:
        StreamReset: the lane is broken.
    """
    if len(payload) <= WRITE_BYTES:
        # One write needs fewer encrypted records.
        await lane.write(whole_frame(message, payload, trailer, version))
        return
    trailer = _trailer(message, payload, trailer)
    await lane.write(encode_header(message, version))
    for piece in _pieces(payload):
        await lane.write(piece)
        count(len(piece))
    if trailer:
        await lane.write(trailer)


def _pieces(payload: memoryview) -> Iterator[memoryview]:
    for begin in range(0, len(payload), METERED_BYTES):
        yield payload[begin : begin + METERED_BYTES]


def whole_frame(message: Message, payload: memoryview, trailer: bytes, version: int) -> bytes:
    """Return the bytes that `write_bulk` writes for the same arguments."""
    return b"".join((encode_header(message, version), payload, _trailer(message, payload, trailer)))


def _trailer(message: Message, payload: memoryview, computed: bytes) -> bytes:
    """Return what follows the payload: its digest, which may be `computed` already, or nothing after a chunk."""
    return (computed or digest(payload)) if has_digest(message) else b""


async def read_message(
    lane: IncomingLane,
    max_header: int = MAX_MESSAGE_BYTES,
    allowance: Allowance | None = None,
    versions: Versions = SPOKEN,
) -> Message | None:
    """Read a message up to its payload; None if the lane was closed.

    Args:
        lane: the lane.
        max_header: the largest allowed header, in bytes.
        allowance: the sender's allowance, which is charged for the header.
        versions: the protocol versions that this peer understands.

    Raises:
        RemoteError: the header is invalid.
        StreamReset: the lane broke.
    """
    prefix = bytearray(LENGTH_BYTES)
    if not await lane.read_into(memoryview(prefix)):
        return None
    header = bytearray(header_length(prefix, max_header))
    await _fill(lane, memoryview(header))
    if allowance is not None:
        await allowance.spend(_decoding_cost(len(header)))
    return decode_header(header, versions)


async def read_payload(lane: IncomingLane, message: Message, *, count: Callable[[int], None] = lambda _: None) -> Block:
    """Read the payload of an accepted message, and check the digest that follows it, if it has one.

    `count` is called with the size of each piece that has arrived.

    Raises:
        Malformed: the digest does not match the payload.
        StreamReset: the lane broke.
    """
    payload = empty_bytes(payload_length(message)).data
    for piece in _pieces(memoryview(payload)):
        await _fill(lane, piece)
        count(len(piece))
    if not has_digest(message):
        return payload
    trailer = bytearray(DIGEST_BYTES)
    await _fill(lane, memoryview(trailer))
    if not hmac.compare_digest(trailer, digest(payload)):
        raise Malformed("sent a payload that does not match its digest", lane.peer)
    return payload


async def skip_payload(lane: IncomingLane, message: Message, allowance: Allowance | None = None) -> None:
    """Read and discard the payload of a refused message, in pieces; charge the sender's allowance.

    Raises:
        StreamReset: the lane broke.
    """
    left = payload_length(message) + (DIGEST_BYTES if has_digest(message) else 0)
    scratch = memoryview(bytearray(min(left, WRITE_BYTES)))
    while left:
        piece = min(left, len(scratch))
        await _fill(lane, scratch[:piece])
        if allowance is not None:
            await allowance.spend(piece / SKIPPED_BYTES)  # Each `SKIPPED_BYTES` cost as much as one message.
        left -= piece


def first_frame(
    data: memoryview, max_header: int, allowance: Allowance, versions: Versions
) -> tuple[Message, memoryview, int] | None:
    """Decode the frame with which `data` begins, if that is possible at once. For the rest, see `read_message`.

    Returns:
        Its message, its payload as a view into `data`, and the frame's length in bytes. None if it is incomplete,
        large or invalid, or if the allowance demands a pause. The caller then leaves the frame to the async functions,
        which wait or raise the error.
    """
    header_bytes = int.from_bytes(data[:LENGTH_BYTES], "big")
    payload_start = LENGTH_BYTES + header_bytes
    cost = _decoding_cost(header_bytes)
    if header_bytes > max_header or payload_start > len(data) or not allowance.has_room(cost):
        return None
    try:
        message = decode_header(bytes(data[LENGTH_BYTES:payload_start]), versions)
    except RemoteError:
        return None

    size = payload_length(message)
    end = payload_start + size
    if size > SMALL_PAYLOAD or end > len(data):
        return None
    payload = data[payload_start:end]

    if size and has_digest(message):
        trailer = data[end : end + DIGEST_BYTES]
        if not hmac.compare_digest(trailer, digest(payload)):
            return None
        end += DIGEST_BYTES
    allowance.note(cost)
    return message, payload, end


def _decoding_cost(header_bytes: int) -> float:
    """Return what a header costs its sender's allowance: 1 for any message, and 1 more for each `HEADER_BYTES`."""
    return 1 + header_bytes / HEADER_BYTES


async def _fill(lane: IncomingLane, view: memoryview) -> None:
    if not await lane.read_into(view):
        raise StreamReset(f"{lane.peer}: the stream ended in the middle of a frame")
