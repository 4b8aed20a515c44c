"""The model of a peer on a fixed graph: local steps and averages replace it, and checkpoints save it.

`rounds.py` calls `take_trained`, `averaging` and `adopt` in each round, in this order. An *update* is a neighbor's
model for the round. After the rounds with training come *settling* rounds, in which the peers only average.
"""

from p2pfl.core.errors import (
    OutOfTurn,
)
from p2pfl.core.ids import Round, Seconds
from p2pfl.core.machine import (
    Adopt,
    Compute,
    Effect,
    Emit,
    Persist,
    Trained,
    Vector,
)
from p2pfl.core.trace import Bounded
from p2pfl.core.upload_log import Checkpoint, Resume
from p2pfl.gossip.last_average import LastAverage
from p2pfl.gossip.overlay.average import Average
from p2pfl.gossip.overlay.bounds import Bounds
from p2pfl.gossip.overlay.state import PeerState

CHECKPOINT_PAUSE = Seconds(1.0)
"""The shortest time between two checkpoints. A peer that restarts loses at most this much, and catches up with
others."""


class OwnModel:
    """One peer's model.

    Args:
        initial: the common initial model, float32 [parameters].
        resume: what this peer saved before it was restarted, if it was.

    Attributes:
        vector: the model, float32 [parameters].
        weight: this peer's weight in averages, in units of 1 / WEIGHT_ONE.
        mixed: whether the last round had local steps, and their result was averaged with at least one neighbor's.
        last_average: the latest model into which a neighbor's was averaged; None if there was none since the start.
        bounds: computes each average, and limits how far the neighbors can move the model with it. The limit grows
            with `bounds.missed`, the number of rounds without any neighbor's update, in which the models drift apart.
    """

    def __init__(self, state: PeerState, initial: Vector, resume: Resume | None, weight: int) -> None:
        self._state = state
        self.vector = initial
        self.weight = weight
        self.mixed = False
        self.last_average: LastAverage | None = None
        self.bounds = Bounds(state.plan, initial)
        self.checkpoints = Checkpoints()
        if resume is not None:
            self._restore(resume.checkpoint, initial)

    def _restore(self, checkpoint: Checkpoint, initial: Vector) -> None:
        """Continue with the model that was saved before a restart."""
        self.vector = checkpoint.base
        self.mixed = checkpoint.mixed
        # Each training round that is not known to have had an average counts as missed. That is all of them here,
        # because `adopt` leaves `released`, the round of the last average, at -1 in its checkpoints.
        rounds_trained = min(checkpoint.round, self._state.plan.rounds)
        rounds_known_averaged = checkpoint.released + 1
        self.bounds.missed = max(0, rounds_trained - rounds_known_averaged)
        self.bounds.steps.resume(initial, checkpoint)

    def take_trained(self, trained: Trained) -> None:
        """Replace the model by the result of local steps."""
        self.bounds.steps.note(trained, self.vector)
        self.vector = trained.vector

    def averaging(self) -> Compute:
        """Return the work that averages the model with the updates that have come. Its result is an `Average`."""
        state = self._state
        round = state.round
        own = self.vector
        contributions = {}
        weights = {}
        for peer, neighbor in state.neighborhood:
            if (update := neighbor.updates.get(round)) is not None:
                contributions[peer] = update.vector
                weights[peer] = state.neighborhood.mixing_weight(peer, update.weight / self.weight)
        if not contributions and not state.is_settling:
            self.bounds.missed += 1

        def work() -> Average:
            return self.bounds.adopted(own, contributions, weights, round)

        return Compute("average", work, own.nbytes * (1 + len(contributions)))

    def adopt(self, average: Average, now: Seconds) -> list[Effect]:
        """Replace the model by the round's average, hand it to the node, and save it if that is due."""
        round = self._state.round
        self.vector = average.vector
        includes_neighbor = bool(average.heard)
        self.mixed = includes_neighbor and not self._state.is_settling
        if includes_neighbor:
            self.last_average = LastAverage(round + 1, self.vector)
        checkpoint = Checkpoint(Round(round + 1), self.vector, update=None, mixed=self.mixed)
        reached = [] if average.bounding is None else [Emit(Bounded(round, average.bounding))]
        return [*reached, Adopt(round, self.vector, self.mixed), *self.checkpoints.save_if_due(checkpoint, now)]


class Checkpoints:
    """Paces the checkpoints of a peer: one is written at a time, and at most one in each `CHECKPOINT_PAUSE`."""

    def __init__(self) -> None:
        self._is_writing = False
        self._next_at = 0.0

    def save_if_due(self, checkpoint: Checkpoint, now: Seconds) -> list[Effect]:
        """Have a checkpoint written in the background; the next rounds do not wait for the disk."""
        if self._is_writing or now < self._next_at:
            return []
        self._is_writing = True
        self._next_at = now + CHECKPOINT_PAUSE
        return [Persist("checkpoint", checkpoint)]

    def on_written(self) -> None:
        """Note that the checkpoint is on the disk."""
        if not self._is_writing:
            raise OutOfTurn("a checkpoint was saved that this machine did not ask for")
        self._is_writing = False
