"""What the machine of a peer in groups holds, what others may ask about it, and the effects that all its parts need."""

import math
from dataclasses import replace

from p2pfl.core.errors import (
    P2pflError,
    RemoteError,
    RoundFailed,
)
from p2pfl.core.ids import PeerId, Round
from p2pfl.core.machine import (
    Adopt,
    Disconnect,
    Effect,
    Emit,
    Finish,
    Send,
    Vector,
)
from p2pfl.core.statements import Statement
from p2pfl.core.trace import (
    PeerFinished,
    Refused,
    RoundEnded,
    State,
    StateChanged,
)
from p2pfl.core.upload_log import Resume
from p2pfl.core.wire import StatementMessage
from p2pfl.crypto.masking.sum_header import WEIGHT_ONE
from p2pfl.gossip.group import events
from p2pfl.gossip.group.answers import Announcements, EarlyStatements, PastRounds
from p2pfl.gossip.group.bounds import Bounds
from p2pfl.gossip.group.catch_up import CatchUp, FallingBehind
from p2pfl.gossip.group.ending import Ending
from p2pfl.gossip.group.excluded import Excluded
from p2pfl.gossip.group.group_median import GroupMedian
from p2pfl.gossip.group.members import Members
from p2pfl.gossip.group.model_state import Carried, read_only
from p2pfl.gossip.group.plan import GroupPlan
from p2pfl.gossip.group.presence import Presence
from p2pfl.gossip.group.star_pace import StarPace
from p2pfl.gossip.group.suspension.left_out import LeftOut
from p2pfl.gossip.group.training import LocalTraining
from p2pfl.gossip.limits.step_limit import StepLimit
from p2pfl.gossip.round.conviction import Conviction
from p2pfl.gossip.round.deadlines import REPEATS
from p2pfl.gossip.round.deals import WrongKeys
from p2pfl.gossip.round.elimination import Elimination
from p2pfl.gossip.round.patience import Patience
from p2pfl.gossip.round.release import Keyring
from p2pfl.gossip.round.secure_sum import MaskTerms
from p2pfl.gossip.round.session import Session

MIN_WAIT = 0.25
"""The fewest seconds that a stage waits before it takes a member for gone; a guess for links between continents."""


class GroupState:
    """The state of `p2pfl.gossip.group.machine.GroupMachine`.

    Args:
        plan: from the charter.
        keyring: signs and checks statements.
        initial: the common initial model, float32 [parameters].
        resume: what is known of this peer's earlier runs, if it had any.
        masks: how updates are masked; None to average them in the clear.
        weight: this peer's in a sum, in units of 1 / WEIGHT_ONE.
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
        self._update_length = math.inf
        """How far that model is from the base, as an L2 norm; infinity if that is not known."""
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

    # What follows from the state

    @property
    def _stage(self) -> float:
        """Seconds that a stage of a round waits: long enough to ask several times for what was lost."""
        return REPEATS * self._patience.seconds

    @property
    def _wanted(self) -> Round:
        """The first round whose average would be new to this peer.

        After a restart with the last average, this is that average's round: the disk does not hold its proof.
        """
        released = self._carried.released
        is_unproven = self._ending.common is None and self._ending.is_common(released)
        return Round(released if is_unproven else released + 1)

    def _front(self) -> Round:
        """Return the round that more members than may collude have reached, at most the last one that there can be."""
        settling = 0 if self._plan.graph is not None else max(0, self._plan.settle_rounds - 1)
        return Round(min(self._members.front(self._plan.colluders), self._plan.rounds + settling))

    def _session_of(self, round: Round) -> Session | None:
        return self._session if round == self._round else self._past.get(round)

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

    def _convict(self, conviction: Conviction) -> list[Effect]:
        """Take part in nothing with a member that has lied, and show the proof to all others."""
        if conviction.who in self._excluded:
            return []
        if conviction.who == self._plan.me:
            return self._finish(RoundFailed(events.own_lie(conviction)))
        if self._session is not None:
            self._session.convict(conviction)
        return self._excluded.add(conviction)

    def _finish(self, error: P2pflError | None) -> list[Effect]:
        outcome = "failed" if error is not None else "stopped" if self._stop_asked else "done"
        reason = "" if error is None else str(error)
        return [
            *self._enter(State.FAILED if error is not None else State.DONE),
            Emit(PeerFinished(outcome, self._round, self._ending.do_all_agree(), reason)),
            Finish(error),
        ]
