"""The state machine of a peer that averages in groups, from its first link to its goodbye.

The machine does no I/O. `handle` takes an input (a message, a timer, the result of some work), and returns the effects
to carry out. This file only passes each input on, and then lets the peer do whatever has become possible:

    state.py     what all parts share
    inbox.py     checks what other members send
    phases.py    decides what comes next: a round, catching up, or leaving. Read it first
    rounds.py    takes the peer through one round

Terms:

* A *group* is the members that compute one average. Groups are drawn anew each round. If the charter links members by
  a fixed graph, the *overlay*, each group is a *star*: a center and all its neighbors.
* A *session* is one round's run of the protocol that sums a group's models. It *releases* the average if it succeeds.
* The *base* is the last average that this peer has adopted. A member's *place* is its index in the roster.
"""

from p2pfl.core.errors import NotAMember, OutOfTurn, RemoteError
from p2pfl.core.ids import PeerId, Round, Seconds
from p2pfl.core.machine import (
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
    Payload,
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
from p2pfl.core.trace import LinkChanged, State
from p2pfl.core.upload_log import Resume
from p2pfl.crypto.masking.sum_header import WEIGHT_ONE
from p2pfl.gossip.group.batching import Batching
from p2pfl.gossip.group.bounds import Bounds
from p2pfl.gossip.group.goodbyes import Goodbyes
from p2pfl.gossip.group.group_median import COMBINED
from p2pfl.gossip.group.inbox import Inbox
from p2pfl.gossip.group.links import HEARTBEAT
from p2pfl.gossip.group.median_fetcher import OPENED
from p2pfl.gossip.group.model_state import Carried, read_only
from p2pfl.gossip.group.phases import Phases
from p2pfl.gossip.group.plan import GroupPlan
from p2pfl.gossip.group.proven import proven_average, proven_last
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
        state = GroupState(plan, keyring, masks, Carried(read_only(initial)))
        self._state = state
        self._plan = plan
        self.weight = weight
        self._inbox = Inbox(state)
        self._bounds = Bounds(plan, initial, masks, weight)  # limits how far an average moves the model
        self._sessions = Sessions(state, weight)  # opens the session of each round
        self._syncing = Syncing(state, self._bounds, self._inbox.past)  # fetches an average that this peer missed
        self._rounds = Rounds(state, self._inbox, self._sessions, self._syncing, self._bounds, resume)
        self._goodbyes = Goodbyes(state)
        self._phases = Phases(state, self._inbox, self._rounds, self._syncing, self._goodbyes)
        self._batching = Batching(state)  # says after which inputs nothing can have become possible
        self._wakes_at: float | None = None
        """For when the timer `WAKE` is set; None if it is not."""
        if resume is not None:
            state.round = resume.checkpoint.round
            state.skip_through = resume.above  # Never take part twice in a round that an earlier run may have joined.
            state.carried = Carried.from_checkpoint(resume.checkpoint)
            self._bounds.steps.resume(initial, resume.checkpoint)

    def handle(self, input: Input, now: Seconds) -> list[Effect]:
        """Take one input; see `p2pfl.core.machine.Machine`."""
        if self._state.has_finished:
            return [RefuseBulk("this peer has finished")] if isinstance(input, BulkOffered) else []
        effects = self._take(input, now)
        if self._batching.may_wait(input, effects):
            return effects
        if not self._state.has_finished:
            effects += self._phases.advance(now)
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
                return self._rounds.on_trained(input, now)
            case Persisted(WorkKey() as key):  # a record that a session has asked for
                session = self._state.running_session(key.round)
                return [] if session is None else session.persisted(key)
            case Persisted():
                return self._phases.on_checkpoint_written(input, now)
            case Started():
                return self._phases.on_started(now)
            case LinkUp(peer):
                return self._on_link_up(peer, now)
            case LinkDown(peer, reason):
                return self._on_link_down(peer, reason, now)
            case WorkFailed(error):
                return self._state.finish(error)
            case StopRequested():
                return self._phases.on_stop()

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
        effects: list[Effect] = [Emit(LinkChanged(self._plan.names[place], up=True)), self._state.ping(place)]
        # Each member gets the proofs against all proven liars. If it is one of them, it gets nothing else.
        effects += self._state.excluded.meet(place)
        if place in self._state.excluded:
            return effects
        effects += self._inbox.remind(place)  # its own latest statement, in case it has lost its disk
        if self._state.phase is State.LEAVING:
            effects += self._goodbyes.say(place)
        return effects

    def _on_link_down(self, peer: PeerId, reason: str, now: Seconds) -> list[Effect]:
        place = self._state.places.get(peer)
        if place is None or place == self._plan.me or not self._state.members[place].linked:
            return []
        self._state.links.link_down(place, now)
        self._state.catch_up.forget(place)
        if self.session is not None:
            self.session.link_down(place)
        return [Emit(LinkChanged(self._plan.names[place], up=False, reason=reason))]

    def _on_timer(self, key: str, now: Seconds) -> list[Effect]:
        if key == HEARTBEAT:
            return self._state.links.on_heartbeat(self.round, now) + self._goodbyes.remind()
        if key == WAKE:
            self._wakes_at = None
            return []
        return self._phases.on_timer(key, now)

    def _set_wake(self, now: Seconds) -> list[Effect]:
        """Have this machine called when its next deadline comes."""
        wakes_at = self._phases.wakes_at(now)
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

    @property
    def session_type(self) -> type[AggregationRound]:
        """The class of this peer's sessions. Simulations replace it to make the peer lie."""
        return self._sessions.session_type

    @session_type.setter
    def session_type(self, session_type: type[AggregationRound]) -> None:
        self._sessions.session_type = session_type
