"""Lets the `Trainer` of `transformers` go on after a restart with its best checkpoint and its callbacks' states."""

from collections import Counter
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from transformers.trainer_callback import ExportableState

LAST_FILE = "trainer_state.json"
"""The trainer writes it last into a checkpoint's folder, and then deletes older ones."""


def stateful_parts(trainer: Any) -> dict[str, Any]:
    """Return objects with `state_dict` for the trainer's choice of the best, and for each callback with a state."""
    args = trainer.args
    parts: dict[str, Any] = {f"best by {args.metric_for_best_model} {args.greater_is_better}": _Best(trainer)}
    counts: Counter[str] = Counter()
    for callback in trainer.callback_handler.callbacks:
        if isinstance(callback, ExportableState):
            name = type(callback).__name__
            counts[name] += 1
            parts[name if counts[name] == 1 else f"{name} {counts[name]}"] = _Exported(callback)
    return parts


def stateless_callbacks(trainer: Any) -> list[Any]:
    return [each for each in trainer.callback_handler.callbacks if not isinstance(each, ExportableState)]


def checkpoints_of(trainer: Any) -> list[Path]:
    """Return the folders among which `save_total_limit` deletes."""
    return [each for each in Path(trainer.args.output_dir).absolute().glob("checkpoint-*") if each.is_dir()]


def checkpoint_at(trainer: Any, step: int) -> Path:
    return Path(trainer.args.output_dir, f"checkpoint-{step}")


class _Best:
    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer

    def state_dict(self) -> dict[str, Any]:
        state = self._trainer.state
        step = getattr(state, "best_global_step", None)  # Older releases lack it.
        return {"metric": state.best_metric, "step": step, "path": state.best_model_checkpoint}

    def load_state_dict(self, stored: Mapping[str, Any]) -> None:
        path = stored["path"]
        # The trainer notes the path of a new best step only in the middle of saving it.
        if stored["step"] and (newest := checkpoint_at(self._trainer, stored["step"])).is_dir():
            path = str(newest)
        if path is None or Path(path).is_dir():  # A best checkpoint that is gone must not keep out the next best.
            state = self._trainer.state
            state.best_metric = None if stored["metric"] is None else float(stored["metric"])
            state.best_global_step, state.best_model_checkpoint = stored["step"], path


class _Exported:
    """The trainer would make a new callback from the state, but the script may hold this one."""

    def __init__(self, callback: ExportableState) -> None:
        self._callback = callback

    def state_dict(self) -> dict[str, Any]:
        return dict(self._callback.state().get("attributes", {}))

    def load_state_dict(self, attributes: Mapping[str, Any]) -> None:
        for name, value in attributes.items():
            setattr(self._callback, name, value)
