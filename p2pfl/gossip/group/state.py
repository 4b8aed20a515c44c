"""The state that the parts of a `GroupMachine` share, and the effects that several of them need."""

from collections.abc import Iterable
from dataclasses import replace

from p2pfl.core.errors import OutOfTurn, P2pflError, RemoteError, RoundFailed
from p2pfl.core.ids import PeerId, Round, Seconds
from p2pfl.core.machine import Disconnect, Effect, Emit, Finish, Send, Vector
from p2pfl.core.moved import Moved
from p2pfl.core.trace import PeerFinished, Refused, State, StateChanged
from p2pfl.core.upload_log import Resume
from p2pfl.core.wire import Proof
from p2pfl.gossip.group import events
from p2pfl.gossip.group.catch_up import CatchUp
from p2pfl.gossip.group.closed_joins import ClosedJoins
from p2pfl.gossip.group.ending import Ending
from p2pfl.gossip.group.excluded import Excluded
from p2pfl.gossip.group.group_median import GroupMedian
from p2pfl.gossip.group.links import Links
from p2pfl.gossip.group.members import Members
from p2pfl.gossip.group.model_state import ModelState, read_only
from p2pfl.gossip.group.plan import GraphEnd, GroupPlan
from p2pfl.gossip.group.presence import Presence
from p2pfl.gossip.membership import NO_ROUND
from p2pfl.gossip.neighbor_waits import NeighborWaits, longest_exchange
from p2pfl.gossip.round.blame.conviction import Conviction
from p2pfl.gossip.round.deadlines import REPEATS, RttEstimator
from p2pfl.gossip.round.keyring import Keyring
from p2pfl.gossip.round.masking.deals import WrongKeys
from p2pfl.gossip.round.secure_sum import MaskTerms
from p2pfl.gossip.round.session import AggregationRound
from p2pfl.gossip.transfers import Transfers

MIN_WAIT = 0.25
"""The fewest seconds that a stage waits before it takes a member for gone; a guess for links between continents."""
LONGEST_WAITS_IN_A_ROUND = 8
"""A wait for an answer is short enough to fit so many times into the time limit of a round."""
SYNC_LAG = 2
"""A peer that is so many rounds behind the others fetches their average, and does not run the rounds in between."""


class GroupState:
    """Where a peer is, and the parts that both rounds and messages change.

    Other files read the attributes, and change them only through the methods. So the round never goes back.

    Attributes:
        plan, keyring: the settings of the run, and the keys for signed statements.
        masks: the settings of masked sums; None if updates are summed in the clear.
        carried: the model that this peer carries from round to round.
        places: each member's place in the roster, by its peer id.
        phase: what this peer is doing, such as training or averaging.
        stop_asked: whether its operator has asked it to stop.
        round: the round this peer is in.
        skip_through: the last round that it must not enter, because an earlier run may have taken part in it.
        last_training: the last round with training. The run counts as done only with an average at least that new.
        session: the sum of `round`, also once it has ended; None while this peer is in no round.
        patience: how long to wait for an answer. Each session adapts it to how fast the others answer.
        members: what each other member has said of its round, and when it was last heard.
        transfers: says which members move bytes or dial again.
        waits: the deadlines for neighbors; None in groups, and without `deadlines.training`.
        links: the connections to the others.
        quorum: says whether this peer is in the larger part of a split job.
        presence: decides whom a round waits for.
        catch_up: fetches an average that this peer has missed.
        median: fetches the averages of all groups, in rounds that take their median or mean.
        ending: decides when the rounds after training are over.
        excluded: the members that have provably lied.
        joins: says whether a graph's join may be tried again.
    """

    def __init__(self, plan: GroupPlan, keyring: Keyring, masks: MaskTerms | None, carried: ModelState) -> None:
        self.plan = plan
        self.keyring = keyring
        self.masks = masks
        self.carried = carried
        self.places = {peer: place for place, peer in enumerate(plan.roster)}
        self.phase = State.STARTING
        self.stop_asked = False
        self.round = Round(0)
        self.skip_through: int = NO_ROUND
        self.last_training = plan.rounds - 1
        self.session: AggregationRound | None = None
        longest_wait = max(MIN_WAIT, plan.deadlines.round / LONGEST_WAITS_IN_A_ROUND)
        self.patience = RttEstimator(shortest=MIN_WAIT, longest=longest_wait)
        others = (place for place in range(len(plan.roster)) if place != plan.me)
        members = Members(others, frozenset(plan.neighbors).difference(plan.adjacent), plan.first_of_all + 1)
        self.members = members
        self.transfers = Transfers(plan.deadlines)
        self.waits: NeighborWaits | None = None
        if plan.graph is not None and plan.awaits_neighbors:
            exchange = longest_exchange(plan.graph, plan.parameters)
            self.waits = NeighborWaits(plan.deadlines, plan.start_timeout, self.transfers, exchange)
        self.links = Links(plan, members, self.transfers, self.waits)
        self.quorum = plan.new_quorum()
        self.presence = Presence(plan, members)
        self.catch_up = CatchUp(plan, members, self.transfers)
        self.ending = Ending(plan, members)
        self.excluded = Excluded(plan, members)
        self.joins = ClosedJoins(plan, members)
        self.refused_round = NO_ROUND
        """The last round whose average was too far away to replace the join. It is not fetched again."""
        self.median = GroupMedian(plan, members, keyring, masks)

    @property
    def has_finished(self) -> bool:
        """Whether the run is over."""
        return self.phase in (State.DONE, State.FAILED)

    @property
    def step_timeout(self) -> float:
        """Seconds that one step of a protocol waits for answers: long enough to ask several times for what was lost."""
        return REPEATS * self.patience.seconds

    @property
    def front(self) -> Round:
        """The round that the others are in. As some may lie, more than `plan.colluders` must say they reached it."""
        last_possible: int = self.plan.closing_round
        if self.plan.is_group(last_possible):  # In groups, up to `settle_rounds` rounds follow the training.
            last_possible += max(0, self.plan.settle_rounds - 1)
        front = Round(min(self.members.front(self.plan.colluders), last_possible))
        if self.plan.awaits_neighbors and not self.plan.is_group(self.round):
            # Neighbors are in different rounds, and a star that waits is not passed over.
            return next(filter(self.presence.is_awaited_in, map(Round, range(self.round, front))), front)
        return front

    @property
    def wanted(self) -> Round:
        """The first round whose average would be new to this peer.

        Usually that is the round after the one whose average it has. But a peer that restarts with the common average
        finds only its values on the disk, and not the signatures that prove it to others. It fetches that round again.
        """
        if self.has_missed_join:
            return Round(max(self.plan.first_of_all, self.refused_round + 1))
        released = self.carried.released
        has_common_values = self.ending.is_common(released)
        has_common_proof = self.ending.common is not None
        if has_common_values and not has_common_proof:
            return Round(released)
        return Round(released + 1)

    @property
    def holds_last_sum(self) -> bool:
        """Whether this peer has adopted a graph's last sum. After a restart it has the values, but not the proof."""
        return self.plan.is_last_sum(self.carried.released)

    @property
    def lacks_join(self) -> bool:
        """Whether the job has a join, and this peer has no average of all members yet."""
        return self.plan.end is GraphEnd.ONE_GROUP and self.carried.released < self.plan.first_of_all

    @property
    def has_missed_join(self) -> bool:
        """Whether this peer `lacks_join`, although it is past the first attempt."""
        return self.lacks_join and self.plan.is_group(self.round)

    @property
    def is_joining(self) -> bool:
        """Whether this peer's round is a graph's last sum, or an attempt at its join."""
        return self.plan.joins(self.round, self.carried.released)

    def may_enter_round(self) -> bool:
        """Return whether this peer may enter `round`. Beside members that hold the join, a sum would show its model."""
        if not self.has_missed_join:
            return True
        return self.round < self.plan.closing_round and self.joins.are_closed_before(self.round)

    def report_missed_join(self, places: Iterable[int]) -> list[Effect]:
        """Tell members if this peer has missed the join, by an empty proof; see `closed_joins.py`."""
        if not self.has_missed_join or self.joins.stored_round != self.round:
            return []
        report = Proof(self.plan.charter, self.joins.first_open, ())
        return [Send(self.plan.roster[place], report) for place in places]

    def widen_to_all(self) -> None:
        """Prepare a graph's sums of all. They need the quorum, and distant members answer later than neighbors."""
        self.quorum.members = len(self.plan.roster)
        self.patience = RttEstimator(shortest=MIN_WAIT, longest=self.patience.longest)

    def is_far_behind(self, round: int) -> bool:
        """Return whether the others are so far beyond a round that fetching their average beats running it."""
        return self.front >= round + SYNC_LAG

    @property
    def _lacks_confirmation(self) -> bool:
        """Whether the job's result needs a quorum, and none has settled on this peer's model."""
        if self.holds_last_sum:  # The others may have failed to get it, and settled.
            return not self.quorum.is_met({self.plan.me, *self.ending.left_with_last_sum()}, self.places.values())
        has_one_result = self.quorum.needed > 0 and self.ending.is_common(self.plan.closing_round)
        return has_one_result and self.plan.rounds > 0 and self.carried.released < self.plan.closing_round

    @property
    def gone_at(self) -> float | None:
        """When this peer ends because it has no link; None if it has one, or the others may settle on another model."""
        return None if self._lacks_confirmation else self.links.gone_at

    @property
    def has_lost_member(self) -> bool:
        """Whether a member's link has fallen, and its time to connect again is over."""
        return any(self.transfers.may_return(peer) and not self.transfers.is_dialing(peer) for peer in self.plan.roster)

    def is_deserted(self, now: Seconds) -> bool:
        """Return whether training is over, and so many have left that too few are here for a sum."""
        return self.round >= self.plan.rounds and self.ending.is_deserted(now, self.gone_at)

    def running_session(self, round: Round | None) -> AggregationRound | None:
        """Return the session of this round, if this peer is in it and it has not ended."""
        session = self.session
        return session if round == self.round and session is not None and session.outcome is None else None

    # Changing the round

    def restore(self, resume: Resume) -> None:
        """Go on where an earlier run has ended, and never take part twice in a round that it may have joined."""
        self.round = resume.checkpoint.round
        self.skip_through = resume.above
        self.carried = ModelState.from_checkpoint(resume.checkpoint)
        self.joins.revealed_in = Round(resume.revealed_in)

    def advance_to(self, round: int) -> None:
        """Go to a round, unless this peer is further already."""
        self.round = Round(max(self.round, round))

    def advance_past(self, round: int) -> None:
        """Go to the round after this one, unless this peer is further already."""
        self.advance_to(round + 1)

    def bar_rounds_through(self, round: int) -> None:
        """Never enter this round or an earlier one."""
        self.skip_through = max(self.skip_through, round)

    def end_training_early(self) -> None:
        """Count the newest average as the last with training, and skip the remaining rounds with training."""
        self.last_training = min(self.last_training, self.carried.released)
        self.advance_to(self.plan.rounds)

    def enter_session(self, session: AggregationRound) -> None:
        """Make a sum that of `round`. A second upload in one round could reveal this peer's update."""
        if self.session is not None or self.round <= self.skip_through:
            raise OutOfTurn(f"round {self.round} was entered twice")
        self.session = session

    def learn_from(self, session: AggregationRound) -> None:
        """Keep how fast the others have answered in a sum that has ended, and whether it has revealed a secret."""
        self.patience = session.patience
        if session.has_logged_reveal:
            self.joins.revealed_in = session.terms.round

    def leave_session(self) -> None:
        """Be in no round until `enter_session`."""
        self.session = None

    def ask_to_stop(self) -> None:
        """Note the operator's request to stop. It cannot be taken back."""
        self.stop_asked = True

    # Changing the model

    def carry(self, model: ModelState) -> None:
        """Take the model with which a round or the training has ended."""
        self.carried = model

    def adopt_fetched(self, average: Vector, round: Round, ranges: bytes = b"") -> None:
        """Make the average of a missed round the base. The update stays, since it is not in that average."""
        self.carried = ModelState(
            read_only(average), self.carried.update, round, ranges=ranges, moved=self.carried.moved
        )

    def refuse_average_of(self, round: Round) -> None:
        """Do not fetch this round's average again in place of the join."""
        self.refused_round = round

    def replace_base(self, base: Vector) -> None:
        """Replace the vector of the base, which still counts as the same round's average."""
        self.carried = replace(self.carried, base=read_only(base))

    def keep_update(self, update: Vector) -> None:
        """Keep what local steps have added to the base, for a later sum."""
        self.carried = replace(self.carried, update=update)

    def note_moved(self, moved: Moved) -> None:
        """Say what the latest steps have changed. It applies to whatever is kept of them."""
        self.carried = replace(self.carried, moved=moved)

    def drop_update(self) -> None:
        """Let the update enter no later sum."""
        self.carried = replace(self.carried, update=None)

    def mark_unmixed(self) -> None:
        """Keep the training algorithm from taking the base for the average of its last steps."""
        self.carried = replace(self.carried, mixed=False)

    # Effects

    def ping(self, place: int) -> Effect:
        """Tell a member which round this peer is in."""
        return self.links.ping(place, self.round)

    def drop_sender(self, place: int, error: RemoteError) -> list[Effect]:
        """Close the link with the member that an error names, or else with the one at this place."""
        peer = self.plan.roster[place]
        if isinstance(error, WrongKeys) and error.peer is not None:
            peer = error.peer  # The sender is not at fault: it passes on others' wrong keys as evidence.
        if error.peer is None:
            error = type(error)(error.reason, peer)
        return self.drop(peer, error)

    def drop(self, peer: PeerId, error: RemoteError) -> list[Effect]:
        """Close the link with a peer that sent what it must not send."""
        name = self.plan.names[self.places[peer]] if peer in self.places else peer
        return [Emit(Refused(name, error.reason)), Disconnect(peer, error)]

    def enter(self, state: State) -> list[Effect]:
        """Go to a state such as training or averaging, and note the change in the trace."""
        if state is self.phase:
            return []
        self.phase = state
        return [Emit(StateChanged(state, self.round))]

    def count_out(self, place: int) -> None:
        """Neither wait for a member again, nor count it in the quorum."""
        self.transfers.give_up(self.plan.roster[place])
        self.quorum.gone.add(place)

    def convict(self, conviction: Conviction) -> list[Effect]:
        """Take part in nothing with a member that has lied, and show the proof to all others."""
        if conviction.who in self.excluded:
            return []
        if conviction.who == self.plan.me:
            return self.finish(RoundFailed(events.own_lie(conviction)))
        if self.session is not None:
            self.session.convict(conviction)
        self.count_out(conviction.who)
        return self.excluded.add(conviction)

    def finish(self, error: P2pflError | None) -> list[Effect]:
        """End the run."""
        if error is not None:
            outcome = "failed"
            reason = str(error)
        elif self.stop_asked:
            outcome = "stopped"
            reason = ""
        elif self.carried.released < self.last_training:
            outcome = "stopped"
            reason = events.left_behind(self.carried.released)
        else:
            outcome = "done"
            reason = events.UNCONFIRMED if self._lacks_confirmation else ""
        return [
            *self.enter(State.FAILED if error is not None else State.DONE),
            Emit(PeerFinished(outcome, self.round, self.ending.do_all_agree(), reason)),
            Finish(error),
        ]
