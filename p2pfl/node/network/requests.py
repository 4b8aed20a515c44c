"""Frames on a two-way stream: a length in some bytes, big endian, and a msgpack array [version, kind, ...]."""

import msgpack

from p2pfl.core.errors import Malformed, StreamReset, TooLarge
from p2pfl.core.ids import PeerId
from p2pfl.node.network.transport import DuplexStream

VERSION = 1
"""Of the messages; a protocol that changes them gets another name."""


async def write_frame(stream: DuplexStream, body: bytes, length_bytes: int) -> None:
    """Send a frame."""
    await stream.write(len(body).to_bytes(length_bytes, "big") + body)


async def read_frame(stream: DuplexStream, max_bytes: int, length_bytes: int) -> bytes | None:
    """Read a frame's body; None if the stream ended.

    Raises:
        TooLarge: the body is longer than `max_bytes`, or empty.
        StreamReset: the stream ended in the middle of the frame.
    """
    prefix = bytearray(length_bytes)
    if not await stream.read_into(memoryview(prefix)):
        return None
    size = int.from_bytes(prefix, "big")
    if not 0 < size <= max_bytes:
        raise TooLarge(f"announced a frame of {size} bytes; at most {max_bytes} are allowed", stream.peer)
    body = bytearray(size)
    if not await stream.read_into(memoryview(body)):
        raise StreamReset(f"{stream.peer}: the stream ended in the middle of a frame")
    return bytes(body)


async def read_answer(stream: DuplexStream, max_bytes: int, length_bytes: int) -> bytes:
    """Read a frame that must come; see `read_frame`.

    Raises:
        StreamReset: the stream ended.
    """
    body = await read_frame(stream, max_bytes, length_bytes)
    if body is None:
        raise StreamReset(f"{stream.peer}: ended the stream without an answer")
    return body


def encode(kind: int, *fields: object) -> bytes:
    """Return the body of a frame."""
    body: bytes = msgpack.packb([VERSION, kind, *fields])
    return body


def decode(body: bytes, peer: PeerId) -> list[object]:
    """Return the kind and the fields in the body of a frame that `peer` sent.

    Raises:
        Malformed: it is no array in msgpack, or has another version.
    """
    try:
        fields = msgpack.unpackb(body, use_list=True, max_ext_len=0)
    except Exception as error:  # msgpack raises many types
        raise Malformed("sent a frame that is not msgpack", peer) from error
    if not isinstance(fields, list) or not fields or fields[0] != VERSION:
        raise Malformed(f"sent a frame of another version than {VERSION}", peer)
    return fields[1:]
