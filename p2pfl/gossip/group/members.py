"""What a peer knows of all other members: who is linked, in which round each is, and how much each may send."""

from collections import Counter
from collections.abc import Callable, Collection, Iterable, Sequence
from dataclasses import dataclass, field
from functools import partial

from p2pfl.core.ids import Round
from p2pfl.gossip.membership import NO_ROUND, MemberView, Standing

MESSAGE_RATE = 500.0
"""How many messages a second are handled of one member; checking a signature takes 0.1 ms."""
MESSAGE_BURST = 3000.0
"""How many are handled at once. A round of a group of 16 has 160 statements, and any member may pass on each of them.
The burst is enough for two rounds."""
_MAX_PASSES = 3
"""For so many rounds a member is believed to be ahead. Each restart can pass one; a liar would use up all. A guess."""
_MAX_MISSES = 20
"""A member is not ignored for more than 2 to the power of this many rounds."""
_STANDING_ATTRIBUTES = frozenset(("linked", "claim", "left_after", "in_step", "wait_from"))
"""The attributes of a `Member` on which its standing depends."""


@dataclass
class Member(MemberView):
    """What a peer in a group knows of another member.

    `MemberView` has `linked`, `claim`, `left_after` (its last round, once it has said goodbye), and `in_step` (whether
    it took part in the last round).

    Attributes:
        misses: in how many rounds in a row it did not take part, though the others waited for it.
        passes: how many rounds it has claimed to be past, since it last took part in one.
        wait_from: after a miss, the first round in which its claim is believed again; see `note_round`.
        held_up: the last round that waited long for it to catch up.
        budget_used: how much of its budget of messages was used up at `counted_at`; see `Members.may_send`.
        counted_at: when a message was last counted.
        update_totals: subtracts the member from the totals of `Members` if called with -1, and adds it with 1.
    """

    misses: int = 0
    passes: int = 0
    wait_from: Round = NO_ROUND
    held_up: Round = NO_ROUND
    budget_used: float = 0.0
    counted_at: float = 0.0
    update_totals: Callable[[int], None] | None = field(default=None, repr=False, compare=False)

    def __setattr__(self, name: str, value: object) -> None:
        """Set an attribute. If it affects the member's standing, also correct the totals of `Members`."""
        if name not in _STANDING_ATTRIBUTES or self.update_totals is None or value == getattr(self, name):
            self.__dict__[name] = value
            return
        self.update_totals(-1)  # Subtract the member with its old value, and add it again with the new one.
        self.__dict__[name] = value
        self.update_totals(1)

    def is_back(self, round: Round) -> bool:
        """Return whether a member that was late is waited for again: it claims this round, and that is believed."""
        return super().is_back(round) and round >= self.wait_from

    def has_passed(self, round: Round) -> bool:
        """Return whether the member claims a later round, and that is believed."""
        return self.claim > round and self.passes < _MAX_PASSES

    def note_round(self, round: Round, took_part: bool) -> None:
        """Note whether the member took part in a round that is over.

        A member that seems to be here but does not take part is waited for again only after 2 rounds, then after 4, 8
        and so on. Otherwise it could make each round wait as long as the deadline allows.
        """
        if self.claim > round:
            self.passes += 1
        if took_part:
            self.misses = 0
            self.passes = 0
        elif self.standing(round) is Standing.HERE or self.held_up == round:
            self.misses = min(self.misses + 1, _MAX_MISSES)
            self.wait_from = Round(round + 2**self.misses)
        self.in_step = took_part


class Members:
    """All other members, by their place in the roster.

    The machine needs totals, such as the number of linked members, after every message. To save a loop over all members
    each time, the totals are updated whenever an attribute of a `Member` is set.

    Args:
        distant: the members that are linked only for a graph's sums of all. They can be many rounds ahead while nothing
            is wrong, so `front` counts them only once they have done so many `rounds`.

    Attributes:
        present_count: how many members are linked and have not left.
        left_count: how many have said goodbye.
        changes: a counter that grows whenever a member's standing may have changed. Callers use it as a cache key.
        recently_changed: the places of those members, as a queue of work. `GroupMedian` takes them out.
    """

    def __init__(self, places: Iterable[int], distant: Collection[int] = (), rounds: int = 0) -> None:
        self._distant = distant
        self._rounds = rounds
        self._members = {place: Member(update_totals=partial(self._update_totals, place)) for place in places}
        self._claim_counts = Counter({(NO_ROUND, False): len(self._members)})
        """How many members there are with each pair (claim, linked)."""
        self.present_count = 0
        self.left_count = 0
        self.changes = 0
        self.recently_changed: set[int] = set()
        # Only for the method `changed`: the standings that it has reported, the round of its last call, and the members
        # that it has to look at again.
        self._reported: dict[int, Standing] = {}
        self._reported_in: Round | None = None
        self._unreported: set[int] = set()

    def _update_totals(self, place: int, step: int) -> None:
        """Add a member to the totals (`step` is 1) or subtract it (-1), and mark it as changed."""
        member = self._members[place]
        key = (member.claim, member.linked)
        self._claim_counts[key] += step
        if not self._claim_counts[key]:
            del self._claim_counts[key]
        if member.left_after is not None:
            self.left_count += step
        elif member.linked:
            self.present_count += step
        self._unreported.add(place)
        self.recently_changed.add(place)
        self.changes += 1

    def __getitem__(self, place: int) -> Member:
        return self._members[place]

    def items(self) -> Iterable[tuple[int, Member]]:
        """Return all members with their places."""
        return self._members.items()

    def reached(self, round: Round) -> int:
        """Return how many members are linked and claim `round` or a later one."""
        return sum(count for (claim, linked), count in self._claim_counts.items() if linked and claim >= round)

    def linked(self) -> list[int]:
        """Return the members that have a link with this peer."""
        return [place for place, member in self._members.items() if member.linked]

    def linked_in(self, group: Sequence[int], me: int) -> frozenset[int]:
        """Return the members of a group that have a link with this peer, and `me`, this peer's own place."""
        return frozenset(who for who in group if who == me or self._members[who].linked)

    def standing(self, group: Sequence[int], round: Round) -> dict[int, Standing]:
        """Return the standing of each other member of a group in `round`."""
        return {who: self._members[who].standing(round) for who in group if who in self._members}

    def changed(self, round: Round) -> dict[int, Standing]:
        """Return the members whose standing has changed since this was last called, with their standing in `round`."""
        # In a new round, anybody's standing may differ.
        places = sorted(self._unreported) if round == self._reported_in else self._members
        self._reported_in = round
        self._unreported = set()
        changed: dict[int, Standing] = {}
        for who in places:
            standing = self._members[who].standing(round)
            if standing is not self._reported.get(who):
                changed[who] = standing
        self._reported.update(changed)
        return changed

    def expected(self, group: Sequence[int], round: Round) -> frozenset[int]:
        """Return the members of a group that a round waits for: those that are linked, and not late."""
        members = self._members
        return frozenset(who for who in group if who in members and members[who].standing(round) is Standing.HERE)

    def present(self, group: Sequence[int]) -> frozenset[int]:
        """Return the members of a group that are linked and have not left, even if they are late."""
        candidates = ((who, self._members.get(who)) for who in group)
        return frozenset(who for who, member in candidates if member and member.linked and member.left_after is None)

    def front(self, colluders: int) -> Round:
        """Return the latest round that more than `colluders` members claim to have reached.

        At least one of them is honest, so the training has really come this far.
        """
        if self._distant:
            claims = sorted(
                each.claim for who, each in self.items() if who not in self._distant or each.claim >= self._rounds
            )
            return claims[-1 - colluders] if len(claims) > colluders else NO_ROUND
        ahead = 0
        for (claim, _), count in sorted(self._claim_counts.items(), reverse=True):
            ahead += count
            if ahead > colluders:
                return claim
        return NO_ROUND

    def claiming(self, places: Iterable[int], round: Round) -> int:
        """Return how many of these members are linked and claim `round` or a later one."""
        members = self._members
        return sum(who in members and members[who].linked and members[who].claim >= round for who in places)

    def may_send(self, place: int, now: float, cost: float = 1.0) -> bool:
        """Count a message against its sender's budget, a leaky bucket; return whether the budget allows it.

        Args:
            place: the sender's.
            now: the time.
            cost: what the message costs; 1 if handling it takes as long as checking a signature.
        """
        member = self._members[place]
        refilled = (now - member.counted_at) * MESSAGE_RATE
        member.budget_used = max(0.0, member.budget_used - refilled) + cost
        member.counted_at = now
        if member.budget_used > MESSAGE_BURST:
            member.budget_used = MESSAGE_BURST
            return False
        return True
