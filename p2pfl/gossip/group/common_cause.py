"""Finds the member that spoils sums in a way that masks hide, and leaves it out of the next ones, for `suspension.py`.

Members sum their updates under masks, and verify the sum by checksums. A liar can *spoil* a sum unseen, by an update
that puts the average far beyond the allowed norm, or by a false checksum. But it was in every spoiled sum, so only the
members that were in all of them are *suspects*. In each round one suspect is drawn and *suspended*: left out of that
round's sum. If that sum is spoiled too, the suspended member is cleared. This proves nothing, so suspensions end.

For example, sums of the members {1, 2, 3} and then of {3, 4, 5} are spoiled. Only 3 was in both, so 3 is suspended for
the next 16 sums. Members are numbered by their places in the roster, and `RoundConfig` describes one round and its group.
"""

from collections.abc import Collection
from typing import NamedTuple

from p2pfl.gossip.round.blame.losses import FORGIVEN
from p2pfl.gossip.round.rules import RoundConfig

SUSPENSION_LENGTHS = 0, 4, 16, 64
"""For how many sums suspects are suspended after a spoiled one, by *level*. The level rises with each spoiled sum that
clears nobody. Guesses: a member that always lies ends up spoiling one sum in 65."""
_LONG_LEVEL = 2
"""The level from which a suspension is reported to the operator. A sole suspect has at least this level."""


class Report(NamedTuple):
    """What the operator is told: the suspects, and for how many sums one of them is suspended."""

    suspects: list[int]
    sums: int


class CommonCause:
    """One peer's suspects. It forgets them if `FORGIVEN` sums after the end of a suspension were all good."""

    def __init__(self) -> None:
        self._suspects: frozenset[int] = frozenset()
        self._level = 0
        self._good_sums = 0
        """How many sums of groups with a suspect there were since the last spoiled one."""
        self._lifted_until = 0
        """Before this round, a suspect is suspended only if it is the sole one; see `note_void`."""

    @property
    def _suspension_length(self) -> int:
        return SUSPENSION_LENGTHS[self._level]

    def suspended(self, terms: RoundConfig) -> tuple[int, ...]:
        """Return who is suspended in a round: one member or none. Peers that saw the same sums draw the same one."""
        is_served = self._good_sums >= self._suspension_length
        is_lifted = len(self._suspects) > 1 and terms.round < self._lifted_until
        if is_served or is_lifted:
            return ()
        present = self._suspects.intersection(terms.group)
        if not present:
            return ()
        drawn = min(present, key=lambda who: terms.leader_rank(b"pause", who))  # a random order that all peers share
        return (drawn,)

    def note_void(self, terms: RoundConfig) -> None:
        """Note a round that ended without a sum. If a suspect was suspended in it, lift the suspension for a while.

        A suspension is counted in sums. If it hits an honest suspect, the liar may be able to prevent all further sums,
        and that suspension would never end.
        """
        if self.suspended(terms):
            self._lifted_until = terms.round + FORGIVEN

    def note(self, terms: RoundConfig, survivors: Collection[int], *, is_spoiled: bool) -> Report | None:
        """Count a sum of the members `survivors`. Return a report if it leads to a long suspension of few suspects."""
        if not is_spoiled:
            self._note_good_sum(terms)
            return None
        self._note_spoiled_sum(frozenset(survivors) - {terms.me})
        if len(self._suspects) <= 2 and self._level >= _LONG_LEVEL and self.suspended(terms):
            return Report(sorted(self._suspects), self._suspension_length)
        return None

    def _note_good_sum(self, terms: RoundConfig) -> None:
        if not self._suspects.isdisjoint(terms.group):
            self._good_sums += 1
        if self._good_sums >= self._suspension_length + FORGIVEN:
            self._suspects = frozenset()

    def _note_spoiled_sum(self, members: frozenset[int]) -> None:
        """Keep only the suspects that are among the sum's members. If none is, begin anew with these members."""
        self._good_sums = 0
        remaining = self._suspects & members
        if not remaining:
            self._suspects = members
            self._level = 0  # Nobody is suspended yet: one spoiled sum can be an accident, such as a lost disk.
            return
        if remaining == self._suspects:  # This sum has cleared nobody.
            self._level = min(self._level + 1, len(SUSPENSION_LENGTHS) - 1)
        if len(remaining) == 1:
            self._level = max(self._level, _LONG_LEVEL)
        self._suspects = remaining
