"""Ends a standstill, a series of failed rounds with an unknown cause, by leaving out one member after the other.

A liar can time its messages so that honest members miss each other, and leave no proof of that. But nobody waits for a
*suspended* member, so the round in which the liar is suspended succeeds. Whose turn it is follows from the round's
number alone, so all peers that have seen the standstill suspend the same member.

A peer is in one of three phases:

    counting   Nobody is suspended. After `FAILURES` failed rounds in a row, the turns begin.
    turns      Each round suspends another member. If a round succeeds without that member, it is the *culprit*.
    culprit    The culprit stays suspended for some rounds; then counting begins anew. A failure restarts the turns.

This is only for rounds with all members in one group: with several groups, those without the liar go on anyway.
`suspension.py` calls it. Members are named by their place in the roster.
"""

import math
from collections.abc import Collection
from typing import NamedTuple

from p2pfl.gossip.round.blame.losses import FORGIVEN
from p2pfl.gossip.round.rules import RoundConfig

FAILURES = 3
"""After so many failed rounds in a row, the turns begin. A guess: a member's crash or restart fails one round."""
FIRST_ROUNDS = 4
"""For how many more rounds a culprit stays suspended."""
REPEAT_ROUNDS = 16
"""The same, if the last culprit's suspension ended fewer than `FORGIVEN` rounds ago."""


class Culprit(NamedTuple):
    """A member without which a round has succeeded, and for how many more rounds it stays suspended."""

    who: int
    rounds: int


class Standstill:
    """Who is suspended, as one peer sees it."""

    def __init__(self) -> None:
        self._failures = 0.0
        """How many rounds have failed since counting began; one with a known cause counts half."""
        self._next_round = 0
        """The round after the last one that was counted."""
        self._culprit: int | None = None
        """The culprit while it is suspended; None in the other two phases."""
        self._suspended_until = -math.inf
        """The last round of the latest culprit's suspension; minus infinity before the first culprit."""

    def suspended(self, terms: RoundConfig) -> int | None:
        """Return the member that is suspended in the round that `terms` describe; None if there is none."""
        has_missed_a_round = terms.round != self._next_round
        if not terms.guards.suspends_for_failures or has_missed_a_round:
            return None
        is_star = terms.center is not None  # In a star, one member sums for its neighbors.
        has_all_members = not is_star and len(terms.group) == len(terms.roster)
        can_spare_one = len(terms.group) > terms.min_survivors
        if not has_all_members or not can_spare_one:
            return None
        if self._culprit is not None:
            return self._culprit
        if self._failures < FAILURES:
            return None
        return terms.group[terms.round % len(terms.group)]

    def note(
        self, terms: RoundConfig, averaged: Collection[int], *, was_tried: bool, has_cause: bool = False
    ) -> Culprit | None:
        """Record how a round has ended, and go to the next phase if that is due.

        Args:
            terms: the round's number, its group and its rules.
            averaged: the members that took part, if the round gave a whole average; empty if it failed.
            was_tried: whether enough members were there for a sum. If not, its failure is not counted.
            has_cause: whether a known cause explains its failure. Then it counts half, so that the rule for that cause
                gets its chance first.

        Returns:
            The culprit, if this round has found one.
        """
        suspended = self.suspended(terms)
        # Rounds that this peer has missed do not reset the count: a liar could make each peer in turn miss some.
        self._next_round = terms.round + 1
        if averaged:
            return self._note_success(terms.round, averaged, suspended)
        if was_tried:
            self._failures += 0.5 if has_cause else 1.0
        self._culprit = None  # Suspending it has not helped, so the turns go on.
        return None

    def _note_success(self, round: int, averaged: Collection[int], suspended: int | None) -> Culprit | None:
        """Record a round that gave an average; return the culprit if this round has found one."""
        is_suspension_over = self._culprit is not None and round >= self._suspended_until
        # The other members may have let in the one that this peer had suspended. Then it was not the obstacle.
        if suspended is None or suspended in averaged or is_suspension_over:
            self._failures = 0
            self._culprit = None
            return None
        if self._culprit is not None:  # It stays suspended.
            return None
        is_relapse = round < self._suspended_until + FORGIVEN
        rounds = REPEAT_ROUNDS if is_relapse else FIRST_ROUNDS
        self._culprit = suspended
        self._suspended_until = round + rounds
        return Culprit(suspended, rounds)
