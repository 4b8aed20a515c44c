"""Early stopping for a member that trains in a script, whose peer sees only the mean `loss` from `evaluate=`.

No other metric enters the vector. No round goes on without that loss: a mean over changing members would not compare.
"""

import math
import sys
from typing import Any

import numpy as np
import torch
from torch import Tensor

from p2pfl.learning.loop_task import ScriptLoop
from p2pfl.learning.trainers.shared_losses import OUTDATED_LOSS
from p2pfl.learning.trainers.stopping_trainer import StoppingTrainer
from p2pfl.learning.vector import Vector

OWN_LOSS = ".own_loss"
"""Among the steps' metrics: the loss with the site's own statistics of batch norm. It never enters the vector."""
MARGIN = 0.2
"""The share by which a mean loss must exceed another to justify a veto. A guess: one mean has no standard error."""


class MeanLossCurve:
    """The `OwnLosses` of a script. A model's `outputs` are its mean validation loss, as a scalar."""

    def __init__(self, patience: int) -> None:
        self._patience = patience
        self._losses: dict[int, float] = {}
        self.best: Vector = np.empty(0, np.float32)

    def add(self, round: int, model: Vector, outputs: Tensor) -> None:
        """Record the model with which a round began."""
        self._losses[round] = _finite(outputs)
        if self._losses[round] <= min(self._losses.values()):
            self.best = model.copy()

    def rejects(self, outputs: Tensor) -> bool:
        """Return whether this loss is clearly above the lowest so far."""
        return self._is_clearly_above_lowest(_finite(outputs))

    def still_falls(self, round: int) -> bool:
        """Return whether a model of the last `patience` rounds is clearly better than all before."""
        old = [loss for each, loss in self._losses.items() if each <= round - self._patience]
        return bool(old) and self._is_clearly_above_lowest(min(old))

    def state(self) -> dict[str, object]:
        """Return what `restore` takes."""
        best = torch.from_numpy(self.best) if self._losses else None
        return {"rounds": list(self._losses), "means": list(self._losses.values()), "best": best}

    def restore(self, state: dict[str, Any], size: int) -> None:
        """Continue from a state. Raise `ValueError` if its model is not float32 [size]."""
        best = state["best"]
        if best is None:
            return
        if best.shape != (size,) or best.dtype != torch.float32:
            raise ValueError("the best model belongs to another task")
        self._losses = dict(zip(state["rounds"], state["means"], strict=True))
        self.best = best.numpy()

    def _is_clearly_above_lowest(self, loss: float) -> bool:
        lowest = min(self._losses.values(), default=math.inf)
        return loss > lowest + MARGIN * abs(lowest)


def _finite(loss: Tensor) -> float:
    return float(loss) if loss.isfinite() else sys.float_info.max


class ScriptStoppingTrainer(StoppingTrainer):
    """A `StoppingTrainer` for a `ScriptLoop`."""

    _task: ScriptLoop

    def evaluate(self, vector: Vector) -> dict[str, float]:
        """Return the metrics of the model as this member deploys it, by which its peer may reject an average."""
        metrics = super().evaluate(vector)
        if OWN_LOSS in metrics:
            metrics["loss"] = metrics.pop(OWN_LOSS)
        return metrics

    def _new_curve(self) -> MeanLossCurve:
        return MeanLossCurve(self._stopping.patience)

    def _measure(self, model: Vector) -> dict[str, float]:
        """Return the script's metrics; none if it is gone, or is sent away for its loss. A mended one can follow it."""
        metrics = super()._measure(model)
        is_first = not len(self._own_losses.best)
        if "loss" not in metrics:
            self._task.refuse_script(
                'training.patience needs the validation loss; let evaluate= return {"loss": its mean per example}'
            )
            return {}
        # Shared losses are capped, so larger ones would look flat while they fall. A later one may be anything.
        if is_first and not 0 <= metrics["loss"] <= OUTDATED_LOSS:
            self._task.refuse_script(
                f"the first loss from evaluate= is {metrics['loss']:g}, and training.patience needs 0 to "
                f"{OUTDATED_LOSS:g}; return the mean per example, scaled in the same way at all members"
            )
            return {}
        return metrics

    def _loss(self, model: Vector) -> float:
        while not (metrics := super().evaluate(model)):
            self._task.wait_for_script()
        return metrics["loss"]

    def _outputs(self, model: Vector) -> Tensor:
        return torch.tensor(self._loss(model), dtype=torch.float64)
