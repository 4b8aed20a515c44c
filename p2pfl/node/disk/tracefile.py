"""Writes and reads a peer's trace. Readers can follow it while it grows.

It is rotated over two files, so a long run lacks its first rounds; `trace_begins` says from where it is complete.
"""

import os
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from pathlib import Path

from p2pfl.core.config import LoggingConfig
from p2pfl.core.errors import InvalidConfig, Malformed, StoreFailed
from p2pfl.core.trace import Entry, Event, PeerStarted, RoundEnded, decode_entry, encode_entry

TRACE_FILE = "trace.jsonl"
_STARTED_PREFIX = f'{{"event":"{PeerStarted.name}",'.encode()
_ROUND_PREFIX = f'{{"event":"{RoundEnded.name}",'.encode()
_TAIL_BYTES = 4096
MAX_BYTES = LoggingConfig().trace_bytes


def older_of(path: Path) -> Path:
    """Return the path of a trace's older file."""
    return path.with_name(f"{path.name}.1")


class TraceWriter:
    """Appends events to a trace, each line in one write, so that a reader sees whole lines or none."""

    def __init__(self, path: Path, traffic: Callable[[], tuple[int, int]], max_bytes: int = MAX_BYTES) -> None:
        """Open a trace for appending.

        Args:
            path: the current file.
            traffic: returns the bytes (received, sent) so far.
            max_bytes: the largest size of the file, in bytes.

        Raises:
            InvalidConfig: the file cannot be opened.
        """
        try:
            path.parent.mkdir(parents=True, exist_ok=True)
            self._open(path)
        except OSError as error:
            raise InvalidConfig(f"{path}: the trace cannot be written: {error.strerror}") from error
        self._path = path
        self._traffic = traffic
        self._max_bytes = max_bytes

    def _open(self, path: Path) -> None:
        self._file = path.open("a", buffering=1, encoding="utf-8")
        self._size = _whole_bytes(path)
        # A full disk or a crash can leave half a line, which would spoil the next one.
        if self._size < path.stat().st_size:
            self._file.truncate(self._size)

    def write(self, event: Event) -> None:
        """Append an event.

        Raises:
            StoreFailed: the file cannot be written.
        """
        bytes_in, bytes_out = self._traffic()
        line = encode_entry(Entry(time.time(), bytes_in, bytes_out, event)) + "\n"
        try:
            if self._size and self._size + len(line) > self._max_bytes:
                self._file.close()
                self._path.replace(older_of(self._path))
                self._open(self._path)
            self._file.write(line)
        except OSError as error:
            raise StoreFailed(
                f"{self._path}: cannot be written: {error.strerror}; make room and start again"
            ) from error
        self._size += len(line)  # the line is ASCII, so its length is its size in bytes

    def close(self) -> None:
        """Close the file."""
        self._file.close()


class TraceReader:
    """Reads a trace while it grows; the file may not exist yet.

    Args:
        path: the trace.
        skip: whether to skip what is in the trace already.
    """

    def __init__(self, path: Path, skip: bool = False) -> None:
        self._path = path
        # The reader's position is a file and an offset in it. The file is known by its inode, which rotation keeps.
        self._inode: int | None = None
        self._offset = 0
        self._starts_at_older_file = not skip
        if skip and path.exists():
            self._offset = _whole_bytes(path)
            self._inode = path.stat().st_ino

    def read_new(self) -> Iterator[Entry]:
        """Yield the entries written since the last call, without a line that is still being written.

        Raises:
            Malformed: a line is not an entry; the next call continues after it.
        """
        older_inode = _inode(older_of(self._path))
        current_inode = _inode(self._path)
        if self._starts_at_older_file:  # only in the first call
            self._starts_at_older_file = False
            self._inode = older_inode
        # If the position is in the older file, as after a rotation, finish that file first.
        if older_inode is not None and older_inode == self._inode:
            yield from self._read(older_of(self._path))
        if current_inode is None:
            return
        if current_inode != self._inode:
            self._inode = current_inode
            self._offset = 0
        yield from self._read(self._path)

    def _read(self, path: Path) -> Iterator[Entry]:
        with path.open("rb") as file:
            file.seek(self._offset)
            for line in file:
                if not line.endswith(b"\n"):
                    return
                self._offset += len(line)
                # Invalid UTF-8 is tolerated inside a JSON string. Elsewhere, it makes the line `Malformed`.
                yield decode_entry(line.decode(errors="replace"))


def _whole_bytes(path: Path) -> int:
    """Return a file's size without an unfinished last line."""
    with path.open("rb") as file:
        end = file.seek(0, os.SEEK_END)
        while end:
            start = file.seek(max(0, end - _TAIL_BYTES))
            if (last := file.read(end - start).rfind(b"\n")) >= 0:
                return start + last + 1
            end = start
    return 0


def _inode(path: Path) -> int | None:
    return path.stat().st_ino if path.exists() else None


def read_trace(path: Path) -> list[Entry]:
    """Read a whole trace.

    Raises:
        InvalidConfig: there is no trace.
        Malformed: a line is not an entry.
    """
    if not path.exists() and not older_of(path).exists():
        raise InvalidConfig(f"{path}: there is no trace; name the folder of a run")
    return list(TraceReader(path).read_new())


def first_round(events: Iterable[Event]) -> int:
    """Return the first round that the events of a trace cover; 0 if they include the start of the run."""
    rounds = []
    for event in events:
        if isinstance(event, RoundEnded):
            rounds.append(event.round)
        elif isinstance(event, PeerStarted):
            if event.resumed_at == 0:  # A new run began here, so any earlier events belong to another run.
                return 0
            rounds.append(event.resumed_at)
    return rounds[0] if rounds else 0


def trace_begins(path: Path) -> int:
    """Return the first round in a trace; 0 if nothing was deleted from it, or if there is no trace."""
    return first_round(_events_for_first_round(path))


def _events_for_first_round(path: Path) -> Iterator[Event]:
    """Yield all `PeerStarted` events of a trace, and the first `RoundEnded`. To save time, decode no other lines."""
    wanted: tuple[bytes, ...] = (_STARTED_PREFIX, _ROUND_PREFIX)
    for line in _lines(path):
        if not line.startswith(wanted):
            continue
        try:
            event = decode_entry(line.decode(errors="replace")).event
        except Malformed:
            continue
        yield event
        if isinstance(event, RoundEnded):
            wanted = (_STARTED_PREFIX,)


def _lines(path: Path) -> Iterator[bytes]:
    """Yield the lines of both files of a trace, as far as they can be read."""
    for file in (older_of(path), path):
        with suppress(OSError), file.open("rb") as lines:
            yield from lines
