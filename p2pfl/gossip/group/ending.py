"""The common end: the last average, the goodbyes, and when a peer may say that all members hold the same model.

After training, all members meet in one group and end with its average. A peer that has it stays until the others have
said goodbye, because they may still ask for it.

With `averaging.combine_groups` that group is a committee, drawn anew for each round. The others wait for its proof.

A member's goodbye names its last round, which `Member.left_after` keeps. A goodbye could be a lie, so whether the
member holds the last average follows from what it sends with it; see `Ending.goodbye` and `Ending._holds`.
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

    `common` and `_own` are about this peer; `_shown` and `_adopted` are what the others have sent. The evidence that a
    member sends of holding the last average depends on the mode:

        one group          its signature of the adoption (`_own` there, `_adopted` here), else the whole proof
        committees         the whole proof (`_shown`)
        the first release  none if it is in the average's sum, else the whole proof

    In every mode, once a member has sent a proof, that alone decides. Only committees use `backed`, `_holders` and
    `_proven`.

    Attributes:
        common: the average of all members after training, once this peer has adopted it. With it the peer leaves.
        backed: an average of a committee that more members than may collude have proved to hold. This peer
            need not hold it yet.
    """

    def __init__(self, plan: GroupPlan, members: Members) -> None:
        self._plan = plan
        self._members = members
        self._rounds = 0
        """How many rounds after training are over."""
        self.common: Released | None = None
        self._shown: dict[int, Released | None] = {}
        """By place, the last average that a member has proved to hold; None if its proof was wrong, or not checked."""
        self._adopted: dict[int, Adopted] = {}
        """By place, what a member has signed that it adopted in a round after training."""
        self._own: Statement | None = None
        """What this peer has signed that it adopted, if that is `common`; None with committees."""
        self._reminded: set[int] = set()
        """The members to which `remind` has sent the proof since this peer last said goodbye to them."""
        self._proven: dict[tuple[Round, bytes, bytes], Released] = {}
        """Committees' averages whose proof was checked, by round, session and results; `known` looks them up."""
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
        present, left = self._members.attendance()
        are_all_gone = gone_at is not None and now >= gone_at
        are_too_few = 1 + present < self._plan.min_survivors  # with this peer
        return (left > 0 or are_all_gone) and are_too_few

    def have_others_left(self) -> bool:
        """Return whether more members than may collude say that they have ended the run."""
        left = sum(member.linked and member.left_after is not None for _, member in self._members.items())
        return left > self._plan.colluders

    def have_left_after(self, round: Round) -> bool:
        """Return whether more members than may collude have ended the run in a later round; they do not wait long."""
        ends = [member.left_after for _, member in self._members.items() if member.linked and member.left_after]
        return sum(end > round and self.is_common(end) for end in ends) > self._plan.colluders

    @property
    def is_proven(self) -> bool:
        """Whether a member has proved that there is a last average."""
        return any(self._shown.values())

    def absent_from(self, round: Round) -> tuple[int, ...]:
        """Return who is missing in a round's committee; nobody while enough of its members are there for a sum."""
        (group,) = self._plan.groups(round)
        # A member whose `claim`, the round that it says to be in, is a later one has given this round up.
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

    def goodbye(self, place: int, round: Round, held_round: Round) -> list[Effect]:
        """Say goodbye to a member, and whether this peer holds the average of all.

        The goodbye names a round after training only if this peer holds such an average. Evidence of that goes before
        the goodbye: this peer's own signature of the adoption if it has one, else the average's whole proof.

        Args:
            place: the member's place in the roster.
            round: the round that this peer would enter next.
            held_round: the round whose average it holds.
        """
        peer = self._plan.roster[place]
        charter = self._plan.charter
        common = self.common
        has_last_average = held_round >= self._plan.rounds
        # The goodbye names the round before `round`. Without the last average, it names at most the last round with
        # training, because a later one would say that this peer holds that average.
        last_round = round - 1 if has_last_average else min(round, self._plan.rounds) - 1
        self._reminded.discard(place)
        bye = Send(peer, Bye(charter, Round(max(0, last_round))))
        if self._own is not None:
            return [Send(peer, StatementMessage(charter, self._own.content.round, self._own)), bye]
        # The first release signs no adoption. There, being in the sum counts as holding its average; see `_holds`.
        is_implied_by_sum = (
            not self._plan.guards.signs_adoption and common is not None and self._plan.me in common.survivors
        )
        if common is None or is_implied_by_sum or not common.proof:
            return [bye]
        return [Send(peer, Proof(charter, common.round, common.proof)), bye]

    def is_awaited(self, now: Seconds) -> bool:
        """Return whether a member that said no goodbye is here, or was a moment ago: it may still need the average."""
        present, _ = self._members.attendance()
        return present > 0 or any(
            member.linked or now < member.heard_at + self.linger
            for _, member in self._members.items()
            if member.left_after is None
        )

    def changes_at(self, now: Seconds) -> float | None:
        """Return when the next member that is cut off is waited for no more."""
        present, _ = self._members.attendance()
        if self._plan.combines and present > 0:
            return None  # Others are waited for anyway, and each of them sends several messages.
        times = [member.heard_at + self.linger for _, member in self._members.items() if not member.linked]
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
        # The rest is for committees, whose average counts only once enough members have proved to hold it.
        self._proven.setdefault((released.round, released.session, released.results), released)
        self._holders[released.session] += 1
        member = self._members[place]
        # The member is past that round. `CatchUp` asks those first that are furthest.
        member.claim = max(member.claim, Round(released.round + 1))
        # Split end: a liar may hold the only proof of an average that the committee gave up, and show it to a few.
        if self.backed is None and self._holders[released.session] > self._plan.colluders:
            self.backed = released

    def known(self, proof: Proof) -> Released | None:
        """Return the average that a proof names, if another proof of it was checked; else None.

        Every member sends a proof of the same average, and so its signatures are checked only once.
        """
        last_statement = proof.statements[-1].content if proof.statements else None
        if not isinstance(last_statement, Adopted):
            return None
        return self._proven.get((proof.round, last_statement.session, last_statement.results))

    def note_adopted(self, place: int, adopted: Adopted) -> None:
        """Note what a member has signed that it adopted after training."""
        earlier = self._adopted.get(place)
        if earlier is None or adopted.round >= earlier.round:
            self._adopted[place] = adopted

    def do_all_agree(self) -> bool:
        """Return whether each other member is known to have left with the average that this peer holds."""
        common = self.common
        return common is not None and all(self._holds(place, member, common) for place, member in self._members.items())

    def _holds(self, place: int, member: Member, common: Released) -> bool:
        """Return whether a member has said goodbye, and there is evidence that it holds the average `common`."""
        # False agreement: a goodbye alone does not show that a member holds the last average.
        if member.left_after is None or member.left_after < common.round:
            return False
        has_sent_proof = place in self._shown
        if not has_sent_proof and not self._plan.guards.signs_adoption:  # The first release has no other evidence.
            return place in common.survivors
        if not has_sent_proof:  # Then it must have signed that it adopted the same results.
            adopted = self._adopted.get(place)
            return adopted is not None and (adopted.session, adopted.results) == (common.session, common.results)
        shown = self._shown[place]
        return shown is not None and shown.is_as(common)
