"""The machine of a peer that averages in groups: the states and timers of its life, from the first link to the goodbye.

Groups are drawn anew each round. A group is a part of the roster, or a star of the overlay: a center and all its
neighbors. The machine passes each input on to the part that it concerns:

    round/session.py    the sum of the round that this peer is in
    carried.py          what becomes of base and update when the sum has ended
    part.py             the same if the sum was of a part of the model
    bounds.py           averages and models that somebody's false update has led out of bounds
    left_out.py         members that pause, because sums with them were lost or spoiled
    training.py         the local steps
    presence.py         who is here, and who is waited for
    star_pace.py        on an overlay, when a round is passed without a sum, and when the next one begins
    group_median.py     the median over all groups' averages, if the charter asks for it
    catch_up.py         falling behind, and returning with a released average
    answers.py          questions about past rounds, and statements of later ones
    excluded.py         members that are proven to have lied
    ending.py           the average that all end with, and the goodbyes

It stays one class because all of these depend on the same state: the round, its session, and how far its end has come.
"""

import math
from dataclasses import replace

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
from p2pfl.core.ledger import Resume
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
    Effect,
    Emit,
    Finish,
    Input,
    Key,
    LinkDown,
    LinkUp,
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
from p2pfl.core.statements import MAX_GROUP, Adopted, Statement
from p2pfl.core.trace import (
    LinkChanged,
    MemberChanged,
    PeerFinished,
    Refused,
    RoundEnded,
    State,
    StateChanged,
)
from p2pfl.core.wire import Bye, Chunk, Have, Hello, Message, Part, Ping, Proof, StatementMessage, Want
from p2pfl.crypto.scales import write_ranges
from p2pfl.crypto.sum_header import HEADER_BYTES, WEIGHT_ONE, Metrics
from p2pfl.gossip.group import events
from p2pfl.gossip.group.answers import ROUNDS_AHEAD, Announcements, EarlyStatements, PastRounds
from p2pfl.gossip.group.bounds import Bounds
from p2pfl.gossip.group.carried import Carried, SumResult, read_only
from p2pfl.gossip.group.catch_up import CatchUp, FallingBehind
from p2pfl.gossip.group.ending import Ending
from p2pfl.gossip.group.excluded import Excluded
from p2pfl.gossip.group.group_median import COMBINED, OPENED, GroupMedian
from p2pfl.gossip.group.left_out import LeftOut
from p2pfl.gossip.group.members import MESSAGE_BURST, Members
from p2pfl.gossip.group.part import after_part
from p2pfl.gossip.group.plan import GroupPlan
from p2pfl.gossip.group.presence import HEARTBEAT, Presence
from p2pfl.gossip.group.star_pace import StarPace
from p2pfl.gossip.group.training import LocalTraining
from p2pfl.gossip.membership import NO_ROUND
from p2pfl.gossip.round.conviction import Conviction, convict, is_accusation
from p2pfl.gossip.round.deadlines import REPEATS
from p2pfl.gossip.round.deals import WrongKeys
from p2pfl.gossip.round.elimination import Elimination
from p2pfl.gossip.round.patience import Patience
from p2pfl.gossip.round.release import Keyring, verified_release
from p2pfl.gossip.round.secure_sum import MaskTerms
from p2pfl.gossip.round.session import Outcome, Session
from p2pfl.gossip.step_limit import FAR, StepLimit

HAVE_COST = 10.0
"""What a `Have` costs of its sender's budget: the answer is up to some hundred statements, sent as they are stored."""
MIN_WAIT = 0.25
"""The fewest seconds that a stage waits before it takes a member for gone; a guess for links between continents."""
START, LEAVE, WAKE = "start", "leave", "wake"
"""The keys of this machine's timers, beside the heartbeat's."""
CHECKPOINT = "checkpoint/"
"""The key of the record that ends a round."""


class GroupMachine:
    """The machine of one peer; see the module.

    Args:
        plan: from the charter.
        keyring: signs and checks statements.
        initial: the common initial model, float32 [parameters].
        resume: what is known of this peer's earlier runs, if it had any.
        masks: how updates are masked; None to average them in the clear.
        weight: this peer's in a sum, in units of 1 / WEIGHT_ONE.

    Attributes:
        session_type: the kind of its sessions. Simulated liars have others.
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
        self._plan, self._keyring, self._masks, self.weight = plan, keyring, masks, weight
        self._places = {peer: place for place, peer in enumerate(plan.roster)}
        self._state, self._stop_asked = State.STARTING, False
        self._round, self._above = Round(0), -1
        """The round this peer is in, and the highest one that it may have taken part in during an earlier run."""
        self._carried = Carried(read_only(initial))
        self._bounds = Bounds(plan, initial, masks, weight)
        self._cut = 0
        """How many values of this round's own model were cut off, because they were beyond the range of a sum."""
        self._trained: Vector | None = None
        """This round's own model, if only a part of it is averaged."""
        if resume is not None:
            self._round, self._above = resume.checkpoint.round, resume.above
            self._carried = Carried.from_checkpoint(resume.checkpoint)
            self._bounds.steps.resume(initial, resume.checkpoint)
        self._session: Session | None = None
        self._ended: RoundEnded | None = None
        """The record of the session, once it is over and the checkpoint is being written."""
        self._is_kept = False
        """Whether that checkpoint is on the disk."""
        self._patience = Patience(MIN_WAIT, max(MIN_WAIT, plan.deadlines.round / 8))
        self._round_began, self._is_advance_due = 0.0, False
        self._wakes_at: float | None = None
        self._links_until = 0.0
        """How long this peer waits at its start for anybody to answer."""
        self._gives_up_at: float | None = None
        """When this peer ends because nothing can happen: nobody answers, or too few are there for a sum."""
        self._is_wait_noted = self._is_budget_noted = self._is_cut_noted = False
        self._latest: dict[int, Statement] = {}
        """The latest statement of each member."""
        self._members = Members(place for place in range(len(plan.roster)) if place != plan.me)
        self._presence = Presence(plan, self._members)
        self._training = LocalTraining(plan)
        self._pace = StarPace(plan, self._members, self._presence)
        self._behind = FallingBehind()
        self._catch_up = CatchUp(plan, self._members)
        self._past, self._early = PastRounds(plan, self._members), EarlyStatements()
        self._ending = Ending(plan, self._members)
        self._excluded = Excluded(plan, self._members)
        self._elimination, self._left_out = Elimination(), LeftOut(plan)
        self._median = GroupMedian(plan, self._members, keyring, masks)
        self._announced = Announcements(plan, self._members)

    # What others may ask about

    @property
    def held(self) -> int:
        """How many statements and chunks are in memory; bounded, whatever others send."""
        session = 0 if self._session is None else self._session.held
        proofs = self._catch_up.held + self._ending.held + self._median.held
        return session + self._past.held + len(self._early) + len(self._latest) + proofs

    @property
    def round(self) -> Round:
        """The round this peer is in."""
        return self._round

    @property
    def session(self) -> Session | None:
        """The sum of the round this peer is in; None between two rounds."""
        return self._session

    @property
    def released(self) -> Round:
        """The round of the last average that this peer adopted; -1 before the first."""
        return self._carried.released

    @property
    def released_base(self) -> Vector | None:
        """The last average that this peer adopted, once all training rounds on an overlay are done; else None."""
        is_over = self._plan.graph is not None and self._state is State.SETTLING
        return self._carried.base if is_over else None

    @property
    def step_limit(self) -> StepLimit | None:
        """How far an average may move this peer's model now; None for no limit."""
        return self._bounds.steps.limit

    @property
    def contribution(self) -> Vector | None:
        """What this peer averages in its round, float32 [parameters]; None before it has trained."""
        return None if self._session is None else self._session.contribution

    @property
    def changed_from(self) -> Vector | None:
        """The base that `contribution` is the change from; None if it is a whole model."""
        return None if self._session is None else self._session.changed_from

    # Inputs

    def handle(self, input: Input, now: Seconds) -> list[Effect]:
        """Take one input; see `p2pfl.core.machine.Machine`."""
        if self._state in (State.DONE, State.FAILED):
            return [RefuseBulk("this peer has finished")] if isinstance(input, BulkOffered) else []
        effects = self._take(input, now)
        if self._may_wait(input, effects):
            return effects
        self._is_advance_due = False
        if self._state not in (State.DONE, State.FAILED):
            effects += self._advance(now)
        return effects + self._set_wake(now)

    def _may_wait(self, input: Input, effects: list[Effect]) -> bool:
        """Return whether the round may go on with the next input instead of this one, which saves processor time."""
        # A peer that only follows a session has to find it first, or it would drop the results that come next.
        if self._session is None or not self._session.is_member:
            return False
        if not effects:
            self._is_advance_due = True
            return isinstance(input, (Received, Computed)) and input.has_more
        # Nothing follows from a payload before it is hashed, or from an own chunk before the last one is cut.
        is_of_payload = isinstance(input, (BulkOffered, BulkReceived, Computed))
        return (
            is_of_payload
            and isinstance(effects[-1], (AcceptBulk, Compute))
            and not self._is_advance_due
            and self._session.outcome is None
        )

    def _take(self, input: Input, now: Seconds) -> list[Effect]:
        match input:  # the most frequent ones first
            case Received(peer, message):
                return self._guarded(peer, message, now) or self._on_message(self._places[peer], message, now)
            case Computed(key, result):
                return self._on_computed(key, result)
            case BulkOffered(peer, message):
                return self._guarded(peer, message, now) or self._on_offer(self._places[peer], message, now)
            case BulkReceived(peer, message, payload):
                return self._on_bulk(self._places[peer], message, payload, now)
            case TimerFired(key):
                return self._on_timer(key, now)
            case Trained():
                return self._on_trained(input, now)
            case Persisted():
                return self._on_persisted(input, now)
            case Started():
                return self._on_started(now)
            case LinkUp(peer):
                return self._on_link_up(peer, now)
            case LinkDown(peer, reason):
                return self._on_link_down(peer, reason, now)
            case WorkFailed(error):
                return self._finish(error)
            case StopRequested():
                return self._on_stop()

    def _advance(self, now: Seconds) -> list[Effect]:
        """Do whatever can be done, whatever came in."""
        match self._state:
            case State.LINKING:
                effects = self._start_if_linked(now)
                return effects if self._state is State.LINKING else effects + self._advance(now)
            case State.SYNCING:
                effects = self._go_on_syncing(now)
                return effects if self._state is State.SYNCING else effects + self._advance(now)
            case State.LEAVING:
                return self._finish(None) if self._stop_asked or not self._ending.is_awaited(now) else []
        if self._ended is not None:
            if not self._is_kept or not self._may_enter_next(now):
                return []
            effects = self._next_round(now)
            return effects + self._advance(now)
        return [] if self._session is None else self._advance_session(self._session, now)

    # Links

    def _on_started(self, now: Seconds) -> list[Effect]:
        if self._state is not State.STARTING:
            raise OutOfTurn("started twice")
        effects = self._enter(State.LINKING)
        deadline = self._plan.deadlines.start
        effects.append(SetTimer(START, Seconds(now + min(deadline, self._plan.gather))))
        self._links_until, self._gives_up_at = now + deadline, now + 2 * deadline
        return [*effects, self._presence.set_heartbeat(now)]

    def _on_link_up(self, peer: PeerId, now: Seconds) -> list[Effect]:
        place = self._places.get(peer)
        if place is None or place == self._plan.me:
            return [Disconnect(peer, NotAMember("is not a member", peer))]
        self._presence.link_up(place, now)
        effects: list[Effect] = [Emit(LinkChanged(self._plan.names[place], up=True)), self._ping(place)]
        effects += self._excluded.meet(place)
        if place in self._excluded:
            return effects
        if place in self._latest:
            # A member whose disk was restored from an old copy learns here what it has signed since.
            effects.append(self._tell(place, self._latest[place]))
        if self._state is State.LEAVING:
            effects += self._goodbye(place)
        return effects

    def _on_link_down(self, peer: PeerId, reason: str, now: Seconds) -> list[Effect]:
        place = self._places.get(peer)
        if place is None or place == self._plan.me or not self._members[place].linked:
            return []
        self._presence.link_down(place, now)
        self._catch_up.forget(place)
        if self._session is not None:
            self._session.link_down(place)
        return [Emit(LinkChanged(self._plan.names[place], up=False, reason=reason))]

    def _start_if_linked(self, now: Seconds) -> list[Effect]:
        linked = sum(self._members[place].linked for place in self._plan.neighbors)
        # If more members than may collude are under way, in this round or a later one, the federation runs.
        running = self._members.front(self._plan.colluders) >= max(1, self._round)
        if linked < len(self._plan.neighbors) and not running:
            return []
        return [CancelTimer(START), *self._go_on(now)]

    def _on_start_deadline(self, now: Seconds) -> list[Effect]:
        if self._members.linked() or len(self._plan.roster) == 1:
            return self._go_on(now)
        soon = now + self._plan.deadlines.heartbeat
        if now < self._links_until:
            return [SetTimer(START, Seconds(min(soon, self._links_until)))]
        if now < (self._gives_up_at or 0.0) and any(known.claim > NO_ROUND for _, known in self._members.items()):
            # Somebody did answer: all links fell, perhaps only for a moment.
            return [SetTimer(START, Seconds(soon))]
        names = ", ".join(self._plan.names[place] for place in self._plan.neighbors)
        waited = f"no member answered within {self._plan.deadlines.start:g} s"
        return self._finish(RoundFailed(f"{waited}: {names}; check their addresses, and that they run"))

    # Messages

    def _guarded(self, peer: PeerId, message: Message, now: Seconds) -> list[Effect]:
        """Return how to refuse a message that its sender must not send; nothing if it may be handled."""
        place = self._places.get(peer)
        if place is None or place == self._plan.me:
            return self._drop(peer, NotAMember("is not a member", peer))
        if message.charter != self._plan.charter:
            theirs, ours = message.charter.hex()[:12], self._plan.charter.hex()[:12]
            return self._drop(peer, WrongCharter(f"sent a message under charter {theirs}, ours is {ours}", peer))
        self._members[place].heard_at = now
        return []

    def _on_message(self, place: int, message: Message, now: Seconds) -> list[Effect]:
        known = self._members[place]
        try:
            match message:
                case Hello() | Ping():
                    known.claim = max(known.claim, message.round)
                case Bye():
                    known.left_after = message.round
                case StatementMessage(_, round, statement):
                    if not self._members.may_send(place, now):
                        return []
                    if statement.content.round != round:
                        raise Malformed("sent a statement whose round differs from the message's")
                    return self._on_statement(place, statement, now)
                case Have():
                    known.claim = max(known.claim, message.round)
                    return self._on_have(place, message, now)
                case Want() if message.part is Part.AVERAGE:
                    return self._past.answer(place, message, now)
                case Want() if message.part is Part.ANNOUNCED:
                    session = self._session_of(message.round)
                    is_over = message.round < self._round or (session is not None and session.outcome is not None)
                    return self._announced.answer(place, message, session, now, is_over=is_over)
                case Want():
                    session = self._session_of(message.round)
                    return [] if session is None else session.answer_want(place, message, now)
                case Proof():
                    return self._on_proof(place, message, now)
        except RemoteError as error:
            return self._drop_sender(place, error)
        return []

    def _on_statement(self, place: int, statement: Statement, now: Seconds) -> list[Effect]:
        """Take a statement that the member at `place` has signed or passed on."""
        round, signer = statement.content.round, statement.signer
        if signer >= len(self._plan.roster):
            members = len(self._plan.roster)
            raise Malformed(f"passed on a statement of member {signer}, but there are only {members} members")
        if signer == self._plan.me:
            self._on_own_statement(statement)
            return []
        if signer == place:
            self._members[place].claim = max(self._members[place].claim, round)
        if isinstance(statement.content, Adopted) and self._ending.is_common(round):
            self._keyring.verify(signer, statement.body, statement.signature)
            self._ending.note_adopted(signer, statement.content)
        session = self._session
        if (ended := self._session_of(round)) is not None and ended.outcome is not None:
            ended.compare(statement)
            return self._convict(ended.convictions[signer]) if signer in ended.convictions else []
        if session is not None and round == self._round:
            if session.take_statement(statement, now):
                self._latest[signer] = statement
                return self._pass_on(session, statement)
        elif self._round < round <= self._round + ROUNDS_AHEAD or (session is None and round == self._round):
            self._early.add(place, statement)
        return []

    def _pass_on(self, session: Session, statement: Statement) -> list[Effect]:
        """As a star's center, send a leaf's statement to the leaves that have no link with it."""
        if session.terms.center != self._plan.me:
            return []
        near = (self._plan.me, statement.signer, *self._plan.neighbors_of(statement.signer))
        return [self._tell(who, statement) for who in session.terms.group if who not in near]

    def _on_own_statement(self, statement: Statement) -> None:
        """Take part in no round that this peer has signed a statement of in an earlier run, if its disk lost that."""
        round = statement.content.round
        if round < self._round or (self._session is not None and self._session.holds(statement)):
            return
        self._keyring.verify(self._plan.me, statement.body, statement.signature)
        self._above = max(self._above, round)
        if self._session is not None:
            self._session.give_up()

    def _on_have(self, place: int, have: Have, now: Seconds) -> list[Effect]:
        session = self._session_of(have.round)
        if session is not None:
            return session.answer_have(place, have, now) if self._members.may_send(place, now, HAVE_COST) else []
        return [self._ping(place)] if have.round < self._round and self._members.may_send(place, now) else []

    def _session_of(self, round: Round) -> Session | None:
        return self._session if round == self._round else self._past.get(round)

    def _on_offer(self, place: int, message: Message, now: Seconds) -> list[Effect]:
        if not isinstance(message, Chunk):
            return self._drop_sender(place, Malformed("announced a kind of payload that groups do not use"))
        # The average of changes is sent with its base, and has half the bytes of the base.
        changes = self._masks is not None and self._masks.change_clip is not None
        limit = (6 if changes else 4) * self._plan.parameters + (HEADER_BYTES + 4) * MAX_GROUP
        if message.length > limit:
            return self._drop_sender(
                place, TooLarge(f"announced {message.length} bytes; no payload has more than {limit}")
            )
        try:
            refusal = self._refusal(place, message)
        except RemoteError as error:
            return self._drop_sender(place, error)
        if refusal is not None:
            return [RefuseBulk(refusal)]
        if message.part is Part.ANNOUNCED:
            self._median.accepted(place, message, now)
        elif self._session is not None and message.part is not Part.AVERAGE:
            self._session.accepted(place, message, now)
        return [AcceptBulk()]

    def _refusal(self, place: int, chunk: Chunk) -> str | None:
        """Return why an offered payload is refused; None to take it."""
        if chunk.part is Part.AVERAGE:
            return self._catch_up.refusal(place, chunk)
        if chunk.part is Part.ANNOUNCED:
            return self._median.refusal(place, chunk)
        if chunk.round == self._round and self._session is not None and self._session.outcome is None:
            return self._session.wants_chunk(place, chunk)
        return f"it is of round {chunk.round}, but this peer is in round {self._round}"

    def _on_bulk(self, place: int, message: Message, payload: Block, now: Seconds) -> list[Effect]:
        if not isinstance(message, Chunk):
            raise OutOfTurn("a payload was received that was never accepted")
        self._members[place].heard_at = now
        if self._refusal(place, message) is not None:
            return []
        if message.part is Part.ANNOUNCED:
            return self._median.received(place, message, payload, now)
        if message.part is not Part.AVERAGE and self._session is not None:
            return self._session.received(place, message, payload)
        return self._catch_up.received(place, payload)

    # A round

    def _begin_round(self, now: Seconds) -> list[Effect]:
        plan = self._plan
        self._round = Round(max(self._round, self._above + 1))
        self._above = self._round - 1
        effects: list[Effect] = []
        if self._round >= plan.rounds < plan.charter_rounds and not self._is_budget_noted:
            self._is_budget_noted = True
            effects.append(Emit(events.budget_spent(plan)))
        if plan.graph is not None and self._round >= plan.rounds:
            return effects + self._end_stars()
        self._round_began, self._is_wait_noted, self._cut, self._gives_up_at = now, False, 0, None
        self._training.enter_round(now)
        self._behind.leave_at = self._pace.skip_at = None
        masks, terms, base = self._masks_of(self._round), plan.terms(self._round), self._carried.base
        base, self._trained = plan.part(self._round).of(base), None
        session = self.session_type(terms, self._keyring, self._patience, now, masks, self.weight, base)
        session.heard_at = lambda who: self._presence.heard_in_round_at(who, self._round)
        self._session = session
        for conviction in self._excluded.convictions:
            session.convict(conviction)
            self._elimination.exclude(conviction.who)
        session.rest(self._elimination.resting(self._round))
        self._left_out.apply(session)
        effects += self._announced.end_round(Round(self._round - 1), None)
        effects += map(self._ping, self._members.linked())
        if self._round < plan.rounds:
            effects += self._enter(State.TRAINING)
            effects += self._training.begin(self._round, self._carried, now, self._stage)
        else:
            effects += self._enter(State.SETTLING)
            # If updates are masked, this round averages only what was released before.
            if terms.after_training and self._round > 0 and masks is not None:
                session.trained(self._bounds.sendable(self._carried.base)[0], now)
            elif terms.after_training or self._masks is not None:
                session.trained(self._carried.base, now)
            elif not self._training.is_under_way:
                session.trained(self._carried.model, now)
        for place, statement in self._early.take(self._round):
            effects += self._replay(place, statement, now)
        return effects

    def _replay(self, place: int, statement: Statement, now: Seconds) -> list[Effect]:
        try:
            return self._on_statement(place, statement, now)
        except RemoteError as error:
            return self._drop_sender(place, error)

    def _end_stars(self) -> list[Effect]:
        """Take part in no further star; only answer peers that are in earlier rounds."""
        self._session, self._early = None, EarlyStatements()
        return [*self._enter(State.SETTLING), CancelTimer(HEARTBEAT)]

    def _masks_of(self, round: Round) -> MaskTerms | None:
        """Return how vectors are masked in a round.

        In the first rounds that have all members in one group, they agree on values that are no change from a base.
        With words of 8 bits, nobody knows the ranges of changes in the first round with training, and in the last one
        nothing must stay behind. After training, only bases are averaged, which are known. They are masked only
        where that is the one way to check the sum.
        """
        masks, plan = self._masks, self._plan
        if masks is not None and masks.ranges and round in (plan.all_member_rounds, plan.rounds - 1):
            return replace(masks, change_clip=None)
        if masks is None or plan.all_member_rounds <= round < plan.rounds:
            return masks
        if round < plan.rounds:
            return replace(masks, change_clip=None)
        return replace(masks, change_clip=None, noise=None) if plan.protection > 1 and not plan.checks_all else None

    def _on_trained(self, trained: Trained, now: Seconds) -> list[Effect]:
        start, base = self._training.end(trained, now), self._carried.base
        self._bounds.note_update(trained, start, self._carried)
        session = self._session
        if session is None or session.is_trained or session.outcome is not None:
            self._carried = replace(self._carried, update=trained.vector - start)
            return []
        self._carried = replace(self._carried, update=None)
        vector = self._training.move(trained.vector, start, base)
        if self._round > 0:  # What is wrong before is nobody's lie, but an error in the charter.
            vector, self._cut = self._bounds.sendable(vector)
        part = self._plan.part(self._round)
        sent = part.of(vector)
        self._trained = None if part.is_whole else vector
        if self._masks is not None and self._masks.ranges:
            sent = sent if sent.flags.writeable else sent.copy()
            is_first = self._round == self._plan.all_member_rounds
            write_ranges(sent, part.of(base), self._masks.ranges, is_first=is_first)
        session.trained(sent, now, Metrics(trained.loss, trained.steps))
        return self._enter(State.AVERAGING) if self._state is State.TRAINING else []

    def _on_computed(self, key: Key, result: object) -> list[Effect]:
        if not isinstance(key, WorkKey):
            raise OutOfTurn("a computation ended that nobody asked for")
        if key.step == "sync" and key.peer is not None:
            return self._on_average(key.peer, result)
        if key.step in (OPENED, COMBINED):
            return self._on_announced(key, result)
        if key.round != self._round or self._session is None or self._session.outcome is not None:
            return []
        return self._session.computed(key, result)

    def _on_persisted(self, kept: Persisted, now: Seconds) -> list[Effect]:
        if isinstance(kept.key, WorkKey):
            if kept.key.round != self._round or self._session is None or self._session.outcome is not None:
                return []
            return self._session.persisted(kept.key)
        # The disk holds the same vectors, so that they need not be in memory twice.
        if kept.base is not None:
            self._carried = replace(self._carried, base=read_only(kept.base))
        if kept.update is not None:
            self._carried = replace(self._carried, update=read_only(kept.update))
        if kept.results is not None and self._session is not None and self._session.is_released:
            self._session.keep_results(kept.results)
        self._is_kept = True
        return self._next_round(now) if self._may_enter_next(now) else []

    def _advance_session(self, session: Session, now: Seconds) -> list[Effect]:
        """Let the session do what it can; give it up if nothing can come of it; end the round if it is over."""
        plan, terms = self._plan, session.terms
        status, is_new = self._presence.status(terms, self._round)
        session.may_skip, session.linked = status.may_skip, status.linked
        if self._pace.sits_out(session, self._round, now, self._stage) and session.is_trained:
            session.give_up()
        is_short = plan.graph is None and len(terms.group) < plan.min_survivors
        is_deserted = self._is_deserted(now)
        session.is_deserted = is_deserted and terms.after_training
        is_over = is_deserted and not terms.after_training
        if not session.spent and (is_over or is_short or self._may_stop(session)):
            session.give_up()
        if terms.after_training and (self._ending.have_left_after(self._round) or self._is_stranded(session)):
            session.give_up()
        if session.training_ends is None:
            session.training_ends = self._training.latest_end(now)
        effects: list[Effect] = []
        if len(terms.group) > 1 or plan.graph is None:
            effects += session.advance(now, status.expected, status.lagging)
            for conviction in [*session.convictions.values()]:
                effects += self._convict(conviction)
        if session.is_short and not self._is_wait_noted:
            self._is_wait_noted = True
            waiting = events.waits(plan, session, status.expected)
            self._gives_up_at = now + waiting.seconds if waiting.seconds else None
            effects.append(Emit(waiting))
        if session.is_short and self._gives_up_at is not None and now >= self._gives_up_at:
            return effects + self._finish(events.given_up(plan, session, status.expected))
        if is_new:
            changed = self._members.changed(self._round)
            effects += [Emit(MemberChanged(plan.names[who], standing)) for who, standing in changed.items()]
        self._behind.consider(session, status, now, self._stage)
        if session.outcome is None:
            return effects
        if plan.takes_median(self._round):
            effects += self._take_median(session, now)
            if not self._median.is_over:
                return effects
        return effects + self._end_session(session, session.outcome, now)

    def _take_median(self, session: Session, now: Seconds) -> list[Effect]:
        """Announce this group's average, and collect those of the other groups."""
        effects: list[Effect] = []
        if self._median.round is None:
            effects += self._announced.end_round(self._round, session)
            is_late = self._front() >= self._round + 3  # `_go_on` will catch up
            self._median.begin(self._round, session, now, self._stage, is_late=is_late)
        return effects + self._median.advance(now)

    def _on_announced(self, key: WorkKey, result: object) -> list[Effect]:
        try:
            self._median.computed(key, result)
        except RemoteError as error:
            return [] if key.peer is None else self._drop_sender(key.peer, error)
        return []

    def _end_session(self, session: Session, outcome: Outcome, now: Seconds) -> list[Effect]:
        """Let the outcome take effect, and write it to the disk before anything follows from it."""
        has_left, average, effects = session.spent, session.average(), list[Effect]()
        part = self._plan.part(self._round)
        if self._median.round is not None:
            average, outcome, effects = self._median.end(outcome, has_left=has_left)
        patched = session.patch(part.of(self._carried.base)) if outcome is Outcome.PARTIAL else None
        adopted, distance = patched if average is None else average, 0.0
        if (released := adopted) is not None:
            adopted, distance = self._bounds.step(released, self._round, self._carried)
            effects += [] if adopted is released else [Emit(events.moved_back(self._round))]
        self._carried = after_part(
            self._carried,
            SumResult(
                round=self._round,
                outcome=outcome,
                is_training=self._round < self._plan.rounds,
                is_still_training=self._training.is_under_way,
                contribution=session.contribution,
                has_left=has_left,
                average=None if average is None else adopted,
                rounding_error=session.residual() if has_left and outcome is not Outcome.SKIP else None,
                patched=None if patched is None else adopted,
            ),
            part,
            self._trained,
        )
        self._trained = None
        effects += self._left_out.note(session, is_far=distance > FAR)
        self._elimination.note(self._round, session.mismatches)
        if session.terms.max_update and (proof := self._elimination.proof()):
            effects += self._convict(convict((session.terms,), self._keyring, None, proof))
        for who in session.terms.group:
            if who != self._plan.me:
                self._members[who].note_round(self._round, session.took_part(who))
        self._patience = session.patience
        standing, seconds = self._members.standing(self._round), now - self._round_began
        ended = events.round_ended(self._plan, session, self._training, standing, seconds)
        self._ended = replace(ended, clipped=self._cut or ended.clipped, outcome=str(outcome))
        self._is_kept = False
        self._pace.enter_at = now + self._plan.deadlines.round
        if self._cut and not self._is_cut_noted:
            self._is_cut_noted = True
            effects.append(Emit(events.cut_off(self._round, self._cut, self._plan.parameters)))
        return [*effects, Persist(CHECKPOINT, self._carried.checkpoint(Round(self._round + 1), session.results()))]

    def _may_enter_next(self, now: Seconds) -> bool:
        had_sum = self._session is not None and self._session.is_released
        return self._stop_asked or self._pace.may_enter_next(self._round, now, had_sum=had_sum)

    def _next_round(self, now: Seconds) -> list[Effect]:
        """Adopt what the round gave, and enter the next one, catch up, or leave."""
        session, record, round = self._session, self._ended, self._round
        if session is None or record is None:
            raise OutOfTurn("a checkpoint was written that nobody asked for")
        self._past.add(round, session)
        self._session = self._ended = None
        effects: list[Effect] = [Emit(note) for note in events.refutations(self._plan, session)]
        effects += [Emit(record), self._adopt(round)]
        self._round = Round(round + 1)
        if round >= self._plan.rounds:
            self._ending.end_round(round, session)
            is_last = self._ending.have_others_left() or self._is_stranded(session)
            if self._ending.common is None and not self._stop_asked and is_last:
                return effects + self._begin_sync(now, is_final=True)
            if self._ending.common is not None or self._ending.is_over(now, self._presence.gone_at):
                return effects + self._leave(now)
        return effects + (self._leave(now) if self._stop_asked else self._go_on(now))

    def _go_on(self, now: Seconds) -> list[Effect]:
        """Begin the next round, or first catch up if the others are two rounds ahead."""
        front = self._front()
        self._round = Round(max(self._round, self._above + 1))
        if front < self._round + 2:
            return self._begin_round(now)
        self._round = front
        return self._begin_sync(now, is_final=False)

    def _front(self) -> Round:
        """Return the round that more members than may collude have reached, at most the last one that there can be."""
        settling = 0 if self._plan.graph is not None else max(0, self._plan.settle_rounds - 1)
        return Round(min(self._members.front(self._plan.colluders), self._plan.rounds + settling))

    # Catching up

    @property
    def _wanted(self) -> Round:
        """The first round whose average would be new to this peer.

        After a restart with the last average, this is that average's round: the disk does not hold its proof.
        """
        released = self._carried.released
        is_unproven = self._ending.common is None and self._ending.is_common(released)
        return Round(released if is_unproven else released + 1)

    def _begin_sync(self, now: Seconds, *, is_final: bool) -> list[Effect]:
        entered, last = self._enter(State.SYNCING), Round(max(0, self._round - 1))
        if not is_final and self._plan.takes_median(last):
            self._median.begin(last, None, now, self._stage, is_late=False)
            return entered + self._median.advance(now)
        return entered + self._catch_up.begin(self._wanted, now, self._stage, is_final=is_final)

    def _go_on_syncing(self, now: Seconds) -> list[Effect]:
        if self._median.round is not None:
            return self._go_on_with_median(self._median.round, now)
        if not self._catch_up.is_over(self._wanted, now):
            return self._catch_up.go_on(self._wanted, now)
        self._catch_up.end()
        common = self._ending.common
        if common is not None:  # Leave as if this peer had been in the last round.
            self._round = Round(max(self._round, common.round + 1))
            self._carried = replace(self._carried, update=None)
        if common is not None or self._catch_up.is_final:
            return [self._adopt(self._round - 1), *self._leave(now)]
        self._round = Round(max(self._round, self._front()))
        return [self._adopt(self._round - 1), *self._begin_round(now)]

    def _go_on_with_median(self, round: Round, now: Seconds) -> list[Effect]:
        """Catch up with the median that the others took in their last round."""
        effects = self._median.advance(now)
        if not self._median.is_over:
            return effects
        median, _, notes = self._median.end(Outcome.LATE, has_left=False)
        if median is not None:
            adopted, _ = self._bounds.step(median, round, self._carried)
            self._carried = Carried(read_only(adopted), self._carried.update, round)
            notes.append(Emit(events.caught_up(round)))
        self._round = Round(max(self._round, self._front()))
        return [*effects, *notes, self._adopt(self._round - 1), *self._begin_round(now)]

    def _on_proof(self, place: int, proof: Proof, now: Seconds) -> list[Effect]:
        """Check the proof of a released average, if this peer asked for it, or if it is of the last average."""
        if self._plan.has_median and not proof.statements:
            self._median.on_proof(place, proof)
            return []
        if self._plan.protection > 1 and is_accusation(proof.statements):
            return self._on_accusation(place, proof, now)
        if self._median.on_proof(place, proof):
            return []
        is_asked, is_common = self._catch_up.is_asked(place), self._ending.is_common(proof.round)
        if is_common:
            self._ending.note_proof(place, None)
        if not (is_asked or is_common) or not self._members.may_send(place, now, MESSAGE_BURST / 8):
            return []
        terms, masks = self._plan.all_terms(proof.round), self._masks_of(proof.round)
        released = verified_release(terms, self._keyring, proof.statements, masks)
        if is_common:
            self._ending.note_proof(place, released)
        return self._catch_up.on_proven(place, released, self._wanted) if is_asked else []

    # Members that have lied

    def _on_accusation(self, place: int, proof: Proof, now: Seconds) -> list[Effect]:
        """Check the proof that a member has lied, unless it is known."""
        if self._excluded.knows(proof.statements) or not self._members.may_send(place, now, MESSAGE_BURST / 8):
            return []
        terms, masks = self._plan.all_terms(proof.round), self._masks_of(proof.round)
        conviction = convict(terms, self._keyring, masks, proof.statements)
        if conviction.round != proof.round:  # Others would check it under other terms, and blame who passed it on.
            raise Malformed("sent a proof of another round than it says")
        return self._convict(conviction)

    def _convict(self, conviction: Conviction) -> list[Effect]:
        """Take part in nothing with a member that has lied, and show the proof to all others."""
        if conviction.who in self._excluded:
            return []
        if conviction.who == self._plan.me:
            return self._finish(RoundFailed(events.own_lie(conviction)))
        if self._session is not None:
            self._session.convict(conviction)
        return self._excluded.add(conviction)

    def _on_average(self, place: int, result: object) -> list[Effect]:
        """Take over an average that a member sent, if it is the one that was proved and still new."""
        try:
            released, average = self._catch_up.opened(place, result)
        except RemoteError as error:
            return self._drop_sender(place, error)
        if self._state is not State.SYNCING or released.round < self._wanted:
            return []
        adopted, _ = self._bounds.step(average, released.round, self._carried)
        base = self._plan.part(released.round).put(self._carried.base, adopted)
        self._carried = Carried(read_only(base), self._carried.update, released.round)
        self._ending.common = released if self._ending.is_common(released.round) else None
        return [Emit(events.caught_up(released.round, self._plan.names[place]))]

    # Leaving

    def _on_stop(self) -> list[Effect]:
        again, self._stop_asked = self._stop_asked, True
        if again or self._state in (State.STARTING, State.LINKING, State.SYNCING, State.LEAVING):
            return self._finish(None)
        return []

    def _may_stop(self, session: Session) -> bool:
        """Return whether a stop was asked for and the others' sum does not need this peer."""
        has_part = session.took_part(self._plan.me) and not session.is_short
        return self._stop_asked and not (has_part and self._presence.are_enough_for_sum(session.terms, self._round))

    def _is_deserted(self, now: Seconds) -> bool:
        return self._round >= self._plan.rounds and self._ending.is_deserted(now, self._presence.gone_at)

    def _is_stranded(self, session: Session) -> bool:
        """Return whether the last average exists, and too few members take part for another one."""
        return session.is_short and self._ending.is_proven

    def _leave(self, now: Seconds) -> list[Effect]:
        """Say goodbye, and stay until the others have what they may still ask for: their own goodbye says so."""
        byes = [effect for place in self._members.linked() for effect in self._goodbye(place)]
        return [*self._enter(State.LEAVING), *byes, SetTimer(LEAVE, Seconds(now + self._ending.linger))]

    def _finish(self, error: P2pflError | None) -> list[Effect]:
        outcome = "failed" if error is not None else "stopped" if self._stop_asked else "done"
        reason = "" if error is None else str(error)
        return [
            *self._enter(State.FAILED if error is not None else State.DONE),
            Emit(PeerFinished(outcome, self._round, self._ending.do_all_agree(), reason)),
            Finish(error),
        ]

    # Time

    @property
    def _stage(self) -> float:
        """Seconds that a stage of a round waits: long enough to ask several times for what was lost."""
        return REPEATS * self._patience.seconds

    def _on_timer(self, key: str, now: Seconds) -> list[Effect]:
        if key == START and self._state is State.LINKING:
            return self._on_start_deadline(now)
        if key == HEARTBEAT:
            return self._presence.on_heartbeat(self._round, now) + self._ending.remind()
        if key == LEAVE and self._state is State.LEAVING:
            return self._finish(None)
        if key == WAKE:
            self._wakes_at = None
        return []

    def _set_wake(self, now: Seconds) -> list[Effect]:
        """Have this machine called when its next deadline comes."""
        times: list[float | None] = []
        if self._state is State.SYNCING:
            times.append(self._catch_up.wakes_at if self._median.round is None else self._median.wakes_at)
        if self._state is State.LEAVING:
            times.append(self._ending.changes_at(now))
        if self._ended is not None and self._is_kept and now < self._pace.enter_at:
            times.append(self._pace.enter_at)
        if self._session is not None and self._ended is None:
            waits = (self._session.wakes_at, self._behind.leave_at, self._training.advert_at, self._presence.gone_at)
            more = (self._pace.skip_at, self._median.wakes_at if self._plan.has_median else None, self._gives_up_at)
            times += [at for at in waits + more if at is not None and now < at < math.inf]
        wakes_at = min([at for at in times if at is not None], default=None)
        if wakes_at == self._wakes_at:
            return []
        self._wakes_at = wakes_at
        return [CancelTimer(WAKE)] if wakes_at is None else [SetTimer(WAKE, Seconds(wakes_at))]

    # Effects

    def _ping(self, place: int) -> Effect:
        return self._presence.ping(place, self._round)

    def _tell(self, place: int, statement: Statement) -> Effect:
        return Send(self._plan.roster[place], StatementMessage(self._plan.charter, statement.content.round, statement))

    def _goodbye(self, place: int) -> list[Effect]:
        return self._ending.goodbye(place, self._round, self._carried.released)

    def _adopt(self, round: int) -> Effect:
        return Adopt(Round(round), self._carried.model, self._carried.mixed)

    def _drop_sender(self, place: int, error: RemoteError) -> list[Effect]:
        peer = self._plan.roster[place]
        if isinstance(error, WrongKeys) and error.peer is not None:
            peer = error.peer  # members of older versions pass on such adverts
        return self._drop(peer, error if error.peer is not None else type(error)(error.reason, peer))

    def _drop(self, peer: PeerId, error: RemoteError) -> list[Effect]:
        """Close the link with a peer that sent what it must not send."""
        name = self._plan.names[self._places[peer]] if peer in self._places else peer
        return [Emit(Refused(name, error.reason)), Disconnect(peer, error)]

    def _enter(self, state: State) -> list[Effect]:
        if state is self._state:
            return []
        self._state = state
        return [Emit(StateChanged(state, self._round))]
