"""The file that has a member's ledger, as plain lines: reads new ones, appends under a lock, and notices a replacement.

The *ledger* is the members' common record of jobs, with one signed entry on each line. `ledger_file.py` uses this
class, and gives the lines their meaning. The file only grows. So its size tells a reader whether there are new entries,
and a backup is always a prefix of it. A last line without a line feed is unfinished, and no reader sees it.
"""

import fcntl
import os
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path

from p2pfl.node.disk.store import KEY_MODE, store_failed, sync_file, write_all

BLOCK_BYTES = 1 << 18
"""About so much of the file is read at once."""


class EntriesFile:
    """The file, and how far one reader has come in it.

    Args:
        path: the file. It may not exist yet.
        syncs_reads: whether to make lines durable before they are returned.

    Attributes:
        offset: how many bytes have been read, as told by `advance`.
    """

    def __init__(self, path: Path, *, syncs_reads: bool) -> None:
        self.path = path
        self.offset = 0
        self._syncs_reads = syncs_reads
        self._last_line = b""
        """The last line before `offset`, with its line feed."""
        self._intact_stamp = (0, 0, 0)
        """The file's inode, size and time of change when `is_replaced` last found that line in its place."""

    def next_lines(self) -> list[bytes]:
        """Return the next block of whole lines from `offset` on; none at the end of the file."""
        try:
            if self.path.stat().st_size == self.offset:
                return []
            with self.path.open("rb") as file:
                file.seek(self.offset)
                block = file.read(BLOCK_BYTES)
                if len(block) == BLOCK_BYTES:
                    block += file.readline()
                if self._syncs_reads:  # The writer of these lines may not have synced them yet, or may have died.
                    sync_file(file.fileno())
        except FileNotFoundError:
            return []
        return block.split(b"\n")[:-1]  # Drop what follows the last line feed: it is an unfinished line.

    def advance(self, line: bytes) -> None:
        """Move `offset` past a line from `next_lines`, once the caller has taken it."""
        self._last_line = line + b"\n"
        self.offset += len(self._last_line)

    @property
    def is_replaced(self) -> bool:
        """Whether the file was replaced or cut short: the last line that was read is no longer in its place."""
        if not self._last_line:
            return False
        try:
            status = self.path.stat()
            stamp = (status.st_ino, status.st_size, status.st_mtime_ns)
            # Not opening an unchanged file lets an idle peer survive a lack of descriptors.
            if stamp == self._intact_stamp:
                return False
            with self.path.open("rb") as file:
                file.seek(self.offset - len(self._last_line))
                line = file.read(len(self._last_line))
        except FileNotFoundError:
            return True
        if line != self._last_line:
            return True
        self._intact_stamp = stamp
        return False

    @contextmanager
    def locked(self) -> Iterator[None]:
        """Keep other writers out, also those of other processes."""
        try:
            descriptor = os.open(self.path, os.O_RDWR | os.O_CREAT, KEY_MODE)
        except OSError as error:
            raise store_failed(self.path, error) from error
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX)
            yield
        finally:
            os.close(descriptor)

    def append(self, lines: Iterable[bytes]) -> None:
        """Add lines durably. Call it in `locked`."""
        try:
            with self.path.open("r+b", buffering=0) as file:
                end = _end_of_lines(self.path)
                file.seek(end)
                file.truncate(end)  # half a line of a writer that died; nobody has seen it
                write_all(file.fileno(), b"".join(line + b"\n" for line in lines))
                sync_file(file.fileno())
        except OSError as error:
            raise store_failed(self.path, error) from error


def _end_of_lines(path: Path) -> int:
    """Return the size of a file up to its last line feed."""
    with path.open("rb") as file:
        end = file.seek(0, os.SEEK_END)
        while end:
            start = file.seek(max(0, end - 4096))
            line_feed = file.read(end - start).rfind(b"\n")
            if line_feed >= 0:
                return start + line_feed + 1
            end = start
    return 0
