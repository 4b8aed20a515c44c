"""The state machine of a peer on an overlay: it links, trains, settles, and leaves once its neighbors do.

In a round it trains, sends its model, waits for its neighbors' until a deadline, and averages. A neighbor that has lost
its link, left, or missed a deadline is not awaited until its updates come in time again, so it costs at most one
deadline. Its weight goes to the peer itself. A peer that is far behind the front jumps ahead. Under
`deadlines.training`, a round also waits for neighbors that still train or wait themselves (`NeighborWaits`).

Memory is allocated only for one update of each neighbor in this round and in each of the next `LOOKAHEAD`.

* Late neighbors get another chance after 2 late updates, then after 4, 8 and so on. Otherwise two peers that were
  delayed by a third one could stay some rounds apart forever.
* If more than one neighbor, or the only linked one, is more than two rounds ahead, the peer jumps to their round with
  its own model. A restarted peer does the same from its last checkpoint. With `deadlines.training`, it also skips a
  round that all linked neighbors have ended.
* A peer keeps one update per neighbor for its own round and the next two. It refuses others, and vectors of the wrong
  length, before it allocates memory. A vector with NaN, infinity or values above 1e30 costs the sender its link.
"""

from collections import deque
from dataclasses import replace
from enum import Enum, auto

import numpy as np

from p2pfl.core.errors import (
    Malformed,
    NotAMember,
    OutOfTurn,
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
    BulkSkipped,
    CancelTimer,
    Computed,
    Disconnect,
    DropLink,
    DroppedOut,
    Effect,
    Emit,
    Input,
    LinkDown,
    LinkUp,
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
from p2pfl.core.text import round_text
from p2pfl.core.trace import (
    LinkChanged,
    Note,
    RoundEnded,
    State,
    Waiting,
)
from p2pfl.core.upload_log import Resume
from p2pfl.core.wire import Activity, Bye, Hello, LinkReport, Message, Ping, Update
from p2pfl.crypto.masking.sum_header import WEIGHT_ONE
from p2pfl.gossip.last_average import LastAverage
from p2pfl.gossip.membership import NO_ROUND
from p2pfl.gossip.neighbor_waits import NeighborWaits, longest_exchange
from p2pfl.gossip.overlay.average import Average
from p2pfl.gossip.overlay.neighborhood import MAX_LIARS, NeighborUpdate
from p2pfl.gossip.overlay.own_model import OwnModel
from p2pfl.gossip.overlay.pick import Pick, pick_after, picking
from p2pfl.gossip.overlay.plan import Plan
from p2pfl.gossip.overlay.settle import Claim, Settling, why_unproven, why_unsettled
from p2pfl.gossip.overlay.state import LOOKAHEAD, PeerState
from p2pfl.gossip.transfers import Transfers

START = "start"
"""The key of the timer for the deadline of the start."""

HEARTBEAT = "heartbeat"
"""The key of the timer for the next heartbeat."""

ROUND = "round"
"""The key of the timer that ends the wait for updates."""

LEAVE = "leave"
"""The key of the timer after which a peer that has said goodbye waits no longer."""


class PeerMachine:
    """The machine of one peer that averages with its neighbors on a fixed graph.

    Args:
        plan: this peer's neighbors, their weights, the rounds and the deadlines, from the members' agreed charter.
        initial: the common initial model, float32 [parameters].
        resume: the state that this peer saved before it was restarted, if it was.
        weight: this peer's weight in averages, in units of 1 / WEIGHT_ONE.
        waits: those of the stars that this machine settles after, if they had any.
    """

    def __init__(
        self,
        plan: Plan,
        initial: Vector,
        resume: Resume | None = None,
        weight: int = WEIGHT_ONE,
        waits: NeighborWaits | None = None,
    ) -> None:
        self._records_transfers = waits is None
        """False after stars: `StarMachine` then records the inputs, some of which this machine gets late."""
        self._transfers = Transfers(plan.deadlines) if waits is None else waits.transfers
        self._longest_exchange = longest_exchange(plan.graph, plan.parameters)
        if waits is None and plan.deadlines.training:
            waits = NeighborWaits(plan.deadlines, plan.start_timeout, self._transfers, self._longest_exchange)
        self._sent: deque[SendBulk] = deque(maxlen=2)
        """Under `deadlines.reconnect`, the last updates. A slow one can still be under way in the next round."""
        self._returned: set[PeerId] = set()
        """The neighbors with a new link, until their ping says which of those updates they lack."""
        self._leaves_by = 0.0
        self._waits = waits
        self._pick: Pick | None = None
        """None while this peer averages."""
        self._reported_wait: tuple[type[Waiting], tuple[str, ...]] = (Waiting, ())
        self._plan = plan
        self._state = PeerState(plan, Round(0) if resume is None else resume.checkpoint.round)
        self._model = OwnModel(self._state, initial, resume, weight)
        self._start_at = Seconds(0.0)
        """When this peer begins with the neighbors that are linked."""
        self._give_up_at = 0.0
        """When it fails if no neighbor at all is linked."""
        self._heartbeat_due = Seconds(0.0)
        self._stage = _Stage.NOT_EXCHANGING
        self._round_began = Seconds(0.0)
        self._sent_at = Seconds(0.0)
        self._wakes_at = Seconds(0.0)
        self._loss: float | None = None
        self._settling = self._new_settling()

    @property
    def last_average(self) -> LastAverage | None:
        """The last vector of this run that was mixed with a neighbor's; None before the first."""
        return self._model.last_average

    def handle(self, input: Input, now: Seconds) -> list[Effect]:
        """Handle one input; see `p2pfl.core.machine.Machine`."""
        if self._state.phase in (State.DONE, State.FAILED):
            return [RefuseBulk("this peer has finished")] if isinstance(input, BulkOffered) else []
        if self._records_transfers:
            self._transfers.record(input, now)
        if self._waits is None:
            return self._take(input, now)
        repeated = self._repeat_update(self._waits, input)
        self._waits.record(input, self._state.round, now)
        return [*repeated, *self._take(input, now), *self._wait_patiently(self._waits, now)]

    def _take(self, input: Input, now: Seconds) -> list[Effect]:  # noqa: PLR0912 - a case for each input
        state = self._state
        match input:
            case Started():
                return self._on_started(now)
            case LinkUp(peer):
                return self._on_link_up(peer, now)
            case LinkDown(peer, reason):
                return self._on_link_down(peer, reason, now)
            case Received(peer, message) | BulkOffered(peer, message) if fault := _sender_error(state, peer, message):
                return state.drop(peer, fault)
            case Received(peer, message):
                return self._on_message(peer, message, now)
            case BulkOffered(peer, message):  # the header of an update, whose model follows only if it is accepted
                return self._on_offer(peer, message, now)
            case BulkReceived(peer, message, payload):
                return self._on_update(peer, message, payload, now)
            case BulkSkipped():
                return []
            case TimerFired(key):
                return self._on_timer(key, now)
            case Trained():
                return [] if state.phase is State.LEAVING else self._on_trained(input, now)
            case Computed(_, result):
                return [] if state.phase is State.LEAVING else self._on_averaged(result, now)
            case WorkFailed(error):
                return state.finish(error)
            case StopRequested(will_return):
                self._state.will_return = will_return
                return self._on_stop(now)
            case DroppedOut():
                return []
            case Persisted():
                self._model.checkpoints.on_written()
                return []

    def _on_timer(self, key: str, now: Seconds) -> list[Effect]:
        state = self._state
        if key == START and state.phase is State.LINKING:
            return self.begin(now) if state.neighborhood.linked() else self._wait_or_fail(now)
        if key == HEARTBEAT:
            bypasses = [] if state.phase in (State.LINKING, State.LEAVING) else self._update_bypasses(now)
            pings = self._ping_or_drop(now)
            return [self._set_heartbeat(now), *bypasses, *pings]
        if key == ROUND and self._waits is None:
            return self._on_round_deadline()
        if key == LEAVE and state.phase is State.LEAVING:
            staying = (peer for peer, neighbor in state.neighborhood if neighbor.left_after is None)
            if now < self._leaves_by and any(map(self._transfers.is_busy, staying)):
                return [SetTimer(LEAVE, Seconds(min(now + self._plan.deadlines.round, self._leaves_by)))]
            return state.finish(None)
        return []

    # From phase to phase

    def _on_started(self, now: Seconds) -> list[Effect]:
        if self._state.phase is not State.STARTING:
            raise OutOfTurn("started twice")
        return [*self._state.enter(State.LINKING), self._await_links(now), self._set_heartbeat(now)]

    def _begin_if_ready(self, now: Seconds) -> list[Effect]:
        return self.begin(now) if self._is_ready() else self._hasten_start(now)

    def begin(self, now: Seconds) -> list[Effect]:
        """Begin with the neighbors that are linked, unless this peer has already begun."""
        if self._state.phase is not State.LINKING:
            return []
        for neighbor in self._state.neighborhood.members.values():
            neighbor.lost_at = now  # The time until an unlinked member is bypassed counts from here.
        return [CancelTimer(START), *self._catch_up(), *self._begin_round(now)]

    def _on_averaged(self, result: object, now: Seconds) -> list[Effect]:
        """End the round, and begin the next one or leave."""
        if self._stage is not _Stage.AVERAGING or not isinstance(result, Average):
            raise OutOfTurn(f"an average arrived that round {self._state.round} did not ask for")
        effects = self._end_round(result, now)
        if self._state.stop_asked:
            return effects + self._leave(now)
        effects += self._catch_up() + self._state.report_standings()
        if self._state.is_settling and self._is_settled(result, now):
            return effects + self._leave(now)
        return effects + self._begin_round(now)

    def _proceed(self) -> list[Effect]:
        """Go on with whatever waits for neighbors, if there is nobody left to wait for."""
        return self._finish_if_alone() if self._state.phase is State.LEAVING else self._end_wait_if_done()

    def _on_stop(self, now: Seconds) -> list[Effect]:
        state = self._state
        is_second_request = state.stop_asked
        state.stop_asked = True
        if is_second_request or state.phase in (State.STARTING, State.LINKING, State.LEAVING):
            return state.finish(None)
        return self._leave(now) if self._stage is _Stage.WAITING else []

    def _leave(self, now: Seconds) -> list[Effect]:
        """Say goodbye, and stay until the neighbors have said goodbye too: they may still need this peer's update."""
        if self._state.will_return:
            return self._state.finish(None)
        linked = [peer for peer, neighbor in self._state.neighborhood.members.items() if neighbor.linked]
        self._leaves_by = now + self._transfers.longest_outage + self._longest_exchange
        return [
            self._abandon_round(),
            *self._state.enter(State.LEAVING),
            *map(self._goodbye, linked),
            SetTimer(LEAVE, Seconds(now + self._plan.deadlines.round)),
            *self._finish_if_alone(),
        ]

    def _goodbye(self, peer: PeerId) -> Effect:
        return Send(peer, Bye(self._plan.charter, Round(self._state.round - 1)))

    def _finish_if_alone(self) -> list[Effect]:
        state = self._state
        is_anybody_here = any(
            (neighbor.linked or self._transfers.is_dialing(peer)) and neighbor.left_after is None
            for peer, neighbor in state.neighborhood
        )
        return [] if is_anybody_here and not state.stop_asked else state.finish(None)

    # Links and messages

    def _on_link_up(self, peer: PeerId, now: Seconds) -> list[Effect]:
        neighbor = self._state.neighborhood.members.get(peer)
        if neighbor is None:
            return [Disconnect(peer, NotAMember("is not a member", peer))]
        neighbor.linked = True
        neighbor.heard_at = now
        neighbor.left_after = None
        neighbor.offered_round = NO_ROUND
        effects: list[Effect] = [Emit(LinkChanged(self._state.name(peer), up=True)), self._ping(peer)]
        if self._state.phase is State.LINKING:
            return effects + self._state.report_standings() + self._begin_if_ready(now)
        # Rounds do not wait for this neighbor until it has sent an update in time again.
        neighbor.in_step = False
        effects += self._update_bypasses(now)
        # Send again what the neighbor has missed while it had no link.
        if self._sent:
            self._returned.add(peer)
        elif peer in self._state.neighborhood.weights and self._stage is not _Stage.NOT_EXCHANGING:
            effects.append(self._send_update((peer,)))
        if self._state.phase is State.LEAVING:
            effects.append(self._goodbye(peer))
        return effects + self._state.report_standings()

    def _on_link_down(self, peer: PeerId, reason: str, now: Seconds) -> list[Effect]:
        neighbor = self._state.neighborhood.members.get(peer)
        if neighbor is None or not neighbor.linked:
            return []
        neighbor.linked = False
        neighbor.lost_at = now
        neighbor.claim = NO_ROUND
        down = Emit(LinkChanged(self._state.name(peer), up=False, reason=reason))
        return [down, *self._state.report_standings(), *self._proceed()]

    def _update_bypasses(self, now: Seconds) -> list[Effect]:
        """Bypass unreachable neighbors, and restore those that are back. That may end the round's wait."""
        effects = self._state.neighborhood.repair(now)
        return [] if effects is None else effects + self._proceed()

    def _on_message(self, peer: PeerId, message: Message, now: Seconds) -> list[Effect]:
        neighbor = self._state.neighborhood.members[peer]
        neighbor.heard_at = now
        match message:
            case Hello(_, round):
                neighbor.claim = round
            case Ping(_, round):
                neighbor.claim = max(neighbor.claim, round)
                if peer in self._returned:
                    return self._send_lacking(peer, message) + self._on_neighbor_round(now)
            case Bye(_, round):
                neighbor.left_after = round
                return [*self._state.report_standings(), *self._proceed()]
            case _:
                return []
        return self._on_neighbor_round(now)

    def _send_lacking(self, peer: PeerId, ping: Ping) -> list[Effect]:
        """Send a neighbor the updates that were lost with its last link, once."""
        self._returned.remove(peer)
        if peer not in self._state.neighborhood.weights:
            return []
        first = ping.round + 1 if LinkReport.HAS_UPDATE in ping.report else ping.round
        return [replace(sent, peers=(peer,)) for sent in self._sent if sent.message.round >= first]

    def _on_neighbor_round(self, now: Seconds) -> list[Effect]:
        """React to a neighbor that has named its round: begin, or stop waiting if the others are far ahead."""
        if self._state.phase is State.LINKING:
            return self._begin_if_ready(now)
        return self._proceed() if self._state.is_behind else []

    def _on_offer(self, peer: PeerId, message: Message, now: Seconds) -> list[Effect]:
        state = self._state
        state.neighborhood.members[peer].heard_at = now
        if not isinstance(message, Update):
            return state.drop(peer, Malformed("announced a payload with a message that has none", peer))
        if error := _offer_error(self._plan, peer, message):
            return state.drop(peer, error)
        answer = _answer_offer(state, peer, message, is_wait_over=self._stage is _Stage.AVERAGING)
        return [answer, *self._on_neighbor_round(now)] if _is_early(state, peer, message) else [answer]

    def _on_update(self, peer: PeerId, message: Message, payload: Block, now: Seconds) -> list[Effect]:
        if not isinstance(message, Update):
            raise OutOfTurn("a payload was received that was never accepted")
        self._state.neighborhood.members[peer].heard_at = now
        is_kept = _keep_update(self._state, peer, message, payload)
        return self._proceed() if is_kept else []

    # Waiting for the first links

    @property
    def _start_timeout(self) -> float:
        """Seconds to wait for all neighbors. Before round 0, a member's script may still be in a batch queue."""
        if self._state.round == 0 and self._plan.start_timeout:
            return self._plan.start_timeout
        return self._plan.deadlines.start

    @property
    def _timeout_alone(self) -> float:
        """Seconds to wait for the first neighbor."""
        if self._waits is None or self._state.is_settling:
            return self._start_timeout
        return self._start_timeout + (self._plan.deadlines.absent or 0.0)

    def _await_links(self, now: Seconds) -> Effect:
        self._give_up_at = now + self._timeout_alone
        return self._set_start_timer(now + min(self._start_timeout, self._plan.gather))

    def _is_ready(self) -> bool:
        """Return whether all neighbors are linked, or more than may lie say that the rounds have begun."""
        neighborhood = self._state.neighborhood
        if self._waits is not None and NO_ROUND in map(self._waits.round_of, neighborhood.linked()):
            return False  # A ping follows each new link, and says in which round to begin.
        return len(neighborhood.linked()) == len(neighborhood.weights) or self._neighbors_ahead() > MAX_LIARS

    def _hasten_start(self, now: Seconds) -> list[Effect]:
        """Bring the deadline forward if any neighbor says that the rounds have begun. It could be lying."""
        soon = now + self._plan.deadlines.heartbeat
        if self._neighbors_ahead() == 0 or self._start_at <= soon:
            return []
        return [self._set_start_timer(soon)]

    def _wait_or_fail(self, now: Seconds) -> list[Effect]:
        """At a deadline without any link, wait a little longer, or end the run if the time is used up."""
        if now < self._give_up_at:
            return [self._set_start_timer(min(now + self._plan.deadlines.heartbeat, self._give_up_at))]
        names = ", ".join(map(self._state.name, self._state.neighborhood.weights))
        waited = f"no neighbor answered within {self._timeout_alone:g} s"
        return self._state.finish(RoundFailed(f"{waited}: {names}; check their addresses, and that they run"))

    def _neighbors_ahead(self) -> int:
        """Return how many linked neighbors claim a later round than this peer's."""
        state = self._state
        return sum(neighbor.linked and neighbor.claim > state.round for _, neighbor in state.neighborhood)

    def _set_start_timer(self, at: float) -> Effect:
        self._start_at = Seconds(at)
        return SetTimer(START, self._start_at)

    # Heartbeats

    def _set_heartbeat(self, now: Seconds) -> Effect:
        """Set the timer for the next heartbeat."""
        self._heartbeat_due = Seconds(now + self._plan.deadlines.heartbeat)
        return SetTimer(HEARTBEAT, self._heartbeat_due)

    def _ping(self, peer: PeerId) -> Effect:
        activity = None if self._waits is None else self._waits.activity
        state = self._state
        report = self._transfers.report()
        if self._plan.deadlines.reconnect and state.round in state.neighborhood.members[peer].updates:
            report |= LinkReport.HAS_UPDATE
        return Send(peer, Ping(self._plan.charter, state.round, activity, report))

    def _ping_or_drop(self, now: Seconds) -> list[Effect]:
        """Ping each linked member, or drop its link. Call this when the timer has fired, before it is set again."""
        # A late timer means that this peer was suspended, not that its neighbors were silent: their messages wait.
        was_suspended = now - self._heartbeat_due > self._plan.deadlines.heartbeat
        effects: list[Effect] = []
        for peer, neighbor in self._state.neighborhood.members.items():
            if not neighbor.linked:
                continue
            if was_suspended:
                neighbor.heard_at = now
            silent = now - neighbor.heard_at
            if silent > self._plan.deadlines.silence:
                effects.append(DropLink(peer, f"no sign of life for {silent:.0f} s"))
            else:
                effects.append(self._ping(peer))
        return effects

    # One round

    def _new_settling(self) -> Settling:
        """Return the state of settling for a peer that starts at, or has jumped to, its present round."""
        rounds_since_training = max(0, self._state.round - self._plan.rounds)
        members = len(self._plan.names)
        return Settling(self._plan.diameter, members, step=rounds_since_training, joined=rounds_since_training)

    def _round_to_join(self) -> Round:
        """Return the round in which this peer should go on: its own, unless the neighbors have left that behind."""
        state = self._state
        front = state.neighborhood.front()  # the latest round that enough neighbors report
        if self._waits is None:
            return front if state.is_behind else state.round
        # They would wait while this peer trains for rounds that they have ended. So it joins the slowest of them.
        rounds = [min([each.claim, *each.updates]) for _, each in state.neighborhood if each.linked]
        slowest = Round(max(state.round, min([front, *rounds])))
        return front if front > slowest + LOOKAHEAD else slowest

    def _catch_up(self) -> list[Effect]:
        """Jump to the neighbors' round if it is far ahead, with the model that this peer has."""
        state = self._state
        before = state.round
        state.round = self._round_to_join()
        if state.round == before:
            return []
        self._settling = self._new_settling()
        skipped_training_rounds = max(0, min(state.round, self._plan.rounds) - before)
        # The neighbors have trained on, so their averages may move this peer's model further than usual.
        self._model.bounds.skip(skipped_training_rounds)
        state.neighborhood.drop_updates_before(state.round)
        text = f"went from {round_text(before)} to {round_text(state.round)}, where the neighbors are"
        return [Emit(Note(text)), Adopt(Round(state.round - 1), self._model.vector, self._model.mixed)]

    def _begin_round(self, now: Seconds) -> list[Effect]:
        """Begin the round `state.round`."""
        state = self._state
        self._round_began = now
        self._loss = None
        if state.is_settling and not self._plan.settle_rounds:
            state.disagreement = why_unsettled(0)
            return [Adopt(Round(state.round - 1), self._model.vector, mixed=False), *self._leave(now)]
        if state.is_settling:
            return [*state.enter(State.SETTLING), *self._exchange(now)]
        train = Train(state.round, self._model.vector, self._plan.window, self._model.mixed)
        if self._waits is None:
            return [*state.enter(State.TRAINING), train]
        self._waits.begin_steps(now)
        return [*state.enter(State.TRAINING), *map(self._ping, state.neighborhood.linked()), train]

    def _on_trained(self, trained: Trained, now: Seconds) -> list[Effect]:
        """Take the result of the local steps, and send it."""
        is_training = self._state.phase is State.TRAINING and self._stage is _Stage.NOT_EXCHANGING
        if not is_training or trained.round != self._state.round:
            raise OutOfTurn(f"trained round {trained.round} in round {self._state.round}")
        self._model.take_trained(trained)
        self._loss = trained.loss
        return self._exchange(now)

    def _exchange(self, now: Seconds) -> list[Effect]:
        self._stage = _Stage.WAITING
        self._sent_at = now
        linked = self._state.neighborhood.linked()
        update = self._send_update(tuple(peer for peer in linked if peer not in self._returned))
        if self._plan.deadlines.reconnect:
            self._sent.append(update)
        if self._waits is None:
            return [update, SetTimer(ROUND, Seconds(now + self._plan.deadlines.round)), *self._end_wait_if_done()]
        self._waits.end_steps(now)
        if self._state.is_settling:
            self._waits.begin_settling(self._plan.diameter, now)
        self._waits.begin_wait(self._state.round, now)
        self._wakes_at = now  # `_wait_patiently` runs after each input, but `begin` is also called without one.
        return [update, SetTimer(ROUND, now)]

    def _wait_patiently(self, waits: NeighborWaits, now: Seconds) -> list[Effect]:
        """Under `deadlines.training`, end the wait for updates once each neighbor's has come or is overdue."""
        state = self._state
        if self._stage is not _Stage.WAITING or state.phase in (State.DONE, State.FAILED):
            return []
        awaited = state.neighborhood.awaited(state.round, waits, now)
        if not awaited or state.is_behind:
            state.neighborhood.note_withheld(state.round, waits)
            self._reported_wait = (Waiting, ())
            return self._end_wait()
        effects: list[Effect] = []
        deadline = Seconds(max(awaited.values()))
        if not now < self._wakes_at <= deadline:
            self._wakes_at = deadline
            effects.append(SetTimer(ROUND, deadline))
        names = tuple(state.name(peer) for peer in awaited if not waits.has_trained(peer, state.round))
        waiting = Waiting(state.round, names, needed=1, seconds=deadline - now, training=True)
        waiting = waits.transfers.narrow_wait(waiting, ((state.name(peer), peer) for peer in awaited))
        wait = (type(waiting), waiting.missing)
        if wait != self._reported_wait and now >= self._sent_at + self._plan.deadlines.heartbeat:
            self._reported_wait = wait
            effects.append(Emit(waiting))
        return effects

    def _repeat_update(self, waits: NeighborWaits, input: Input) -> list[Effect]:
        """Send the update again to a neighbor that has just caught up, and had refused it as too early."""
        match input:
            case Received(peer, Ping(_, round, Activity())) | BulkOffered(peer, Update(round=round)):
                has_caught_up = waits.round_of(peer) < self._state.round - LOOKAHEAD <= round
                if self._sent and (peer in self._returned or waits.round_of(peer) == NO_ROUND):
                    return []  # This is the first report on a new link, on which it has refused nothing.
                if has_caught_up and self._stage is _Stage.WAITING and peer in self._state.neighborhood.weights:
                    return [self._send_update((peer,))]
        return []

    def _send_update(self, peers: tuple[PeerId, ...]) -> SendBulk:
        """Send the model, with the spread that this peer knows of, and whether all reports of it have arrived."""
        model = self._model
        report = self._settling.claim
        header = Update(
            self._plan.charter,
            self._state.round,
            model.vector.nbytes,
            report.spread,
            report.complete,
            model.weight,
            same_hops=None if self._pick is None else self._pick.same_hops,
        )
        return SendBulk(peers, header, model.vector)

    def _end_wait_if_done(self) -> list[Effect]:
        """End the wait if nobody is left to wait for, or if the neighbors are far ahead."""
        state = self._state
        if self._stage is not _Stage.WAITING or self._waits is not None:
            return []
        is_anybody_awaited = any(neighbor.is_awaited(state.round) for _, neighbor in state.neighborhood)
        if is_anybody_awaited and not state.is_behind:
            return []
        return self._end_wait()

    def _on_round_deadline(self) -> list[Effect]:
        """End the wait, and note who has missed it."""
        if self._stage is not _Stage.WAITING:
            return []
        for _, neighbor in self._state.neighborhood:
            if neighbor.is_awaited(self._state.round):
                neighbor.miss_deadline()
        return self._end_wait()

    def _end_wait(self) -> list[Effect]:
        """Have the average computed in the background. It comes back in `_end_round`."""
        self._stage = _Stage.AVERAGING
        may_pick = self._waits is not None and self._state.is_settling
        work = picking(self._state, self._model, self._pick) if may_pick else self._model.averaging()
        return [CancelTimer(ROUND), work]

    def _end_round(self, result: Average, now: Seconds) -> list[Effect]:
        """End the round with its average, and count `state.round` up."""
        state = self._state
        self._stage = _Stage.NOT_EXCHANGING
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

    def _abandon_round(self) -> Effect:
        """Drop the round, because this peer leaves."""
        self._stage = _Stage.NOT_EXCHANGING
        return CancelTimer(ROUND)

    def _round_report(self, result: Average, now: Seconds) -> RoundEnded:
        absent = {
            self._state.name(peer): self._absence_reason(peer, result)
            for peer in self._state.neighborhood.weights
            if peer not in result.heard
        }
        return RoundEnded(
            round=self._state.round,
            seconds=round(now - self._round_began, 6),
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
        self._pick = pick_after(self._pick, result)

    def _is_settled(self, last: Average, now: Seconds) -> bool:
        """Return whether to stop settling: the models agree, nobody is left, or the rounds for it are used up."""
        state = self._state
        if not self._take_verdict():
            if self._settling.step >= self._plan.settle_rounds:
                state.disagreement = why_unsettled(self._plan.settle_rounds)
                return True
            if not self._is_alone(now):
                return False
        if not state.agreed:
            state.disagreement = why_unproven(self._lacking(last))
        return True

    def _take_verdict(self) -> bool:
        """Act on the bound that comes every few rounds. Return whether the peers that hear each other are done."""
        verdict = self._settling.verdict()
        if verdict is None:
            return False
        if self._pick is not None:
            self._state.agreed = self._pick.is_proven(self._plan, verdict)
            return self._pick.is_common(self._plan, verdict)
        if verdict.bound > self._plan.tolerance:
            return False
        if self._waits is None:  # Without `deadlines.training` no member picks, and this one cannot do it alone.
            # After a lost message the bound may not hold for all members. The peer stops, but reports no agreement.
            self._state.agreed = verdict.proven
            return True
        self._pick = Pick(self._model.vector)  # An absent member can only fetch a model that several have bit for bit.
        return False

    def _lacking(self, last: Average) -> list[str]:
        """Return the neighbors that the last round lacked, except those that have left with this peer's model."""
        state = self._state
        same_since = state.round - (0 if self._pick is None else self._pick.same_hops)
        names = []
        for peer in self._plan.weights:
            left_after = state.neighborhood.members[peer].left_after
            if peer not in last.heard and (left_after is None or left_after < same_since):
                names.append(state.name(peer))
        return names

    def _is_alone(self, now: Seconds) -> bool:
        """Return whether all neighbors have left, or have no link and are not expected back."""
        for peer, neighbor in self._state.neighborhood:
            may_return = self._waits is not None and now < self._waits.until(peer)
            if (neighbor.linked or may_return) and not neighbor.left_before(self._state.round):
                return False
        return True


class _Stage(Enum):
    """How far a round is."""

    NOT_EXCHANGING = auto()
    """The peer trains, or is in no round."""
    WAITING = auto()
    """Its update is sent, and those of the neighbors are awaited."""
    AVERAGING = auto()
    """That wait is over, and the average is being computed."""


def _sender_error(state: PeerState, peer: PeerId, message: Message) -> RemoteError | None:
    """Return an error if the sender of a message is no member, or runs under another charter."""
    if peer not in state.neighborhood.members:
        return NotAMember("is not a member", peer)
    if message.charter != state.plan.charter:
        theirs, ours = message.charter.hex()[:12], state.plan.charter.hex()[:12]
        return WrongCharter(f"sent a message under charter {theirs}, ours is {ours}", peer)
    return None


def _offer_error(plan: Plan, peer: PeerId, header: Update) -> RemoteError | None:
    """Return an error if an update does not have the model's size, or too small a weight."""
    model_bytes = 4 * plan.parameters  # float32
    if header.length != model_bytes:
        kind = TooLarge if header.length > model_bytes else Malformed
        return kind(f"sent a model of {header.length / 4:g} values, the charter's has {plan.parameters}", peer)
    if header.weight < plan.min_weight:
        return Malformed("sent a weight below the charter's minimum", peer)
    return None


def _answer_offer(state: PeerState, peer: PeerId, header: Update, *, is_wait_over: bool) -> Effect:
    """Accept or refuse an update, and note its sender's round.

    `is_wait_over` says whether this peer is already averaging the updates of its round, and takes no further one.
    """
    neighbor = state.neighborhood.members[peer]
    neighbor.claim = max(neighbor.claim, header.round)  # the round that the sender says it is in
    is_neighbor = peer in state.neighborhood.weights
    if not is_neighbor:
        return RefuseBulk("this peer does not average with the sender now")
    neighbor.offered_round = max(neighbor.offered_round, header.round)
    has_just_missed = header.round == state.round and is_wait_over
    if header.round < state.round or has_just_missed:
        neighbor.note_late()
        return RefuseBulk(f"late: it is of round {header.round}, but this peer is in round {state.round}")
    if _is_early(state, peer, header):
        return RefuseBulk(f"early: it is of round {header.round}, but this peer is in round {state.round}")
    if header.round in neighbor.updates:
        return RefuseBulk(f"the update of round {header.round} has already arrived")
    return AcceptBulk()


def _is_early(state: PeerState, peer: PeerId, header: Update) -> bool:
    """Return whether an update is a neighbor's, and too many rounds ahead to be kept."""
    return header.round > state.round + LOOKAHEAD and peer in state.neighborhood.weights


def _keep_update(state: PeerState, peer: PeerId, header: Update, payload: Block) -> bool:
    """Keep an update that has arrived, unless it is no longer needed. Return whether it was kept."""
    neighbor = state.neighborhood.members[peer]
    if header.round < state.round or header.round in neighbor.updates:
        return False
    vector = np.frombuffer(payload, np.dtype("<f4"))
    agreement = Claim(header.spread, header.complete)  # the sender's view of how far apart the models are
    neighbor.updates[header.round] = NeighborUpdate(vector, agreement, header.weight, header.same_hops)
    if header.round == state.round:
        neighbor.misses = 0  # It has met this round's deadline.
    neighbor.in_step = True  # Rounds wait for its updates again.
    return True
