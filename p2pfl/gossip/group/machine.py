"""The state machine of a peer that averages in groups, from its first link to its goodbye.

After an input, `_advance` does whatever has become possible. The peer goes through these phases:

    LINKING                waits for its links
    TRAINING, AVERAGING    local steps, and then the sum in its group (`rounds.py`)
    SETTLING               rounds without training, until all have the final average (`ending.py`)
    SYNCING                between any two rounds, if it is behind: fetches the others' average (`syncing.py`)
    LEAVING                has said goodbye, and still answers members that lack the final average

On an overlay, `star_machine.py` takes over after the training, unless a last sum has given the result. After a join,
this machine goes on as in one group (`missed_join.py`).
"""

from p2pfl.core.errors import NotAMember, OutOfTurn, RemoteError, RoundFailed
from p2pfl.core.ids import PeerId, Round, Seconds
from p2pfl.core.machine import (
    AcceptBulk,
    Adopt,
    BulkOffered,
    BulkReceived,
    BulkSkipped,
    CancelTimer,
    Compute,
    Computed,
    Disconnect,
    DroppedOut,
    Effect,
    Emit,
    Input,
    Key,
    LinkDown,
    LinkUp,
    Payload,
    Persist,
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
    WorkKey,
)
from p2pfl.core.trace import LinkChanged, State
from p2pfl.core.upload_log import Resume, Stepped
from p2pfl.core.wire import Bye, Message, Ping, Proof, StatementMessage
from p2pfl.crypto.masking.sum_header import WEIGHT_ONE
from p2pfl.gossip.group import events
from p2pfl.gossip.group.answers import SettledAverage
from p2pfl.gossip.group.bounds import Bounds
from p2pfl.gossip.group.group_median import COMBINED
from p2pfl.gossip.group.inbox import Inbox
from p2pfl.gossip.group.last_sum import MissedLastSum, QuorumWatch
from p2pfl.gossip.group.links import HEARTBEAT
from p2pfl.gossip.group.median_fetcher import OPENED
from p2pfl.gossip.group.missed_join import STORED, MissedJoin
from p2pfl.gossip.group.model_state import ModelState, read_only
from p2pfl.gossip.group.plan import GraphEnd, GroupPlan
from p2pfl.gossip.group.proven import proven_average, proven_last, unpack_proven
from p2pfl.gossip.group.rounds import Rounds
from p2pfl.gossip.group.sessions import Sessions
from p2pfl.gossip.group.state import GroupState
from p2pfl.gossip.group.syncing import Syncing
from p2pfl.gossip.last_average import LastAverage
from p2pfl.gossip.membership import NO_ROUND
from p2pfl.gossip.norm_bound import NormBound
from p2pfl.gossip.round.keyring import Keyring
from p2pfl.gossip.round.secure_sum import MaskTerms
from p2pfl.gossip.round.session import AggregationRound
from p2pfl.gossip.transfers import longest_transfer

START = "start"
"""The key of the timer that calls `_on_start_deadline`."""
NOBODY_ANSWERED = "no member answered within"
"""How the error of a peer begins that has waited in vain."""

LEAVE = "leave"
"""The key of the timer after which a peer that has said goodbye waits no longer."""

BEGUN = "begun"
"""The key of the record by which a peer on a graph knows, after a restart, that it had begun the first round."""

WAKE = "wake"
"""The key of the timer for the next deadline."""


class GroupMachine:
    """The machine of one peer that averages in groups.

    Args:
        plan: from the charter.
        keyring: signs and checks statements.
        initial: the common initial model, float32 [parameters].
        resume: what is known of this peer's earlier runs, if it had any.
        masks: how updates are masked; None to average them in the clear.
        weight: this peer's weight in a sum, in units of 1 / WEIGHT_ONE.
    """

    def __init__(
        self,
        plan: GroupPlan,
        keyring: Keyring,
        initial: Vector,
        resume: Resume | None = None,
        masks: MaskTerms | None = None,
        weight: int = WEIGHT_ONE,
    ) -> None:
        state = GroupState(plan, keyring, masks, ModelState(read_only(initial)))
        self._state = state
        self._plan = plan
        self.weight = weight
        self.waits = state.waits
        self.transfers = state.transfers
        self._inbox = Inbox(state)
        self._bounds = Bounds(plan, initial, masks, weight)  # limits how far an average moves the model
        self._sessions = Sessions(state, weight)  # opens the session of each round
        self._syncing = Syncing(state, self._bounds, self._inbox.past)  # fetches an average that this peer missed
        self._rounds = Rounds(state, self._inbox, self._sessions, self._syncing, self._bounds, resume)
        self._quorum_watch = QuorumWatch(state)
        self._missed: MissedLastSum | MissedJoin | None = None
        """Replaces `_syncing` while this peer is past a graph's last sum or join without its result."""
        self._has_restarted = resume is not None
        self._started_at = 0.0
        self._is_budget_noted = False
        self._will_return = False
        self._linger = 2 * plan.deadlines.round
        """Seconds that this peer stays after its goodbye, for members that lack the final average."""
        self._leaves_by = 0.0
        """When it leaves even if one of them is still busy."""
        self._reminded: set[int] = set()
        """The members that were sent the final average's proof since this peer last said goodbye to them."""
        self._owes_advance = False
        """Whether an advance is postponed by case 2 of `_may_skip_advance`."""
        self._wakes_at: float | None = None
        """For when the timer `WAKE` is set; None if it is not."""
        if resume is not None:
            state.restore(resume)
            self._bounds.steps.resume(initial, resume.checkpoint)
            if resume.checkpoint.join:
                content = b"".join(map(bytes, resume.checkpoint.join))
                self._inbox.past.join = SettledAverage(*unpack_proven(plan, keyring, masks, content))

    def handle(self, input: Input, now: Seconds) -> list[Effect]:
        """Take one input; see `p2pfl.core.machine.Machine`."""
        if self._state.has_finished:
            return [RefuseBulk("this peer has finished")] if isinstance(input, BulkOffered) else []
        self.transfers.record(input, now)
        if self.waits is not None:
            self.waits.record(input, self.round, now)
        effects = self._take(input, now)
        if self._skips_advance(input, effects):
            return effects
        if not self._state.has_finished:
            effects += self._advance(now)
        return effects + self._set_wake(now)

    def _take(self, input: Input, now: Seconds) -> list[Effect]:  # noqa: PLR0912 - a case for each input
        match input:  # the most frequent ones first
            case Received() | BulkOffered() | BulkReceived():
                return self._inbox.take(input, now)
            case Computed(key, result):
                return self._on_computed(key, result)
            case TimerFired(key):
                return self._on_timer(key, now)
            case BulkSkipped():
                return []
            case Trained():
                return self._rounds.on_trained(input, now)
            case Persisted(WorkKey() as key):  # a record that a session has asked for
                session = self._state.running_session(key.round)
                return [] if session is None else session.persisted(key)
            case Persisted():
                return self._on_checkpoint_written(input, now)
            case Started():
                return self._on_started(now)
            case LinkUp(peer):
                return self._on_link_up(peer, now)
            case LinkDown(peer, reason):
                return self._on_link_down(peer, reason, now)
            case WorkFailed(error):
                return self._state.finish(error)
            case DroppedOut(peers):
                for place in {self._state.places[peer] for peer in peers} - {self._plan.me}:
                    self._state.count_out(place)
                return []
            case StopRequested(will_return):
                self._will_return = will_return
                return self._on_stop()

    def _on_computed(self, key: Key, result: object) -> list[Effect]:
        if not isinstance(key, WorkKey):
            raise OutOfTurn("a computation ended that nobody asked for")
        if key.step == "sync" and key.peer is not None:  # A worker has decoded an average that this peer had missed.
            return self._syncing.on_average(key.peer, result)
        if key.step in (OPENED, COMBINED):  # It has checked another group's average, or combined all groups' averages.
            return self._on_median_computed(key, result)
        session = self._state.running_session(key.round)
        return [] if session is None else session.computed(key, result)

    def _on_median_computed(self, key: WorkKey, result: object) -> list[Effect]:
        """Pass a worker's result on to the median over all groups; drop a member that has sent a false chunk."""
        try:
            self._state.median.computed(key, result)
        except RemoteError as error:
            return [] if key.peer is None else self._state.drop_sender(key.peer, error)
        return []

    def _on_link_up(self, peer: PeerId, now: Seconds) -> list[Effect]:
        place = self._state.places.get(peer)
        if place is None or place == self._plan.me:
            return [Disconnect(peer, NotAMember("is not a member", peer))]
        self._state.links.link_up(place, now)
        if self.session is not None:
            self.session.link_up(place)
        self._inbox.past.link_up(place)
        self._state.quorum.linked.add(place)
        effects: list[Effect] = [Emit(LinkChanged(self._plan.names[place], up=True)), self._state.ping(place)]
        # Each member gets the proofs against all proven liars. If it is one of them, it gets nothing else.
        effects += self._state.excluded.meet(place)
        if place in self._state.excluded:
            return effects
        effects += self._inbox.remind(place)  # its own latest statement, in case it has lost its disk
        effects += self._state.report_missed_join([place])
        if self._state.phase is State.LEAVING:
            effects += self._say_goodbye(place)
        return effects

    def _on_link_down(self, peer: PeerId, reason: str, now: Seconds) -> list[Effect]:
        place = self._state.places.get(peer)
        if place is None or place == self._plan.me or not self._state.members[place].linked:
            return []
        self._state.links.link_down(place, now)
        self._state.quorum.linked.discard(place)
        self._state.catch_up.link_down(place, now)
        if self.session is not None:
            silent_for = now - self._state.members[place].heard_at
            self.session.link_down(place, was_silent=silent_for > 2 * self._plan.deadlines.heartbeat)
        return [Emit(LinkChanged(self._plan.names[place], up=False, reason=reason))]

    def _on_timer(self, key: str, now: Seconds) -> list[Effect]:
        if key == HEARTBEAT:
            pings = self._state.links.on_heartbeat(self.round, now)
            pings += self._state.report_missed_join(self._state.members.linked())
            return pings + self._remind_of_final_average() + self._quorum_watch.on_heartbeat(now)
        if key == WAKE:
            self._wakes_at = None
            return []
        return self._on_phase_timer(key, now)

    def _set_wake(self, now: Seconds) -> list[Effect]:
        """Have this machine called when its next deadline comes."""
        wakes_at = self._next_deadline(now)
        if wakes_at == self._wakes_at:
            return []
        self._wakes_at = wakes_at
        return [CancelTimer(WAKE)] if wakes_at is None else [SetTimer(WAKE, Seconds(wakes_at))]

    # What the node and simulations ask about

    @property
    def held(self) -> int:
        """How many statements and chunks are in memory; bounded, whatever others send."""
        session = 0 if self.session is None else self.session.held
        state = self._state
        return session + self._inbox.held + state.catch_up.held + state.ending.holders.held + state.median.held

    @property
    def round(self) -> Round:
        """The round this peer is in."""
        return self._state.round

    @property
    def session(self) -> AggregationRound | None:
        """The sum of the round this peer is in, also once it has ended; None while the peer is in no round."""
        return self._state.session

    @property
    def released(self) -> Round:
        """The round of the last average that this peer adopted; `NO_ROUND` before the first."""
        return self._state.carried.released

    @property
    def last_average(self) -> LastAverage | None:
        """That average, with its proof if this peer was in its round; None before the first."""
        round = self.released
        if round == NO_ROUND:
            return None
        return LastAverage(rounds=round + 1, vector=self._state.carried.base, proof=self._proof_of(round))

    def _proof_of(self, round: Round) -> tuple[bytes | Payload, ...]:
        """Return the proof of the last average, which is of this round; nothing if this peer has none."""
        past = self._inbox.past
        # In a large consortium, one group computes the final average for all. The others get it with its proof.
        if past.last is not None:
            return proven_last(self._plan, past.last.released, past.last.values)
        session = self.session if round == self.round else past.get(round)
        return () if session is None else proven_average(self._plan, session)

    @property
    def released_base(self) -> Vector | None:
        """The last average that this peer adopted, once all training rounds on an overlay are done; else None."""
        is_over = not self._plan.is_group(self.round) and self._state.phase is State.SETTLING
        return self._state.carried.base if is_over else None

    @property
    def norm_bound(self) -> NormBound | None:
        """How far an average may move this peer's model now; None for no limit."""
        return self._bounds.steps.bound

    @property
    def contribution(self) -> Vector | None:
        """What this peer averages in its round, float32 [parameters]; None before it has trained."""
        return None if self.session is None else self.session.contribution

    @property
    def base(self) -> Vector:
        """The last average that this peer has adopted, float32 [parameters]."""
        return self._state.carried.base

    @property
    def changed_from(self) -> Vector | None:
        """The base that `contribution` is the change from; None if it is a whole model."""
        return None if self.session is None else self.session.changed_from

    @property
    def session_type(self) -> type[AggregationRound]:
        """The class of this peer's sessions. Simulations replace it to make the peer lie."""
        return self._sessions.session_type

    @session_type.setter
    def session_type(self, session_type: type[AggregationRound]) -> None:
        self._sessions.session_type = session_type

    # From phase to phase

    def _on_started(self, now: Seconds) -> list[Effect]:
        """Begin to wait for links."""
        if self._state.phase is not State.STARTING:
            raise OutOfTurn("started twice")
        return [*self._state.enter(State.LINKING), self._await_links(now), self._state.links.set_heartbeat(now)]

    def _advance(self, now: Seconds) -> list[Effect]:
        """Do whatever has become possible. That may lead through several phases."""
        state = self._state
        match state.phase:
            case State.LINKING:
                if not self._may_start(self._inbox.begun):
                    return []
                return [CancelTimer(START), *self._start(now), *self._advance(now)]
            case State.SYNCING:
                effects = self._go_on_syncing(now)
                return effects if state.phase is State.SYNCING else effects + self._advance(now)
            case State.LEAVING:
                may_leave = state.stop_asked or not self._is_awaited(now)
                return state.finish(None) if may_leave else []
        if self._rounds.may_close(now):
            return self._after_round(now) + self._advance(now)
        return self._rounds.advance(now)

    def _next_deadline(self, now: Seconds) -> float | None:
        """Return when to call `_advance` if no input comes before; None for never."""
        if self._state.phase is State.SYNCING:
            return (self._missed or self._syncing).wakes_at
        if self._state.phase is State.LEAVING:
            return self._linger_ends_at(now)
        return min(self._rounds.deadlines(now), default=None)

    def _on_phase_timer(self, key: str, now: Seconds) -> list[Effect]:
        """End the wait for the first links, or that for the others' goodbyes."""
        if key == START and self._state.phase is State.LINKING:
            effects = self._on_start_deadline(now)
            if effects is not None:  # Nobody is linked yet, so this peer waits longer or gives up.
                return effects
            return self._start(now)
        if key == LEAVE and self._state.phase is State.LEAVING:
            staying = (self._plan.roster[who] for who, each in self._state.members.items() if each.left_after is None)
            if now < self._leaves_by and any(map(self.transfers.is_busy, staying)):
                return [SetTimer(LEAVE, Seconds(min(now + self._linger, self._leaves_by)))]
            return self._state.finish(None)
        return []

    # Into a round

    def _start(self, now: Seconds) -> list[Effect]:
        """Begin the first round of this run."""
        if self.waits is None or not self._plan.deadlines.reconnect or self._has_restarted:
            return self._begin_round_or_sync(now)
        return [Persist(BEGUN, Stepped(self.round, steps=0)), *self._begin_round_or_sync(now)]

    def _begin_round_or_sync(self, now: Seconds) -> list[Effect]:
        """Begin the next round, or first catch up if the others are far ahead."""
        state = self._state
        skips_round = state.round <= state.skip_through
        self._skip_entered_rounds()
        notes = self._skip_training_if_stopped()
        # A peer that is far behind runs the round all the same if its group still waits for it there.
        if not state.is_far_behind(state.round) or state.presence.is_awaited_in(state.round):
            if skips_round and self._syncing.can_fetch_skipped():
                return notes + self._syncing.await_skipped(now)
            return notes + self._begin_round(now)
        state.advance_to(state.front)  # the round that the others are in
        return notes + (self._begin_round(now) if state.has_missed_join else self._syncing.begin(now, is_final=False))

    def _skip_training_if_stopped(self) -> list[Effect]:
        """If the members have stopped training early, jump to the first round after training, and note that."""
        state = self._state
        if state.round >= self._plan.rounds or not self._rounds.has_training_stopped:
            return []
        note = events.passed_over(state.round, self._plan)
        state.end_training_early()
        return [Emit(note)]

    def _skip_entered_rounds(self) -> None:
        """Skip the rounds that this peer may have entered before, as after a restart: it uploads once in a round."""
        self._state.advance_past(self._state.skip_through)

    def _begin_round(self, now: Seconds) -> list[Effect]:
        state = self._state
        self._skip_entered_rounds()
        if state.round == self._plan.rounds and not state.lacks_join:
            state.advance_to(self._plan.closing_round)
        state.bar_rounds_through(state.round - 1)
        if (requests := self._syncing.prepare(now)) is not None:  # It first has to fetch an average.
            return requests
        effects = self._note_spent_budget()
        if self._plan.end is GraphEnd.ONE_GROUP:
            if state.round >= self._plan.first_of_all and not state.quorum.members:
                state.widen_to_all()
            owes_report = state.has_missed_join and state.joins.stored_round != state.round
            if (owes_report or not state.may_enter_round()) and state.waits is not None:
                self._missed = MissedJoin(state, state.waits, self._inbox.past, now)
                return effects + state.enter(State.SYNCING) + state.links.announce(state.round)
        elif self._plan.has_last_sum and state.round >= self._plan.rounds - 1 and self._missed is None:
            state.widen_to_all()
            if state.holds_last_sum:
                return [*effects, self._adopt(state.carried.released), *self._leave(now)]
            if state.round >= self._plan.rounds and state.waits is not None:
                self._missed = MissedLastSum(state, state.waits, now)
                return effects + state.enter(State.SYNCING) + state.links.announce(state.round)
        if not self._plan.is_group(state.round) and state.round >= self._plan.rounds:
            # From now on, this machine only answers peers that are in earlier rounds.
            return [*effects, *state.enter(State.SETTLING), CancelTimer(HEARTBEAT)]
        return effects + self._rounds.begin(now)

    def _note_spent_budget(self) -> list[Effect]:
        """Say once that training has ended before the charter's last round, because the privacy budget is spent."""
        plan = self._plan
        is_cut_by_budget = plan.rounds < plan.charter_rounds
        if not is_cut_by_budget or self._state.round < plan.rounds or self._is_budget_noted:
            return []
        self._is_budget_noted = True
        return [Emit(events.budget_spent(plan))]

    def _go_on_syncing(self, now: Seconds) -> list[Effect]:
        state = self._state
        effects, next_phase = (self._missed or self._syncing).go_on(now)
        if next_phase in (State.SYNCING, State.FAILED):
            return effects
        if isinstance(self._missed, MissedJoin):
            self._missed = None
        # `state.round` is the round that this peer would enter next, so its model counts as that of the round before.
        if next_phase is State.LEAVING:
            return [*effects, self._adopt(state.round - 1), *self._leave(now)]
        state.advance_to(state.front)
        return [*effects, self._adopt(state.round - 1), *self._begin_round(now)]

    # Out of a round

    def _on_checkpoint_written(self, written: Persisted, now: Seconds) -> list[Effect]:
        """Go on after a round, now that it is on the disk, unless neighbors have to be waited for."""
        if written.key == BEGUN:
            return []
        if written.key == STORED and isinstance(self._missed, MissedJoin):
            return self._missed.on_stored()
        reports = self._rounds.on_checkpoint_written(written)
        return reports + self._after_round(now) if self._rounds.may_close(now) else reports

    def _after_round(self, now: Seconds) -> list[Effect]:
        """Close the round, and enter the next one, catch up, or leave."""
        state = self._state
        round = state.round
        effects, session = self._rounds.close()
        effects.append(self._adopt(round))
        state.advance_past(round)
        if round >= self._plan.closing_round:
            return effects + self._go_on_after_training(round, session, now)
        if self._plan.is_last_sum(round):
            state.ending.end_round(round, session)
            if state.ending.common is not None:
                return effects + self._note_spent_budget() + self._leave(now)
        if session.lacks_ranges and not state.stop_asked:
            return effects + self._syncing.begin(now, is_final=False)
        return effects + (self._leave(now) if state.stop_asked else self._begin_round_or_sync(now))

    def _go_on_after_training(self, round: Round, session: AggregationRound, now: Seconds) -> list[Effect]:
        """Leave if this round gave the final average; else ask the others for it, or try another round."""
        state = self._state
        ending = state.ending
        ending.end_round(round, session)
        # In a large federation a committee computes the final average, and may have done so without this peer.
        of_committee = self._inbox.past.last
        if of_committee is not None:
            ending.common = of_committee.released
            state.advance_past(ending.common.round)
        has_final_average = ending.common is not None
        if has_final_average or state.stop_asked:
            return self._leave(now)
        if self._do_others_have_final_average(session):
            return self._syncing.begin(now, is_final=True)
        if ending.is_over(now, state.gone_at):  # No rounds remain, or too few members for a sum.
            # Forwarded links return one by one after an outage, so the first to leave may have had a quorum.
            if self._plan.end is GraphEnd.ONE_GROUP and state.members.left_count:
                return self._syncing.begin(now, is_final=True)
            return self._leave(now)
        return self._begin_round_or_sync(now)

    def _do_others_have_final_average(self, session: AggregationRound) -> bool:
        """Return whether to fetch the final average from others, because no further round would give it."""
        ending = self._state.ending
        is_proved_by_many = ending.holders.settled is not None
        # A peer is *stranded* if too few have joined its round, and some member has proved to hold the final average.
        return ending.have_others_left() or ending.is_stranded(session) or is_proved_by_many

    def _adopt(self, round: int) -> Effect:
        """Hand the node this peer's model, as the result of a round."""
        return Adopt(Round(round), self._state.carried.model, self._state.carried.mixed)

    # Leaving

    def _on_stop(self) -> list[Effect]:
        """Take the operator's request to stop. The first lets a running sum end. The second does not wait."""
        state = self._state
        is_second_request = state.stop_asked
        state.ask_to_stop()
        if is_second_request or state.phase in (State.STARTING, State.LINKING, State.SYNCING, State.LEAVING):
            return state.finish(None)
        return state.finish(None) if self._can_repeat_round() else []

    def _can_repeat_round(self) -> bool:
        """Return whether this peer has not adverted, and the others await its restart or have no sum without it.

        To end such a round would skip it for good.
        """
        session = self.session
        is_needed = self._plan.is_group(self.round) and len(self._plan.roster) <= self._plan.min_survivors
        is_awaited = self._will_return and bool(self._plan.deadlines.reconnect)
        if session is None or not (is_needed or is_awaited) or not self._training_timeout:
            return False
        is_training = self._state.phase is State.TRAINING and session.outcome is None
        return (is_training or session.advert_wait is not None) and not session.took_part(self._plan.me)

    def _leave(self, now: Seconds) -> list[Effect]:
        """Say goodbye, and stay to answer the others until they have said goodbye too, or a timer fires."""
        state = self._state
        if self._will_return and state.ending.common is None:
            return state.finish(None)
        if state.round >= self._plan.rounds and state.is_joining:
            return state.finish(None)  # Its goodbye would say that it has the result.
        byes = [effect for place in state.members.linked() for effect in self._say_goodbye(place)]
        self._leaves_by = now + self._linger + longest_transfer(self._plan.parameters, models=2)
        return [*state.enter(State.LEAVING), *byes, SetTimer(LEAVE, Seconds(now + self._linger))]

    def _say_goodbye(self, place: int) -> list[Effect]:
        """Send a member the evidence, and then the goodbye."""
        last_round = self._state.round - 1
        last_training_round = self._plan.rounds - 1
        has_common_average = self._state.carried.released >= self._plan.closing_round
        if not has_common_average:
            # A goodbye that names a round after the training would say that this peer holds the common average.
            last_round = min(last_round, last_training_round)
        self._reminded.discard(place)
        messages: list[Message] = [*self._goodbye_evidence(), Bye(self._plan.charter, Round(max(0, last_round)))]
        return [Send(self._plan.roster[place], message) for message in messages]

    def _goodbye_evidence(self) -> list[Message]:
        """Return the message that shows that this peer holds the common average; none if it has or needs none."""
        plan = self._plan
        common = self._state.ending.common
        if (adoption := self._state.ending.signed_adoption) is not None:
            return [StatementMessage(plan.charter, adoption.content.round, adoption)]
        if common is None or not common.proof:
            return []
        return [Proof(plan.charter, common.round, common.proof)]

    def _remind_of_final_average(self) -> list[Effect]:
        """Send the proof of the common average to linked members that have not said goodbye, once on each link.

        They cannot trust a single goodbye, but they can check the proof.
        """
        plan = self._plan
        common = self._state.ending.common
        if common is None or not common.proof:
            return []
        staying = {who for who in self._state.members.linked() if self._state.members[who].left_after is None}
        to_remind = staying - self._reminded
        self._reminded |= to_remind
        return [Send(plan.roster[who], Proof(plan.charter, common.round, common.proof)) for who in sorted(to_remind)]

    def _is_awaited(self, now: Seconds) -> bool:
        """Return whether this peer should stay: a member that has not said goodbye is linked, or was heard lately."""
        if self._state.members.present_count > 0:  # A shortcut: these members are linked, and have not said goodbye.
            return True
        staying = (member for _, member in self._state.members.items() if member.left_after is None)
        return any(member.linked or now < member.heard_at + self._linger for member in staying)

    def _linger_ends_at(self, now: Seconds) -> float | None:
        """Return when to ask `_is_awaited` again: the next time that `_linger` runs out for a member without a link."""
        if self._plan.combines and self._state.members.present_count > 0:
            return None  # This peer stays anyway. Members are many here, so spare the pass over all of them.
        times = [member.heard_at + self._linger for _, member in self._state.members.items() if not member.linked]
        return min((at for at in times if at > now), default=None)

    # Waiting for the first links

    @property
    def _training_timeout(self) -> float:
        return self._plan.training_timeout(self._state.round)

    @property
    def _start_timeout(self) -> float:
        """Seconds to wait for all. Before round 0, a member's script may still be in a batch queue."""
        has_waited_before = self._has_restarted and self.waits is not None
        if self._state.round == 0 and self._training_timeout and not has_waited_before:
            return self._plan.start_timeout or self._training_timeout
        return self._plan.deadlines.start

    def _await_links(self, now: Seconds) -> Effect:
        self._started_at = now
        return SetTimer(START, Seconds(now + min(self._start_timeout, self._plan.gather)))

    def _may_start(self, begun: int) -> bool:
        """Return whether to begin before the deadline, given how many members of the own group have begun."""
        plan = self._plan
        members = self._state.members
        if (waits := self.waits) is not None and not plan.is_group(max(self.round, self._state.skip_through + 1)):
            trained = sum(waits.has_trained(peer, self.round) for peer in plan.roster)
            if self._has_restarted and self.round == 0 and trained > plan.colluders:  # A missing neighbor had its time.
                return True
            # Neighbors that have begun wait for this peer, and know nothing of its other ones. They enter round 2 only
            # if they have given it up.
            have_all_reported = all(
                members[who].linked and waits.round_of(plan.roster[who]) != NO_ROUND for who in plan.adjacent
            )
            return have_all_reported or members.front(plan.colluders) >= max(2, self._state.round)
        # If more members than may collude are under way, in this round or a later one, the consortium runs.
        # Luring: colluders alone cannot make this peer begin without its other neighbors.
        if members.front(plan.colluders) >= max(1, self._state.round):
            return True
        # Among many members a single link can be late, and the own group should not begin without this peer for it.
        # Nor should the others, who have already waited `deadlines.training` for the missing ones, wait again.
        deferring = sum(self.transfers.has_trained(peer, self._state.round) for peer in plan.roster)
        if (plan.combines or self._training_timeout) and max(begun, deferring) > plan.colluders:
            return True
        return all(members[place].linked for place in plan.neighbors)

    def _on_start_deadline(self, now: Seconds) -> list[Effect] | None:
        """Wait longer, or end because nobody answers; None to begin with those who are there."""
        plan = self._plan
        seconds = self._start_timeout
        if self._state.members.linked() or len(plan.roster) == 1 or self._state.holds_last_sum:
            return None
        soon = now + plan.deadlines.heartbeat
        if now < self._started_at + seconds:
            return [SetTimer(START, Seconds(min(soon, self._started_at + seconds)))]
        if self._training_timeout:  # The round itself waits for enough members, up to `deadlines.absent`.
            return None
        has_anybody_answered = any(member.claim > NO_ROUND for _, member in self._state.members.items())
        if has_anybody_answered and now < self._started_at + 2 * seconds:  # All links fell, perhaps only for a moment.
            return [SetTimer(START, Seconds(soon))]
        names = ", ".join(plan.names[place] for place in plan.adjacent)
        waited = f"{NOBODY_ANSWERED} {seconds:g} s"
        return self._state.finish(RoundFailed(f"{waited}: {names}; check their addresses, and that they run"))

    # Advancing once for several inputs

    def _skips_advance(self, input: Input, effects: list[Effect]) -> bool:
        """Return whether the advance may be skipped after this input, which had these effects."""
        waits = self._may_skip_advance(input, effects)
        if not waits:  # The caller advances now.
            self._owes_advance = False
        return waits

    def _may_skip_advance(self, input: Input, effects: list[Effect]) -> bool:
        """Return whether `_advance`, which is expensive, may wait for a later input.

        It may wait after:

        1. a skipped payload or a ping from another group, which change nothing for this peer's sum;
        2. an input without effects, if the next input is queued already;
        3. a step of a payload on its way to being hashed, since another input will report the hash.

        Case 2 only postpones an advance that is needed. While one is postponed, cases 1 and 3 do not apply.
        """
        session = self._state.session
        if isinstance(input, BulkSkipped):
            return True
        combines_groups = self._state.plan.combines
        if combines_groups and not self._owes_advance and self._is_ping_of_other_group(input):  # case 1
            return True
        # A peer that is not a member of a session must advance to find one, or it would drop that session's results.
        if session is None or not session.is_member:
            return False
        if not effects:  # Case 2. `has_more` says that the next input is queued already.
            self._owes_advance = True
            return isinstance(input, (Received, Computed)) and input.has_more
        # Case 3: the input's last effect starts the payload's next step, which is to receive it or to compute on it.
        is_of_payload = isinstance(input, (BulkOffered, BulkReceived, Computed))
        starts_next_step = isinstance(effects[-1], (AcceptBulk, Compute))
        return is_of_payload and starts_next_step and not self._owes_advance and session.outcome is None

    def _is_ping_of_other_group(self, input: Input) -> bool:
        """Return whether the input is a ping from another group, at most one round ahead, during a training's sum."""
        state = self._state
        session = self._state.session
        if not isinstance(input, Received) or not isinstance(input.message, Ping) or session is None:
            return False
        is_summing = session.outcome is None and state.round < state.plan.rounds
        is_of_other_group = state.places.get(input.peer) not in session.terms.group
        return is_summing and is_of_other_group and input.message.round <= state.round + 1
