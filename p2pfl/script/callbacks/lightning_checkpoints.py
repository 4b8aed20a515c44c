"""Lets Lightning's `ModelCheckpoint` go on after a restart with the files that it has written before."""

import os
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any


class KeptCheckpoint:
    """Stands for a `ModelCheckpoint` among the stored states."""

    def __init__(self, checkpoint: Any, trainer: Any) -> None:
        self._checkpoint = checkpoint
        self._trainer = trainer

    def state_dict(self) -> dict[str, Any]:
        return dict(self._checkpoint.state_dict())

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Load the state without the files that are gone, which would keep worse models from being saved."""
        checkpoint = self._checkpoint
        # A logger gives each start a new folder. Lightning would then forget all scores, and take any model as best.
        state = {**state, "dirpath": checkpoint.dirpath}
        for name in ("best_model_path", "last_model_path"):
            state[name] = state[name] if self._exists(state[name]) else ""
        if checkpoint.monitor is not None:
            scores = {path: score for path, score in state["best_k_models"].items() if self._exists(path)}
            ranked = sorted(scores, key=lambda path: float(scores[path]), reverse=checkpoint.mode == "max")
            ranked = ranked if checkpoint.save_top_k < 0 else ranked[: checkpoint.save_top_k]
            best, worst = (ranked[0], ranked[-1]) if ranked else ("", "")
            state |= {"best_model_path": best, "best_model_score": scores.get(best), "kth_best_model_path": worst}
            state["kth_value"] = scores.get(worst, checkpoint.kth_value)
            state["best_k_models"] = {path: scores[path] for path in ranked}
        checkpoint.load_state_dict(state)
        last = checkpoint.last_model_path
        if last and (checkpoint.save_last is True or Path(last).is_symlink()):
            # Without this, Lightning would write `last.ckpt` at the end, even through a link to the best checkpoint.
            checkpoint._last_checkpoint_saved = os.path.realpath(last)

    def _exists(self, path: str) -> bool:
        return bool(path) and bool(self._checkpoint.file_exists(path, self._trainer))


def files_of(checkpoint: Any) -> Iterator[Path]:
    """Yield the files that a `ModelCheckpoint` could replace. By default it numbers new ones instead."""
    if not checkpoint._enable_version_counter:
        subfolders = "*/" * (checkpoint.filename or "").count("/")
        for pattern in {"*", f"{subfolders}*"}:
            yield from Path(checkpoint.dirpath).glob(f"{pattern}{checkpoint.FILE_EXTENSION}")


def skip_step(checkpoint: Any, step: int) -> None:
    """Keep a `ModelCheckpoint` from saving at this `global_step`. It never saves one step twice."""
    checkpoint._last_global_step_saved = step
