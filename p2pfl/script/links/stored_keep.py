"""Reads the states of `keep` from the checkpoints of a finished run, whose peer no longer answers."""

from contextlib import suppress
from pathlib import Path
from typing import Any

from p2pfl.node.disk.answered_rounds import NO_ROUND, last_answered
from p2pfl.node.disk.checkpoint_file import kept_named_by, read_checkpoint
from p2pfl.node.disk.kept_file import KeptFile
from p2pfl.node.disk.run_files import STATE_FOLDER
from p2pfl.node.disk.state_file import Unusable, checkpoint_paths
from p2pfl.node.disk.upload_log import read_owner


def stored_keep(run: Path) -> bytes:
    """Return the script's last `TrainAnswer.kept`; empty if the newest intact checkpoint has none, or an older one."""
    folder = run / STATE_FOLDER
    if (owner := read_owner(folder)) is None:
        return b""
    for number, path in checkpoint_paths(folder):
        with suppress(OSError, Unusable):
            _, trainer, _ = read_checkpoint(path, owner, None, number)
            state = _decoded(trainer) if trainer else {}
            if int(state.get("kept_round", NO_ROUND)) < last_answered(run):
                return b""
            if (digest := kept_named_by(path)) is not None:
                file = KeptFile(folder, digest)
                file.verify()
                return bytes(file.content())
            kept = state.get("loop", {}).get("kept")
            return b"" if kept is None else bytes(kept.numpy().data)
    return b""


def _decoded(trainer: bytes) -> dict[str, Any]:
    """Return a trainer's state, which has the entries of `ScriptSteps.state`."""
    from p2pfl.learning.tensors.tensor_codec import decode  # noqa: PLC0415 - imports torch

    return decode(trainer)
