"""Finds out from a peer's state folder where it goes on after a restart. `Checkpoints.open` calls these functions.

A *checkpoint* has the model as it was before some round. The *upload log* records in which rounds the peer has sent its
update, because a second upload in one round could reveal it. The log is *torn* if a crash cut its last record short.
Each checkpoint has the number of the log's records, and the log has the round of the newest checkpoint, so that neither
can be replaced by an older copy unnoticed.
"""

from dataclasses import dataclass, replace
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.ids import Round
from p2pfl.core.upload_log import SESSION_BYTES, Checkpoint, Resume, Stepped, Uploading, resume
from p2pfl.node.disk.checkpoint_file import read_checkpoint
from p2pfl.node.disk.state_file import Foreign, Owner, Unusable, checkpoint_paths, recovery_advice
from p2pfl.node.disk.upload_log import UPLOAD_LOG_FILE
from p2pfl.node.disk.upload_log_format import NO_CHECKPOINT, LogContents

NAMED_FAULTS = 3
"""The most faults that an error names: one for each checkpoint that a peer usually keeps."""


@dataclass(frozen=True, slots=True)
class Newest:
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


def find_checkpoint(folder: Path, owner: Owner, parameters: int, contents: LogContents) -> Newest:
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
        return Newest(checkpoint, trainer, rounds, damaged, [f"{fault}; using {path.name}" for fault in faults])
    had_checkpoint = contents.newest_checkpoint > NO_CHECKPOINT
    if had_checkpoint and not paths:
        faults.append(f"{folder}: the checkpoint of round {contents.newest_checkpoint} is missing")
    if faults:
        raise InvalidConfig(
            f"{', and '.join(faults[:NAMED_FAULTS])}: no checkpoint can be used; {recovery_advice(folder)}"
        )
    return Newest(checkpoint=None, trainer=None, rounds=[], damaged=[], notes=[])  # it has never written one


def with_lost_record(contents: LogContents, checkpoint: Checkpoint | None, rho: float, steps: int) -> LogContents:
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


def resume_point(checkpoint: Checkpoint | None, contents: LogContents, initial: NDArray[np.float32]) -> Resume | None:
    """Return where a peer goes on; None if it never persisted anything."""
    if checkpoint is None and not contents.records:
        return None
    resumed = resume(checkpoint or Checkpoint(Round(0), initial, None), contents.records)
    # The peer takes part only in rounds after `above`. The rounds before its newest checkpoint are over, even if that
    # checkpoint is lost.
    return replace(resumed, above=max(resumed.above, contents.newest_checkpoint - 1))
