"""Ends a training so that all members leave with the same model. `phases.py` and `running_round.py` call this.

During training, members average in small groups, so their models differ. After it they end in three steps:

1. They run further rounds until one gives the *common* average, that of all members. Usually all form one group for it.
   If they are too many (`GroupPlan.combines`), a *committee* is drawn for each round, and the others adopt its average.
2. A peer that has the common average says goodbye. A goodbye could be a lie, so evidence goes with it: the peer's own
   signature that it adopted the average, or the average's *proof*, the signed statements of those who computed it.
3. The peer stays a while for members that have not said goodbye, because they may still ask for the average.

Up to `GroupPlan.colluders` members may lie together, so a peer believes only what more than that many say. Members are
named by their *place* in the roster. `Member.left_after` is the round that a member's goodbye names, or None before it.
"""

from p2pfl.core.ids import Round, Seconds
from p2pfl.core.machine import Effect, Send
from p2pfl.core.statements import MAX_GROUP, Statement
from p2pfl.core.wire import Bye, Message, Proof, StatementMessage
from p2pfl.gossip.group.holders import Holders
from p2pfl.gossip.group.members import Members
from p2pfl.gossip.group.plan import GroupPlan
from p2pfl.gossip.round.outcome import Outcome
from p2pfl.gossip.round.release import Released
from p2pfl.gossip.round.session import Session


class Ending:
    """Decides when the rounds after training are over, and says goodbye.

    Attributes:
        common: the common average, once this peer has adopted it. Other files also call it the last average.
        holders: the evidence that the others have sent with their goodbyes.
    """

    def __init__(self, plan: GroupPlan, members: Members) -> None:
        self._plan = plan
        self._members = members
        self._rounds_after_training = 0
        self.common: Released | None = None
        self.holders = Holders(plan, members)
        self._signed_adoption: Statement | None = None
        """This peer's signed statement that it adopted `common`. None if it has none, and always with committees."""
        self._reminded: set[int] = set()
        """The members to which `remind` has sent the proof since this peer last said goodbye to them."""

    @property
    def linger(self) -> float:
        """Seconds that a peer with the common average stays for members that do not have it yet."""
        return 2 * self._plan.deadlines.round

    # Step 1: the rounds after training

    def is_common(self, round: Round) -> bool:
        """Return whether a round gives all members one average, after training."""
        plan = self._plan
        has_groups = plan.graph is None  # On a fixed graph, members average only with their neighbors.
        is_after_training = round >= plan.rounds
        can_include_all = len(plan.roster) <= MAX_GROUP or plan.combines  # in one group, or by a committee
        return has_groups and is_after_training and can_include_all

    def end_round(self, round: Round, session: Session) -> None:
        """Note how a round after training ended; `common` is set if this peer adopted the average of all."""
        self._rounds_after_training += 1
        # In both cases the peer has the whole average; with LATE, its own update is not in it.
        is_adopted = session.outcome in (Outcome.FULL, Outcome.LATE)
        self.common = session.output.release() if is_adopted and self.is_common(round) else None
        # With committees a signature is not enough, because those outside need the whole proof.
        if self.common is None or self._plan.combines:
            self._signed_adoption = None
        else:
            self._signed_adoption = session.output.adopted_by_me(self.common)

    def is_over(self, now: Seconds, gone_at: float | None) -> bool:
        """Return whether no further round can bring the members together.

        Args:
            now: the time.
            gone_at: while no other member is here, the time at which this peer gives up on them; else None.
        """
        return self._rounds_after_training >= self._plan.settle_rounds or self.is_deserted(now, gone_at)

    def is_deserted(self, now: Seconds, gone_at: float | None) -> bool:
        """Return whether too few members are here for a sum, and waiting for more is useless.

        It is useless once a member has said goodbye, or the time `gone_at` has come; see `is_over`.
        """
        are_too_few = 1 + self._members.present_count < self._plan.min_survivors  # with this peer
        has_any_left = self._members.left_count > 0
        has_waited_enough = gone_at is not None and now >= gone_at
        return are_too_few and (has_any_left or has_waited_enough)

    def is_stranded(self, session: Session) -> bool:
        """Return whether too few members have joined a session, while some member already holds the common average."""
        return session.is_short and self.holders.is_proven

    def have_others_left(self) -> bool:
        """Return whether more members than may collude say that they have ended the run."""
        leavers = sum(member.linked and member.left_after is not None for _, member in self._members.items())
        return leavers > self._plan.colluders

    def have_left_after(self, round: Round) -> bool:
        """Return whether more members than may collude say that they got the common average in a later round.

        They do not stay long, so this peer should then give up `round`.
        """
        ends = [member.left_after for _, member in self._members.items() if member.linked and member.left_after]
        return sum(end > round and self.is_common(end) for end in ends) > self._plan.colluders

    def absent_from(self, round: Round) -> tuple[int, ...]:
        """Return who is missing in a round's committee; nobody while enough of its members are there for a sum."""
        (committee,) = self._plan.groups(round)
        # `claim` is the round that a member says it is in. If that is a later one, it has given this round up.
        working = {who for who in self._members.present(committee) if self._members[who].claim <= round}
        if len(working) >= self._plan.min_survivors:
            return ()
        return tuple(who for who in committee if who not in working)

    # Step 2: goodbyes

    def goodbye(self, place: int, round: Round, held_round: Round) -> list[Effect]:
        """Say goodbye to a member, and whether this peer holds the average of all.

        The goodbye names a round after training only if this peer holds such an average. Evidence of that goes before
        the goodbye: this peer's own signature of the adoption if it has one, else the average's whole proof.

        Args:
            place: the member's place in the roster.
            round: the round that this peer would enter next.
            held_round: the round whose average it holds.
        """
        has_common_average = held_round >= self._plan.rounds
        # The goodbye names the round before `round`. Without the common average, it names at most the last round with
        # training, because a later one would say that this peer holds that average.
        last_round = round - 1 if has_common_average else min(round, self._plan.rounds) - 1
        self._reminded.discard(place)
        messages: list[Message] = [*self._evidence(), Bye(self._plan.charter, Round(max(0, last_round)))]
        return [Send(self._plan.roster[place], message) for message in messages]

    def _evidence(self) -> list[Message]:
        """Return the message that shows that this peer holds the common average; none if it has or needs none."""
        plan = self._plan
        common = self.common
        if self._signed_adoption is not None:
            return [StatementMessage(plan.charter, self._signed_adoption.content.round, self._signed_adoption)]
        if common is None or not common.proof:
            return []
        # Under charters of p2pfl's first release nobody signs an adoption. There, a member whose update is in the sum
        # (a survivor) needs no evidence.
        if not plan.guards.signs_adoption and plan.me in common.survivors:
            return []
        return [Proof(plan.charter, common.round, common.proof)]

    # Step 3: staying for the others

    def remind(self) -> list[Effect]:
        """Send the proof of the common average to linked members that have not said goodbye, once on each link.

        They cannot trust a single goodbye, but they can check the proof.
        """
        plan = self._plan
        common = self.common
        if common is None or not common.proof or not plan.guards.signs_adoption:
            return []
        staying = {who for who in self._members.linked() if self._members[who].left_after is None}
        to_remind = staying - self._reminded
        self._reminded |= to_remind
        return [Send(plan.roster[who], Proof(plan.charter, common.round, common.proof)) for who in sorted(to_remind)]

    def is_awaited(self, now: Seconds) -> bool:
        """Return whether this peer should stay: a member that has not said goodbye is linked, or was heard lately."""
        if self._members.present_count > 0:
            return True
        staying = (member for _, member in self._members.items() if member.left_after is None)
        return any(member.linked or now < member.heard_at + self.linger for member in staying)

    def changes_at(self, now: Seconds) -> float | None:
        """Return when to ask `is_awaited` again: the next time that `linger` runs out for a member without a link."""
        if self._plan.combines and self._members.present_count > 0:
            return None  # This peer stays anyway. Committees mean many members, so spare the pass over all of them.
        times = [member.heard_at + self.linger for _, member in self._members.items() if not member.linked]
        return min((at for at in times if at > now), default=None)

    def do_all_agree(self) -> bool:
        """Return whether each other member is known to have left with the average that this peer holds."""
        common = self.common
        if common is None:
            return False
        return all(self.holders.has_left_with(place, common) for place, _ in self._members.items())
