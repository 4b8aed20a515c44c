"""The format of one checkpoint: the model, the trainer and their position, as they were between two rounds.

    magic | length of the head (4 bytes) | head, JSON | base | update | results | trainer | SHA-256 of all before

Vectors are float32 in little endian. Nothing is unpickled, so a file from elsewhere cannot run code.
"""

import hashlib
import json
import os
import struct
from collections.abc import Iterable, Iterator
from io import FileIO
from pathlib import Path
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from p2pfl.core.ids import Round
from p2pfl.core.upload_log import Checkpoint
from p2pfl.node.disk.state_file import FORMAT, INVALID_JSON_VALUE, Foreign, Owner, Unusable, verify_format
from p2pfl.node.disk.store import store_failed

CHECKPOINT_MAGIC = b"p2pfl checkpoint\n"
HEAD_BYTES = 1 << 12
"""Largest size of a head. It holds a handful of numbers and names."""
SLICE = 1 << 20
"""Bytes that are hashed and written at a time: few enough to stay in the processor's cache between the two."""
_PREFIX = len(CHECKPOINT_MAGIC) + 4
_ALIGNMENT = 64
"""Offset of the vectors is a multiple of this: the size of a cache line, and enough for any vector instruction."""


# Writing


def encode_checkpoint(
    owner: Owner, checkpoint: Checkpoint, trainer: bytes | None, records: int
) -> Iterator[bytes | memoryview]:
    """Yield the content of a checkpoint's file piece by piece, without copying the vectors.

    Args:
        owner: whom it belongs to.
        checkpoint: what to write.
        trainer: the trainer's state, if there is any.
        records: how many records the ledger has had so far.
    """
    return _with_hash(_parts(owner, checkpoint, trainer, records))


def _parts(owner: Owner, checkpoint: Checkpoint, trainer: bytes | None, records: int) -> Iterator[bytes | memoryview]:
    head = {
        "format": FORMAT,
        "charter": owner.charter,
        "peer": owner.peer,
        "round": checkpoint.round,
        "records": records,
        "parameters": checkpoint.base.size,
        "update": checkpoint.update is not None,
        "released": checkpoint.released,
        "results": sum(result.nbytes for result in checkpoint.results),
        "mixed": checkpoint.mixed,
        "trainer": None if trainer is None else len(trainer),
    }
    encoded = json.dumps(head).encode()
    # Padding aligns the vectors, so that a mapped file can be used as an array.
    encoded += b" " * (-(_PREFIX + len(encoded)) % _ALIGNMENT)
    yield CHECKPOINT_MAGIC
    yield struct.pack("<I", len(encoded))
    yield encoded
    yield _bytes_of(checkpoint.base)
    if checkpoint.update is not None:
        yield _bytes_of(checkpoint.update)
    yield from (result.data.cast("B") for result in checkpoint.results)
    if trainer is not None:
        yield trainer


def _bytes_of(vector: NDArray[np.float32]) -> memoryview:
    """Return the bytes of a vector, float32 [n]; a copy only if it is not contiguous or the machine is big-endian."""
    return np.ascontiguousarray(vector, "<f4").view(np.uint8).data


def _slices(content: bytes | memoryview) -> Iterator[memoryview]:
    view = memoryview(content)
    return (view[start : start + SLICE] for start in range(0, len(view), SLICE))


def _with_hash(parts: Iterable[bytes | memoryview]) -> Iterator[bytes | memoryview]:
    """Yield the parts in slices, and then the SHA-256 of all of them."""
    digest = hashlib.sha256()
    for part in parts:
        for piece in _slices(part):
            digest.update(piece)
            yield piece
    yield digest.digest()


# Reading


class MappedCheckpoint(NamedTuple):
    """The vectors of a checkpoint's file, mapped read-only.

    They take no memory that the system cannot reclaim, and stay valid while they are referenced, even if the file is
    deleted.

    Attributes:
        base: float32 [parameters].
        results: the bytes of the round's results, uint8.
        update: float32 [parameters]; None if the checkpoint has none.
    """

    base: NDArray[np.float32]
    results: NDArray[np.uint8]
    update: NDArray[np.float32] | None


def map_checkpoint(path: Path, checkpoint: Checkpoint) -> MappedCheckpoint:
    """Map the file to which `checkpoint` was written, without reading or checking it.

    Raises:
        StoreFailed: the file cannot be opened.
    """
    try:
        with path.open("rb") as file:
            (length,) = struct.unpack("<I", file.read(_PREFIX)[-4:])
            whole = np.memmap(file, np.uint8, "r").view(np.ndarray)
    except OSError as error:
        raise store_failed(path, error) from error
    base, update = checkpoint.base, checkpoint.update
    end = _PREFIX + length + base.nbytes
    begin = end + (0 if update is None else update.nbytes)
    results = whole[begin : begin + sum(result.nbytes for result in checkpoint.results)]
    values = whole[_PREFIX + length : begin].view("<f4")
    return MappedCheckpoint(values[: base.size], results, None if update is None else values[base.size :])


def read_checkpoint(path: Path, owner: Owner, parameters: int, number: int) -> tuple[Checkpoint, bytes | None, int]:
    """Read and check a checkpoint's file.

    Args:
        path: the file.
        owner: whom it must belong to.
        parameters: the size of the model.
        number: the round that the file's name gives.

    Returns:
        The checkpoint without its results, the trainer's state, and how many records the ledger had when it was
        written.

    Raises:
        Unusable: it is damaged, belongs to another owner, or is of another model.
    """
    try:
        with path.open("rb", buffering=0) as file:
            found = _read(_HashingReader(file), os.fstat(file.fileno()).st_size, owner, parameters)
    except OSError as error:
        raise Unusable(f"cannot be read: {error.strerror}") from error
    if found[0].round != number:
        raise Unusable(f"was renamed: it is the checkpoint of round {found[0].round}")
    return found


class _HashingReader:
    """Reads a file, and hashes what it reads."""

    def __init__(self, file: FileIO) -> None:
        self._file = file
        self.digest = hashlib.sha256()

    def fill(self, target: memoryview) -> None:
        """Read as many bytes as `target` has."""
        for piece in _slices(target):
            got = 0
            while got < len(piece):
                count = self._file.readinto(piece[got:])
                if not count:
                    raise Unusable("is cut short")
                got += count
            self.digest.update(piece)

    def read(self, size: int) -> bytes:
        """Read `size` bytes."""
        content = bytearray(size)
        self.fill(memoryview(content))
        return bytes(content)

    def skip(self, size: int) -> None:
        """Read and hash `size` bytes without keeping them."""
        piece = memoryview(bytearray(min(size, SLICE)))
        for begin in range(0, size, SLICE):
            self.fill(piece[: min(SLICE, size - begin)])

    def vector(self, size: int) -> NDArray[np.float32]:
        """Read `size` numbers."""
        vector = np.empty(size, "<f4")
        self.fill(vector.view(np.uint8).data)
        return vector.astype(np.float32, copy=False)


def _read(file: _HashingReader, size: int, owner: Owner, parameters: int) -> tuple[Checkpoint, bytes | None, int]:
    if file.read(len(CHECKPOINT_MAGIC)) != CHECKPOINT_MAGIC:
        raise Unusable("is not a checkpoint, or its first bytes are damaged")
    (length,) = struct.unpack("<I", file.read(4))
    if length > HEAD_BYTES:
        raise Unusable(f"is damaged: its head would have {length} bytes")
    try:
        head = json.loads(file.read(length))
        verify_format(head)
        values = int(head["parameters"])
        trainer_bytes = None if head["trainer"] is None else int(head["trainer"])
        results_bytes = int(head["results"])
        number, records, has_update = int(head["round"]), int(head["records"]), bool(head["update"])
        released, mixed = int(head["released"]), bool(head.get("mixed", True))
        found_owner = Owner.of(head)
    except INVALID_JSON_VALUE as error:
        raise Unusable("is damaged in its head") from error
    # Checked before memory is allocated: a damaged head may name any size.
    expected = _PREFIX + length + 4 * values * (1 + has_update) + results_bytes + (trainer_bytes or 0) + 32
    if expected != size or min(values, results_bytes, trainer_bytes or 0) < 0:
        raise Unusable(f"has {size} bytes instead of {expected}: it was cut short, or is damaged")
    base = file.vector(values)
    update = file.vector(values) if has_update else None
    # Results prove nothing without the signed statements about them, which are not stored.
    file.skip(results_bytes)
    trainer = None if trainer_bytes is None else file.read(trainer_bytes)
    found = file.digest.digest()
    if file.read(len(found)) != found:
        raise Unusable("is damaged: its SHA-256 does not match its content")
    owner.verify(found_owner)
    if values != parameters:
        raise Foreign(f"is of a model with {values} parameters, but this model has {parameters}")
    return Checkpoint(Round(number), base, update, released, mixed=mixed), trainer, records
