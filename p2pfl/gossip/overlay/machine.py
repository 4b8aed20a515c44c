"""The protocol of one peer that averages with its neighbors on a fixed graph, as a machine without I/O.

A driver passes each input (a message, a timer, a finished computation) to `PeerMachine.handle`, and carries out the
effects that it returns. The peer goes through four states:

    LINKING    It waits for connections (*links*) to its neighbors.
    TRAINING   In each round it trains, sends its model (an *update*), waits for the neighbors' updates, and averages.
    SETTLING   The same rounds without training, until all members' models agree (`settle.py` finds that out).
    LEAVING    It says goodbye, and stays until its neighbors have done so too.

A round goes through `_begin_round`, `_exchange`, `_average`, `_on_averaged` and `_next_round`. Failures are handled so:

* A round waits for updates at most until a deadline. A neighbor that lost its link, left, or missed a deadline is no
  longer `in_step`, and is not waited for until its updates come in time again. Its weight in the average goes to the
  peer itself. So a failed neighbor costs at most one deadline.
* A neighbor that stays unreachable is *bypassed*: other members take its place (`neighborhood.py`).
* Messages carry their sender's round, which is kept as `neighbor.claim`. A peer that is far behind these rounds jumps
  ahead, with the model that it has.
* The peer keeps one update per neighbor for the current and the next rounds, and refuses all others before memory is
  allocated for them.

`neighbor.claim` is a round number. It has nothing to do with the class `Claim` of `settle.py`, which says how far apart
the members' models are. A value of that class is called an `agreement` here.
"""

from enum import Enum, auto

import numpy as np

from p2pfl.core.errors import (
    Malformed,
    NotAMember,
    OutOfTurn,
    P2pflError,
    RemoteError,
    RoundFailed,
    TooLarge,
    WrongCharter,
)
from p2pfl.core.ids import PeerId, Round, Seconds
from p2pfl.core.machine import (
    AcceptBulk,
    Adopt,
    Block,
    BulkOffered,
    BulkReceived,
    CancelTimer,
    Compute,
    Computed,
    Disconnect,
    DropLink,
    Effect,
    Emit,
    Finish,
    Input,
    LinkDown,
    LinkUp,
    Persist,
    Persisted,
    Received,
    RefuseBulk,
    Send,
    SendBulk,
    SetTimer,
    Started,
    StopRequested,
    TimerFired,
    Train,
    Trained,
    Vector,
    WorkFailed,
)
from p2pfl.core.trace import (
    LinkChanged,
    Note,
    PeerFinished,
    Refused,
    RoundEnded,
    State,
    StateChanged,
)
from p2pfl.core.upload_log import Checkpoint, Resume
from p2pfl.core.wire import Bye, Hello, Message, Ping, Update
from p2pfl.crypto.masking.sum_header import WEIGHT_ONE
from p2pfl.gossip.last_average import LastAverage
from p2pfl.gossip.membership import NO_ROUND
from p2pfl.gossip.overlay.average import Average
from p2pfl.gossip.overlay.bounds import Bounds
from p2pfl.gossip.overlay.neighborhood import MAX_LIARS, Neighborhood, NeighborUpdate
from p2pfl.gossip.overlay.plan import Plan
from p2pfl.gossip.overlay.settle import Claim, Settling

LOOKAHEAD = 2
"""Updates are kept up to this many rounds ahead of the peer's own round."""
CHECKPOINT_PAUSE = Seconds(1.0)
"""The shortest time between two checkpoints. A peer that restarts loses at most this much, and catches up with
others."""


class _Stage(Enum):
    """How far a round is."""

    NOT_EXCHANGING = auto()
    """The peer trains, or is in no round."""
    WAITING = auto()
    """Its update is sent, and those of the neighbors are awaited."""
    AVERAGING = auto()
    """That wait is over, and the average is being computed."""


class _Checkpoints:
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


class PeerMachine:
    """The machine of one peer that averages with its neighbors on a fixed graph.

    Args:
        plan: this peer's neighbors, their weights, the rounds and the deadlines, from the members' agreed charter.
        initial: the common initial model, float32 [parameters].
        resume: the state that this peer saved before it was restarted, if it was.
        weight: this peer's weight in averages, in units of 1 / WEIGHT_ONE.
    """

    def __init__(self, plan: Plan, initial: Vector, resume: Resume | None = None, weight: int = WEIGHT_ONE) -> None:
        self._plan = plan
        self._weight = weight
        self._vector = initial
        self._round = Round(0)
        self._mixed = False
        """Whether the last round was one of training in which `_vector` was averaged with at least one neighbor."""
        self.last_average: LastAverage | None = None
        """The last vector of this run that was mixed with a neighbor's. Any other may be this peer's steps alone."""
        self._bounds = Bounds(plan, initial)
        """Computes each average, and limits how far the neighbors can move the model with it."""
        if resume is not None:
            self._restore(resume.checkpoint, initial)
        self._neighborhood = Neighborhood(plan)
        """`members` has all other members, and `weights` the current neighbors. Iterating yields those neighbors."""
        self._checkpoints = _Checkpoints()
        self._state = State.STARTING
        self._heartbeat_due = Seconds(0.0)

        # The start
        self._start_at = Seconds(0.0)
        """When this peer begins with the neighbors that are linked."""
        self._give_up_at = 0.0
        """When it fails if no neighbor at all is linked."""

        # The present round
        self._stage = _Stage.NOT_EXCHANGING
        self._round_began = Seconds(0.0)
        self._loss: float | None = None

        # The end
        self._settling = self._settling_from(self._round)
        self._agreed = False
        """Whether settling has proved that all members' models agree."""
        self._stop_asked = False

    def _restore(self, checkpoint: Checkpoint, initial: Vector) -> None:
        """Continue with the model and the round that were saved before a restart."""
        self._vector = checkpoint.base
        self._round = checkpoint.round
        self._mixed = checkpoint.mixed
        # Only peers that sum in groups set `released`, to the round of their last average (`group/model_state.py`).
        # This machine's checkpoints leave it at -1. So after a restart, every training round so far counts as missed,
        # which widens the bounds that depend on `missed`.
        last_trained = min(checkpoint.round, self._plan.rounds) - 1
        self._bounds.missed = max(0, last_trained - checkpoint.released)
        self._bounds.steps.resume(initial, checkpoint)

    def handle(self, input: Input, now: Seconds) -> list[Effect]:  # noqa: PLR0912 - a case for each input
        """Handle one input; see `p2pfl.core.machine.Machine`."""
        if self._state in (State.DONE, State.FAILED):
            return [RefuseBulk("this peer has finished")] if isinstance(input, BulkOffered) else []
        match input:
            case Started():
                return self._on_started(now)
            case LinkUp(peer):
                return self._on_link_up(peer, now)
            case LinkDown(peer, reason):
                return self._on_link_down(peer, reason, now)
            case Received(peer, message) | BulkOffered(peer, message) if fault := self._sender_error(peer, message):
                return self._drop(peer, fault)
            case Received(peer, message):
                return self._on_message(peer, message, now)
            case BulkOffered(peer, message):  # the header of an update, whose model follows only if it is accepted
                return self._on_offer(peer, message, now)
            case BulkReceived(peer, message, payload):
                return self._on_update(peer, message, payload, now)
            case TimerFired(key):
                return self._on_timer(key, now)
            case Trained():
                return self._on_trained(input, now)
            case Computed(_, result):
                return self._on_averaged(result, now)
            case WorkFailed(error):
                return self._finish(error)
            case StopRequested():
                return self._on_stop(now)
            case Persisted():
                self._checkpoints.on_written()
                return []

    # Linking

    def _on_started(self, now: Seconds) -> list[Effect]:
        if self._state is not State.STARTING:
            raise OutOfTurn("started twice")
        effects = self._enter(State.LINKING)
        self._give_up_at = now + self._plan.deadlines.start
        self._start_at = Seconds(min(self._give_up_at, now + self._plan.gather))
        effects.append(SetTimer("start", self._start_at))
        return effects + self._set_heartbeat(now)

    def _on_link_up(self, peer: PeerId, now: Seconds) -> list[Effect]:
        neighbor = self._neighborhood.members.get(peer)
        if neighbor is None:
            return [Disconnect(peer, NotAMember("is not a member", peer))]
        neighbor.linked = True
        neighbor.heard_at = now
        neighbor.left_after = None
        neighbor.offered_round = NO_ROUND
        ping = Send(peer, Ping(self._plan.charter, self._round))
        effects: list[Effect] = [Emit(LinkChanged(self._name(peer), up=True)), ping]
        if self._state is State.LINKING:
            return effects + self._neighborhood.report_standings(self._round) + self._start_if_linked(now)
        # It keeps step again once an update of the current round arrives.
        neighbor.in_step = False
        effects += self._update_bypasses(now)
        # Send again what the neighbor has missed while it had no link.
        if peer in self._neighborhood.weights and self._stage is not _Stage.NOT_EXCHANGING:
            effects.append(self._send_update((peer,)))
        if self._state is State.LEAVING:
            effects.append(Send(peer, Bye(self._plan.charter, Round(self._round - 1))))
        return effects + self._neighborhood.report_standings(self._round)

    def _on_link_down(self, peer: PeerId, reason: str, now: Seconds) -> list[Effect]:
        neighbor = self._neighborhood.members.get(peer)
        if neighbor is None or not neighbor.linked:
            return []
        neighbor.linked = False
        neighbor.lost_at = now
        neighbor.claim = NO_ROUND
        down = Emit(LinkChanged(self._name(peer), up=False, reason=reason))
        return [down, *self._neighborhood.report_standings(self._round), *self._proceed()]

    def _start_if_linked(self, now: Seconds) -> list[Effect]:
        """Begin once all neighbors are linked, or soon if the linked ones say that the rounds have begun."""
        linked = [neighbor for _, neighbor in self._neighborhood if neighbor.linked]
        ahead = sum(neighbor.claim > self._round for neighbor in linked)
        if len(linked) == len(self._neighborhood.weights) or ahead > MAX_LIARS:
            return self._begin(now)
        # Up to `MAX_LIARS` neighbors could be lying about their round. Their word only brings the start forward.
        soon = Seconds(now + self._plan.deadlines.heartbeat)
        if ahead == 0 or self._start_at <= soon:
            return []
        self._start_at = soon
        return [SetTimer("start", soon)]

    def _on_start_deadline(self, now: Seconds) -> list[Effect]:
        if any(neighbor.linked for _, neighbor in self._neighborhood):
            return self._begin(now)
        if now < self._give_up_at:
            self._start_at = Seconds(min(now + self._plan.deadlines.heartbeat, self._give_up_at))
            return [SetTimer("start", self._start_at)]
        names = ", ".join(self._name(peer) for peer in self._neighborhood.weights)
        waited = f"no neighbor answered within {self._plan.deadlines.start:g} s"
        return self._finish(RoundFailed(f"{waited}: {names}; check their addresses, and that they run"))

    def begin(self, now: Seconds) -> list[Effect]:
        """Begin with the neighbors that are linked, unless this peer has already begun."""
        return self._begin(now) if self._state is State.LINKING else []

    def _begin(self, now: Seconds) -> list[Effect]:
        for neighbor in self._neighborhood.members.values():
            neighbor.lost_at = now  # The time until an unlinked member is bypassed counts from here.
        return [CancelTimer("start"), *self._catch_up(), *self._begin_round(now)]

    def _update_bypasses(self, now: Seconds) -> list[Effect]:
        """Bypass unreachable neighbors, and restore those that are back. That may end the round's wait."""
        effects = self._neighborhood.repair(now)
        return [] if effects is None else effects + self._proceed()

    # Messages

    def _sender_error(self, peer: PeerId, message: Message) -> RemoteError | None:
        """Return an error if the sender is no member, or runs under another charter."""
        if peer not in self._neighborhood.members:
            return NotAMember("is not a member", peer)
        if message.charter != self._plan.charter:
            theirs, ours = message.charter.hex()[:12], self._plan.charter.hex()[:12]
            return WrongCharter(f"sent a message under charter {theirs}, ours is {ours}", peer)
        return None

    def _on_message(self, peer: PeerId, message: Message, now: Seconds) -> list[Effect]:
        neighbor = self._neighborhood.members[peer]
        neighbor.heard_at = now
        match message:
            case Hello(_, round):
                neighbor.claim = round
            case Ping(_, round):
                neighbor.claim = max(neighbor.claim, round)
            case Bye(_, round):
                neighbor.left_after = round
                return [*self._neighborhood.report_standings(self._round), *self._proceed()]
            case _:
                return []
        return self._on_neighbor_round(now)

    def _on_neighbor_round(self, now: Seconds) -> list[Effect]:
        """React to a neighbor that has named its round: begin, or stop waiting if the others are far ahead."""
        if self._state is State.LINKING:
            return self._start_if_linked(now)
        return self._proceed() if self._is_behind() else []

    def _on_offer(self, peer: PeerId, message: Message, now: Seconds) -> list[Effect]:
        """Accept the first update of a neighbor for this round or the next few, if it has the model's size."""
        neighbor = self._neighborhood.members[peer]
        neighbor.heard_at = now
        if not isinstance(message, Update):
            return self._drop(peer, Malformed("announced a payload with a message that has none", peer))
        model_bytes = 4 * self._plan.parameters  # float32
        if message.length != model_bytes:
            kind = TooLarge if message.length > model_bytes else Malformed
            reason = f"sent a model of {message.length / 4:g} values, the charter's has {self._plan.parameters}"
            return self._drop(peer, kind(reason, peer))
        if message.weight < self._plan.min_weight:
            return self._drop(peer, Malformed("sent a weight below the charter's minimum", peer))
        neighbor.claim = max(neighbor.claim, message.round)
        if peer not in self._neighborhood.weights:
            return [RefuseBulk("this peer does not average with the sender now")]
        neighbor.offered_round = max(neighbor.offered_round, message.round)
        has_just_missed = message.round == self._round and self._stage is _Stage.AVERAGING
        if message.round < self._round or has_just_missed:
            neighbor.note_late()
            return [RefuseBulk(f"late: it is of round {message.round}, but this peer is in round {self._round}")]
        if message.round > self._round + LOOKAHEAD:
            early = RefuseBulk(f"early: it is of round {message.round}, but this peer is in round {self._round}")
            return [early, *self._on_neighbor_round(now)]
        if message.round in neighbor.updates:
            return [RefuseBulk(f"the update of round {message.round} has already arrived")]
        return [AcceptBulk()]

    def _on_update(self, peer: PeerId, message: Message, payload: Block, now: Seconds) -> list[Effect]:
        if not isinstance(message, Update):
            raise OutOfTurn("a payload was received that was never accepted")
        neighbor = self._neighborhood.members[peer]
        neighbor.heard_at = now
        if message.round < self._round or message.round in neighbor.updates:
            return []
        vector = np.frombuffer(payload, np.dtype("<f4"))
        agreement = Claim(message.spread, message.complete)  # the sender's view of how far apart the models are
        neighbor.updates[message.round] = NeighborUpdate(vector, agreement, message.weight)
        if message.round == self._round:
            neighbor.misses = 0
        neighbor.in_step = True
        return self._proceed()

    def _drop(self, peer: PeerId, error: RemoteError) -> list[Effect]:
        return [Emit(Refused(self._name(peer), error.reason)), Disconnect(peer, error)]

    # Rounds

    @property
    def _is_settling(self) -> bool:
        return self._round >= self._plan.rounds

    def _settling_from(self, round: Round) -> Settling:
        """Return a new state of settling for a peer that starts at, or jumps to, `round`."""
        step = max(0, round - self._plan.rounds)
        return Settling(self._plan.diameter, members=len(self._plan.names), step=step, joined=step)

    def _is_behind(self) -> bool:
        """Return whether the neighbors' round (`front`) is so far ahead that their updates are refused."""
        return self._neighborhood.front() > self._round + LOOKAHEAD

    def _catch_up(self) -> list[Effect]:
        """Jump to the neighbors' round if it is far ahead."""
        if not self._is_behind():
            return []
        before = self._round
        self._round = self._neighborhood.front()
        self._settling = self._settling_from(self._round)
        skipped_training_rounds = max(0, min(self._round, self._plan.rounds) - before)
        self._bounds.skip(skipped_training_rounds)
        self._neighborhood.drop_updates_before(self._round)
        text = f"went from round {before} to {self._round}, where the neighbors are"
        return [Emit(Note(text)), Adopt(Round(self._round - 1), self._vector, self._mixed)]

    def _begin_round(self, now: Seconds) -> list[Effect]:
        self._round_began = now
        if not self._is_settling:
            return [*self._enter(State.TRAINING), Train(self._round, self._vector, mixed=self._mixed)]
        return [*self._enter(State.SETTLING), *self._exchange(now)]

    def _on_trained(self, trained: Trained, now: Seconds) -> list[Effect]:
        if self._state is State.LEAVING:
            return []
        is_training = self._state is State.TRAINING and self._stage is _Stage.NOT_EXCHANGING
        if not is_training or trained.round != self._round:
            raise OutOfTurn(f"trained round {trained.round} in round {self._round}")
        self._bounds.steps.note(trained, self._vector)
        self._vector = trained.vector
        self._loss = trained.loss
        return self._exchange(now)

    def _exchange(self, now: Seconds) -> list[Effect]:
        self._stage = _Stage.WAITING
        deadline = Seconds(now + self._plan.deadlines.round)
        return [self._send_update(self._neighborhood.linked()), SetTimer("round", deadline), *self._proceed()]

    def _send_update(self, peers: tuple[PeerId, ...]) -> Effect:
        agreement = self._settling.claim
        size = self._vector.nbytes
        message = Update(self._plan.charter, self._round, size, agreement.spread, agreement.complete, self._weight)
        return SendBulk(peers, message, self._vector)

    def _proceed(self) -> list[Effect]:
        """Go on with whatever waits for neighbors, if there is nobody left to wait for."""
        if self._state is State.LEAVING:
            return self._leave_if_alone()
        if self._stage is not _Stage.WAITING:
            return []
        is_anybody_awaited = any(neighbor.is_awaited(self._round) for _, neighbor in self._neighborhood)
        if is_anybody_awaited and not self._is_behind():
            return []
        return self._average()

    def _average(self) -> list[Effect]:
        """End the wait, and have the driver average the updates that have come. `_on_averaged` gets the result."""
        self._stage = _Stage.AVERAGING
        own = self._vector
        contributions = {}
        weights = {}
        for peer, neighbor in self._neighborhood:
            if (update := neighbor.updates.get(self._round)) is not None:
                contributions[peer] = update.vector
                weights[peer] = self._neighborhood.mixing_weight(peer, update.weight / self._weight)
        size = own.nbytes * (1 + len(contributions))
        round = self._round
        bounds = self._bounds
        if not contributions and not self._is_settling:
            bounds.missed += 1

        def work() -> Average:
            return bounds.adopted(own, contributions, weights, round)

        return [CancelTimer("round"), Compute("average", work, size)]

    def _on_averaged(self, result: object, now: Seconds) -> list[Effect]:
        if self._state is State.LEAVING:
            return []
        if self._stage is not _Stage.AVERAGING or not isinstance(result, Average):
            raise OutOfTurn(f"an average arrived that round {self._round} did not ask for")
        self._stage = _Stage.NOT_EXCHANGING
        effects: list[Effect] = []
        for peer in result.rejected:
            effects += self._drop(peer, Malformed("sent NaN, infinity or values over 1e30 in an update", peer))
        effects.append(Emit(self._round_report(result, now)))
        self._vector = result.vector
        self._mixed = bool(result.heard) and not self._is_settling
        if result.heard:
            self.last_average = LastAverage(self._round + 1, self._vector)
        effects.append(Adopt(self._round, self._vector, self._mixed))
        if self._is_settling:
            self._advance_settling(result)
        for neighbor in self._neighborhood.members.values():
            neighbor.updates.pop(self._round, None)
        checkpoint = Checkpoint(Round(self._round + 1), self._vector, None, mixed=self._mixed)
        return effects + self._checkpoints.save_if_due(checkpoint, now) + self._next_round(now)

    def _advance_settling(self, result: Average) -> None:
        """Tell `Settling` what this round has shown about the distances between the models."""
        reports = [self._neighborhood.members[peer].updates[self._round].agreement for peer in result.heard]
        # All neighbors of the original graph count: a bypassed member may still run, with another model.
        has_heard_all = set(self._plan.weights) <= set(result.heard)
        self._settling = self._settling.after_round(result.spread, reports, has_heard_all)

    def _round_report(self, result: Average, now: Seconds) -> RoundEnded:
        absent = {
            self._name(peer): self._absence_reason(peer, result)
            for peer in self._neighborhood.weights
            if peer not in result.heard
        }
        return RoundEnded(
            round=self._round,
            seconds=round(now - self._round_began, 6),
            heard=tuple(map(self._name, result.heard)),
            absent=absent,
            loss=self._loss,
            spread=result.spread,
            settling=self._is_settling,
        )

    def _absence_reason(self, peer: PeerId, result: Average) -> str:
        neighbor = self._neighborhood.members[peer]
        if peer in result.rejected:
            return "rejected: not finite"
        if neighbor.left_before(self._round):
            return f"left after round {neighbor.left_after}"
        if not neighbor.linked:
            return "no link"
        if neighbor.offered_round > self._round:
            return f"ahead, in round {neighbor.offered_round}"
        return "late"

    def _next_round(self, now: Seconds) -> list[Effect]:
        self._round = Round(self._round + 1)
        self._loss = None
        if self._stop_asked:
            return self._leave(now)
        effects = self._catch_up() + self._neighborhood.report_standings(self._round)
        if self._is_settling and self._is_settled():
            return effects + self._leave(now)
        return effects + self._begin_round(now)

    def _is_settled(self) -> bool:
        """Return whether to stop settling: the models agree, nobody is left, or the rounds for it are used up."""
        verdict = self._settling.verdict()  # a bound on the distance between models, which comes every few rounds
        if verdict is not None and verdict.bound <= self._plan.tolerance:
            self._agreed = verdict.proven  # False if a lost message leaves the bound in doubt for some members
            return True
        alone = all(not neighbor.linked or neighbor.left_before(self._round) for _, neighbor in self._neighborhood)
        return alone or self._settling.step >= self._plan.settle_rounds

    # Leaving

    def _on_stop(self, now: Seconds) -> list[Effect]:
        is_second_request = self._stop_asked
        self._stop_asked = True
        if is_second_request or self._state in (State.STARTING, State.LINKING, State.LEAVING):
            return self._finish(None)
        return self._leave(now) if self._stage is _Stage.WAITING else []

    def _leave(self, now: Seconds) -> list[Effect]:
        """Say goodbye, and stay until the neighbors have said goodbye too: they may still need this peer's update."""
        self._stage = _Stage.NOT_EXCHANGING
        last = Round(self._round - 1)
        linked = [peer for peer, neighbor in self._neighborhood.members.items() if neighbor.linked]
        return [
            CancelTimer("round"),
            *self._enter(State.LEAVING),
            *(Send(peer, Bye(self._plan.charter, last)) for peer in linked),
            SetTimer("leave", Seconds(now + self._plan.deadlines.round)),
            *self._leave_if_alone(),
        ]

    def _leave_if_alone(self) -> list[Effect]:
        is_anybody_here = any(neighbor.linked and neighbor.left_after is None for _, neighbor in self._neighborhood)
        return [] if is_anybody_here and not self._stop_asked else self._finish(None)

    def _finish(self, error: P2pflError | None) -> list[Effect]:
        outcome = "stopped" if self._stop_asked else "done"
        if error is not None:
            outcome = "failed"
        reason = "" if error is None else str(error)
        return [
            *self._enter(State.FAILED if error is not None else State.DONE),
            Emit(PeerFinished(outcome, self._round, self._agreed, reason)),
            Finish(error),
        ]

    # Time

    def _on_timer(self, key: str, now: Seconds) -> list[Effect]:
        match key:
            case "start" if self._state is State.LINKING:
                return self._on_start_deadline(now)
            case "heartbeat":
                return self._on_heartbeat(now)
            case "round" if self._stage is _Stage.WAITING:
                for _, neighbor in self._neighborhood:
                    if neighbor.is_awaited(self._round):
                        neighbor.miss_deadline()
                return self._average()
            case "leave" if self._state is State.LEAVING:
                return self._finish(None)
        return []

    def _on_heartbeat(self, now: Seconds) -> list[Effect]:
        # A late timer means that this peer was suspended, not that its neighbors were silent: their messages wait.
        was_suspended = now - self._heartbeat_due > self._plan.deadlines.heartbeat
        effects = self._set_heartbeat(now)
        if self._state not in (State.LINKING, State.LEAVING):
            effects += self._update_bypasses(now)
        for peer, neighbor in self._neighborhood.members.items():
            if not neighbor.linked:
                continue
            if was_suspended:
                neighbor.heard_at = now
            silent = now - neighbor.heard_at
            if silent > self._plan.deadlines.silence:
                effects.append(DropLink(peer, f"no sign of life for {silent:.0f} s"))
            else:
                effects.append(Send(peer, Ping(self._plan.charter, self._round)))
        return effects

    def _set_heartbeat(self, now: Seconds) -> list[Effect]:
        self._heartbeat_due = Seconds(now + self._plan.deadlines.heartbeat)
        return [SetTimer("heartbeat", self._heartbeat_due)]

    def _enter(self, state: State) -> list[Effect]:
        if state is self._state:
            return []
        self._state = state
        return [Emit(StateChanged(state, self._round))]

    def _name(self, peer: PeerId) -> str:
        return self._plan.names.get(peer, peer)
