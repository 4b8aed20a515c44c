"""Ends a standstill without knowing its cause: the members take turns to stand aside, until a round has a sum.

Messages with the right timing can make honest members miss each other, and leave nothing to prove. But a member that
stands aside neither leads nor joins a session, so nobody waits for what it says. The turn follows from the round's
number alone. So peers that saw different things agree again once all have seen the standstill.

This is for rounds with all members in one group. With several groups, those without the liar go on.
"""

from collections.abc import Collection

from p2pfl.gossip.round.pauses import FORGIVEN
from p2pfl.gossip.round.rules import Terms

FAILURES = 3
"""After so many failed rounds in a row, the turns begin. A guess: a death or a restart costs one."""
FIRST, AGAIN = 4, 16
"""For how many more rounds the member stays aside whose turn brought a sum: once, and if the standstill returns."""


class Standstill:
    """Who stands aside, as one peer sees it."""

    def __init__(self) -> None:
        self._failures, self._next = 0.0, 0
        self._kept: int | None = None
        self._until = -FORGIVEN
        """The last round in which the member `_kept` stands aside."""

    def aside(self, terms: Terms) -> int | None:
        """Return who stands aside in a round. Nobody does for a peer that has missed the round before."""
        is_all = terms.center is None and len(terms.group) == len(terms.roster) > terms.min_survivors
        if not terms.guards.suspends or not is_all or terms.round != self._next:
            return None
        if self._kept is not None:
            return self._kept
        return terms.group[terms.round % len(terms.group)] if self._failures >= FAILURES else None

    def note(
        self, terms: Terms, averaged: Collection[int], *, was_tried: bool, has_cause: bool = False
    ) -> tuple[int, int] | None:
        """Count a round.

        Args:
            terms: of the round.
            averaged: who was in its session, if that gave a whole average; else nobody.
            was_tried: whether enough members were there for a sum.
            has_cause: whether a pause may mend its failure. Then it counts half, so that pauses are tried first.

        Returns:
            The member that stays aside from now on, and for how many rounds; None if there is no news.
        """
        aside = self.aside(terms)
        # Only a sum ends the count. A liar can make each peer in turn miss some rounds.
        self._next = terms.round + 1
        if not averaged:
            self._failures, self._kept = self._failures + was_tried / (1 + has_cause), None
        elif aside is None or aside in averaged or (self._kept is not None and terms.round >= self._until):
            self._failures, self._kept = 0, None
        elif self._kept is None:
            rounds = AGAIN if terms.round < self._until + FORGIVEN else FIRST
            self._kept, self._until = aside, terms.round + rounds
            return aside, rounds
        return None
