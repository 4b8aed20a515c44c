"""A member's part in FedAvg: local steps from the average, and clipping. `algorithm_trainer.py` has the others."""

import math
from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Any

import numpy as np
from torch import Tensor

from p2pfl.core.moved import Moved
from p2pfl.core.vector_layout import Positions, VectorLayout
from p2pfl.crypto.loops import compiled
from p2pfl.learning.steps.local_steps import LocalSteps, Stepped, verify_finite
from p2pfl.learning.trainers.movement import Movement
from p2pfl.learning.vector import Vector, layout

_BLOCK = 1 << 16
"""Values that are measured at a time, so that they stay in a core's cache."""


@dataclass(frozen=True)
class LocalResult:
    """The result of a round of local steps.

    Attributes:
        vector: the model after the steps, float32 [size]. It belongs to the caller.
        loss: the mean loss of the minibatches; nan if a task's own loop reports none.
        norm: the L2 norm of the update before clipping.
        clipped: whether the update was scaled down.
        steps: the number of optimizer steps; fewer than configured if time ran out.
        note: a message for the operator; empty for none.
        ended_in: None, unless the members have stopped training early; see `p2pfl.core.machine.Trained`.
        start: the shared part of the model before the steps, if the algorithm starts ahead of the average; else None.
        reach: with a `start`, how far updates of this length can move an average with their outer step.
        moved: what the round has added of the member's own data.
        drops_kept: see `p2pfl.core.machine.Trained`.
    """

    vector: Vector
    loss: float
    norm: float
    clipped: bool
    steps: int
    note: str = ""
    ended_in: int | None = None
    start: Vector | None = None
    reach: float | None = None
    moved: Moved = Moved.NOTHING
    drops_kept: bool = False


@dataclass(frozen=True)
class RoundTerms:
    """What limits the local work of one round.

    Attributes:
        round: counts from 0.
        steps: the planned number of steps.
        has_time: returns whether a further step may begin.
        may_measure: whether `Task.measure` is called first.
        members, has_average: see `Trainer.train`.
    """

    round: int
    steps: int
    has_time: Callable[[], bool]
    may_measure: bool
    members: int = 0
    has_average: bool = False

    def goes_on(self, steps_made: int) -> bool:
        """Return whether to make another step. The first one is always made."""
        return steps_made < self.steps and (steps_made == 0 or self.has_time())


class Rounds:
    """Turns an average into the next vector to average. Here a vector is the model, and none is copied.

    `Trainer` explains the methods. Its vectors are these after their encoding for sums.

    Args:
        steps: makes the local steps.
        clip_norm: the largest L2 norm of an update; 0 for no limit.
        exempt: the positions in the model that `clip_norm` neither counts nor scales.
    """

    def __init__(self, steps: LocalSteps, clip_norm: float, exempt: Positions) -> None:
        self._steps = steps
        self._clip_norm = clip_norm
        self._exempt = exempt
        self._movement = Movement(steps)
        self.note_start: Callable[[Vector], None] = lambda _: None
        """See `Trainer.watch_starts`."""
        self.layout = VectorLayout(model=layout(steps.model).size)

    def begin(self, initial: Vector) -> Vector:
        """Return the first vector, for the common initial model."""
        return initial

    def shared_positions(self, positions: Positions) -> Positions:
        """Return where these values of the model are in a vector, without those that stay with the peer."""
        return positions

    def are_shared(self, positions: Positions) -> list[bool]:
        """Return for each of these values of the model whether it is in a vector."""
        return [True] * len(positions)

    def model_after(self, vector: Vector, mixed: bool) -> Vector:
        """Return the model, float32 [size], of a peer that has this vector."""
        del mixed
        return vector[self.layout.span("model")] if len(vector) > self.layout.model else vector

    def model_after_miss(self, vector: Vector) -> Vector:
        """Return the model from which a peer goes on after a round without an average."""
        return self.model_after(vector, mixed=False)

    def train(self, vector: Vector, terms: RoundTerms, mixed: bool) -> LocalResult:
        """Do the local work of a round."""
        del mixed
        if measured := self._measured(vector, terms):
            return measured
        stepped = self._steps.run(vector, terms.round, terms.goes_on, lambda: None)
        moved = self._movement.of(vector, stepped.vector, stepped.loss)
        return replace(self._clipped(stepped, vector, terms.round), moved=moved)

    def note_late_average(self, round: int, average: Vector) -> None:
        """Take note of an average that lacks this peer's update."""

    def note_stored_average(self, average: Vector) -> None:
        """Take note of a checkpoint's average, which has this peer's last update."""

    def state(self) -> dict[str, object]:
        """Return the algorithm's entries of a checkpoint."""
        return {}

    def constants(self) -> list[Tensor]:
        """Return the tensors in `state` that no later round overwrites."""
        return []

    def restore(self, values: dict[str, Any]) -> None:
        """Continue from what `state` returned. An error leaves this object unchanged."""

    def _measured(self, start: Vector, terms: RoundTerms) -> LocalResult | None:
        """Return the result of a round in which the task writes statistics; None if it does not."""
        measured = self._steps.measure(start, terms.round) if terms.may_measure else None
        if measured is None:
            return None
        norm = self._norm_of_update(measured.vector, start, terms.round)
        return LocalResult(measured.vector, measured.loss, norm, clipped=False, steps=0, moved=Moved.STATISTICS)

    def _clipped(self, stepped: Stepped, start: Vector, round: int) -> LocalResult:
        trained, loss, steps = stepped
        norm = self._norm_of_update(trained, start, round)
        if not self._clip_norm or norm <= self._clip_norm:
            return LocalResult(trained, loss, norm, clipped=False, steps=steps)
        scaled = trained - start
        scaled *= np.float32(self._clip_norm / norm)
        scaled += start
        scaled[self._exempt] = trained[self._exempt]
        return LocalResult(scaled, loss, norm, clipped=True, steps=steps)

    def _norm_of_update(self, trained: Vector, start: Vector, round: int) -> float:
        """Return the L2 distance without the exempt values. Raise `RoundFailed` if any value is not finite."""
        exempt = trained[self._exempt]
        trained[self._exempt] = start[self._exempt]  # Swapping these few values saves a copy of the model.
        norm = _distance(trained, start)
        trained[self._exempt] = exempt
        verify_finite(round, "model", norm if np.isfinite(exempt).all() else math.nan)
        return norm


def _distance(new: Vector, old: Vector) -> float:
    # In float64, so that large updates do not overflow and the sum over many parameters stays accurate.
    if (loops := compiled(new, old)) is not None:
        return math.sqrt(loops.distance(new, old))
    blocks = (slice(start, start + _BLOCK) for start in range(0, len(new), _BLOCK))
    with np.errstate(over="ignore", invalid="ignore"):  # the caller reports values that are not finite
        return math.sqrt(sum(np.square(new[block] - old[block], dtype=np.float64).sum() for block in blocks))
