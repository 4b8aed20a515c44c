"""Sends the bytes of a file on a stream, and writes them to the disk at the other end.

The protocol around it asks for the file and tells its size. Nothing but the file's own bytes is sent here. What
has arrived of a broken transfer stays in a *part*, and the next transfer from the same member appends to it.
"""

import hashlib
import os
import shutil
from collections.abc import Awaitable, Callable
from io import BufferedRandom
from pathlib import Path
from typing import BinaryIO

import trio

from p2pfl.core.errors import InvalidConfig, StreamReset
from p2pfl.core.text import size_text
from p2pfl.node.network.transport import DuplexStream

PIECE_BYTES = 256 * 1024
FREE_BYTES = 256 << 20
"""What must stay free on the disk after a file has arrived, so that the ledger can still be written. A guess."""


class Parts:
    """The unfinished copies of the file `path`, which lie beside it.

    Each source has its own: members' copies of a result differ in their metadata, and a malicious member's bytes must
    not spoil an honest one's.
    """

    def __init__(self, path: Path) -> None:
        self._path = path
        self._prefix = f".{_short_hash(path.name)}."

    def of(self, source: str) -> Path:
        """Return the part from a source. It may not exist."""
        return self._path.with_name(f"{self._prefix}{_short_hash(source)}.part")

    def size(self, source: str) -> int:
        """Return how many bytes have arrived from a source."""
        part = self.of(source)
        return part.stat().st_size if part.exists() else 0

    def prune(self) -> None:
        """After a break, keep only the largest and the newest part, so that sources cannot fill the disk."""
        stats = {part: part.stat() for part in self._all()}
        begun = [part for part, stat in stats.items() if stat.st_size]
        largest = max(begun, key=lambda part: stats[part].st_size, default=None)
        newest = max(begun, key=lambda part: stats[part].st_mtime_ns, default=None)
        for part in stats.keys() - {largest, newest}:
            part.unlink()

    def accept(self, source: str) -> None:
        """Make a source's part the file, once the caller has verified it, and delete all other parts."""
        of_older_release = self._path.with_name(f".{self._path.name}.part")
        for part in {*self._all(), of_older_release} - {self.of(source)}:
            part.unlink(missing_ok=True)
        self.of(source).replace(self._path)

    def _all(self) -> list[Path]:
        return list(self._path.parent.glob(f"{self._prefix}*.part"))


def _short_hash(name: str) -> str:
    """Return a stand-in for a name that may be too long to be extended, or have wildcards."""
    return hashlib.sha256(name.encode()).hexdigest()[:24]


async def send_file(
    stream: DuplexStream, file: BinaryIO, size: int, after_piece: Callable[[], Awaitable[None]]
) -> None:
    """Send the next `size` bytes of an open file, and call `after_piece` after each piece of `PIECE_BYTES`.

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


async def receive_file(
    stream: DuplexStream, path: Path, size: int, piece_seconds: float, count: Callable[[int], None] = lambda _: None
) -> str:
    """Append the next `size` bytes of a stream to `path` durably, and return the whole file's SHA-256 in hexadecimal.

    The caller has bounded `size`. It checks the hash, and removes the file if that is wrong. `count` is called with the
    size of each piece.

    Raises:
        InvalidConfig: the disk has no room.
        OSError: the file cannot be written.
        TransportError: a piece took longer than `piece_seconds`, or the stream broke.
    """
    # Small files, such as the terms of a job, must still arrive on a disk that is nearly full.
    if size > PIECE_BYTES and shutil.disk_usage(path.parent).free < size + FREE_BYTES:
        raise InvalidConfig(f"{path.parent}: has no room for a file of {size_text(size)}; make room")
    with path.open("a+b") as file:
        while size > 0:
            piece = await _read_piece(stream, min(size, PIECE_BYTES), piece_seconds)
            file.write(piece)
            count(len(piece))
            size -= len(piece)
        return await trio.to_thread.run_sync(_sync_and_hash, file)


def _sync_and_hash(file: BufferedRandom) -> str:
    file.flush()
    os.fsync(file.fileno())
    file.seek(0)
    return hashlib.file_digest(file, "sha256").hexdigest()


async def _read_piece(stream: DuplexStream, size: int, seconds: float) -> bytearray:
    piece = bytearray(size)
    with trio.move_on_after(seconds):
        if not await stream.read_into(memoryview(piece)):
            raise StreamReset(f"{stream.peer}: the stream ended in the middle of a file")
        return piece
    raise StreamReset(f"{stream.peer}: sent nothing for {seconds:g} s")
