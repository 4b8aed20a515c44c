"""The state folder of a peer: from the upload log and the checkpoints in it, a restarted peer resumes.

    state/ledger                every record, such as `Uploading` or `Voted`, since the oldest checkpoint
    state/round-12.checkpoint   the model and the trainer as they were before round 12; the newest two are kept
    state/<hash>.keep           a script's `keep` or a round's start, which a checkpoint names; see `kept_file.py`

Two guarantees hold. A record survives a crash of the machine once `Checkpoints.persist` has returned. And
`Checkpoints.open` never accepts damaged state: it finds everything, or says in one line which file is wrong.

Nobody knows which round a torn record was for. The latest possible round then counts as uploaded: that costs one round
of participation, where a second upload in one round could reveal the member's update.

Each checkpoint holds the number of upload log records at that time, and the upload log holds the round of the newest
checkpoint. So neither can be replaced by an older copy unnoticed. If both are replaced together, or the upload log is
cut exactly between two records that are younger than every checkpoint, this peer cannot notice it.
"""

import os
import threading
from concurrent.futures import Future
from contextlib import ExitStack, suppress
from dataclasses import dataclass, replace
from functools import partial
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
from p2pfl.node.disk.background import in_background
from p2pfl.node.disk.checkpoint_file import (
    MappedCheckpoint,
    StoredStart,
    TrainerState,
    encode_checkpoint,
    files_named_by,
    kept_named_by,
    map_checkpoint,
    read_checkpoint,
    slices_of,
)
from p2pfl.node.disk.kept_file import PIECE_BYTES, SUFFIX, KeptFile
from p2pfl.node.disk.locks import try_lock
from p2pfl.node.disk.state_file import Foreign, Owner, Unusable, checkpoint_path, checkpoint_paths, recovery_advice
from p2pfl.node.disk.store import make_folder, remove_file, replace_durably, store_failed
from p2pfl.node.disk.upload_log import (
    NO_CHECKPOINT,
    UPLOAD_LOG_FILE,
    LogContents,
    LogRecord,
    UploadLog,
    read_upload_log,
)
from p2pfl.node.memory import LARGE, mapped_bytes

NAMED_FAULTS = 3
"""The most faults that an error names: one for each checkpoint that a crash can leave."""

KEEP = 2
"""Checkpoints to keep: the current one and a spare, in case it is damaged."""


class Opened(NamedTuple):
    """What `Checkpoints.open` found.

    Attributes:
        checkpoints: the open state folder.
        resume: the position to resume from; None if the peer never persisted anything.
        trainer: the trainer's state at the checkpoint; None if there is none.
        notes: problems that were worked around, one line each, for the trace.
    """

    checkpoints: Checkpoints
    resume: Resume | None
    trainer: bytes | None
    notes: list[str]


class Checkpoints:
    """The state folder of a running peer. Methods may be called from any thread.

    An upload log record does not wait while a checkpoint is written, except for the moment at its end when the upload
    log is pruned.
    """

    def __init__(self, lock: int, log: UploadLog, newest: _Newest, parameters: int, keep: int) -> None:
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
        self._ahead: tuple[NDArray[np.float32], Future[KeptFile]] | None = None
        """The last vector of `store_ahead`. While it is held, no other can have its address."""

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
            resumed = _resume_point(newest.checkpoint, contents, initial)
            _remove_leftovers(folder, newest.rounds, keep)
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

    def store_ahead(self, start: NDArray[np.float32]) -> None:
        """Begin to write a vector, float32 [n], that never changes, and that a later trainer's state has as a part.

        That state's checkpoint then only names the file, and raises any error of this write.
        """
        if start.nbytes >= LARGE:
            pieces = slices_of(start.data.cast("B"), PIECE_BYTES)
            self._ahead = start, in_background(lambda: KeptFile.receive(self._folder, pieces).synced())

    def persist(
        self, record: Record, trainer: TrainerState = None, kept: KeptFile | None = None
    ) -> MappedCheckpoint | None:
        """Write a record or a checkpoint durably: it survives a crash once this returns.

        Blocks until the disk has it, so call it in a worker thread.

        Args:
            record: what to write. Its vectors are not copied, so do not change them until this returns.
            trainer: for a checkpoint, the state of the trainer that belongs to it.
            kept: the file that this state refers to.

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
                return self._write_checkpoint(record, trainer, kept)
        if isinstance(record, Answered | NewEntries):
            raise OutOfTurn("a training has no such record")
        self._log.append(record)
        return None

    def _write_checkpoint(
        self, checkpoint: Checkpoint, trainer: TrainerState, kept: KeptFile | None
    ) -> MappedCheckpoint:
        if self._rounds and checkpoint.round < self._rounds[-1]:
            raise OutOfTurn(f"a checkpoint of round {checkpoint.round} after one of round {self._rounds[-1]}")
        for vector in (checkpoint.base, checkpoint.update):
            if vector is not None and vector.shape != (self._parameters,):
                raise OutOfTurn(f"a checkpoint of shape {list(vector.shape)} for a model of [{self._parameters}]")
        path = checkpoint_path(self._folder, checkpoint.round)
        log = self._log
        # No restart needs the results. They only leave the memory, and so need no hash and no wait for the disk.
        are_large = sum(result.nbytes for result in checkpoint.results) >= LARGE
        results = in_background(partial(mapped_bytes, checkpoint.results, self._folder)) if are_large else None
        trainer, start = self._without_start(trainer)
        if kept is not None:
            kept.make_durable()
        digest = None if kept is None else kept.digest
        replace_durably(path, encode_checkpoint(log.owner, checkpoint, trainer, log.contents.total, digest, start))
        rounds = sorted({*self._rounds, checkpoint.round})
        self._rounds = rounds[-self._keep :]
        log.prune(oldest=self._rounds[0], newest=checkpoint.round)
        # Old files are deleted last, when the new checkpoint is durable and the upload log refers to it.
        damaged = [old for old in self._damaged if old != path]
        surplus = [checkpoint_path(self._folder, number) for number in rounds[: -self._keep]]
        for old in [*damaged, *surplus]:
            try:
                remove_file(old)
            except OSError as error:
                raise store_failed(old, error) from error
        self._damaged = []
        _remove_unnamed_states(self._folder)
        mapped = map_checkpoint(path, checkpoint)
        return mapped if results is None else mapped._replace(results=np.asarray(results.result()))

    def _without_start(self, trainer: TrainerState) -> tuple[TrainerState, StoredStart | None]:
        """Take the vector of `store_ahead` out of a state that has it, and make its file durable."""
        ahead = self._ahead
        if ahead is None or not isinstance(trainer, list):
            return trainer, None
        vector, writing = ahead
        offset = 0
        for place, part in enumerate(trainer):
            own = np.frombuffer(part, np.uint8)
            if own.nbytes == vector.nbytes and own.ctypes.data == vector.ctypes.data:
                file = writing.result()
                file.make_durable()
                return [*trainer[:place], *trainer[place + 1 :]], StoredStart(file.digest, offset)
            offset += own.nbytes
        return trainer, None

    def close(self) -> None:
        """Close the files and unlock the folder. May be called again."""
        self._ahead = None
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
    with ExitStack() as on_failure:
        on_failure.callback(os.close, descriptor)
        if not try_lock(descriptor, folder):
            raise InvalidConfig(f"{folder}: another process uses this peer's state; stop it first")
        on_failure.pop_all()
    return descriptor


def _remove_leftovers(folder: Path, rounds: list[int], keep: int) -> None:
    """Delete what crashes during a write have left: temporary files, and surplus checkpoints among `rounds`."""
    staying = keep + 1  # one more, because the upload log may not refer to the newest yet
    surplus = [checkpoint_path(folder, number) for number in rounds[:-staying]]
    for path in [*folder.glob(".*.tmp"), *surplus]:
        with suppress(OSError):
            path.unlink()
    _remove_unnamed_states(folder)


def _remove_unnamed_states(folder: Path) -> None:
    """Delete each `KeptFile` that no checkpoint names; none if a checkpoint cannot be read."""
    with suppress(OSError):
        for file in list(folder.glob(f"*{SUFFIX}")):
            if all(file.stem not in files_named_by(path) for _, path in checkpoint_paths(folder)):
                remove_file(file)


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
    """Find the newest intact checkpoint. Ordinarily that is the first one tried; else the notes say why not.

    Raises:
        InvalidConfig: there are checkpoints, or there should be, and none can be used; or the upload log is older than
            the checkpoint.
    """
    paths = checkpoint_paths(folder)  # the newest first
    faults: list[str] = []
    damaged: list[Path] = []
    for position, (round, path) in enumerate(paths):
        try:
            checkpoint, trainer, records_then = read_checkpoint(path, owner, parameters, round)
            if (kept := kept_named_by(path)) is not None:
                KeptFile(folder, kept).verify()
        except Unusable as error:
            faults.append(f"{path}: {error}")
            if not isinstance(error, Foreign):  # another peer's file is not ours to delete
                damaged.append(path)
            continue
        if records_then > contents.total:
            raise InvalidConfig(
                f"{folder / UPLOAD_LOG_FILE}: has had {contents.total} records, but {records_then} when {path.name} "
                f"was written: it was cut short, or replaced by an older copy; {recovery_advice(folder)}"
            )
        log_names_newer_one = contents.newest_checkpoint > round
        if log_names_newer_one and not faults:  # No newer file was even there to be tried.
            faults.append(f"{folder}: the checkpoint of round {contents.newest_checkpoint} is missing")
        rounds = sorted(each for each, _ in paths[position:])
        return _Newest(checkpoint, trainer, rounds, damaged, [f"{fault}; using {path.name}" for fault in faults])
    had_checkpoint = contents.newest_checkpoint > NO_CHECKPOINT
    if had_checkpoint and not paths:
        faults.append(f"{folder}: the checkpoint of round {contents.newest_checkpoint} is missing")
    if faults:
        raise InvalidConfig(
            f"{', and '.join(faults[:NAMED_FAULTS])}: no checkpoint can be used; {recovery_advice(folder)}"
        )
    return _Newest(checkpoint=None, trainer=None, rounds=[], damaged=[], notes=[])  # it has never written one


def _with_lost_record(contents: LogContents, checkpoint: Checkpoint | None, rho: float, steps: int) -> LogContents:
    """Return the contents of a torn log, with the worst case in place of the record that was lost.

    That record may have been an upload, so one is added for the latest round that the peer can have reached. It may
    also have recorded local steps with noise, which spend privacy too, so those are added as well.

    Args:
        contents: the intact records.
        checkpoint: the newest intact checkpoint, if any.
        rho: the privacy cost of one upload.
        steps: the noisy local steps of one round; 0 if gradients have no noise.
    """
    rounds_after_uploads = [record.round + 1 for record in contents.records if isinstance(record, Uploading)]
    checkpoint_round = 0 if checkpoint is None else checkpoint.round
    latest = Round(max([checkpoint_round, contents.newest_checkpoint, *rounds_after_uploads]))
    lost_steps = [Stepped(latest, steps)] if steps else []
    upload = Uploading(latest, bytes(SESSION_BYTES), rho)
    return replace(contents, records=(*contents.records, *lost_steps, upload), torn=False)


def _resume_point(checkpoint: Checkpoint | None, contents: LogContents, initial: NDArray[np.float32]) -> Resume | None:
    """Return where a peer goes on; None if it never persisted anything."""
    if checkpoint is None and not contents.records:
        return None
    resumed = resume(checkpoint or Checkpoint(Round(0), initial, None), contents.records)
    # The peer takes part only in rounds after `above`. The rounds before its newest checkpoint are over, even if that
    # checkpoint is lost.
    return replace(resumed, above=max(resumed.above, contents.newest_checkpoint - 1))
