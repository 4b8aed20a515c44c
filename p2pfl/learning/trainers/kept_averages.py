"""The copies of the averaged model that a member keeps, to return to the best one when training stops early.

`StoppingTrainer` owns one `KeptAverages`. The members learn a model's mean held-out loss one round after they had the
model, so the latest average is kept too, until its loss is known.
"""

import math
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import torch

from p2pfl.learning.vector import Vector


class Snapshot(NamedTuple):
    """A model, float32 [size], and the number of rounds that it had been trained for."""

    rounds: int
    model: Vector


@dataclass
class KeptAverages:
    """The latest and the best average, and whether this member has gone back to the best.

    Attributes:
        last: the average with which the latest round began. It stays as it is while this member is stopped.
        best: the average with the lowest mean loss of all members, among those that this member has seen.
        has_stopped: whether this member has gone back to `best`.
    """

    last: Snapshot | None = field(default=None, repr=False)
    best: Snapshot | None = field(default=None, repr=False)
    has_stopped: bool = False

    def keep(self, round: int, model: Vector, losses: dict[int, float]) -> None:
        """Keep a copy of this round's model. The previous one, whose mean loss has arrived now, may become the best."""
        if _loss_of(self.last, losses) < _loss_of(self.best, losses):
            self.best = self.last
        self.last = Snapshot(round, model.copy())

    def stop(self) -> str:
        """Record the stop. Return a note for the operator, which is empty if this member had stopped before."""
        if self.has_stopped:
            return ""
        self.has_stopped = True
        note = "training has ended, because the held-out loss no longer falls"
        if self.best is not None:
            note += f"; the model after {self.best.rounds} rounds was the best, and stays"
        return note

    def resume(self, average: Vector) -> Vector:
        """Undo a stop. Return the model to train on: the one that was left at the stop, or without a stop `average`."""
        model = self.last.model if self.has_stopped and self.last is not None else average
        self.has_stopped = False
        return model

    def state(self) -> dict[str, object]:
        """Return the entries for a checkpoint."""
        key_of_last = "stopped" if self.has_stopped else "last"
        return {"best": _encoded(self.best), key_of_last: _encoded(self.last)}

    def restored(self, values: dict[str, Any], size: int) -> "KeptAverages":
        """Return a copy with the entries of `state`. Raise `ValueError` if their models do not have this size."""
        best = _decoded(values["best"], size)
        at_stop = _decoded(values.get("stopped"), size)  # older states have only the best model
        last = _decoded(values.get("last"), size)  # It may turn out to be the best in the next round.
        return KeptAverages(at_stop or last or self.last, best, has_stopped=at_stop is not None)


def _loss_of(snapshot: Snapshot | None, losses: dict[int, float]) -> float:
    return math.inf if snapshot is None else losses.get(snapshot.rounds, math.inf)


def _encoded(snapshot: Snapshot | None) -> list[object] | None:
    return None if snapshot is None else [snapshot.rounds, torch.from_numpy(snapshot.model)]


def _decoded(state: list[Any] | None, size: int) -> Snapshot | None:
    if state is None:
        return None
    rounds, model = state
    if model.shape != (size,) or model.dtype != torch.float32:
        raise ValueError("the best model belongs to another task")
    return Snapshot(int(rounds), model.numpy())
