"""Large parts of a checkpoint that are known before it, in files of the state folder.

These are the states of a script's `keep`, of which AdamW's alone is twice as large as the model, and a round's start.
A part arrives in a temporary file. The first checkpoint that needs it makes it durable as `<its BLAKE3>.keep`, and
names that hash. The file is deleted after the last checkpoint that names it.
"""

import mmap
import os
import tempfile
import threading
import weakref
from collections.abc import Iterable, Iterator
from contextlib import closing, contextmanager, suppress
from io import FileIO
from pathlib import Path
from typing import Self

from blake3 import blake3

from p2pfl.core.cores import POOL
from p2pfl.node.disk.state_file import Unusable
from p2pfl.node.disk.store import make_folder, store_failed, sync_file, sync_folder, with_writeback, write_past_cache

SUFFIX = ".keep"
PIECE_BYTES = 4 << 20
"""So much is best written at a time. Each write waits for the disk, so smaller ones would leave it idle."""
_HASHING_CORES = 4
"""A guess at how many gain from sharing a piece."""


def new_hash() -> blake3:
    """Return a hasher for a large file. It takes up to half of the pool's cores, since its idle threads spin."""
    pool = POOL.get()
    return blake3(max_threads=1 if pool is None else max(1, min(_HASHING_CORES, pool.cores // 2)))


class KeptFile:
    """The state with this hash, in hexadecimal. Any thread may call its methods, which raise `StoreFailed`."""

    def __init__(self, folder: Path, digest: str) -> None:
        self.digest = digest
        self._durable = self._path = folder / f"{digest}{SUFFIX}"
        self._renaming = threading.Lock()
        self._writer: FileIO | None = None
        """Stays open until the sync, which could otherwise miss an error of the disk's earlier writes."""

    @classmethod
    def receive(cls, folder: Path, pieces: Iterable[memoryview]) -> Self:
        """Write a state to a temporary file, which ends with the returned object. Errors of `pieces` pass unchanged."""
        make_folder(folder)
        with _storing(folder):
            descriptor, name = tempfile.mkstemp(".tmp", SUFFIX, folder)
        path = Path(name)
        writer = FileIO(descriptor, "w")
        digest = new_hash()
        try:
            for piece in with_writeback(descriptor, pieces):
                digest.update(piece)
                with _storing(path):
                    write_past_cache(descriptor, piece)
        except BaseException:
            _discard(writer, path)
            raise
        kept = cls(folder, digest.hexdigest())
        kept._path, kept._writer = path, writer
        weakref.finalize(kept, _discard, writer, path)
        return kept

    def synced(self) -> Self:
        """Wait for the disk now, so that `make_durable` has little left to do. Only a checkpoint may name the file."""
        with self._renaming, _storing(self._path):
            if self._writer is not None:
                sync_file(self._writer.fileno())
        return self

    def make_durable(self) -> None:
        """Let the file survive a crash, under the name of its hash."""
        with self._renaming, _storing(self._durable), self._writer or self._path.open("r+b") as file:
            self._writer = None
            sync_file(file.fileno())
            self._path = self._path.replace(self._durable)
            sync_folder(self._path.parent)

    def content(self) -> memoryview:
        """Return the state as a read-only mapping, which takes no memory that the system cannot reclaim."""
        with self._renaming, _storing(self._path), self._path.open("rb") as file:
            if not os.fstat(file.fileno()).st_size:  # An empty file cannot be mapped.
                return memoryview(b"")
            return memoryview(mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ))

    def verify(self) -> None:
        """Raise `Unusable`, with a reason about the checkpoint, if the file is missing or damaged."""
        digest = blake3()
        try:
            with self._path.open("rb") as file:
                while piece := file.read(PIECE_BYTES):
                    digest.update(piece)
        except OSError as error:
            raise Unusable(f"needs {self._path.name}, which cannot be read: {error.strerror}") from error
        if digest.hexdigest() != self.digest:
            raise Unusable(f"needs {self._path.name}, which is damaged")


@contextmanager
def _storing(path: Path) -> Iterator[None]:
    """Keep a full disk from passing for a lost connection, after which a peer would wait for another script."""
    try:
        yield
    except OSError as error:
        raise store_failed(path, error) from error


def _discard(writer: FileIO, path: Path) -> None:
    with suppress(OSError), closing(writer):  # It has become durable, or the peer's next start removes it.
        path.unlink()
