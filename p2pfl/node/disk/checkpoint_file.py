"""The format of a checkpoint's file, which holds a peer's model before a round.

    magic | length of the head (4 bytes) | head, JSON | base | update | trainer | join | ranges | BLAKE3 of all before

`p2pfl.core.upload_log.Checkpoint` describes the parts. Vectors are float32 in little endian. Nothing is unpickled,
so a file from elsewhere cannot run code. Format 2 has the round's results after the update, and ends with SHA-256.
Format 4 is format 3 with the hash of a `KeptFile` in its head, which earlier releases would overlook.
In format 5, the head may also name a `KeptFile` with bytes that are left out of the trainer's state, and their place.
"""

import hashlib
import json
import os
import struct
from collections.abc import Iterator, Sequence
from contextlib import suppress
from io import FileIO
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
from blake3 import blake3
from numpy.typing import NDArray

from p2pfl.core.ids import Round
from p2pfl.core.moved import Moved
from p2pfl.core.upload_log import (
    Checkpoint,
)
from p2pfl.node.disk.kept_file import KeptFile, new_hash
from p2pfl.node.disk.state_file import (
    INVALID_JSON_VALUE,
    Foreign,
    Owner,
    Unusable,
    verify_format,
)
from p2pfl.node.disk.store import store_failed

FORMAT = 3
FORMAT_WITH_KEPT = 4
FORMAT_WITH_START = 5
CHECKPOINT_MAGIC = b"p2pfl checkpoint\n"
HEAD_BYTES = 1 << 12
"""Largest size of a head. It holds a handful of numbers and names."""
SLICE = 1 << 20
"""Bytes that are hashed and written at a time: few enough to stay in the processor's cache between the two."""
_PREFIX_BYTES = len(CHECKPOINT_MAGIC) + 4
"""Bytes before the head: the magic line, and the head's length."""
_ALIGNMENT = 64
"""Offset of the vectors is a multiple of this: the size of a cache line, and enough for any vector instruction."""

TrainerState = bytes | list[bytes | memoryview] | None
"""A trainer's bytes, if it has any. In parts, they spare a copy of an algorithm's vectors."""


class StoredStart(NamedTuple):
    """The `KeptFile` with this hash has the bytes that belong at `offset` in a trainer's state."""

    digest: str
    offset: int


# Writing


def encode_checkpoint(
    owner: Owner,
    checkpoint: Checkpoint,
    trainer: TrainerState,
    records: int,
    kept: str | None = None,
    start: StoredStart | None = None,
) -> Iterator[bytes | memoryview]:
    """Yield the content of a checkpoint's file piece by piece, without copying the vectors.

    Args:
        owner: whom it belongs to.
        checkpoint: what to write.
        trainer: the trainer's state, if there is any.
        records: how many records the upload log has had so far.
        kept: the hash of the `KeptFile` that belongs to the trainer's state.
        start: what is left out of `trainer`.
    """
    return _with_hash(list(_parts(owner, checkpoint, trainer, records, kept, start)))


def _parts(
    owner: Owner,
    checkpoint: Checkpoint,
    trainer: TrainerState,
    records: int,
    kept: str | None,
    start: StoredStart | None,
) -> Iterator[bytes | memoryview]:
    state = trainer if isinstance(trainer, list) else [trainer or b""]
    head = {
        "format": FORMAT,
        "charter": owner.charter,
        "peer": owner.peer,
        "round": checkpoint.round,
        "records": records,
        "parameters": checkpoint.base.size,
        "update": checkpoint.update is not None,
        "released": checkpoint.released,
        "mixed": checkpoint.mixed,
        "trainer": None if trainer is None else sum(memoryview(part).nbytes for part in state),
    }
    join = [piece if isinstance(piece, bytes) else piece.data.cast("B") for piece in checkpoint.join]
    if join:
        head["join"] = sum(map(len, join))
    if checkpoint.ranges:
        head["ranges"] = len(checkpoint.ranges)
    if checkpoint.update is not None and checkpoint.moved < Moved.PARAMETERS:
        head["moved"] = checkpoint.moved
    if kept is not None:
        head |= {"format": FORMAT_WITH_KEPT, "kept": kept}
    if start is not None:
        head |= {"format": FORMAT_WITH_START, "start": start}
    encoded = json.dumps(head).encode()
    # Padding aligns the vectors, so that a mapped file can be used as an array.
    encoded += b" " * (-(_PREFIX_BYTES + len(encoded)) % _ALIGNMENT)
    yield CHECKPOINT_MAGIC
    yield struct.pack("<I", len(encoded))
    yield encoded
    yield _bytes_of(checkpoint.base)
    if checkpoint.update is not None:
        yield _bytes_of(checkpoint.update)
    yield from state
    yield from join
    yield checkpoint.ranges


def _bytes_of(vector: NDArray[np.float32]) -> memoryview:
    """Return the bytes of a vector, float32 [n]; a copy only if it is not contiguous or the machine is big-endian."""
    return np.ascontiguousarray(vector, "<f4").view(np.uint8).data


def slices_of(content: bytes | memoryview, size: int = SLICE) -> Iterator[memoryview]:
    """Yield the bytes in pieces of this size."""
    view = memoryview(content)
    return (view[start : start + size] for start in range(0, len(view), size))


def _with_hash(parts: Sequence[bytes | memoryview]) -> Iterator[bytes | memoryview]:
    """Yield the parts in slices, and then the hash of all of them."""
    digest = new_hash() if sum(map(len, parts)) > SLICE else blake3()
    for part in parts:
        for piece in slices_of(part):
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
        results: the bytes of the round's results, uint8; None if they stay where they are.
        update: float32 [parameters]; None if the checkpoint has none.
    """

    base: NDArray[np.float32]
    results: NDArray[np.uint8] | None
    update: NDArray[np.float32] | None


def map_checkpoint(path: Path, checkpoint: Checkpoint) -> MappedCheckpoint:
    """Map the file to which `checkpoint` was written, without reading or checking it.

    Raises:
        StoreFailed: the file cannot be opened.
    """
    try:
        with path.open("rb") as file:
            (head_length,) = struct.unpack("<I", file.read(_PREFIX_BYTES)[-4:])
            whole = np.memmap(file, np.uint8, "r").view(np.ndarray)
    except OSError as error:
        raise store_failed(path, error) from error
    # The offsets of the parts, in bytes.
    base_at = _PREFIX_BYTES + head_length
    update_at = base_at + checkpoint.base.nbytes

    base = whole[base_at:update_at].view("<f4")
    update = None if checkpoint.update is None else whole[update_at : update_at + base.nbytes].view("<f4")
    return MappedCheckpoint(base, None, update)


def read_checkpoint(
    path: Path, owner: Owner, parameters: int | None, number: int
) -> tuple[Checkpoint, bytes | None, int]:
    """Read and check a checkpoint's file.

    Args:
        path: the file.
        owner: whom it must belong to.
        parameters: the size of the model; None for any.
        number: the round that the file's name gives.

    Returns:
        The checkpoint without its results, the trainer's state, and how many records the upload log had when it was
        written.

    Raises:
        Unusable: the file or its `StoredStart` is damaged, or it belongs to another owner, or is of another model.
    """
    try:
        with path.open("rb", buffering=0) as file:
            size = os.fstat(file.fileno()).st_size
            checkpoint, trainer, head = _read(_HashingReader(file), size, owner, parameters)
    except OSError as error:
        raise Unusable(f"cannot be read: {error.strerror}") from error
    if checkpoint.round != number:
        raise Unusable(f"was renamed: it is the checkpoint of round {checkpoint.round}")
    if head.start is not None:
        trainer = _with_start(trainer or b"", head.start, path.parent)
    return checkpoint, trainer, head.records


def _with_start(trainer: bytes, start: StoredStart, folder: Path) -> bytes:
    file = KeptFile(folder, start.digest)
    file.verify()
    rest = memoryview(trainer)
    return b"".join((rest[: start.offset], file.content(), rest[start.offset :]))


def kept_named_by(path: Path) -> str | None:
    """Return the hash of the `KeptFile` with a checkpoint's `keep`; None if it has none, or its head is damaged.

    Raises:
        OSError: the file cannot be read.
    """
    with suppress(*INVALID_JSON_VALUE):
        return bytes.fromhex(_unchecked_head(path)["kept"]).hex()
    return None


def files_named_by(path: Path) -> set[str | None]:
    """Return the hashes of all of a checkpoint's `KeptFile`s. Raises as `kept_named_by` does."""
    named = {kept_named_by(path)}
    with suppress(*INVALID_JSON_VALUE):
        named.add(str(_unchecked_head(path)["start"][0]))
    return named


def _unchecked_head(path: Path) -> Any:
    with path.open("rb") as file:
        length = int.from_bytes(file.read(_PREFIX_BYTES)[-4:], "little")
        return json.loads(file.read(min(length, HEAD_BYTES)))


class _HashingReader:
    """Reads a file, and hashes what it reads."""

    def __init__(self, file: FileIO) -> None:
        self._file = file
        self.digest: blake3 | hashlib._Hash = blake3()

    def fill(self, target: memoryview) -> None:
        """Read as many bytes as `target` has."""
        for piece in slices_of(target):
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


class _Head(NamedTuple):
    """What the head of a file says. `trainer_bytes` is None if the file has no trainer's state."""

    format: int
    parameters: int
    trainer_bytes: int | None
    results_bytes: int
    join_bytes: int
    ranges_bytes: int
    round: int
    records: int
    has_update: bool
    released: int
    mixed: bool
    moved: Moved
    owner: Owner
    start: StoredStart | None

    @property
    def body_bytes(self) -> int:
        """The size of all that lies between the head and the hash."""
        vectors = 2 if self.has_update else 1
        return (
            4 * self.parameters * vectors
            + self.results_bytes
            + (self.trainer_bytes or 0)
            + self.join_bytes
            + self.ranges_bytes
        )


def _parse_head(encoded: bytes) -> _Head:
    try:
        head = json.loads(encoded)
        verify_format(head, FORMAT_WITH_START)
        return _Head(
            format=head["format"],
            parameters=int(head["parameters"]),
            trainer_bytes=None if head["trainer"] is None else int(head["trainer"]),
            results_bytes=int(head.get("results", 0)),
            join_bytes=int(head.get("join", 0)),
            ranges_bytes=int(head.get("ranges", 0)),
            round=int(head["round"]),
            records=int(head["records"]),
            has_update=bool(head["update"]),
            released=int(head["released"]),
            mixed=bool(head.get("mixed", True)),
            moved=Moved(head.get("moved", Moved.PARAMETERS)),
            owner=Owner.of(head),
            start=_start_of(*head["start"]) if "start" in head else None,
        )
    except INVALID_JSON_VALUE as error:
        raise Unusable("is damaged in its head") from error


def _start_of(digest: str, offset: int) -> StoredStart:
    return StoredStart(bytes.fromhex(digest).hex(), int(offset))


def _read(
    file: _HashingReader, size: int, owner: Owner, parameters: int | None
) -> tuple[Checkpoint, bytes | None, _Head]:
    """Read a file of `size` bytes. The trainer's state lacks any `StoredStart`."""
    if file.read(len(CHECKPOINT_MAGIC)) != CHECKPOINT_MAGIC:
        raise Unusable("is not a checkpoint, or its first bytes are damaged")
    (length,) = struct.unpack("<I", file.read(4))
    if length > HEAD_BYTES:
        raise Unusable(f"is damaged: its head would have {length} bytes")
    encoded = file.read(length)
    head = _parse_head(encoded)
    if head.format == 2:
        file.digest = hashlib.sha256(CHECKPOINT_MAGIC + struct.pack("<I", length) + encoded)
    # Checked before memory is allocated: a damaged head may name any size.
    expected = _PREFIX_BYTES + length + head.body_bytes + file.digest.digest_size
    has_negative_size = (
        min(head.parameters, head.results_bytes, head.join_bytes, head.ranges_bytes, head.trainer_bytes or 0) < 0
    )
    if expected != size or has_negative_size:
        raise Unusable(f"has {size} bytes instead of {expected}: it was cut short, or is damaged")
    base = file.vector(head.parameters)
    update = file.vector(head.parameters) if head.has_update else None
    # Results prove nothing without the signed statements about them, which are not stored.
    file.skip(head.results_bytes)
    trainer = None if head.trainer_bytes is None else file.read(head.trainer_bytes)
    join = (file.read(head.join_bytes),) if head.join_bytes else ()
    ranges = file.read(head.ranges_bytes)
    digest = file.digest.digest()
    if file.read(len(digest)) != digest:
        raise Unusable("is damaged: its hash does not match its content")
    owner.verify(head.owner)
    if parameters not in (None, head.parameters):
        raise Foreign(f"is of a model with {head.parameters} parameters, but this model has {parameters}")
    checkpoint = Checkpoint(
        Round(head.round), base, update, head.released, mixed=head.mixed, join=join, ranges=ranges, moved=head.moved
    )
    return checkpoint, trainer, head
