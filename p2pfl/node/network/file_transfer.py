"""Sends the bytes of a file on a stream, and writes them to the disk at the other end.

The protocol around it asks for the file and tells its size. Nothing but the file's own bytes is sent here.
"""

import hashlib
import os
import shutil
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import BinaryIO

import trio

from p2pfl.core.errors import InvalidConfig, StreamReset
from p2pfl.core.text import size_text
from p2pfl.node.network.transport import DuplexStream

PIECE_BYTES = 256 * 1024
FREE_BYTES = 256 << 20
"""What must stay free on the disk after a file has arrived, so that the ledger can still be written. A guess."""


async def send_file(
    stream: DuplexStream, file: BinaryIO, size: int, after_piece: Callable[[], Awaitable[None]]
) -> None:
    """Send the first `size` bytes of an open file, and call `after_piece` after each piece of `PIECE_BYTES`.

    Raises:
        TransportError: the file has become shorter, or the stream broke.
    """
    while size > 0:
        piece = file.read(min(size, PIECE_BYTES))
        if not piece:
            raise StreamReset(f"{file.name}: became shorter while it was sent")
        await stream.write(piece)
        await after_piece()
        size -= len(piece)


async def receive_file(stream: DuplexStream, path: Path, size: int, piece_seconds: float) -> str:
    """Write the next `size` bytes of a stream to `path` durably, and return their SHA-256 in hexadecimal.

    The caller has bounded `size`. It checks the hash, and removes the file if anything is wrong.

    Raises:
        InvalidConfig: the disk has no room.
        OSError: the file cannot be written.
        TransportError: a piece took longer than `piece_seconds`, or the stream broke.
    """
    # Small files, such as the terms of a job, must still arrive on a disk that is nearly full.
    if size > PIECE_BYTES and shutil.disk_usage(path.parent).free < size + FREE_BYTES:
        raise InvalidConfig(f"{path.parent}: has no room for a file of {size_text(size)}; make room")
    digest = hashlib.sha256()
    with path.open("wb") as file:
        while size > 0:
            piece = await _read_piece(stream, min(size, PIECE_BYTES), piece_seconds)
            file.write(piece)
            digest.update(piece)
            size -= len(piece)
        file.flush()
        await trio.to_thread.run_sync(os.fsync, file.fileno())
    return digest.hexdigest()


async def _read_piece(stream: DuplexStream, size: int, seconds: float) -> bytearray:
    piece = bytearray(size)
    with trio.move_on_after(seconds):
        if not await stream.read_into(memoryview(piece)):
            raise StreamReset(f"{stream.peer}: the stream ended in the middle of a file")
        return piece
    raise StreamReset(f"{stream.peer}: sent nothing for {seconds:g} s")
