"""Tracks which members provably hold the *last average*, the common model with which all end after training.

`ending.py` and the inbox use it. A member that has finished sends a *goodbye*. That could be a lie, so it also sends
evidence that it holds the average. The strongest evidence is a `Proof`, the signed statements of those who computed the
average; a checked one is a `Released`. Which evidence is needed depends on how the last average comes about:

- All members average in one group: the member's own signed `Adopted` statement is enough.
- The members are too many for that (`plan.combines`), and a drawn *committee* averages for all: a proof is needed.
- The protocol is that of p2pfl's first release, without `Adopted`: it is enough that the member is in the sum.

In every case, once a member has sent a proof, that alone decides. A *session* identifies one attempt at a sum.
"""

from collections import Counter

from p2pfl.core.ids import Round
from p2pfl.core.statements import Adopted
from p2pfl.core.wire import Proof
from p2pfl.gossip.group.members import Members
from p2pfl.gossip.group.plan import GroupPlan
from p2pfl.gossip.round.release import Released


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
        has_sent_proof = place in self._proofs
        if not has_sent_proof and not self._plan.guards.signs_adoption:  # The first release has no other evidence.
            return place in common.survivors
        if not has_sent_proof:  # Then it must have signed that it adopted the same results.
            adopted = self._adopted.get(place)
            return adopted is not None and (adopted.session, adopted.results) == (common.session, common.results)
        proved = self._proofs[place]
        return proved is not None and proved.is_as(common)
