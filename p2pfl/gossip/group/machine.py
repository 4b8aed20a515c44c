"""The state machine of a peer that averages in groups, from its first link to its goodbye.

The machine does no I/O. `handle` takes an input (a message, a timer, the result of some work), and returns the effects
to carry out. It passes the input to the component that it concerns, and then does whatever has become possible
(`_advance`). This file decides only the order of things; each component has its rules in a file of its own.

Terms:

* A *group* is the members that compute one average. Groups are drawn anew each round. If the charter links members by
  a fixed graph, the *overlay*, each group is a *star*: a center and all its neighbors.
* A *session* is one round's run of the protocol that sums a group's models. It *releases* the average if it succeeds.
* A *stage* is the time that a session waits for one step of that protocol (`round/deadlines.py`).
* The *base* is the last average that this peer has adopted. A member's *place* is its index in the roster.

A peer goes through these states (`GroupState.phase`):

    LINKING                waits for its links (`start.py`)
    TRAINING, AVERAGING    a round with training: local steps, and then the session
    SETTLING               a round after training, until all members have one last average (`ending.py`). Among many
                           members one group, the *committee*, makes that sum, and the others wait for it
    SYNCING                between any two rounds, if it is behind: fetches the others' average (`syncing.py`)
    LEAVING                has said goodbye, and still answers members that lack the last average

A round goes through four methods:

    _begin_round           opens the session, and asks for local steps
    _advance_session       runs after each input, until the session has an outcome
    _end_session           adopts the average, and writes a checkpoint. The peer is now *between rounds*
    _next_round            runs once the checkpoint is on the disk, and the neighbors are ready
"""

import math
from dataclasses import dataclass, replace

from p2pfl.core.errors import NotAMember, OutOfTurn, RemoteError
from p2pfl.core.ids import PeerId, Round, Seconds
from p2pfl.core.machine import (
    Adopt,
    BulkOffered,
    BulkReceived,
    CancelTimer,
    Computed,
    Disconnect,
    Effect,
    Emit,
    Input,
    Key,
    LinkDown,
    LinkUp,
    Persist,
    Persisted,
    Received,
    RefuseBulk,
    SetTimer,
    Started,
    StopRequested,
    TimerFired,
    Trained,
    Vector,
    WorkFailed,
    WorkKey,
)
from p2pfl.core.trace import LinkChanged, MemberChanged, RoundEnded, State
from p2pfl.core.upload_log import Resume
from p2pfl.crypto.masking.sum_header import WEIGHT_ONE
from p2pfl.gossip.group import events
from p2pfl.gossip.group.answers import SettledAverage
from p2pfl.gossip.group.batching import Batching
from p2pfl.gossip.group.bounds import Bounds
from p2pfl.gossip.group.falling_behind import FallingBehind
from p2pfl.gossip.group.giving_up import GivingUp
from p2pfl.gossip.group.group_median import COMBINED, OPENED
from p2pfl.gossip.group.inbox import Inbox
from p2pfl.gossip.group.member_wait import MemberWait
from p2pfl.gossip.group.model_state import Carried, read_only
from p2pfl.gossip.group.own_model import OwnModel
from p2pfl.gossip.group.plan import GroupPlan
from p2pfl.gossip.group.presence import HEARTBEAT, GroupStatus
from p2pfl.gossip.group.proven import proven_average, proven_last
from p2pfl.gossip.group.source_search import LONGEST_HOLD
from p2pfl.gossip.group.star_pace import StarPace
from p2pfl.gossip.group.start import START, Start
from p2pfl.gossip.group.state import GroupState
from p2pfl.gossip.group.suspension import Suspensions
from p2pfl.gossip.group.syncing import Syncing
from p2pfl.gossip.group.training import LocalTraining
from p2pfl.gossip.last_average import LastAverage
from p2pfl.gossip.membership import NO_ROUND
from p2pfl.gossip.norm_bound import NormBound
from p2pfl.gossip.round.accusations import convict
from p2pfl.gossip.round.chunks import digest
from p2pfl.gossip.round.deadlines import REPEATS
from p2pfl.gossip.round.elimination import Elimination
from p2pfl.gossip.round.keyring import Keyring
from p2pfl.gossip.round.outcome import Outcome
from p2pfl.gossip.round.patience import Patience
from p2pfl.gossip.round.release import Released
from p2pfl.gossip.round.secure_sum import MaskTerms
from p2pfl.gossip.round.session import Session

MIN_WAIT = 0.25
"""The fewest seconds that a stage waits before it takes a member for gone; a guess for links between continents."""
LEAVE, WAKE = "leave", "wake"
"""The keys of this machine's timers, beside those of the start and the heartbeat."""
CHECKPOINT = "checkpoint/"
"""The key of the record that ends a round."""
SYNC_LAG = 2
"""A peer that is so many rounds behind the others fetches their average, and does not run the rounds in between."""


@dataclass
class _BetweenRounds:
    """The state of a peer whose session has ended, and that has not entered the next round yet.

    Attributes:
        record: the event that reports the round. It is emitted when the peer goes on.
        is_checkpoint_written: whether the round's result is on the disk.
    """

    record: RoundEnded
    is_checkpoint_written: bool = False


class GroupMachine:
    """The machine of one peer that averages in groups.

    Args:
        plan: from the charter.
        keyring: signs and checks statements.
        initial: the common initial model, float32 [parameters].
        resume: what is known of this peer's earlier runs, if it had any.
        masks: how updates are masked; None to average them in the clear.
        weight: this peer's weight in a sum, in units of 1 / WEIGHT_ONE.

    Attributes:
        session_type: the class of its sessions. Simulations replace it to make a peer lie.
    """

    session_type: type[Session] = Session

    def __init__(
        self,
        plan: GroupPlan,
        keyring: Keyring,
        initial: Vector,
        resume: Resume | None = None,
        masks: MaskTerms | None = None,
        weight: int = WEIGHT_ONE,
    ) -> None:
        self._plan = plan
        self._keyring = keyring
        self._masks = masks
        self.weight = weight
        state = GroupState(plan, keyring, masks, Carried(read_only(initial)))
        self._state = state
        self._members = state.members
        self._presence = state.presence
        self._ending = state.ending
        self._median = state.median

        # The components
        self._inbox = Inbox(state)  # checks messages, and passes them on
        self._bounds = Bounds(plan, initial, masks, weight)  # limits how far an average moves the model
        self._training = LocalTraining(plan)  # tracks the local steps
        self._pace = StarPace(plan, state.members, state.presence)  # on an overlay, waits for the neighbors
        self._behind = FallingBehind()  # gives up a round that the others have finished
        self._elimination = Elimination()  # finds a member that lies about the length of its update
        self._suspensions = Suspensions(plan)  # leaves out members that seem to spoil sums
        self._start = Start(state)  # waits for the first links
        self._batching = Batching(state)  # says after which inputs `_advance` can be skipped
        self._own_model = OwnModel(state, self._bounds, self._training, resume)  # contributes and adopts models
        self._syncing = Syncing(state, self._bounds, self._inbox.past)  # fetches an average that this peer missed
        self._giving_up = GivingUp(state, self._pace, self._syncing)  # ends a session that cannot succeed
        self._member_wait = MemberWait(state)  # ends the run if too few members are there for too long
        if resume is not None:
            state.round = resume.checkpoint.round
            state.skip_through = resume.above
            state.carried = Carried.from_checkpoint(resume.checkpoint)
            self._bounds.steps.resume(initial, resume.checkpoint)

        self._between_rounds: _BetweenRounds | None = None
        """Set from `_end_session` to `_next_round`."""
        self._patience = Patience(MIN_WAIT, max(MIN_WAIT, plan.deadlines.round / 8))
        """How long to wait for an answer. Each session adapts it to how fast the others answer."""
        self._round_began = 0.0
        self._wakes_at: float | None = None
        """For when the timer `WAKE` is set; None if it is not."""
        self._committee_deadline: float | None = None
        """Until when this peer waits for the round's committee; None if it waits for none."""
        # Each of these notes goes into the trace only once in a run.
        self._is_budget_noted = False
        self._is_cut_noted = False

    # What others may ask about

    @property
    def held(self) -> int:
        """How many statements and chunks are in memory; bounded, whatever others send."""
        session = 0 if self.session is None else self.session.held
        proofs = self._state.catch_up.held + self._ending.holders.held + self._median.held
        return session + self._inbox.held + proofs

    @property
    def round(self) -> Round:
        """The round this peer is in."""
        return self._state.round

    @property
    def session(self) -> Session | None:
        """The sum of the round this peer is in, also once it has ended; None while the peer is in no round."""
        return self._state.session

    @property
    def released(self) -> Round:
        """The round of the last average that this peer adopted; -1 before the first."""
        return self._state.carried.released

    @property
    def last_average(self) -> LastAverage | None:
        """That average, with its proof if this peer was in its round; None before the first."""
        round = self.released
        if round == NO_ROUND:
            return None
        past = self._inbox.past
        if past.last is not None:  # A committee without this peer has settled it.
            proof = proven_last(self._plan, *past.last)
        else:
            session = self.session if round == self.round else past.get(round)
            proof = () if session is None else proven_average(self._plan, session)
        return LastAverage(round + 1, self._state.carried.base, proof)

    @property
    def released_base(self) -> Vector | None:
        """The last average that this peer adopted, once all training rounds on an overlay are done; else None."""
        is_over = self._plan.graph is not None and self._state.phase is State.SETTLING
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
    def changed_from(self) -> Vector | None:
        """The base that `contribution` is the change from; None if it is a whole model."""
        return None if self.session is None else self.session.changed_from

    # Inputs

    def handle(self, input: Input, now: Seconds) -> list[Effect]:
        """Take one input; see `p2pfl.core.machine.Machine`."""
        if self._state.phase in (State.DONE, State.FAILED):
            return [RefuseBulk("this peer has finished")] if isinstance(input, BulkOffered) else []
        effects = self._take(input, now)
        if self._batching.may_wait(input, effects):
            return effects
        if self._state.phase not in (State.DONE, State.FAILED):
            effects += self._advance(now)
        return effects + self._set_wake(now)

    def _take(self, input: Input, now: Seconds) -> list[Effect]:
        match input:  # the most frequent ones first
            case Received() | BulkOffered() | BulkReceived():
                return self._inbox.take(input, now)
            case Computed(key, result):
                return self._on_computed(key, result)
            case TimerFired(key):
                return self._on_timer(key, now)
            case Trained():
                return self._own_model.on_trained(input, now, self._stage)
            case Persisted():
                return self._on_persisted(input, now)
            case Started():
                return self._on_started(now)
            case LinkUp(peer):
                return self._on_link_up(peer, now)
            case LinkDown(peer, reason):
                return self._on_link_down(peer, reason, now)
            case WorkFailed(error):
                return self._state.finish(error)
            case StopRequested():
                return self._on_stop()

    def _advance(self, now: Seconds) -> list[Effect]:
        """Do whatever can be done, whatever came in."""
        match self._state.phase:
            case State.LINKING:
                if not self._start.is_ready(self._inbox.begun):
                    return []
                return [CancelTimer(START), *self._begin_round_or_sync(now), *self._advance(now)]
            case State.SYNCING:
                effects = self._go_on_syncing(now)
                return effects if self._state.phase is State.SYNCING else effects + self._advance(now)
            case State.LEAVING:
                may_leave = self._state.stop_asked or not self._ending.is_awaited(now)
                return self._state.finish(None) if may_leave else []
        if self._between_rounds is not None:
            return self._advance_between_rounds(now) if self._between_rounds.is_checkpoint_written else []
        return [] if self.session is None else self._advance_session(self.session, now)

    def _advance_between_rounds(self, now: Seconds) -> list[Effect]:
        """Enter the next round if the members that it needs are ready; else wait for them."""
        if self._may_enter_next(now):
            effects = self._next_round(now)
            return effects + self._advance(now)
        if now < self._pace.enter_at:
            return []
        return self._member_wait.wait(self._pace.waiting(self.round), now)

    @property
    def _stage(self) -> float:
        """Seconds that a stage of a round waits: long enough to ask several times for what was lost."""
        return REPEATS * self._patience.seconds

    def _front(self) -> Round:
        """Return the round that the others are in: the latest that more members than may collude have reached."""
        last_possible = self._plan.rounds
        if self._plan.graph is None:  # In groups, up to `settle_rounds` rounds follow the training.
            last_possible += max(0, self._plan.settle_rounds - 1)
        return Round(min(self._members.front(self._plan.colluders), last_possible))

    # Links

    def _on_started(self, now: Seconds) -> list[Effect]:
        if self._state.phase is not State.STARTING:
            raise OutOfTurn("started twice")
        return [*self._state.enter(State.LINKING), self._start.begin(now), self._presence.set_heartbeat(now)]

    def _on_link_up(self, peer: PeerId, now: Seconds) -> list[Effect]:
        place = self._state.places.get(peer)
        if place is None or place == self._plan.me:
            return [Disconnect(peer, NotAMember("is not a member", peer))]
        self._presence.link_up(place, now)
        effects: list[Effect] = [Emit(LinkChanged(self._plan.names[place], up=True)), self._state.ping(place)]
        effects += self._state.excluded.meet(place)
        # A proven liar comes back: it gets the proof against it, and nothing else.
        if place in self._state.excluded:
            return effects
        effects += self._inbox.remind(place)
        if self._state.phase is State.LEAVING:
            effects += self._goodbye(place)
        return effects

    def _on_link_down(self, peer: PeerId, reason: str, now: Seconds) -> list[Effect]:
        place = self._state.places.get(peer)
        if place is None or place == self._plan.me or not self._members[place].linked:
            return []
        self._presence.link_down(place, now)
        self._state.catch_up.forget(place)
        if self.session is not None:
            self.session.link_down(place)
        return [Emit(LinkChanged(self._plan.names[place], up=False, reason=reason))]

    # A round

    def _begin_round(self, now: Seconds) -> list[Effect]:
        plan = self._plan
        # Skip rounds that an earlier run may have taken part in: a peer uploads only once in a round.
        self._state.round = Round(max(self.round, self._state.skip_through + 1))
        self._state.skip_through = self.round - 1
        if (requests := self._syncing.prepare(now, self._stage)) is not None:  # It first has to fetch an average.
            return requests
        effects = self._note_spent_budget()
        if plan.graph is not None and self.round >= plan.rounds:
            return effects + self._end_stars()
        self._round_began = now
        self._member_wait.reset()
        self._committee_deadline = None
        self._behind.leave_at = None
        self._pace.skip_at = None
        effects += self._own_model.enter_round(now)
        session = self._open_session(now)
        self._pace.unready = self._suspensions.unready.members
        # Members may still wait for this peer's average of an earlier round. They get their answer now.
        effects += self._inbox.announced.end_round(Round(self.round - 1), None)
        effects += self._presence.announce(self.round)
        if self.round < plan.rounds:
            effects += self._state.enter(State.TRAINING)
            effects += self._training.begin(self.round, self._state.carried, now, self._stage)
        else:
            effects += self._state.enter(State.SETTLING)
            self._own_model.offer_untrained(session, now)
        return effects + self._inbox.replay(now)  # the statements that came before the round began

    def _note_spent_budget(self) -> list[Effect]:
        """Say once that training has ended before the charter's last round, because the privacy budget is spent."""
        plan = self._plan
        is_cut_by_budget = plan.rounds < plan.charter_rounds
        if not is_cut_by_budget or self.round < plan.rounds or self._is_budget_noted:
            return []
        self._is_budget_noted = True
        return [Emit(events.budget_spent(plan))]

    def _open_session(self, now: Seconds) -> Session:
        """Make the session of this round, without the members that are excluded or suspended."""
        plan = self._plan
        masks = plan.masks_in(self.round, self._masks)
        terms = plan.terms(self.round)
        base = plan.part(self.round).of(self._state.carried.base)
        for conviction in self._state.excluded.convictions:
            self._elimination.exclude(conviction.who)
        suspended = self._suspensions.suspended(terms, self._elimination.suspended(self.round))
        session = self.session_type(terms, self._keyring, self._patience, now, masks, self.weight, base, suspended)
        session.heard_at = lambda who: self._presence.heard_in_round_at(who, self.round)
        self._state.session = session
        for conviction in self._state.excluded.convictions:
            session.convict(conviction)
        return session

    def _end_stars(self) -> list[Effect]:
        """Take part in no further star; only answer peers that are in earlier rounds."""
        self._state.session = None
        return [*self._state.enter(State.SETTLING), CancelTimer(HEARTBEAT)]

    def _on_computed(self, key: Key, result: object) -> list[Effect]:
        if not isinstance(key, WorkKey):
            raise OutOfTurn("a computation ended that nobody asked for")
        if key.step == "sync" and key.peer is not None:
            return self._syncing.on_average(key.peer, result)
        if key.step in (OPENED, COMBINED):
            return self._on_median_computed(key, result)
        session = self._state.running_session(key.round)
        return [] if session is None else session.computed(key, result)

    def _on_persisted(self, kept: Persisted, now: Seconds) -> list[Effect]:
        if isinstance(kept.key, WorkKey):
            session = self._state.running_session(kept.key.round)
            return [] if session is None else session.persisted(kept.key)
        # It is the checkpoint. Its vectors come back as views of the file, and replace ours to save memory.
        if kept.base is not None:
            self._state.carried = replace(self._state.carried, base=read_only(kept.base))
        if kept.update is not None:
            self._state.carried = replace(self._state.carried, update=read_only(kept.update))
        if kept.results is not None and self.session is not None and self.session.is_released:
            self.session.output.keep_results(kept.results)
        if self._between_rounds is not None:
            self._between_rounds.is_checkpoint_written = True
        return self._next_round(now) if self._may_enter_next(now) else []

    def _advance_session(self, session: Session, now: Seconds) -> list[Effect]:
        """Let the session do what it can; give it up if nothing can come of it; end the round if it is over."""
        plan = self._plan
        terms = session.terms
        status, has_status_changed = self._presence.status(terms, self.round)
        session.may_skip = status.may_skip
        session.linked = status.linked
        is_outside_committee = plan.has_committee(self.round) and len(terms.group) == 1
        if is_outside_committee:
            return self._await_committee(session, now, may_skip=status.may_skip)
        self._giving_up.consider(session, now, began=self._round_began, stage=self._stage)
        if session.training_ends is None:
            session.training_ends = self._training.latest_end(now)
        effects = self._run_session(session, status, now)
        if session.is_short:  # Too few members have offered to take part.
            effects += self._member_wait.wait(events.waits(plan, session, status.expected), now)
            if self._state.phase is State.FAILED:
                return effects
        if has_status_changed:
            changed = self._members.changed(self.round)
            effects += [Emit(MemberChanged(plan.names[who], standing)) for who, standing in changed.items()]
        self._behind.consider(session, status, now, self._stage)
        if session.outcome is None:
            return effects
        if plan.collects(self.round):  # The round goes on, to take the median or mean over all groups' averages.
            effects += self._take_median(session, now)
            if not self._median.is_over:
                return effects
        return effects + self._end_session(session, session.outcome, now)

    def _run_session(self, session: Session, status: GroupStatus, now: Seconds) -> list[Effect]:
        """Let the session take its next steps, and exclude the members that it has proven to lie."""
        # A peer that will skip its star must not offer to take part, or the others' session would not begin.
        is_in_no_star = self._plan.graph is not None and len(session.terms.group) <= 1
        if is_in_no_star or session.needs_unready:  # The latter star cannot do without a suspended member.
            return []
        effects = [*session.advance(now, status.expected, status.lagging)]
        for conviction in [*session.convictions.values()]:
            effects += self._state.convict(conviction)
        return effects

    def _await_committee(self, session: Session, now: Seconds, *, may_skip: bool) -> list[Effect]:
        """Wait while a committee without this peer computes the last average. If it fails, the next round has another.

        Args:
            session: this peer's session, in which it is alone.
            now: the time.
            may_skip: whether enough others have reached this round, so that this peer may leave it without a sum.
        """
        absent = self._ending.absent_from(self.round)
        self._committee_deadline = self._deadline_for_committee(now, lacks_members=bool(absent))
        is_overdue = now >= self._committee_deadline
        is_wait_pointless = (
            self._ending.holders.settled is not None or self._state.stop_asked or self._giving_up.is_deserted(now)
        )
        if is_wait_pointless or (is_overdue and may_skip):
            session.give_up()
        if session.outcome is not None:
            return self._end_session(session, session.outcome, now)
        if is_overdue:
            return self._member_wait.wait(events.waits_for(self._plan, self.round, absent), now)
        return []

    def _deadline_for_committee(self, now: Seconds, *, lacks_members: bool) -> float:
        """Return until when to wait for the committee: long if it is at work, and briefly if it lacks members."""
        round_seconds = self._plan.deadlines.round
        latest = self._round_began + LONGEST_HOLD * round_seconds
        if not lacks_members:
            return latest
        have_others_gone_on = self._front() > self.round
        short_wait = self._stage if have_others_gone_on else round_seconds
        return min(self._committee_deadline or latest, now + short_wait)

    def _take_median(self, session: Session, now: Seconds) -> list[Effect]:
        """Announce this group's average, and collect those of the other groups."""
        effects: list[Effect] = []
        if self._median.round is None:  # Collecting has not begun.
            effects += self._inbox.announced.end_round(self.round, session)
            next_round = self.round + 1
            is_late = self._front() >= next_round + SYNC_LAG  # Then `_begin_round_or_sync` will catch up anyway.
            self._median.begin(self.round, session, now, self._stage, is_late=is_late)
        return effects + self._median.advance(now)

    def _on_median_computed(self, key: WorkKey, result: object) -> list[Effect]:
        """Pass a worker's result on to the median over all groups; drop a member that has sent a false chunk."""
        try:
            self._median.computed(key, result)
        except RemoteError as error:
            return [] if key.peer is None else self._state.drop_sender(key.peer, error)
        return []

    def _end_session(self, session: Session, outcome: Outcome, now: Seconds) -> list[Effect]:
        """Let the outcome take effect, and write it to the disk before anything follows from it.

        Ordinarily the average is the session's. The median or mean over all groups replaces it in rounds that take
        one, and a base that a committee has settled replaces both.
        """
        average = session.output.average()
        in_mean = self._median.in_mean()  # who is in the mean over all groups, and their weight; None without one
        effects: list[Effect] = []
        if self._median.round is not None:
            average, outcome, effects = self._median.end(outcome, has_left=session.spent)
        if (settled := self._settled_base(session)) is not None:
            average = self._state.carried.base
            outcome = Outcome.LATE if session.enrolled else Outcome.FULL
            self._inbox.past.last = SettledAverage(settled, average)
        notes, far_average = self._own_model.adopt(session, outcome, average)
        effects += notes + self._suspensions.note(session, far=far_average)
        effects += self._note_lengths(session)
        self._note_attendance(session)
        self._patience = session.patience
        standing = self._members.standing(session.terms.group, self.round)
        ended = events.round_ended(self._plan, session, self._training, standing, now - self._round_began)
        if in_mean is not None:
            ended = events.with_mean(self._plan, ended, *in_mean)
        record = replace(ended, clipped=self._own_model.cut_values or ended.clipped, outcome=str(outcome))
        self._between_rounds = _BetweenRounds(record)
        self._member_wait.reset()
        self._pace.enter_at = now + self._plan.deadlines.round
        effects += self._note_cut_values()
        checkpoint = self._state.carried.checkpoint(Round(self.round + 1), session.output.results())
        return [*effects, Persist(CHECKPOINT, checkpoint)]

    def _settled_base(self, session: Session) -> Released | None:
        """Return a committee's decision if it is that this peer's base is the last average; else None.

        If the committee's members all have the same base, they confirm it and compute no sum. A peer that has this base
        too needs to fetch nothing.
        """
        settled = self._ending.holders.settled
        if settled is None or session.is_released or not session.terms.after_training:
            return None
        is_new_sum = bool(settled.digests)  # the hashes of a sum's chunks
        if is_new_sum:
            return None
        return settled if settled.format.base == digest(self._state.carried.base) else None

    def _note_cut_values(self) -> list[Effect]:
        """Say once that values of this peer's model were cut off to fit into a masked sum."""
        cut_values = self._own_model.cut_values
        if not cut_values or self._is_cut_noted:
            return []
        self._is_cut_noted = True
        return [Emit(events.cut_off(self.round, cut_values, self._plan.parameters))]

    def _note_lengths(self, session: Session) -> list[Effect]:
        """Record the result of the norm check, in which members prove that their updates are not too long.

        A failed check, a *mismatch*, does not show who lied. Once only one member was in all sessions with a mismatch,
        that member is convicted.
        """
        effects: list[Effect] = [Emit(events.unmeasured(self.round))] if session.findings.is_unmeasured else []
        # If the average was released, some members found the lengths right. They count no mismatch, so nobody may.
        self._elimination.note(self.round, {} if session.is_released else session.findings.mismatches)
        if session.terms.max_update and (proof := self._elimination.proof()):
            effects += self._state.convict(convict((session.terms,), self._keyring, None, proof))
        return effects

    def _note_attendance(self, session: Session) -> None:
        """Note which members of the group have missed the round, so that later rounds wait less for them."""
        # Absent members are not to blame if the round ended without a sum before this peer itself was ready, or if
        # this peer skipped its star. The first excuse holds only for groups whose level of protection has `forwards`.
        has_no_sum = session.survivors is None
        is_cut_short = session.terms.forwards and has_no_sum and not session.took_part(self._plan.me)
        is_absence_excused = is_cut_short or self._pace.has_sat_out(session)
        for who in session.terms.group:
            if who == self._plan.me:
                continue
            took_part = session.took_part(who)
            if took_part or not is_absence_excused:
                self._members[who].note_round(self.round, took_part)

    def _may_enter_next(self, now: Seconds) -> bool:
        had_sum = self.session is not None and self.session.is_released
        return self._state.stop_asked or self._pace.may_enter_next(self.round, now, had_sum=had_sum)

    def _next_round(self, now: Seconds) -> list[Effect]:
        """Adopt what the round gave, and enter the next one, catch up, or leave."""
        session = self.session
        between_rounds = self._between_rounds
        round = self.round
        if session is None or between_rounds is None:
            raise OutOfTurn("a checkpoint was written that nobody asked for")
        self._inbox.past.add(round, session)
        self._state.session = None
        self._between_rounds = None
        effects: list[Effect] = [Emit(note) for note in events.refutations(self._plan, session)]
        effects += [Emit(between_rounds.record), self._adopt(round)]
        self._state.round = Round(round + 1)
        if round >= self._plan.rounds:
            return effects + self._go_on_after_training(round, session, now)
        return effects + (self._leave(now) if self._state.stop_asked else self._begin_round_or_sync(now))

    def _go_on_after_training(self, round: Round, session: Session, now: Seconds) -> list[Effect]:
        """Leave if this round gave the last average; else ask the others for it, or try another round."""
        ending = self._ending
        ending.end_round(round, session)
        if self._inbox.past.last is not None:  # A committee without this peer has settled the last average.
            ending.common = self._inbox.past.last.released
            self._state.round = Round(max(round, ending.common.round) + 1)
        has_last_average = ending.common is not None
        if has_last_average or self._state.stop_asked:
            return self._leave(now)
        has_ended_elsewhere = (
            ending.have_others_left() or self._giving_up.is_stranded(session) or ending.holders.settled is not None
        )
        if has_ended_elsewhere:
            return self._syncing.begin(now, self._stage, is_final=True)
        return self._leave(now) if ending.is_over(now, self._presence.gone_at) else self._begin_round_or_sync(now)

    def _adopt(self, round: int) -> Effect:
        return Adopt(Round(round), self._state.carried.model, self._state.carried.mixed)

    def _begin_round_or_sync(self, now: Seconds) -> list[Effect]:
        """Begin the next round, or first catch up if the others are two rounds ahead."""
        front = self._front()
        self._state.round = Round(max(self.round, self._state.skip_through + 1))
        if self.round < self._plan.rounds and self._training.is_over(self.round, self.released):
            # Training has stopped early, so its remaining rounds are skipped.
            note = events.passed_over(self.round, self._plan)
            self._state.last_training = self.released
            self._state.round = Round(self._plan.rounds)
            return [Emit(note), *self._begin_round_or_sync(now)]
        if front < self.round + SYNC_LAG or self._presence.is_awaited_in(self.round):
            return self._begin_round(now)
        self._state.round = front
        return self._syncing.begin(now, self._stage, is_final=False)

    def _go_on_syncing(self, now: Seconds) -> list[Effect]:
        effects, next_phase = self._syncing.go_on(now)
        if next_phase is State.SYNCING:
            return effects
        if next_phase is State.LEAVING:
            return [*effects, self._adopt(self.round - 1), *self._leave(now)]
        self._state.round = Round(max(self.round, self._front()))
        return [*effects, self._adopt(self.round - 1), *self._begin_round(now)]

    # Leaving

    def _on_stop(self) -> list[Effect]:
        # A first request lets the round end, if one runs. A second one does not wait.
        is_second_request = self._state.stop_asked
        self._state.stop_asked = True
        if is_second_request or self._state.phase in (State.STARTING, State.LINKING, State.SYNCING, State.LEAVING):
            return self._state.finish(None)
        return []

    def _goodbye(self, place: int) -> list[Effect]:
        return self._ending.goodbye(place, self.round, self._state.carried.released)

    def _leave(self, now: Seconds) -> list[Effect]:
        """Say goodbye, and stay to answer the others until they have said goodbye too, or a timer fires."""
        byes = [effect for place in self._members.linked() for effect in self._goodbye(place)]
        return [*self._state.enter(State.LEAVING), *byes, SetTimer(LEAVE, Seconds(now + self._ending.linger))]

    # Time

    def _on_timer(self, key: str, now: Seconds) -> list[Effect]:
        if key == START and self._state.phase is State.LINKING:
            wait_or_failure = self._start.on_deadline(now)
            return self._begin_round_or_sync(now) if wait_or_failure is None else wait_or_failure
        if key == HEARTBEAT:
            return self._presence.on_heartbeat(self.round, now) + self._ending.remind()
        if key == LEAVE and self._state.phase is State.LEAVING:
            return self._state.finish(None)
        if key == WAKE:
            self._wakes_at = None
        return []

    def _set_wake(self, now: Seconds) -> list[Effect]:
        """Have this machine called when its next deadline comes."""
        wakes_at = min([at for at in self._deadlines(now) if at is not None], default=None)
        if wakes_at == self._wakes_at:
            return []
        self._wakes_at = wakes_at
        return [CancelTimer(WAKE)] if wakes_at is None else [SetTimer(WAKE, Seconds(wakes_at))]

    def _deadlines(self, now: Seconds) -> list[float | None]:
        """Return the times at which something may happen in the present state, even without an input."""
        times: list[float | None] = []
        if self._state.phase is State.SYNCING:
            times.append(self._syncing.wakes_at)
        if self._state.phase is State.LEAVING:
            times.append(self._ending.changes_at(now))
        if self._between_rounds is not None:
            if self._between_rounds.is_checkpoint_written:
                times += [at for at in (self._pace.enter_at, self._member_wait.fails_at) if at is not None and now < at]
        elif self.session is not None:
            deadlines = (
                self.session.wakes_at,
                self._behind.leave_at,
                self._committee_deadline,
                self._training.advert_at,
                self._presence.gone_at,
                self._pace.skip_at,
                self._median.wakes_at,
                self._member_wait.fails_at,
            )
            times += [at for at in deadlines if at is not None and now < at < math.inf]
        return times
