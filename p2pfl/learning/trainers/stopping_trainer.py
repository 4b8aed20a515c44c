"""Early stopping for a whole federation: ends training once the held-out loss no longer falls.

In each round a member trains, and the members' vectors are averaged. They have to stop in the same round, so each
appends its held-out loss to its vector (`shared_losses.py`), and all read the same mean losses in the average. When the
lowest is `patience` rounds old, each member sends its copy of that round's model in place of a trained one. The next
average is then that model again.

Any member can falsify the shared losses. So each checks the decision against its own held-out examples. If they
contradict it, the member has an *objection*, and writes a *veto* into its vectors. Once a veto is in the average, all
members train to the last round, and there each sends the model that was best on its own examples.

A member must never train alone, because the average of one changed vector and unchanged ones reveals its update. So
whether it trains depends only on the average and the round, and not on what it remembers: a liar could show a stop or
a veto to some members only, and remove it from the next average.
"""

import math
import secrets
from dataclasses import dataclass, replace
from typing import Any

import numpy as np
import torch

from p2pfl.core.errors import InvalidConfig, RoundFailed
from p2pfl.learning.evaluation import forward, has_one_output
from p2pfl.learning.examples import classes_in
from p2pfl.learning.task import Data, Task, blame
from p2pfl.learning.trainers.shared_losses import LARGEST_LOSS, VETO, SharedLosses
from p2pfl.learning.trainers.trainer import Trained, Trainer
from p2pfl.learning.trainers.validation_curve import ValidationCurve
from p2pfl.learning.vector import Vector, assign

OBJECTS = "this member objects to the end of training: the members' mean loss contradicts what it has seen itself"
VETOED = (
    "a member has vetoed the end of training: all rounds train, and in the last each member contributes the average "
    "that was best on its own held-out examples; either a member cheats, or the members' data differ widely"
)


@dataclass(frozen=True)
class Stopping:
    """When to stop.

    Attributes:
        patience: the number of rounds without a lower held-out loss after which no more steps are made.
        rounds: the number of rounds with training.
        clip: the largest absolute value that a masked sum can represent.
    """

    patience: int
    rounds: int
    clip: float = LARGEST_LOSS


@dataclass(frozen=True)
class _Snapshot:
    """A model, float32 [size], and the number of rounds before it; -1 and no values if there is none."""

    rounds: int
    model: Vector

    @classmethod
    def empty(cls) -> "_Snapshot":
        return cls(-1, np.empty(0, np.float32))

    @property
    def exists(self) -> bool:
        return len(self.model) > 0

    def state(self) -> list[object] | None:
        return [self.rounds, torch.from_numpy(self.model)] if self.exists else None


class StoppingTrainer(Trainer):
    """A trainer that stops together with all other members.

    In each round, the first line that fits the averaged vector decides what this member does:

        the vector shows                        this member
        a veto                                  trains, except in the last round (`_after_veto`)
        a stop, or that patience is over        stops, or stays stopped (`_stop`)
        too few losses to rule out a stop       adds its loss, but does not train (`_go_on`)
        anything else                           trains, and adds its loss (`_go_on`)

    Args:
        task: see `Trainer`.
        data: see `Trainer`.
        stopping: when to stop.
        settings: the other arguments of `Trainer`.
    """

    def __init__(self, task: Task, data: Data, *, stopping: Stopping, **settings: Any) -> None:
        super().__init__(task, data, **settings)
        if not self._can_compare_losses():
            raise InvalidConfig(
                f"{type(task).__name__}: training.patience needs classes as targets, or one tensor each of outputs and "
                "targets; remove it, and agree on a number of rounds"
            )
        self._stopping = stopping
        self._shared = SharedLosses(self.size, stopping.clip)
        self._evaluated: tuple[Vector, dict[str, float]] = (_Snapshot.empty().model, {})
        """The model that was evaluated last, and its metrics."""

        # Stopping
        self._last = _Snapshot.empty()
        """The average with which the latest round began. It stays as it is once this member has stopped."""
        self._best = self._last
        """The average with the lowest mean loss of all members, among those that this member has seen."""
        self._has_stopped = False
        """Whether this member has gone back to `_best`. It is cleared if an average shows a veto, or no stop."""

        # Vetoes. Once either flag is set, it stays set, and this member writes a veto into every vector.
        self._own_losses = ValidationCurve(task, data.test.targets, stopping.patience)
        """This member's own held-out losses, against which it checks the shared ones."""
        self._accepted = self._last.model
        """The last model that passed this check after the stop, so that later rounds need not evaluate it again."""
        self._has_objection = False
        """Whether this member itself has found a reason for a veto."""
        self._has_seen_veto = False
        """Whether an average has shown a veto."""
        self._sent_veto = 0.0
        """The value that this member last wrote at `VETO`."""

        # For a member that joins late, see `_add_loss`.
        self._trained_last_round = False
        self._has_contributed = False
        """Whether steps of this member have ever entered an average."""

    def begin(self, initial: Vector) -> Vector:
        """Return the vector that `train` takes in the first round: the initial model, and no losses yet."""
        return self._shared.appended_to(initial, self._stopping.rounds)

    def model_after(self, vector: Vector, mixed: bool) -> Vector:
        """Return the model, float32 [size], in a vector."""
        del mixed
        return vector[: self.size]

    def evaluate(self, vector: Vector) -> dict[str, float]:
        """See `Trainer.evaluate`. The last result is kept, because a peer also evaluates for its trace."""
        model, metrics = self._evaluated
        if not np.array_equal(model, vector):
            metrics = super().evaluate(vector)
            self._evaluated = (vector.copy(), metrics)
        return dict(metrics)

    def train(self, vector: Vector, round: int, seconds: float = math.inf, mixed: bool = True) -> Trained:
        """Make local steps from `vector` and add this member's held-out loss to it, or return the best average.

        Raises:
            RoundFailed: see `Trainer.train`.
            InvalidConfig: see `Trainer.train`.
        """
        had_objection = self._has_objection
        had_seen_veto = self._has_seen_veto
        has_veto = self._shows_veto(vector, mixed)
        if has_veto:
            self._has_seen_veto = True
        if mixed and self._trained_last_round:
            self._has_contributed = True

        trained = self._after_veto(vector, round, seconds) if has_veto else self._without_veto(vector, round, seconds)
        self._trained_last_round = trained.steps > 0

        if self._has_objection or self._has_seen_veto:
            self._write_veto(trained.vector)
        elif self._has_stopped and self._shared.can_all_leave(vector):
            last_round_with_loss = max(self.losses(vector), default=0)
            trained = replace(trained, ended_in=last_round_with_loss + 1)

        # The operator is told of a veto and of an objection once, in the round in which it begins.
        if self._has_seen_veto and not had_seen_veto:
            return replace(trained, note=VETOED)
        if self._has_objection and not had_objection:
            return replace(trained, note=OBJECTS)
        return trained

    def losses(self, vector: Vector) -> dict[int, float]:
        """Return the members' mean held-out loss by the number of rounds before, as far as a vector has them."""
        return self._shared.mean_losses(vector)

    def _shows_veto(self, vector: Vector, mixed: bool) -> bool:
        """Return whether the vector has a veto that the other members see too."""
        # If the last round gave no average (not `mixed`), this member gets its own vector back. A veto that it wrote
        # there has reached nobody.
        is_undelivered = (
            not mixed and not self._has_seen_veto and math.isclose(vector[VETO], self._sent_veto, rel_tol=1e-5)
        )
        return self._shared.has_veto(vector) and not is_undelivered

    def _write_veto(self, vector: Vector) -> None:
        # The value is random, so that a liar cannot cancel it by adding the opposite.
        self._sent_veto = self._stopping.clip * secrets.SystemRandom().uniform(0.05, 0.25)
        vector[VETO] = self._sent_veto

    def _without_veto(self, vector: Vector, round: int, seconds: float) -> Trained:
        """Stop or go on as the shared losses say, and object if this member's own losses contradict them."""
        model = vector[: self.size]
        losses = self.losses(vector)
        is_over = self._is_over(vector, round, losses)
        if self._has_stopped and not is_over:
            # The stop has vanished from the average. Members that missed it will train, so this one has to as well.
            self._has_stopped = False
            self._has_objection = True
        if not self._has_stopped:
            self._take_snapshot(round, model, losses)
        if is_over:
            return self._stop(vector, round, losses)
        return self._go_on(vector, round, seconds, losses)

    def _stop(self, vector: Vector, round: int, losses: dict[int, float]) -> Trained:
        """Go back to the best average, or stay there. Object if this member's held-out examples speak against it."""
        is_last_round = self._is_last(round)
        if not is_last_round and not self._has_stopped:
            # A stop is suspect if patience cannot have run out yet, or if this member's own loss still falls.
            is_too_early = round <= self._stopping.patience
            if is_too_early or self._own_losses.still_falls(round):
                self._has_objection = True
        result = self._return_to_best(vector, losses)  # This sets `_has_stopped`.
        is_worse = self._object_if_worse(result.vector[: self.size])
        if is_worse and is_last_round:  # It is too late for a veto, so send the best model by the own losses.
            result.vector[: self.size] = self._own_losses.best
        return result

    def _go_on(self, vector: Vector, round: int, seconds: float, losses: dict[int, float]) -> Trained:
        """Add this member's held-out loss, and make local steps unless the others may have stopped."""
        model = vector[: self.size]
        is_last_round = self._is_last(round)
        # Training ends with `_best` or the last model. Check the first while a veto can still reach the others.
        if self._is_last(round + 1) and self._best.exists:
            self._object_if_worse(self._best.model)
        loss = self.evaluate(model)["loss"]
        if is_last_round and self._object_if_worse(model):
            model = self._own_losses.best
        if self._may_be_over(round, losses):
            # Without steps, this member cannot end up training alone. But a liar could keep it waiting for ever, by
            # cancelling all further losses. So it objects if its own loss still falls.
            if not is_last_round and self._own_losses.still_falls(round):
                self._has_objection = True
            untrained = self._untrained(model, vector)
            self._add_loss(untrained, round, loss)
            return untrained
        trained = self._trained(model, vector, round, seconds)
        # A round without steps has only measured how to scale the inputs. Its loss is not comparable with later ones.
        if trained.steps:
            self._add_loss(trained, round, loss)
        return trained

    def _add_loss(self, trained: Trained, round: int, loss: float) -> None:
        """Add this member's held-out loss to the vector that is sent."""
        self._shared.add_loss(trained.vector, round, loss)
        if trained.steps and not self._has_contributed:
            # No model so far has learned from this member's data, so none should be the best, and patience begins anew.
            self._shared.discard_up_to(trained.vector, round)

    def _after_veto(self, vector: Vector, round: int, seconds: float) -> Trained:
        """Train, or in the last round return this member's best average."""
        model = self._last.model if self._has_stopped else vector[: self.size]
        self._has_stopped = False
        if round < self._stopping.rounds - 1:
            return self._trained(model, vector, round, seconds)
        self._record_own_loss(round, model)
        return self._untrained(self._own_losses.best, vector)

    def _untrained(self, model: Vector, vector: Vector) -> Trained:
        """Return a round's result without steps: the model as it is, with the shared losses of `vector` behind it."""
        return Trained(np.concatenate([model, vector[self.size :]]), loss=0.0, norm=0.0, clipped=False, steps=0)

    def _is_last(self, round: int) -> bool:
        return round == self._stopping.rounds - 1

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
        """Set `_has_objection` if a model is clearly worse than one that this member has seen; return whether it is."""
        if self._has_stopped and np.array_equal(model, self._accepted):
            return False
        outputs = self._outputs(model)
        with blame(self._task, "loss", RoundFailed):
            is_worse = self._own_losses.rejects(outputs)
        if self._has_stopped and not is_worse:
            self._accepted = model.copy()
        self._has_objection |= is_worse
        return is_worse

    def _can_compare_losses(self) -> bool:
        """Return whether the held-out examples have classes as targets, or one tensor each of outputs and targets."""
        if classes_in(self._data.test) is not None:
            return True
        if not isinstance(self._data.test.targets, torch.Tensor):
            return False
        with blame(self._task, "model"):
            return has_one_output(self._model, self._data.test)

    def _outputs(self, model: Vector) -> torch.Tensor:
        assign(self._model, model)
        with blame(self._task, "model", RoundFailed):
            return forward(self._model, self._data.test)

    def _is_over(self, vector: Vector, round: int, losses: dict[int, float]) -> bool:
        """Return whether a member has stopped, or the shared losses show that patience is over."""
        if self._shared.has_end_mark(vector):
            return True
        return bool(losses) and self._is_patience_over(round, losses, max(losses))

    def _may_be_over(self, round: int, losses: dict[int, float]) -> bool:
        """Return whether the others may have stopped because of an average that this member lacks."""
        return bool(losses) and self._is_patience_over(round, losses, round - 1)

    def _is_patience_over(self, round: int, losses: dict[int, float], latest: int) -> bool:
        """Return whether the lowest loss is `patience` rounds older than `latest`. In the last round, one is enough."""
        best_round = min(losses, key=lambda each: (losses[each], each))
        patience = 1 if self._is_last(round) else self._stopping.patience
        return latest - best_round >= patience

    def _take_snapshot(self, round: int, model: Vector, losses: dict[int, float]) -> None:
        """Keep a copy of this round's model. The previous one, whose mean loss has arrived now, may become the best."""
        if losses.get(self._last.rounds, math.inf) < losses.get(self._best.rounds, math.inf):
            self._best = self._last
        self._last = _Snapshot(round, model.copy())

    def _return_to_best(self, vector: Vector, losses: dict[int, float]) -> Trained:
        """Signal the stop, and send the best average. Once the stop is in the average, send that average unchanged."""
        best = self._best
        sent = vector.copy()
        note = ""
        # A member that has stopped signals it again if the sum with its first signal was lost.
        if not self._has_stopped or not self._shared.has_end_mark(vector):
            self._shared.mark_end(sent)
            if best.exists:
                sent[: self.size] = best.model
        if not self._has_stopped:
            self._has_stopped = True
            note = "training has ended, because the held-out loss no longer falls"
            if best.exists:
                note += f"; the model after {best.rounds} rounds was the best, and stays"
        lowest_loss = max(0.0, min(losses.values(), default=0.0))
        return Trained(sent, lowest_loss, norm=0.0, clipped=False, steps=0, note=note)

    def _extra_state(self) -> dict[str, object]:
        """Return what a checkpoint needs beyond the state of `Trainer`; `_restore_extra` reads it."""
        return {
            "best": self._best.state(),
            "stopped": self._last.state() if self._has_stopped else None,
            "veto": [self._has_objection, self._has_seen_veto],
            "own": self._own_losses.state(),
            "contributed": [self._trained_last_round, self._has_contributed],
        }

    def _restore_extra(self, values: dict[str, Any]) -> None:
        best = self._snapshot_from(values["best"])
        last = self._snapshot_from(values.get("stopped"))
        objects, is_vetoed = values.get("veto", (False, False))  # older states have only the best model
        if "own" in values:
            self._own_losses.restore(values["own"], self.size)
        self._best = best
        self._has_objection = bool(objects)
        self._has_seen_veto = bool(is_vetoed)
        self._trained_last_round, self._has_contributed = map(bool, values.get("contributed", (True, True)))
        self._has_stopped = last.exists
        if self._has_stopped:
            self._last = last

    def _snapshot_from(self, state: list[Any] | None) -> _Snapshot:
        if state is None:
            return _Snapshot.empty()
        rounds, model = state
        if model.shape != (self.size,) or model.dtype != torch.float32:
            raise ValueError("the best model belongs to another task")
        return _Snapshot(int(rounds), model.numpy())
