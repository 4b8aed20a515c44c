"""The protocol of one peer that averages with its neighbors on a fixed graph, as a machine without I/O.

A driver passes each input (a message, a timer, a finished computation) to `PeerMachine.handle`, and carries out the
effects that it returns. The peer goes through four phases:

    LINKING    It waits for connections (*links*) to its neighbors (`start.py`).
    TRAINING   In each round it trains, sends its model (an *update*), and averages with the neighbors' (`rounds.py`).
    SETTLING   The same rounds without training, until all members' models agree.
    LEAVING    It says goodbye, and stays until its neighbors have done so too.

A neighbor that stays unreachable is *bypassed*: other members take its place (`neighborhood.py`). Messages carry their
sender's round, which is kept as `neighbor.claim`. A peer that is far behind these rounds jumps ahead.
"""

from p2pfl.core.errors import (
    Malformed,
    NotAMember,
    OutOfTurn,
)
from p2pfl.core.ids import PeerId, Round, Seconds
from p2pfl.core.machine import (
    Block,
    BulkOffered,
    BulkReceived,
    CancelTimer,
    Computed,
    Disconnect,
    Effect,
    Emit,
    Input,
    LinkDown,
    LinkUp,
    Persisted,
    Received,
    RefuseBulk,
    Send,
    SetTimer,
    Started,
    StopRequested,
    TimerFired,
    Trained,
    Vector,
    WorkFailed,
)
from p2pfl.core.trace import (
    LinkChanged,
    State,
)
from p2pfl.core.upload_log import Resume
from p2pfl.core.wire import Bye, Hello, Message, Ping, Update
from p2pfl.crypto.masking.sum_header import WEIGHT_ONE
from p2pfl.gossip.last_average import LastAverage
from p2pfl.gossip.membership import NO_ROUND
from p2pfl.gossip.overlay.heartbeat import HEARTBEAT, Heartbeat
from p2pfl.gossip.overlay.own_model import OwnModel
from p2pfl.gossip.overlay.plan import Plan
from p2pfl.gossip.overlay.rounds import ROUND, Rounds, Stage
from p2pfl.gossip.overlay.start import START, Start
from p2pfl.gossip.overlay.state import PeerState
from p2pfl.gossip.overlay.updates import answer_offer, is_early, keep_update, offer_error, sender_error

LEAVE = "leave"
"""The key of the timer after which a peer that has said goodbye waits no longer."""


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
        self._state = PeerState(plan, Round(0) if resume is None else resume.checkpoint.round)
        self._model = OwnModel(self._state, initial, resume, weight)
        self._start = Start(self._state)
        self._rounds = Rounds(self._state, self._model)
        self._heartbeat = Heartbeat(self._state)

    @property
    def last_average(self) -> LastAverage | None:
        """The last vector of this run that was mixed with a neighbor's; None before the first."""
        return self._model.last_average

    def handle(self, input: Input, now: Seconds) -> list[Effect]:  # noqa: PLR0912 - a case for each input
        """Handle one input; see `p2pfl.core.machine.Machine`."""
        state = self._state
        if state.phase in (State.DONE, State.FAILED):
            return [RefuseBulk("this peer has finished")] if isinstance(input, BulkOffered) else []
        match input:
            case Started():
                return self._on_started(now)
            case LinkUp(peer):
                return self._on_link_up(peer, now)
            case LinkDown(peer, reason):
                return self._on_link_down(peer, reason, now)
            case Received(peer, message) | BulkOffered(peer, message) if fault := sender_error(state, peer, message):
                return state.drop(peer, fault)
            case Received(peer, message):
                return self._on_message(peer, message, now)
            case BulkOffered(peer, message):  # the header of an update, whose model follows only if it is accepted
                return self._on_offer(peer, message, now)
            case BulkReceived(peer, message, payload):
                return self._on_update(peer, message, payload, now)
            case TimerFired(key):
                return self._on_timer(key, now)
            case Trained():
                return [] if state.phase is State.LEAVING else self._rounds.on_trained(input, now)
            case Computed(_, result):
                return [] if state.phase is State.LEAVING else self._on_averaged(result, now)
            case WorkFailed(error):
                return state.finish(error)
            case StopRequested():
                return self._on_stop(now)
            case Persisted():
                self._model.checkpoints.on_written()
                return []

    def _on_timer(self, key: str, now: Seconds) -> list[Effect]:
        state = self._state
        if key == START and state.phase is State.LINKING:
            return self.begin(now) if state.neighborhood.linked() else self._start.wait_or_fail(now)
        if key == HEARTBEAT:
            bypasses = [] if state.phase in (State.LINKING, State.LEAVING) else self._update_bypasses(now)
            pings = self._heartbeat.ping_or_drop(now)
            return [self._heartbeat.set_timer(now), *bypasses, *pings]
        if key == ROUND:
            return self._rounds.on_deadline()
        if key == LEAVE and state.phase is State.LEAVING:
            return state.finish(None)
        return []

    # From phase to phase

    def _on_started(self, now: Seconds) -> list[Effect]:
        if self._state.phase is not State.STARTING:
            raise OutOfTurn("started twice")
        return [*self._state.enter(State.LINKING), self._start.begin(now), self._heartbeat.set_timer(now)]

    def _begin_if_ready(self, now: Seconds) -> list[Effect]:
        return self.begin(now) if self._start.is_ready() else self._start.hasten(now)

    def begin(self, now: Seconds) -> list[Effect]:
        """Begin with the neighbors that are linked, unless this peer has already begun."""
        if self._state.phase is not State.LINKING:
            return []
        for neighbor in self._state.neighborhood.members.values():
            neighbor.lost_at = now  # The time until an unlinked member is bypassed counts from here.
        return [CancelTimer(START), *self._rounds.catch_up(), *self._rounds.begin(now)]

    def _on_averaged(self, result: object, now: Seconds) -> list[Effect]:
        """End the round, and begin the next one or leave."""
        effects = self._rounds.on_averaged(result, now)
        if self._state.stop_asked:
            return effects + self._leave(now)
        effects += self._rounds.catch_up() + self._state.report_standings()
        if self._state.is_settling and self._rounds.is_settled():
            return effects + self._leave(now)
        return effects + self._rounds.begin(now)

    def _proceed(self) -> list[Effect]:
        """Go on with whatever waits for neighbors, if there is nobody left to wait for."""
        return self._finish_if_alone() if self._state.phase is State.LEAVING else self._rounds.proceed()

    def _on_stop(self, now: Seconds) -> list[Effect]:
        state = self._state
        is_second_request = state.stop_asked
        state.stop_asked = True
        if is_second_request or state.phase in (State.STARTING, State.LINKING, State.LEAVING):
            return state.finish(None)
        return self._leave(now) if self._rounds.stage is Stage.WAITING else []

    def _leave(self, now: Seconds) -> list[Effect]:
        """Say goodbye, and stay until the neighbors have said goodbye too: they may still need this peer's update."""
        linked = [peer for peer, neighbor in self._state.neighborhood.members.items() if neighbor.linked]
        return [
            self._rounds.abandon(),
            *self._state.enter(State.LEAVING),
            *map(self._goodbye, linked),
            SetTimer(LEAVE, Seconds(now + self._plan.deadlines.round)),
            *self._finish_if_alone(),
        ]

    def _goodbye(self, peer: PeerId) -> Effect:
        return Send(peer, Bye(self._plan.charter, Round(self._state.round - 1)))

    def _finish_if_alone(self) -> list[Effect]:
        state = self._state
        is_anybody_here = any(neighbor.linked and neighbor.left_after is None for _, neighbor in state.neighborhood)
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
        ping = Send(peer, Ping(self._plan.charter, self._state.round))
        effects: list[Effect] = [Emit(LinkChanged(self._state.name(peer), up=True)), ping]
        if self._state.phase is State.LINKING:
            return effects + self._state.report_standings() + self._begin_if_ready(now)
        # Rounds do not wait for this neighbor until it has sent an update in time again.
        neighbor.in_step = False
        effects += self._update_bypasses(now)
        # Send again what the neighbor has missed while it had no link.
        if peer in self._state.neighborhood.weights and self._rounds.stage is not Stage.NOT_EXCHANGING:
            effects.append(self._rounds.send_update((peer,)))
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
            case Bye(_, round):
                neighbor.left_after = round
                return [*self._state.report_standings(), *self._proceed()]
            case _:
                return []
        return self._on_neighbor_round(now)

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
        if error := offer_error(self._plan, peer, message):
            return state.drop(peer, error)
        answer = answer_offer(state, peer, message, is_wait_over=self._rounds.stage is Stage.AVERAGING)
        return [answer, *self._on_neighbor_round(now)] if is_early(state, peer, message) else [answer]

    def _on_update(self, peer: PeerId, message: Message, payload: Block, now: Seconds) -> list[Effect]:
        if not isinstance(message, Update):
            raise OutOfTurn("a payload was received that was never accepted")
        self._state.neighborhood.members[peer].heard_at = now
        is_kept = keep_update(self._state, peer, message, payload)
        return self._proceed() if is_kept else []
