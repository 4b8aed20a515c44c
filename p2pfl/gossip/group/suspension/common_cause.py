"""Finds the member that spoils sums in a way that masks hide, and leaves it out of the next ones.

A sum is spoiled if its average is far beyond the step limit, or if products contradict it although it is right. Nobody
sees whose update or products did that. But that member was in every such sum, so each of them clears all others. Where
groups change, that is enough. Where they do not, the members that are left take turns to pause. This proves nothing, so
nobody is excluded: a member that pauses still adopts the averages, and returns by itself.
"""

from collections.abc import Collection

from p2pfl.gossip.round.pauses import FORGIVEN
from p2pfl.gossip.round.rules import Terms

TURNS = 0, 4, 16, 64
"""For how many sums members take turns after a spoiled one, by how many spoiled sums have cleared nobody. The only
member that is left pauses for 16 at least. Guesses: a member that always lies ends up spoiling one sum in 65."""


class CommonCause:
    """Whom one peer leaves out because of spoiled sums."""

    def __init__(self) -> None:
        self._possible: frozenset[int] = frozenset()
        """The other members that were in all spoiled sums."""
        self._level = 0
        self._left = 0
        """For how many sums one of them still pauses; below zero, how many there were since."""
        self._turns_from = 0
        """The first round in which members may take turns again."""

    def paused(self, terms: Terms) -> tuple[int, ...]:
        """Return who pauses in a round: one member or none. Peers that saw the same sums draw the same one."""
        present = self._possible.intersection(terms.group) if self._left > 0 else ()
        if len(self._possible) > 1 and terms.round < self._turns_from:
            return ()
        return tuple(sorted(present, key=lambda who: terms.leader_rank(b"pause", who))[:1])

    def note_void(self, terms: Terms) -> None:
        """Stop taking turns for a while: if an honest member pauses, a liar can keep the rest from any sum."""
        if self.paused(terms):
            self._turns_from = terms.round + FORGIVEN

    def note(self, terms: Terms, survivors: Collection[int], *, is_spoiled: bool) -> tuple[list[int], int] | None:
        """Count a sum.

        Args:
            terms: of its round.
            survivors: who was in it.
            is_spoiled: see the module.

        Returns:
            The one or two members that are left, and for how many sums one pauses; None if no long pause begins.
        """
        if not is_spoiled:
            self._left -= not self._possible.isdisjoint(terms.group)
            self._possible = self._possible if self._left > -FORGIVEN else frozenset()
            return None
        others = frozenset(survivors) - {terms.me}
        if self._possible.isdisjoint(others):  # A single spoiled sum can be an accident, such as a member's lost disk.
            self._possible, self._left, self._level = others, 0, 0
            return None
        self._level = min(self._level + (self._possible <= others), len(TURNS) - 1)
        self._possible &= others
        self._level = max(self._level, 2) if len(self._possible) == 1 else self._level
        self._left = TURNS[self._level]
        return (
            (sorted(self._possible), self._left)
            if len(self._possible) <= 2 <= self._level and self.paused(terms)
            else None
        )
