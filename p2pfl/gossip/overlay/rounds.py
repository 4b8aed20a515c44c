"""Takes a peer on a fixed graph through one round at a time. `machine.py` decides whether a further round follows.

In a round the peer trains, sends its model (an *update*) to its neighbors, waits for theirs, and averages. The rounds
after training, in which it is *settling*, leave out the first step. They go on until all models agree. To find that
out, each update also reports the *spread*, the largest distance between neighbors' models that its sender knows of.
`Settling` turns these reports into a bound for all models.

The wait ends at a deadline. A neighbor that has lost its link, left, or missed a deadline is not waited for until its
updates come in time again. Its weight in the average goes to the peer itself. So it costs at most one deadline.
"""

from enum import Enum, auto

from p2pfl.core.errors import Malformed, OutOfTurn
from p2pfl.core.ids import PeerId, Round, Seconds
from p2pfl.core.machine import Adopt, CancelTimer, Effect, Emit, SendBulk, SetTimer, Train, Trained
from p2pfl.core.trace import Note, RoundEnded, State
from p2pfl.core.wire import Update
from p2pfl.gossip.overlay.average import Average
from p2pfl.gossip.overlay.own_model import OwnModel
from p2pfl.gossip.overlay.settle import Settling
from p2pfl.gossip.overlay.state import PeerState

ROUND = "round"
"""The key of the timer that ends the wait for updates."""


class Stage(Enum):
    """How far a round is."""

    NOT_EXCHANGING = auto()
    """The peer trains, or is in no round."""
    WAITING = auto()
    """Its update is sent, and those of the neighbors are awaited."""
    AVERAGING = auto()
    """That wait is over, and the average is being computed."""


class Rounds:
    """The rounds of one peer.

    Args:
        state: has the round's number, and what is known of each neighbor.
        model: has the peer's vector, and computes the averages. Its flag `mixed` tells the trainer whether the vector
            was averaged with a neighbor's in the last round.
    """

    def __init__(self, state: PeerState, model: OwnModel) -> None:
        self._state = state
        self._plan = state.plan
        self._model = model
        self.stage = Stage.NOT_EXCHANGING
        self._began = Seconds(0.0)
        self._loss: float | None = None
        self._settling = self._new_settling()

    def _new_settling(self) -> Settling:
        """Return the state of settling for a peer that starts at, or has jumped to, its present round."""
        rounds_since_training = max(0, self._state.round - self._plan.rounds)
        members = len(self._plan.names)
        return Settling(self._plan.diameter, members, step=rounds_since_training, joined=rounds_since_training)

    def catch_up(self) -> list[Effect]:
        """Jump to the neighbors' round if it is far ahead, with the model that this peer has."""
        state = self._state
        if not state.is_behind:
            return []
        before = state.round
        state.round = state.neighborhood.front()  # the latest round that enough neighbors report
        self._settling = self._new_settling()
        skipped_training_rounds = max(0, min(state.round, self._plan.rounds) - before)
        # The neighbors have trained on, so their averages may move this peer's model further than usual.
        self._model.bounds.skip(skipped_training_rounds)
        state.neighborhood.drop_updates_before(state.round)
        text = f"went from round {before} to {state.round}, where the neighbors are"
        return [Emit(Note(text)), Adopt(Round(state.round - 1), self._model.vector, self._model.mixed)]

    def begin(self, now: Seconds) -> list[Effect]:
        """Begin the round `state.round`."""
        state = self._state
        self._began = now
        self._loss = None
        if state.is_settling:
            return [*state.enter(State.SETTLING), *self._exchange(now)]
        return [*state.enter(State.TRAINING), Train(state.round, self._model.vector, mixed=self._model.mixed)]

    def on_trained(self, trained: Trained, now: Seconds) -> list[Effect]:
        """Take the result of the local steps, and send it."""
        is_training = self._state.phase is State.TRAINING and self.stage is Stage.NOT_EXCHANGING
        if not is_training or trained.round != self._state.round:
            raise OutOfTurn(f"trained round {trained.round} in round {self._state.round}")
        self._model.take_trained(trained)
        self._loss = trained.loss
        return self._exchange(now)

    def _exchange(self, now: Seconds) -> list[Effect]:
        self.stage = Stage.WAITING
        deadline = Seconds(now + self._plan.deadlines.round)
        return [self.send_update(self._state.neighborhood.linked()), SetTimer(ROUND, deadline), *self.proceed()]

    def send_update(self, peers: tuple[PeerId, ...]) -> Effect:
        """Send the model, with the spread that this peer knows of, and whether all reports of it have arrived."""
        model = self._model
        report = self._settling.claim
        header = Update(
            self._plan.charter, self._state.round, model.vector.nbytes, report.spread, report.complete, model.weight
        )
        return SendBulk(peers, header, model.vector)

    def proceed(self) -> list[Effect]:
        """End the wait if nobody is left to wait for, or if the neighbors are far ahead."""
        state = self._state
        if self.stage is not Stage.WAITING:
            return []
        is_anybody_awaited = any(neighbor.is_awaited(state.round) for _, neighbor in state.neighborhood)
        if is_anybody_awaited and not state.is_behind:
            return []
        return self._end_wait()

    def on_deadline(self) -> list[Effect]:
        """End the wait, and note who has missed it."""
        if self.stage is not Stage.WAITING:
            return []
        for _, neighbor in self._state.neighborhood:
            if neighbor.is_awaited(self._state.round):
                neighbor.miss_deadline()
        return self._end_wait()

    def _end_wait(self) -> list[Effect]:
        """Have the average computed in the background. It comes back in `on_averaged`."""
        self.stage = Stage.AVERAGING
        return [CancelTimer(ROUND), self._model.averaging()]

    def on_averaged(self, result: object, now: Seconds) -> list[Effect]:
        """End the round with its average, and count `state.round` up."""
        state = self._state
        if self.stage is not Stage.AVERAGING or not isinstance(result, Average):
            raise OutOfTurn(f"an average arrived that round {state.round} did not ask for")
        self.stage = Stage.NOT_EXCHANGING
        effects: list[Effect] = []
        for peer in result.rejected:
            effects += state.drop(peer, Malformed("sent NaN, infinity or values over 1e30 in an update", peer))
        effects.append(Emit(self._round_report(result, now)))
        effects += self._model.adopt(result, now)
        if state.is_settling:
            self._advance_settling(result)
        for neighbor in state.neighborhood.members.values():
            neighbor.updates.pop(state.round, None)
        state.round = Round(state.round + 1)
        return effects

    def abandon(self) -> Effect:
        """Drop the round, because this peer leaves."""
        self.stage = Stage.NOT_EXCHANGING
        return CancelTimer(ROUND)

    def _round_report(self, result: Average, now: Seconds) -> RoundEnded:
        absent = {
            self._state.name(peer): self._absence_reason(peer, result)
            for peer in self._state.neighborhood.weights
            if peer not in result.heard
        }
        return RoundEnded(
            round=self._state.round,
            seconds=round(now - self._began, 6),
            heard=tuple(map(self._state.name, result.heard)),
            absent=absent,
            loss=self._loss,
            spread=result.spread,
            settling=self._state.is_settling,
        )

    def _absence_reason(self, peer: PeerId, result: Average) -> str:
        neighbor = self._state.neighborhood.members[peer]
        if peer in result.rejected:
            return "rejected: not finite"
        if neighbor.left_before(self._state.round):
            return f"left after round {neighbor.left_after}"
        if not neighbor.linked:
            return "no link"
        if neighbor.offered_round > self._state.round:
            return f"ahead, in round {neighbor.offered_round}"
        return "late"

    def _advance_settling(self, result: Average) -> None:
        """Tell `Settling` what this round has shown about the distances between the models."""
        neighbors = self._state.neighborhood.members
        updates = [neighbors[peer].updates[self._state.round] for peer in result.heard]
        reports = [update.agreement for update in updates]
        # Peers replace a neighbor that seems dead by links to others. But that neighbor may still run, with another
        # model. So it is not enough to have heard its replacements.
        original_neighbors = set(self._plan.weights)
        has_heard_all = original_neighbors <= set(result.heard)
        self._settling = self._settling.after_round(result.spread, reports, has_heard_all)

    def is_settled(self) -> bool:
        """Return whether to stop settling: the models agree, nobody is left, or the rounds for it are used up."""
        verdict = self._settling.verdict()  # a bound on the distance between models, which comes every few rounds
        if verdict is not None and verdict.bound <= self._plan.tolerance:
            # After a lost message the bound may not hold for all members. The peer stops, but reports no agreement.
            self._state.agreed = verdict.proven
            return True
        alone = all(
            not neighbor.linked or neighbor.left_before(self._state.round) for _, neighbor in self._state.neighborhood
        )
        return alone or self._settling.step >= self._plan.settle_rounds
