"""A peer's local work in a round: evaluate the model when it is time, pay the privacy budget, and make the steps.

The *driver* (`node/driver.py`) runs the peer's protocol, and calls `LocalTraining.train` in a worker thread. A `vector`
is a model's values as one flat array. After the local steps, the peers average their vectors, and the next round starts
from the result. The trainer's *state* is what else a checkpoint needs to resume, such as the optimizer's momentum.
"""

import math
from collections.abc import Callable, Sequence
from typing import NamedTuple

import torch

from p2pfl.core.example_privacy import ExampleBudget
from p2pfl.core.ids import Round
from p2pfl.core.machine import Trained, Vector
from p2pfl.core.trace import Bounded, Bounding, Evaluated, Event, Note
from p2pfl.core.upload_log import Stepped
from p2pfl.learning.trainers.ranges import MaskedTrainer
from p2pfl.learning.trainers.trainer import Trainer
from p2pfl.node.disk.checkpoints import Checkpoints
from p2pfl.node.jobs.training.best_average import OwnBest
from p2pfl.node.memory import keeping_blocks

SPENT = (
    "the privacy budget for examples is spent, because rounds that were repeated after a restart count twice: this "
    "member makes no more local steps, and averages what the others learn"
)


BEFORE_RUN = -1
"""The `after_round` of the state that the run began with."""


class _Snapshot(NamedTuple):
    """The trainer's state after a round.

    Attributes:
        after_round: that round.
        fetch: returns the state's bytes. It waits for the copy from a GPU, which runs while the peers average.
    """

    after_round: int
    fetch: Callable[[], bytes | None]


class LocalTraining:
    """The `p2pfl.node.worker_threads.Worker` of a peer.

    Args:
        trainer: makes the local steps.
        evaluate_every: the number of rounds between two evaluations.
        state: the trainer's state from the checkpoint that the peer resumed from.
        pay: charges the privacy budget for a round's steps before they are made, and returns whether the budget allowed
            them; see `pay_for_steps`. None without noise in the gradients.
        threads: the number of torch's threads. Set in each call, because torch and its libraries keep the number per
            calling thread.
        best: keeps the best model so far. It sees each evaluated one, and the one before the last round.
        warn: is given the trainer's notes, which the operator should also see beside the result.
    """

    def __init__(
        self,
        trainer: Trainer | MaskedTrainer,
        evaluate_every: int,
        state: bytes | None = None,
        pay: Callable[[Round], bool] | None = None,
        threads: int = 1,
        best: OwnBest | None = None,
        warn: Callable[[str], None] = lambda _: None,
    ) -> None:
        self._threads = threads
        self._best = best
        self._snapshots: tuple[_Snapshot, ...] = (_Snapshot(BEFORE_RUN, lambda: state),)
        """The trainer's states after the last two rounds with training, the older one first."""
        self._trainer = trainer
        self._evaluate_every = evaluate_every
        self._pay = pay
        self._warn = warn
        self._reported_spent = False

    def train(self, round: Round, vector: Vector, seconds: float, mixed: bool) -> tuple[Trained, Sequence[Event]]:
        """Make a round's local steps; see `p2pfl.node.worker_threads.Worker`.

        Args:
            round: the round.
            vector: the model to start from.
            seconds: the time after which no further step begins.
            mixed: whether the last averaging succeeded, so that `vector` includes this peer's last update.
        """
        torch.set_num_threads(self._threads)
        with keeping_blocks():  # The allocator reuses freed memory, which makes steps faster.
            return self._train(round, vector, seconds, mixed)

    def _train(self, round: Round, vector: Vector, seconds: float, mixed: bool) -> tuple[Trained, Sequence[Event]]:
        events = self._evaluate(round, vector, mixed)
        if self._pay is not None and not self._pay(round):
            if not self._reported_spent:
                events.append(Note(SPENT))
            self._reported_spent = True
            return Trained(round, vector.copy(), loss=None, steps=0), events
        trained = self._trainer.train(vector, round, seconds, mixed)
        if trained.clipped:
            events.append(Bounded(round, Bounding.UPDATE))
        if trained.note:
            events.append(Note(trained.note))
            self._warn(trained.note)
        self._take_snapshot(round)
        # The loss is computed without noise, so it is not reported if the gradients have noise.
        loss = trained.loss if self._pay is None and not math.isnan(trained.loss) else None
        return Trained(round, trained.vector, loss, trained.steps, trained.ended_in), events

    def _take_snapshot(self, round: Round) -> None:
        """Begin to copy the trainer's state after this round, and keep the previous snapshot beside it."""
        previous = self._snapshots[-1]
        previous.fetch()  # This finishes its copy from the GPU and frees the buffer, before the next copy begins.
        # One assignment, because `state_before` runs in another thread.
        self._snapshots = (previous, _Snapshot(round, self._trainer.begin_state()))

    def _evaluate(self, round: Round, vector: Vector, mixed: bool) -> list[Event]:
        """Evaluate the model before a round, and show it to `best`, if either is due; return events for the trace."""
        is_due = round % self._evaluate_every == 0
        best_needs_it = self._best is not None and round == self._best.last_round
        if not is_due and not best_needs_it:
            return []
        model = self._trainer.model_after(vector, mixed)  # Some algorithms keep more than the model in the vector.
        metrics = self._trainer.evaluate(model)
        if self._best is not None:
            self._best.see(round, model, metrics.get("loss"))
        return [Evaluated(round, metrics)] if is_due else []

    def state_before(self, round: int) -> bytes | None:
        """Return the trainer's state at the start of `round`, for a checkpoint that is written while it runs."""
        snapshots = self._snapshots
        for snapshot in reversed(snapshots):
            if snapshot.after_round < round:
                return snapshot.fetch()
        oldest = snapshots[0]  # The state before so early a round is no longer kept, and this one is the closest.
        return oldest.fetch()


def pay_for_steps(budget: ExampleBudget, checkpoints: Checkpoints, round: Round) -> bool:
    """Record a round's local steps in the upload log, if the privacy budget allows them; return whether it does.

    Called before the steps are made, so that a crash cannot leave steps that were not counted.

    Raises:
        StoreFailed: the upload log cannot be written.
    """
    if not budget.allows(checkpoints.steps + budget.steps):
        return False
    checkpoints.persist(Stepped(round, budget.steps))
    return True
