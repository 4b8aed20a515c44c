"""Early stopping for a whole federation: ends training once the held-out loss no longer falls.

In each round a member trains, and the members' vectors are averaged. They have to stop in the same round, so each
appends its held-out loss to its vector (`shared_losses.py`), and all read the same mean losses in the average. When the
lowest is `patience` rounds old, each member *stops*: it sends its copy of that round's model in place of a trained one,
and sets an *end mark* in its vector. The next average is then that model again.

Any member can falsify the shared losses. So each checks the decision against its own held-out examples. If they
contradict it, the member has an *objection*, and writes a *veto* into its vectors (`veto.py`). Once a veto is in the
average, all members train to the last round, and there each sends the model that was best on its own examples.

A member must never train alone, because the average of one changed vector and unchanged ones reveals its update. So
whether it trains depends only on the average and the round, and not on what it remembers: a liar could show a stop or
a veto to some members only, and remove it from the next average.
"""

import math
from dataclasses import replace
from typing import Any, Protocol

import numpy as np
import torch
from torch import nn

from p2pfl.core.errors import InvalidConfig, RoundFailed
from p2pfl.learning.evaluation import forward, has_one_output
from p2pfl.learning.examples import classes_in
from p2pfl.learning.task import Data, Task, blame
from p2pfl.learning.trainers.kept_averages import KeptAverages
from p2pfl.learning.trainers.shared_losses import SharedLosses
from p2pfl.learning.trainers.stopping_rule import Stopping
from p2pfl.learning.trainers.trainer import Trained, Trainer
from p2pfl.learning.trainers.validation_curve import ValidationCurve
from p2pfl.learning.trainers.veto import Veto
from p2pfl.learning.vector import Vector, assign


class OwnLosses(Protocol):
    """A member's own validation losses. `ValidationCurve` describes the methods."""

    best: Vector

    def add(self, round: int, model: Vector, outputs: torch.Tensor) -> None: ...

    def rejects(self, outputs: torch.Tensor) -> bool: ...

    def still_falls(self, round: int) -> bool: ...

    def state(self) -> dict[str, object]: ...

    def restore(self, state: dict[str, Any], size: int) -> None: ...


class StoppingTrainer(Trainer):
    """A trainer that stops together with all other members.

    In each round, the first line that fits the averaged vector decides what this member does:

        the vector shows                        this member
        a veto                                  trains, except in the last round (`_after_veto`)
        an end mark, or that patience is over   stops, or stays stopped (`_stop`)
        too few losses to rule out a stop       adds its loss, but does not train (`_wait_for_losses`)
        anything else                           trains, and adds its loss (`_go_on`)

    Args:
        task: see `Trainer`.
        data: see `Trainer`.
        stopping: when to stop.
        settings: the other arguments of `Trainer`.
    """

    def __init__(self, task: Task, data: Data, *, stopping: Stopping, **settings: Any) -> None:
        super().__init__(task, data, **settings)
        self._stopping = stopping
        self._shared = SharedLosses(self.size, stopping.clip)
        """Reads and writes the losses and the end mark, which follow the model in a vector."""
        self._averages = KeptAverages()
        """Copies of the best and of the latest average, and whether this member has stopped."""
        self._veto = Veto(self._shared, stopping.clip)
        self._own_losses = self._new_curve()
        """This member's own held-out losses, against which it checks the shared ones."""

        # Two caches, which save evaluating the same model twice. Both models are empty at first.
        self._last_evaluation: tuple[Vector, dict[str, float]] = (np.empty(0, np.float32), {})
        """The model that was evaluated last, and its metrics."""
        self._checked_after_stop: Vector = np.empty(0, np.float32)
        """The last model that passed `_object_if_worse` after the stop."""

        # For a member that joins late, see `_add_loss`.
        self._trained_last_round = False
        self._has_contributed = False
        """Whether steps of this member have ever entered an average."""

    def _new_curve(self) -> OwnLosses:
        task = self._task
        if not _can_compare_losses(task, self._model, self._data):
            raise InvalidConfig(
                f"{type(task).__name__}: training.patience needs classes as targets, or one tensor each of outputs and "
                "targets; remove it, and agree on a number of rounds"
            )
        return ValidationCurve(task, self._data.test.targets, self._stopping.patience)

    def begin(self, initial: Vector) -> Vector:
        """Return the vector that `train` takes in the first round: the initial model, and no losses yet."""
        return self._shared.appended_to(initial, self._stopping.rounds)

    def model_after(self, vector: Vector, mixed: bool) -> Vector:
        """Return the model, float32 [size], in a vector."""
        del mixed
        return vector[: self.size]

    def evaluate(self, vector: Vector) -> dict[str, float]:
        """See `Trainer.evaluate`. The last result is kept, because a peer also evaluates for its trace."""
        model, metrics = self._last_evaluation
        if not metrics or not np.array_equal(model, vector):
            metrics = self._measure(vector)
            self._last_evaluation = (vector.copy(), metrics)
        return dict(metrics)

    def train(self, vector: Vector, round: int, seconds: float = math.inf, mixed: bool = True) -> Trained:
        """Make local steps from `vector` and add this member's held-out loss to it, or return the best average.

        `mixed` is False if the last round's averaging has failed, so that `vector` is this member's own.

        Raises:
            RoundFailed: see `Trainer.train`.
            InvalidConfig: see `Trainer.train`.
        """
        earlier_notes = self._veto.notes()
        has_veto = self._veto.read(vector, mixed)
        if mixed and self._trained_last_round:
            self._has_contributed = True

        trained = self._after_veto(vector, round, seconds) if has_veto else self._without_veto(vector, round, seconds)
        self._trained_last_round = trained.steps > 0

        if self._veto.is_raised:  # This member has an objection, or repeats a veto that it has seen.
            self._veto.write(trained.vector)
        elif self._averages.has_stopped and self._shared.can_all_leave(vector):
            # All that have stopped have signalled that they can skip the remaining rounds, so tell the peer to do so.
            last_round_with_loss = max(self.losses(vector), default=0)
            trained = replace(trained, ended_in=last_round_with_loss + 1)

        # The operator is told of a veto and of an objection once, in the round in which it begins.
        new_notes = [note for note in self._veto.notes() if note not in earlier_notes]
        return replace(trained, note=new_notes[0]) if new_notes else trained

    def losses(self, vector: Vector) -> dict[int, float]:
        """Return the members' mean held-out losses in a vector. The key r has that of the model after r rounds."""
        return self._shared.mean_losses(vector)

    def _without_veto(self, vector: Vector, round: int, seconds: float) -> Trained:
        """Stop or go on as the shared losses say, and object if this member's own losses contradict them."""
        model = vector[: self.size]
        losses = self.losses(vector)
        is_over = self._shared.has_end_mark(vector) or self._stopping.is_over(round, losses)
        if self._averages.has_stopped and not is_over:
            # The stop has vanished from the average. Members that missed it will train, so this one has to as well.
            self._averages.has_stopped = False
            self._veto.has_objection = True
        if not self._averages.has_stopped:
            self._averages.keep(round, model, losses)
        if is_over:
            return self._stop(vector, round, losses)
        return self._go_on(vector, round, seconds, losses)

    def _stop(self, vector: Vector, round: int, losses: dict[int, float]) -> Trained:
        """Go back to the best average, or stay there. Object if this member's held-out examples speak against it."""
        is_last_round = self._stopping.is_last(round)
        if not is_last_round and not self._averages.has_stopped:
            # A stop is suspect if patience cannot have run out yet, or if this member's own loss still falls.
            is_too_early = round <= self._stopping.patience
            if is_too_early or self._own_losses.still_falls(round):
                self._veto.has_objection = True
        result = self._return_to_best(vector, losses)
        is_worse = self._object_if_worse(result.vector[: self.size])
        if is_worse and is_last_round:  # It is too late for a veto, so send the best model by the own losses.
            result.vector[: self.size] = self._own_losses.best
        return result

    def _return_to_best(self, vector: Vector, losses: dict[int, float]) -> Trained:
        """Signal the stop, and send the best average. Once the stop is in the average, send that average unchanged."""
        sent = vector.copy()
        # The end mark of a member that has stopped is missing if that round's sum was lost.
        is_stop_in_average = self._averages.has_stopped and self._shared.has_end_mark(vector)
        if not is_stop_in_average:
            self._shared.mark_end(sent)
            if self._averages.best is not None:
                sent[: self.size] = self._averages.best.model
        note = self._averages.stop()
        lowest_loss = max(0.0, min(losses.values(), default=0.0))
        return Trained(sent, lowest_loss, norm=0.0, clipped=False, steps=0, note=note)

    def _go_on(self, vector: Vector, round: int, seconds: float, losses: dict[int, float]) -> Trained:
        """Add this member's held-out loss, and make local steps unless the others may have stopped."""
        model = vector[: self.size]
        is_last_round = self._stopping.is_last(round)
        is_next_to_last_round = self._stopping.is_last(round + 1)
        # Training will end with the best average or with the last one. The best is checked now, while a veto can still
        # reach the others. If the last one turns out worse, only this member's own best model can take its place.
        if is_next_to_last_round and self._averages.best is not None:
            self._object_if_worse(self._averages.best.model)
        loss = self._loss(model)
        if is_last_round and self._object_if_worse(model):
            model = self._own_losses.best
        if self._stopping.may_be_over(round, losses):  # The latest losses are missing, and might have ended patience.
            return self._wait_for_losses(model, vector, round, loss)
        trained = self._trained(model, vector, round, seconds)
        # A round without steps has only measured how to scale the inputs. Its loss is not comparable with later ones.
        if trained.steps:
            self._add_loss(trained, round, loss)
        return trained

    def _wait_for_losses(self, model: Vector, vector: Vector, round: int, loss: float) -> Trained:
        """Add this member's loss, but make no steps: if the others have stopped, it would train alone."""
        # A liar could keep this member waiting for ever, by cancelling all further losses.
        if not self._stopping.is_last(round) and self._own_losses.still_falls(round):
            self._veto.has_objection = True
        untrained = self._untrained(model, vector)
        self._add_loss(untrained, round, loss)
        return untrained

    def _add_loss(self, trained: Trained, round: int, loss: float) -> None:
        """Add this member's held-out loss to the vector that is sent."""
        self._shared.add_loss(trained.vector, round, loss)
        if trained.steps and not self._has_contributed:
            # No model so far has learned from this member's data, so none should be the best, and patience begins anew.
            self._shared.discard_up_to(trained.vector, round)

    def _after_veto(self, vector: Vector, round: int, seconds: float) -> Trained:
        """Train, from the model before the stop if there was one. In the last round, send this member's best model."""
        model = self._averages.resume(vector[: self.size])
        if round < self._stopping.rounds - 1:
            return self._trained(model, vector, round, seconds)
        self._record_own_loss(round, model)
        return self._untrained(self._own_losses.best, vector)

    def _untrained(self, model: Vector, vector: Vector) -> Trained:
        """Return a round's result without steps: the model as it is, with the shared losses of `vector` behind it."""
        return Trained(np.concatenate([model, vector[self.size :]]), loss=0.0, norm=0.0, clipped=False, steps=0)

    def _trained(self, model: Vector, vector: Vector, round: int, seconds: float) -> Trained:
        """Train a model, and put the losses of `vector` behind it."""
        trained = super().train(model, round, seconds)
        if trained.steps:
            self._record_own_loss(round, model)
        return replace(trained, vector=np.concatenate([trained.vector, vector[self.size :]]))

    def _record_own_loss(self, round: int, model: Vector) -> None:
        outputs = self._outputs(model)
        with blame(self._task, "loss", RoundFailed):
            self._own_losses.add(round, model, outputs)

    def _object_if_worse(self, model: Vector) -> bool:
        """Object if a model is clearly worse than one that this member has seen; return whether it is."""
        if self._averages.has_stopped and np.array_equal(model, self._checked_after_stop):
            return False
        outputs = self._outputs(model)
        with blame(self._task, "loss", RoundFailed):
            is_worse = self._own_losses.rejects(outputs)
        if self._averages.has_stopped and not is_worse:
            self._checked_after_stop = model.copy()
        self._veto.has_objection |= is_worse
        return is_worse

    def _measure(self, model: Vector) -> dict[str, float]:
        return super().evaluate(model)

    def _loss(self, model: Vector) -> float:
        return self.evaluate(model)["loss"]

    def _outputs(self, model: Vector) -> torch.Tensor:
        assign(self._model, model)
        with blame(self._task, "model", RoundFailed):
            return forward(self._model, self._data.test)

    def _extra_state(self) -> dict[str, object]:
        """Return what a checkpoint needs beyond the state of `Trainer`; `_restore_extra` reads it."""
        return {
            **self._averages.state(),
            "veto": [self._veto.has_objection, self._veto.was_seen],
            "own": self._own_losses.state(),
            "contributed": [self._trained_last_round, self._has_contributed],
        }

    def _restore_extra(self, values: dict[str, Any]) -> None:
        averages = self._averages.restored(values, self.size)
        objects, is_vetoed = values.get("veto", (False, False))  # older states have only the best model
        if "own" in values:
            self._own_losses.restore(values["own"], self.size)
        self._averages = averages
        self._veto.has_objection = bool(objects)
        self._veto.was_seen = bool(is_vetoed)
        self._trained_last_round, self._has_contributed = map(bool, values.get("contributed", (True, True)))


def _can_compare_losses(task: Task, model: nn.Module, data: Data) -> bool:
    """Return whether the held-out examples have classes as targets, or one tensor each of outputs and targets."""
    if classes_in(data.test) is not None:
        return True
    if not isinstance(data.test.targets, torch.Tensor):
        return False
    with blame(task, "model"):
        return has_one_output(model, data.test)
