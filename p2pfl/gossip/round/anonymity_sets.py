"""Keeps an update out of a sum in which too few other secret updates would hide it.

With early stopping, a member whose base says that training has ended uploads the base itself, which others can subtract
from the sum. So an update is surely hidden only by members with the same base, because they train, too.
"""

from collections.abc import Collection
from dataclasses import dataclass

from p2pfl.core.statements import Advert
from p2pfl.gossip.round.enrolled import Enrolled
from p2pfl.gossip.round.statement_store import Statements


@dataclass(frozen=True, slots=True)
class AnonymitySets:
    """Which updates hide each other in the sum of one session.

    Attributes:
        sets: the session's members, grouped by their base. Groups of fewer than `least` are not listed: their members
            upload no update.
        least: a sum must have at least this many members of each set, or none of it.
    """

    sets: tuple[frozenset[int], ...] = ()
    least: int = 0

    @classmethod
    def of(cls, enrolled: Enrolled, statements: Statements) -> "AnonymitySets":
        """Return the sets of a session that this peer has joined. Each member has named its base in its `Advert`."""
        terms = enrolled.terms
        if not terms.may_stop or not terms.guards.ends_together:
            return ANY_BASES
        adverts = statements.of(Advert, enrolled.attempt)
        least = terms.min_survivors
        by_base: dict[bytes, set[int]] = {}
        for who in enrolled.members:
            by_base.setdefault(adverts[who].base, set()).add(who)
        return cls(tuple(frozenset(each) for each in by_base.values() if len(each) >= least), least)

    def hidden(self, members: Collection[int]) -> tuple[int, ...]:
        """Return these members, ascending, without those whose update their sum would not hide."""
        hidden = set(members)
        for same_base in self.sets:
            if len(same_base.intersection(members)) < self.least:
                hidden -= same_base
        return tuple(sorted(hidden))


ANY_BASES = AnonymitySets()
"""For sessions in which all members train, so that any update hides any other."""
