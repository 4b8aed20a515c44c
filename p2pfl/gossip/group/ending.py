"""The common end: the last average, the goodbyes, and when a peer may say that all members hold the same model.

After training, all members meet in one group and end with its average. A peer that has it stays until the others have
said goodbye, because they may still ask for it.

With `averaging.combine_groups` that group is a committee, drawn anew for each round. The others wait for its proof.
"""

from collections import Counter

from p2pfl.core.ids import Round, Seconds
from p2pfl.core.machine import Effect, Send
from p2pfl.core.statements import MAX_GROUP, Adopted, Statement
from p2pfl.core.wire import Bye, Proof, StatementMessage
from p2pfl.gossip.group.members import Member, Members
from p2pfl.gossip.group.plan import GroupPlan
from p2pfl.gossip.round.release import Released
from p2pfl.gossip.round.session import Outcome, Session


class Ending:
    """Keeps what is known of the last average, and who holds it.

    Attributes:
        common: the average of all members after training, once this peer has adopted it. With it the peer leaves.
        backed: an average of a committee that more members than may collude have proved to hold.
    """

    def __init__(self, plan: GroupPlan, members: Members) -> None:
        self._plan = plan
        self._members = members
        self._rounds = 0
        """How many rounds after training are over."""
        self.common: Released | None = None
        self._shown: dict[int, Released | None] = {}
        """The last average that members have proved to hold; None for a proof that was wrong, or not checked."""
        self._adopted: dict[int, Adopted] = {}
        """What members have signed that they adopted in a round after training."""
        self._own: Statement | None = None
        """What this peer has signed that it adopted, if that is `common`."""
        self._reminded: set[int] = set()
        self._proven: dict[tuple[Round, bytes, bytes], Released] = {}
        """What committees have released, by round, session and results."""
        self._holders: Counter[bytes] = Counter()
        """By session, how many members have proved its average."""
        self.backed: Released | None = None

    @property
    def held(self) -> int:
        """How many members' proofs and statements are in memory."""
        return len(self._shown) + len(self._adopted)

    @property
    def linger(self) -> float:
        """Seconds that a peer with the last average stays for members that do not have it yet."""
        return 2 * self._plan.deadlines.round

    def is_common(self, round: Round) -> bool:
        """Return whether a round gives all members one average, after training."""
        plan = self._plan
        return plan.graph is None and round >= plan.rounds and (len(plan.roster) <= MAX_GROUP or plan.combines)

    def end_round(self, round: Round, session: Session) -> None:
        """Note how a round after training ended; `common` is set if this peer adopted the average of all."""
        self._rounds += 1
        is_adopted = session.outcome in (Outcome.FULL, Outcome.LATE)
        self.common = session.release() if is_adopted and self.is_common(round) else None
        # Those outside a committee need the whole proof.
        self._own = None if self.common is None or self._plan.combines else session.adopted_by_me(self.common)

    def is_over(self, now: Seconds, gone_at: float | None) -> bool:
        """Return whether no further round can bring the members together.

        Args:
            now: the time.
            gone_at: when all others count as gone; None if some are here.
        """
        return self._rounds >= self._plan.settle_rounds or self.is_deserted(now, gone_at)

    def is_deserted(self, now: Seconds, gone_at: float | None) -> bool:
        """Return whether some have left, or all are long gone, and too few are here for a sum; see `is_over`."""
        here, left = self._members.attendance()
        some_left = left > 0 or (gone_at is not None and now >= gone_at)
        return some_left and 1 + here < self._plan.min_survivors

    def have_others_left(self) -> bool:
        """Return whether more members than may collude say that they have ended the run."""
        left = sum(known.linked and known.left_after is not None for _, known in self._members.items())
        return left > self._plan.colluders

    def have_left_after(self, round: Round) -> bool:
        """Return whether more members than may collude have ended the run in a later round; they do not wait long."""
        ends = [known.left_after for _, known in self._members.items() if known.linked and known.left_after]
        return sum(end > round and self.is_common(end) for end in ends) > self._plan.colluders

    @property
    def is_proven(self) -> bool:
        """Whether a member has proved that there is a last average."""
        return any(self._shown.values())

    def absent_from(self, round: Round) -> tuple[int, ...]:
        """Return who is missing in a round's committee; nobody while enough of its members are there for a sum."""
        (group,) = self._plan.groups(round)
        working = {who for who in self._members.present(group) if self._members[who].claim <= round}
        return () if len(working) >= self._plan.min_survivors else tuple(who for who in group if who not in working)

    # Goodbyes

    def remind(self) -> list[Effect]:
        """Prove the last average to members that stay, once on each link: a single goodbye could be a lie."""
        plan = self._plan
        common = self.common
        if common is None or not common.proof or not plan.guards.signs_adoption:
            return []
        staying = {who for who in self._members.linked() if self._members[who].left_after is None} - self._reminded
        self._reminded |= staying
        return [Send(plan.roster[who], Proof(plan.charter, common.round, common.proof)) for who in sorted(staying)]

    def goodbye(self, place: int, round: Round, released: Round) -> list[Effect]:
        """Say goodbye to a member, and whether this peer holds the average of all.

        The goodbye names a round after training only if this peer holds such an average. Before it, the peer sends what
        it signed when it adopted that average, or the proof if it got the average later. With the protections of the
        first release, only a peer that is not in the sum sends the proof.

        Args:
            place: the member's place in the roster.
            round: the round that this peer would enter next.
            released: the round whose average it holds.
        """
        peer = self._plan.roster[place]
        charter = self._plan.charter
        common = self.common
        has_last_average = released >= self._plan.rounds
        last = round - 1 if has_last_average else min(round, self._plan.rounds) - 1
        self._reminded.discard(place)
        bye = Send(peer, Bye(charter, Round(max(0, last))))
        if self._own is not None:
            return [Send(peer, StatementMessage(charter, self._own.content.round, self._own)), bye]
        is_known = not self._plan.guards.signs_adoption and common is not None and self._plan.me in common.survivors
        if common is None or is_known or not common.proof:
            return [bye]
        return [Send(peer, Proof(charter, common.round, common.proof)), bye]

    def is_awaited(self, now: Seconds) -> bool:
        """Return whether a member that said no goodbye is here, or was a moment ago: it may still need the average."""
        return self._members.attendance()[0] > 0 or any(
            known.linked or now < known.heard_at + self.linger
            for _, known in self._members.items()
            if known.left_after is None
        )

    def changes_at(self, now: Seconds) -> float | None:
        """Return when the next member that is cut off is waited for no more."""
        if self._plan.combines and self._members.attendance()[0]:
            return None  # Others are waited for anyway, and each of them sends several messages.
        times = [known.heard_at + self.linger for _, known in self._members.items() if not known.linked]
        return min((at for at in times if at > now), default=None)

    # Agreement

    def note_proof(self, place: int, released: Released | None) -> None:
        """Note which last average a member has proved to hold; None if that is not proved."""
        before = self._shown.get(place)
        self._shown[place] = released
        if before is not None:
            self._holders[before.session] -= 1
        if released is None or not self._plan.combines:
            return
        self._proven.setdefault((released.round, released.session, released.results), released)
        self._holders[released.session] += 1
        known = self._members[place]
        known.claim = max(known.claim, Round(released.round + 1))  # so that it is asked first for the average
        # Split end: a liar may hold the only proof of an average that the committee gave up, and show it to a few.
        if self.backed is None and self._holders[released.session] > self._plan.colluders:
            self.backed = released

    def known(self, proof: Proof) -> Released | None:
        """Return the average that a proof names, if another proof of it was checked: every member sends one."""
        said = proof.statements[-1].content if proof.statements else None
        return self._proven.get((proof.round, said.session, said.results)) if isinstance(said, Adopted) else None

    def note_adopted(self, place: int, adopted: Adopted) -> None:
        """Note what a member has signed that it adopted after training."""
        known = self._adopted.get(place)
        if known is None or adopted.round >= known.round:
            self._adopted[place] = adopted

    def do_all_agree(self) -> bool:
        """Return whether each other member is known to have left with the average that this peer holds."""
        common = self.common
        return common is not None and all(self._holds(place, known, common) for place, known in self._members.items())

    def _holds(self, place: int, known: Member, common: Released) -> bool:
        # False agreement: a goodbye alone does not show that a member holds the last average.
        if known.left_after is None or known.left_after < common.round:
            return False
        if place not in self._shown and not self._plan.guards.signs_adoption:
            return place in common.survivors
        if place not in self._shown:
            adopted = self._adopted.get(place)
            return adopted is not None and (adopted.session, adopted.results) == (common.session, common.results)
        shown = self._shown[place]
        return shown is not None and shown.is_as(common)
