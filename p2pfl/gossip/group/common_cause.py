"""Finds the member that spoils sums in a way that masks hide, and leaves it out of the next ones, for `suspension.py`.

A sum is *spoiled* if its average is far beyond the norm bound, or if checksums contradict it although it is right.
Nobody sees whose update or checksums did that. But that member was in every such sum, so each of them clears all
others; those that are left are the *suspects*. Where groups change, soon only one is left. Where they do not, the
suspects take *turns*: in each round one of them is drawn and *suspended*, that is, left out of that round's sum. This
proves nothing, so nobody is excluded for good.

For example, sums of the members {1, 2, 3} and then of {3, 4, 5} are spoiled. Only 3 was in both, so 3 is suspended for
the next 16 sums. Members are numbered by their places in the roster, and `Terms` describes one round and its group.
"""

from collections.abc import Collection

from p2pfl.gossip.round.blame.losses import FORGIVEN
from p2pfl.gossip.round.rules import Terms

TURNS = 0, 4, 16, 64
"""For how many sums a suspect is suspended after a spoiled one, by level. The level rises with each spoiled sum that
clears nobody. Guesses: a member that always lies ends up spoiling one sum in 65."""
_LONG_LEVEL = 2
"""The level from which operators are told. A suspect that is the only one has at least this level."""


class CommonCause:
    """Whom one peer leaves out because of spoiled sums.

    Ordinarily there are no suspects. A spoiled sum without any of them makes its members the new suspects, and suspends
    nobody. Each further one keeps only the suspects that were in it, and suspends one of them for `TURNS[level]` sums.
    `FORGIVEN` good sums after that, all are forgotten.
    """

    def __init__(self) -> None:
        self._suspects: frozenset[int] = frozenset()
        """The other members that were in all spoiled sums."""
        self._level = 0
        """An index into `TURNS`."""
        self._suspended_sums = 0
        """For how many sums after the last spoiled one a suspect is suspended."""
        self._good_sums = 0
        """How many sums of groups with a suspect there were since the last spoiled one."""
        self._turns_from = 0
        """The first round in which members may take turns again."""

    def suspended(self, terms: Terms) -> tuple[int, ...]:
        """Return who is suspended in a round: one member or none. Peers that saw the same sums draw the same one."""
        is_between_turns = len(self._suspects) > 1 and terms.round < self._turns_from
        if self._good_sums >= self._suspended_sums or is_between_turns:
            return ()
        present = self._suspects.intersection(terms.group)
        if not present:
            return ()
        return (min(present, key=lambda who: terms.leader_rank(b"pause", who)),)

    def note_void(self, terms: Terms) -> None:
        """Note a round that ended without a sum. If a suspect was suspended in it, pause the turns.

        The suspended suspect may have been honest. Without it, a liar can prevent every sum, and then the suspension,
        which is counted in sums, would never end.
        """
        if self.suspended(terms):
            self._turns_from = terms.round + FORGIVEN

    def note(self, terms: Terms, survivors: Collection[int], *, is_spoiled: bool) -> tuple[list[int], int] | None:
        """Count a sum.

        Args:
            terms: the terms of its round.
            survivors: who was in it.
            is_spoiled: whether its average was far, or checksums contradicted it although it was right.

        Returns:
            What to tell the operator: the suspects, and for how many sums one of them is suspended. None unless at most
            two suspects are left and the suspension is long (`_LONG_LEVEL`).
        """
        if not is_spoiled:
            self._note_good_sum(terms)
            return None
        self._good_sums = 0
        others = frozenset(survivors) - {terms.me}
        if self._suspects.isdisjoint(others):  # A single spoiled sum can be an accident, such as a member's lost disk.
            self._suspects = others
            self._suspended_sums = 0
            self._level = 0
            return None
        if self._suspects <= others:  # This sum has cleared nobody.
            self._level = min(self._level + 1, len(TURNS) - 1)
        self._suspects &= others
        if len(self._suspects) == 1:
            self._level = max(self._level, _LONG_LEVEL)
        self._suspended_sums = TURNS[self._level]
        if len(self._suspects) <= 2 and self._level >= _LONG_LEVEL and self.suspended(terms):
            return sorted(self._suspects), self._suspended_sums
        return None

    def _note_good_sum(self, terms: Terms) -> None:
        """Count a sum that was not spoiled, and forget the suspects `FORGIVEN` sums after their suspension."""
        if not self._suspects.isdisjoint(terms.group):
            self._good_sums += 1
        if self._good_sums >= self._suspended_sums + FORGIVEN:
            self._suspects = frozenset()
