"""The state folder of a peer: from the upload log and the checkpoints in it, a restarted peer resumes.

    state/ledger                every `Uploading`, `Stepped` and `Voted` record since the oldest checkpoint
    state/round-12.checkpoint   the model and the trainer as they were before round 12; the newest few are kept

Two guarantees hold. A record survives a crash of the machine once `Checkpoints.persist` has returned. And
`Checkpoints.open` never accepts damaged state: it finds everything, or says in one line which file is wrong.

If a crash cut the upload log's last record short, nobody knows which round it was for. The latest possible round then
counts as uploaded: that costs one round of participation, where a second upload in one round could reveal the member's
update.

Each checkpoint holds the number of upload log records at that time, and the upload log holds the round of the newest
checkpoint. So neither can be replaced by an older copy unnoticed. If both are replaced together, or the upload log is
cut exactly between two records that are younger than every checkpoint, this peer cannot notice it.

A checkpoint's file has this form:

    magic | length of the head (4 bytes) | head, JSON | base | update | results | trainer | SHA-256 of all before

`p2pfl.core.upload_log.Checkpoint` explains base, update and results. Vectors are float32 in little endian. Nothing is
unpickled, so a file from elsewhere cannot run code.
"""

import fcntl
import hashlib
import json
import os
import struct
import threading
from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass, replace
from io import FileIO
from pathlib import Path
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from p2pfl.core.errors import InvalidConfig, OutOfTurn
from p2pfl.core.ids import PeerId, Round
from p2pfl.core.upload_log import (
    SESSION_BYTES,
    Answered,
    Checkpoint,
    NewEntries,
    Record,
    Resume,
    Stepped,
    Uploading,
    resume,
)
from p2pfl.node.disk.state_file import (
    FORMAT,
    INVALID_JSON_VALUE,
    Foreign,
    Owner,
    Unusable,
    checkpoint_path,
    checkpoint_paths,
    recovery_advice,
    verify_format,
)
from p2pfl.node.disk.store import make_folder, replace_durably, store_failed
from p2pfl.node.disk.upload_log import UPLOAD_LOG_FILE, LogContents, LogRecord, UploadLog, read_upload_log

CHECKPOINT_MAGIC = b"p2pfl checkpoint\n"
HEAD_BYTES = 1 << 12
"""Largest size of a head. It holds a handful of numbers and names."""
SLICE = 1 << 20
"""Bytes that are hashed and written at a time: few enough to stay in the processor's cache between the two."""
_PREFIX = len(CHECKPOINT_MAGIC) + 4
"""Bytes before the head: the magic line, and the head's length."""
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
        records: how many records the upload log has had so far.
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
    base_at = _PREFIX + length
    results_at = base_at + base.nbytes + (0 if update is None else update.nbytes)
    results = whole[results_at : results_at + sum(result.nbytes for result in checkpoint.results)]
    values = whole[base_at:results_at].view("<f4")
    return MappedCheckpoint(values[: base.size], results, None if update is None else values[base.size :])


def read_checkpoint(path: Path, owner: Owner, parameters: int, number: int) -> tuple[Checkpoint, bytes | None, int]:
    """Read and check a checkpoint's file.

    Args:
        path: the file.
        owner: whom it must belong to.
        parameters: the size of the model.
        number: the round that the file's name gives.

    Returns:
        The checkpoint without its results, the trainer's state, and how many records the upload log had when it was
        written.

    Raises:
        Unusable: the file is damaged, belongs to another owner, or is of another model.
    """
    try:
        with path.open("rb", buffering=0) as file:
            size = os.fstat(file.fileno()).st_size
            checkpoint, trainer, records = _read(_HashingReader(file), size, owner, parameters)
    except OSError as error:
        raise Unusable(f"cannot be read: {error.strerror}") from error
    if checkpoint.round != number:
        raise Unusable(f"was renamed: it is the checkpoint of round {checkpoint.round}")
    return checkpoint, trainer, records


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
    """Read a file of `size` bytes; return what `read_checkpoint` does."""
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
        number = int(head["round"])
        records = int(head["records"])
        has_update = bool(head["update"])
        released = int(head["released"])
        mixed = bool(head.get("mixed", True))
        file_owner = Owner.of(head)
    except INVALID_JSON_VALUE as error:
        raise Unusable("is damaged in its head") from error
    # Checked before memory is allocated: a damaged head may name any size.
    vectors = 2 if has_update else 1
    expected = _PREFIX + length + 4 * values * vectors + results_bytes + (trainer_bytes or 0) + file.digest.digest_size
    if expected != size or min(values, results_bytes, trainer_bytes or 0) < 0:
        raise Unusable(f"has {size} bytes instead of {expected}: it was cut short, or is damaged")
    base = file.vector(values)
    update = file.vector(values) if has_update else None
    # Results prove nothing without the signed statements about them, which are not stored.
    file.skip(results_bytes)
    trainer = None if trainer_bytes is None else file.read(trainer_bytes)
    digest = file.digest.digest()
    if file.read(len(digest)) != digest:
        raise Unusable("is damaged: its SHA-256 does not match its content")
    owner.verify(file_owner)
    if values != parameters:
        raise Foreign(f"is of a model with {values} parameters, but this model has {parameters}")
    return Checkpoint(Round(number), base, update, released, mixed=mixed), trainer, records


KEEP = 3
"""Checkpoints to keep: the current one and two spares, in case it is damaged. A guess."""


class Opened(NamedTuple):
    """What `Checkpoints.open` found.

    Attributes:
        checkpoints: the open state folder.
        resume: the position to resume from; None if the peer never persisted anything.
        trainer: the trainer's state at the checkpoint; None if there is none.
        notes: problems that were worked around, one line each, for the trace.
    """

    checkpoints: "Checkpoints"
    resume: Resume | None
    trainer: bytes | None
    notes: list[str]


class Checkpoints:
    """The state folder of a running peer. Methods may be called from any thread.

    An upload log record does not wait while a checkpoint is written, except for the moment at its end when the upload
    log is pruned.
    """

    def __init__(self, lock: int, log: UploadLog, newest: "_Newest", parameters: int, keep: int) -> None:
        self._folder = log.path.parent
        self._lock = lock
        """The descriptor that locks the folder; -1 after `close`."""
        self._log = log
        self._rounds = newest.rounds
        """The rounds of the checkpoints in the folder, the oldest first."""
        self._damaged = newest.damaged
        """Unusable files, which are deleted once a new checkpoint is written."""
        self._parameters = parameters
        self._keep = keep
        self._writing = threading.Lock()

    @classmethod
    def open(
        cls,
        folder: Path,
        charter: bytes,
        peer: PeerId,
        initial: NDArray[np.float32],
        keep: int = KEEP,
        rho: float = 0.0,
        steps: int = 0,
    ) -> Opened:
        """Open a peer's state folder, or create it, and lock it for this process.

        Args:
            folder: the state folder.
            charter: the charter's hash.
            peer: this peer's id.
            initial: the model before round 0, float32 [parameters]. A peer that uploaded something before its first
                checkpoint resumes from it.
            keep: how many checkpoints to keep, at least 1.
            rho: the privacy cost of one upload, in zCDP; charged for a record that was cut short.
            steps: the number of noisy local steps per round, if gradients are noisy; charged likewise.

        Raises:
            InvalidConfig: another process uses the folder; or the upload log or every checkpoint is damaged, missing,
                or belongs to another peer or charter. Nothing is changed then.
            StoreFailed: the folder cannot be written.
        """
        if keep < 1:
            raise InvalidConfig(f"{folder}: {keep} checkpoints to keep; keep at least one")
        make_folder(folder)
        lock = _lock(folder)
        try:
            owner = Owner(charter.hex(), peer)
            contents = read_upload_log(folder, owner)
            newest = _find_checkpoint(folder, owner, initial.size, contents)
            notes = list(newest.notes)
            if contents.torn:
                contents = _with_lost_record(contents, newest.checkpoint, rho, steps)
                notes.append(
                    f"{folder / UPLOAD_LOG_FILE}: a crash cut its last record short; "
                    f"round {contents.records[-1].round} counts as uploaded, because it may have been"
                )
            resumed = None
            if newest.checkpoint is not None or contents.records:
                resumed = resume(newest.checkpoint or Checkpoint(Round(0), initial, None), contents.records)
                # The newest checkpoint may be lost, but the rounds before it are over all the same.
                resumed = replace(resumed, above=max(resumed.above, contents.newest - 1))
            # Left by crashes during a write. One more than `keep` stays: the log may not refer to the newest yet.
            surplus = [checkpoint_path(folder, number) for number in newest.rounds[: -keep - 1]]
            for left in [*folder.glob(".*.tmp"), *surplus]:
                with suppress(OSError):
                    left.unlink()
            log = UploadLog(folder / UPLOAD_LOG_FILE, owner, contents)
            return Opened(cls(lock, log, newest, initial.size, keep), resumed, newest.trainer, notes)
        except BaseException:
            os.close(lock)
            raise

    @property
    def rho(self) -> float:
        """The privacy cost of all uploads since the charter came into force, in zCDP."""
        return self._log.contents.rho

    @property
    def steps(self) -> int:
        """The number of all noisy local steps since the charter came into force."""
        return self._log.contents.steps

    @property
    def records(self) -> tuple[LogRecord, ...]:
        """The records in the upload log: all since the oldest checkpoint, and in any case the last one of each kind."""
        return self._log.contents.records

    def persist(self, record: Record, trainer: bytes | None = None) -> MappedCheckpoint | None:
        """Write a record or a checkpoint durably: it survives a crash once this returns.

        Blocks until the disk has it, so call it in a worker thread.

        Args:
            record: what to write. Its vectors are not copied, so do not change them until this returns.
            trainer: for a checkpoint, the state of the trainer that belongs to it.

        Returns:
            For a checkpoint, its vectors as a read-only mapping of the file; else None.

        Raises:
            StoreFailed: the file cannot be written; earlier records and checkpoints are intact. After a failure the
                upload log refuses all further records.
            OutOfTurn: the record contradicts an earlier one (a second upload in a round, a different vote, an older
                checkpoint), the checkpoint has the wrong size, or the upload log is full. Nothing is written then.
        """
        if isinstance(record, Checkpoint):
            with self._writing:
                return self._write_checkpoint(record, trainer)
        if isinstance(record, Answered | NewEntries):
            raise OutOfTurn("a training has no such record")
        self._log.append(record)
        return None

    def _write_checkpoint(self, checkpoint: Checkpoint, trainer: bytes | None) -> MappedCheckpoint:
        if self._rounds and checkpoint.round < self._rounds[-1]:
            raise OutOfTurn(f"a checkpoint of round {checkpoint.round} after one of round {self._rounds[-1]}")
        for vector in (checkpoint.base, checkpoint.update):
            if vector is not None and vector.shape != (self._parameters,):
                raise OutOfTurn(f"a checkpoint of shape {list(vector.shape)} for a model of [{self._parameters}]")
        path = checkpoint_path(self._folder, checkpoint.round)
        log = self._log
        replace_durably(path, encode_checkpoint(log.owner, checkpoint, trainer, log.contents.total))
        rounds = sorted({*self._rounds, checkpoint.round})
        self._rounds = rounds[-self._keep :]
        log.prune(self._rounds[0], checkpoint.round)
        # Old files are deleted last, when the new checkpoint is durable and the upload log refers to it.
        damaged = [old for old in self._damaged if old != path]
        for old in [*damaged, *(checkpoint_path(self._folder, number) for number in rounds[: -self._keep])]:
            try:
                old.unlink(missing_ok=True)
            except OSError as error:
                raise store_failed(old, error) from error
        self._damaged = []
        return map_checkpoint(path, checkpoint)

    def close(self) -> None:
        """Close the files and unlock the folder. May be called again."""
        self._log.close()
        if self._lock >= 0:
            os.close(self._lock)
            self._lock = -1


def verify_state(folder: Path, charter: bytes, peer: PeerId, parameters: int) -> None:
    """Check that a peer can go on from its state folder, and change nothing; see `Checkpoints.open`.

    Raises:
        InvalidConfig: the upload log or every checkpoint is damaged, missing, or of another peer or charter.
    """
    owner = Owner(charter.hex(), peer)
    _find_checkpoint(folder, owner, parameters, read_upload_log(folder, owner))


def _lock(folder: Path) -> int:
    """Lock a folder for this process, until the returned descriptor is closed or the process ends."""
    descriptor = os.open(folder, os.O_RDONLY)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError as error:
        os.close(descriptor)
        raise InvalidConfig(f"{folder}: another process uses this peer's state; stop it first") from error
    return descriptor


@dataclass(frozen=True, slots=True)
class _Newest:
    """The newest intact checkpoint, and what else is in the folder.

    Attributes:
        checkpoint: None if the folder has none.
        trainer: the trainer's state in it.
        rounds: of this checkpoint and all older ones, in order.
        damaged: newer files that cannot be used, to be deleted.
        notes: what was wrong with them, one line each.
    """

    checkpoint: Checkpoint | None
    trainer: bytes | None
    rounds: list[int]
    damaged: list[Path]
    notes: list[str]


def _find_checkpoint(folder: Path, owner: Owner, parameters: int, contents: LogContents) -> _Newest:
    """Find the newest intact checkpoint.

    Raises:
        InvalidConfig: there are checkpoints, or there should be, and none can be used; or the upload log is older than
            the checkpoint.
    """
    paths = checkpoint_paths(folder)
    faults, damaged = [], []
    for position, (number, path) in enumerate(paths):
        try:
            checkpoint, trainer, records = read_checkpoint(path, owner, parameters, number)
        except Unusable as error:
            faults.append(f"{path}: {error}")
            if not isinstance(error, Foreign):  # another peer's file is not ours to delete
                damaged.append(path)
            continue
        if records > contents.total:
            raise InvalidConfig(
                f"{folder / UPLOAD_LOG_FILE}: has had {contents.total} records, but {records} when {path.name} was "
                f"written: it was cut short, or replaced by an older copy; {recovery_advice(folder)}"
            )
        if number < contents.newest and not faults:
            faults.append(f"{folder}: the checkpoint of round {contents.newest} is missing")
        rounds = sorted(number for number, _ in paths[position:])
        return _Newest(checkpoint, trainer, rounds, damaged, [f"{fault}; using {path.name}" for fault in faults])
    had_checkpoint = contents.newest >= 0
    if had_checkpoint and not paths:
        faults.append(f"{folder}: the checkpoint of round {contents.newest} is missing")
    if faults:
        raise InvalidConfig(f"{', and '.join(faults[:KEEP])}: no checkpoint can be used; {recovery_advice(folder)}")
    return _Newest(None, None, [], [], [])


def _with_lost_record(contents: LogContents, checkpoint: Checkpoint | None, rho: float, steps: int) -> LogContents:
    """Return the contents of a torn log, plus an upload in the latest round that the lost record can have been for.

    If gradients are noisy, plus a round's local steps: the lost record may have been for either.
    """
    uploads = [record.round + 1 for record in contents.records if isinstance(record, Uploading)]
    latest = Round(max([0 if checkpoint is None else checkpoint.round, contents.newest, *uploads]))
    lost = [Stepped(latest, steps)] if steps else []
    upload = Uploading(latest, bytes(SESSION_BYTES), rho)
    return replace(contents, records=(*contents.records, *lost, upload), torn=False)
