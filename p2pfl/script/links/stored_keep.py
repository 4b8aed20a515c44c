"""Reads the states of `keep` from the checkpoints of a finished run, whose peer no longer answers."""

from contextlib import suppress
from pathlib import Path

from p2pfl.node.disk.checkpoint_file import kept_named_by, read_checkpoint
from p2pfl.node.disk.kept_file import KeptFile
from p2pfl.node.disk.run_files import STATE_FOLDER
from p2pfl.node.disk.state_file import Unusable, checkpoint_paths
from p2pfl.node.disk.upload_log import read_owner


def stored_keep(run: Path) -> bytes:
    """Return the `TrainAnswer.kept` in the newest intact checkpoint; empty if there is none."""
    folder = run / STATE_FOLDER
    if (owner := read_owner(folder)) is None:
        return b""
    for number, path in checkpoint_paths(folder):
        with suppress(OSError, Unusable):
            if (digest := kept_named_by(path)) is not None:
                file = KeptFile(folder, digest)
                file.verify()
                return bytes(file.content())
            _, trainer, _ = read_checkpoint(path, owner, None, number)
            return _kept_in(trainer) if trainer else b""
    return b""


def _kept_in(trainer: bytes) -> bytes:
    """Return what `ScriptSteps.state` has put into a trainer's state."""
    from p2pfl.learning.tensors.tensor_codec import decode  # noqa: PLC0415 - imports torch

    kept = decode(trainer).get("loop", {}).get("kept")
    return b"" if kept is None else bytes(kept.numpy().data)
