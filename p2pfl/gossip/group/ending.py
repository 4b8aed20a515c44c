"""Decides when settling is over, and tracks which members provably hold the final average.

A goodbye could be a lie, so it needs evidence. Once a member has sent a proof, that alone decides. Otherwise:

- If all members average in one group, the member's own signed `Adopted` statement is enough.
- With a committee, a proof is needed.

A goodbye can arrive on a new link before that link is up at the receiver, which then forgets it. So the receiver may
wait twice `deadlines.round` for a member that has left. On an overlay without masks, that can cost a round's deadline.
"""

from collections import Counter

from p2pfl.core.ids import Round, Seconds
from p2pfl.core.statements import MAX_GROUP, Adopted, Statement
from p2pfl.core.wire import Proof
from p2pfl.gossip.group.members import Members
from p2pfl.gossip.group.plan import GroupPlan
from p2pfl.gossip.round.outcome import Outcome
from p2pfl.gossip.round.release import Released
from p2pfl.gossip.round.session import AggregationRound


class Ending:
    """Decides when the rounds after training are over.

    Attributes:
        common: the common average, once this peer has adopted it. Other files also call it the last average.
        signed_adoption: this peer's signed statement that it adopted `common`, which it sends with its goodbye. None
            with committees, where a goodbye needs the signatures of the committee instead.
        holders: tracks which other members have proved that they have the common average.
    """

    def __init__(self, plan: GroupPlan, members: Members) -> None:
        self._plan = plan
        self._members = members
        self._rounds_after_training = 0
        self.common: Released | None = None
        self.holders = Holders(plan, members)
        self.signed_adoption: Statement | None = None

    def is_common(self, round: Round) -> bool:
        """Return whether a round gives all members their final average: after training, or as a graph's last sum."""
        plan = self._plan
        has_groups = plan.is_group(round)  # On a fixed graph, members average only with their neighbors.
        is_after_training = round >= plan.closing_round
        can_include_all = len(plan.roster) <= MAX_GROUP or plan.combines  # in one group, or by a committee
        return (has_groups and is_after_training and can_include_all) or plan.is_last_sum(round)

    def end_round(self, round: Round, session: AggregationRound) -> None:
        """Note how a round after training ended; `common` is set if this peer adopted the average of all."""
        self._rounds_after_training += 1
        # In both cases the peer has the whole average; with LATE, its own update is not in it.
        is_adopted = session.outcome in (Outcome.FULL, Outcome.LATE)
        self.common = session.output.release() if is_adopted and self.is_common(round) else None
        if self._plan.is_last_sum(round) and self.common is not None and not self.common.proof:
            self.common = None  # Without a proof, the others may lack the average, and could not fetch it.
        if self.common is None or self._plan.combines:
            self.signed_adoption = None
        else:
            self.signed_adoption = session.output.adopted_by_me(self.common)

    def left_with_last_sum(self) -> frozenset[int]:
        """Return the members that have said goodbye after a graph's last sum, which only its holders do."""
        return frozenset(who for who, each in self._members.items() if each.left_after == self._plan.rounds - 1)

    def is_over(self, now: Seconds, gone_at: float | None) -> bool:
        """Return whether the rounds after training are used up, or this peer `is_deserted`."""
        return self._rounds_after_training >= self._plan.settle_rounds or self.is_deserted(now, gone_at)

    def is_deserted(self, now: Seconds, gone_at: float | None) -> bool:
        """Return whether too few members are here for a sum, and waiting for more is useless.

        Args:
            now: the time.
            gone_at: if this peer has lost all its links, the time at which it stops waiting for them; else None.
        """
        are_too_few = 1 + self._members.present_count < self._plan.min_survivors  # with this peer
        has_any_said_goodbye = self._members.left_count > 0
        has_waited_enough = gone_at is not None and now >= gone_at
        return are_too_few and (has_any_said_goodbye or has_waited_enough)

    def is_stranded(self, session: AggregationRound) -> bool:
        """Return whether the others seem to have ended without this peer, so that waiting in a session is useless."""
        have_too_few_joined = session.is_short
        return have_too_few_joined and self.holders.is_proven  # Some member has proved that it has the common average.

    def have_others_left(self) -> bool:
        """Return whether more members than may collude say that they have ended the run."""
        return len(self._last_rounds()) > self._plan.colluders

    def have_left_after(self, round: Round) -> bool:
        """Return whether more members than may collude say that they got the common average in a later round.

        They do not stay long, so this peer should then give up `round`.
        """
        later_ends = [last for last in self._last_rounds() if last > round and self.is_common(last)]
        return len(later_ends) > self._plan.colluders

    def _last_rounds(self) -> list[Round]:
        """Return the last round of each connected member that has said goodbye, or that may connect again."""
        goodbyes = [(each.linked, each.left_after) for _, each in self._members.items() if each.left_after is not None]
        # Those that hold the common average stay for a peer that dials again.
        do_stay = bool(self._plan.deadlines.reconnect)
        return [last for linked, last in goodbyes if linked or (do_stay and self.is_common(last))]

    def absent_from(self, round: Round) -> tuple[int, ...]:
        """Return who is missing in a round's committee; nobody while enough of its members are there for a sum."""
        (committee,) = self._plan.groups(round)
        # `claim` is the round that a member says it is in. If that is a later one, it has given this round up.
        working = {who for who in self._members.present(committee) if self._members[who].claim <= round}
        if len(working) >= self._plan.min_survivors:
            return ()
        return tuple(who for who in committee if who not in working)

    def do_all_agree(self) -> bool:
        """Return whether each other member is known to have left with the average that this peer holds."""
        common = self.common
        if common is None:
            return False
        return all(self.holders.has_left_with(place, common) for place, _ in self._members.items())


class Holders:
    """The evidence that the other members have sent, by their places in the roster.

    Attributes:
        settled: an average of a committee that more members than may collude have proved to hold. This peer need not
            hold it yet.
    """

    def __init__(self, plan: GroupPlan, members: Members) -> None:
        self._plan = plan
        self._members = members
        self._proofs: dict[int, Released | None] = {}
        """The last average that a member has proved to hold; None if its proof was wrong, or not checked."""
        self._adopted: dict[int, Adopted] = {}
        """What a member has signed that it adopted in a round after training."""

        # Only with committees
        self._checked: dict[tuple[Round, bytes, bytes], Released] = {}
        """The averages whose proof was checked, by round, session and results."""
        self._holder_counts: Counter[bytes] = Counter()
        """By session, how many members have proved its average."""
        self.settled: Released | None = None

    @property
    def held(self) -> int:
        """How many members' proofs and statements are in memory."""
        return len(self._proofs) + len(self._adopted)

    @property
    def is_proven(self) -> bool:
        """Whether a member has proved that there is a last average."""
        return any(self._proofs.values())

    def note_proof(self, place: int, released: Released | None) -> None:
        """Note which last average a member has proved to hold; None if that is not proved."""
        before = self._proofs.get(place)
        self._proofs[place] = released
        if not self._plan.combines:
            return
        # The rest is for committees, whose average counts only once enough members have proved to hold it.
        if before is not None:  # A member counts only for its latest proof.
            self._holder_counts[before.session] -= 1
        if released is None:
            return
        self._checked.setdefault((released.round, released.session, released.results), released)
        self._holder_counts[released.session] += 1
        member = self._members[place]
        # `claim` is the latest round that a member says it is in. The proof shows that it is past this one, and a peer
        # that has to catch up asks the members with the latest rounds first.
        member.claim = max(member.claim, Round(released.round + 1))
        # One holder is not enough. A liar may have the only proof of an average that the committee gave up, and show it
        # to a few members, so that they would end with another model than the rest.
        if self.settled is None and self._holder_counts[released.session] > self._plan.colluders:
            self.settled = released

    def checked_before(self, proof: Proof) -> Released | None:
        """Return the average that a proof names, if another proof of it was checked; else None.

        Every member sends a proof of the same average, and so its signatures are checked only once.
        """
        last_statement = proof.statements[-1].content if proof.statements else None
        if not isinstance(last_statement, Adopted):
            return None
        return self._checked.get((proof.round, last_statement.session, last_statement.results))

    def note_adopted(self, place: int, adopted: Adopted) -> None:
        """Note what a member has signed that it adopted after training."""
        earlier = self._adopted.get(place)
        if earlier is None or adopted.round >= earlier.round:
            self._adopted[place] = adopted

    def has_left_with(self, place: int, common: Released) -> bool:
        """Return whether a member has said goodbye, and there is evidence that it holds the average `common`."""
        member = self._members[place]
        # `left_after` is the last round that the member takes part in, according to its goodbye.
        if member.left_after is None or member.left_after < common.round:
            return False
        if place not in self._proofs:  # Then it must have signed that it adopted the same results.
            adopted = self._adopted.get(place)
            return adopted is not None and (adopted.session, adopted.results) == (common.session, common.results)
        proved = self._proofs[place]
        return proved is not None and proved.is_as(common)
