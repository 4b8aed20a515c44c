"""Suspends members from some sums, without proof and without an accusation.

A suspended member adds nothing to a sum, still adopts its average, and returns by itself. Each cause has its class:

    CommonCause   the member was in all sums that were spoiled
    Standstill    rounds fail, and nobody knows why
    Unready       the member has kept sessions from beginning
    Losses        chunks were lost because of the member; see `p2pfl.gossip.round.losses`

`Suspensions`, the last class of the file, puts them together for the group's machine.
"""

import math
from collections.abc import Collection
from dataclasses import dataclass
from typing import NamedTuple

from p2pfl.core.machine import Effect, Emit, Vector
from p2pfl.gossip.group import events
from p2pfl.gossip.group.plan import GroupPlan
from p2pfl.gossip.round.chunks import digest
from p2pfl.gossip.round.context import Suspended
from p2pfl.gossip.round.losses import FORGIVEN, Losses
from p2pfl.gossip.round.rules import Terms
from p2pfl.gossip.round.session import Session

# Finds the member that spoils sums in a way that masks hide, and leaves it out of the next ones.
#
# A sum is spoiled if its average is far beyond the norm bound, or if checksums contradict it although it is right.
# Nobody sees whose update or checksums did that. But that member was in every such sum, so each of them clears all
# others. Where groups change, that is enough. Where they do not, the members that are left are suspended in turn. This
# proves nothing, so nobody is excluded: a suspended member still adopts the averages, and returns by itself.

TURNS = 0, 4, 16, 64
"""For how many sums members take turns after a spoiled one, by how many spoiled sums have cleared nobody. The only
member that is left is suspended for 16 at least. Guesses: a member that always lies ends up spoiling one sum in 65."""
_LONG_LEVEL = 2
"""The first place in `TURNS` that operators are told of."""


class CommonCause:
    """Whom one peer leaves out because of spoiled sums."""

    def __init__(self) -> None:
        self._possible: frozenset[int] = frozenset()
        """The other members that were in all spoiled sums."""
        self._level = 0
        """The place in `TURNS`."""
        self._left = 0
        """For how many sums one of them is still suspended; below zero, how many there were since."""
        self._turns_from = 0
        """The first round in which members may take turns again."""

    def suspended(self, terms: Terms) -> tuple[int, ...]:
        """Return who is suspended in a round: one member or none. Peers that saw the same sums draw the same one."""
        is_between_turns = len(self._possible) > 1 and terms.round < self._turns_from
        if self._left <= 0 or is_between_turns:
            return ()
        present = self._possible.intersection(terms.group)
        return tuple(sorted(present, key=lambda who: terms.leader_rank(b"pause", who))[:1])

    def note_void(self, terms: Terms) -> None:
        """Stop taking turns for a while: if an honest member is suspended, a liar can keep the rest from any sum."""
        if self.suspended(terms):
            self._turns_from = terms.round + FORGIVEN

    def note(self, terms: Terms, survivors: Collection[int], *, is_spoiled: bool) -> tuple[list[int], int] | None:
        """Count a sum.

        Args:
            terms: the terms of its round.
            survivors: who was in it.
            is_spoiled: whether its average was far, or checksums contradicted it although it was right.

        Returns:
            The one or two members that are left, and for how many sums one is suspended; None unless that is long.
        """
        if not is_spoiled:
            if not self._possible.isdisjoint(terms.group):
                self._left -= 1
            if self._left <= -FORGIVEN:
                self._possible = frozenset()
            return None
        others = frozenset(survivors) - {terms.me}
        if self._possible.isdisjoint(others):  # A single spoiled sum can be an accident, such as a member's lost disk.
            self._possible = others
            self._left = 0
            self._level = 0
            return None
        if self._possible <= others:  # This sum has cleared nobody.
            self._level = min(self._level + 1, len(TURNS) - 1)
        self._possible &= others
        if len(self._possible) == 1:
            self._level = max(self._level, _LONG_LEVEL)
        self._left = TURNS[self._level]
        if len(self._possible) <= 2 and self._level >= _LONG_LEVEL and self.suspended(terms):
            return sorted(self._possible), self._left
        return None


# Ends a standstill without knowing its cause: the members are suspended in turn, until a round has a sum.
#
# Messages with the right timing can make honest members miss each other, and leave nothing to prove. But a suspended
# member neither leads nor joins a session, so nobody waits for what it says. The turn follows from the round's
# number alone. So peers that saw different things agree again once all have seen the standstill.
#
# This is for rounds with all members in one group. With several groups, those without the liar go on.

FAILURES = 3
"""After so many failed rounds in a row, the turns begin. A guess: a death or a restart costs one."""
FIRST, AGAIN = 4, 16
"""For how many more rounds the member stays suspended whose turn brought a sum: once, and if the standstill returns."""


class Standstill:
    """Who is suspended, as one peer sees it."""

    def __init__(self) -> None:
        self._failures = 0.0
        """How many rounds have failed since the last sum; one with a known cause counts half."""
        self._next = 0
        """The round after the last one that was counted."""
        self._kept: int | None = None
        """The member whose suspension has brought a sum."""
        self._until = -FORGIVEN
        """The last round in which the member `_kept` is suspended."""

    def suspended(self, terms: Terms) -> int | None:
        """Return who is suspended in a round. Nobody is, for a peer that has missed the round before."""
        is_all = terms.center is None and len(terms.group) == len(terms.roster) > terms.min_survivors
        if not terms.guards.suspends_for_failures or not is_all or terms.round != self._next:
            return None
        if self._kept is not None:
            return self._kept
        return terms.group[terms.round % len(terms.group)] if self._failures >= FAILURES else None

    def note(
        self, terms: Terms, averaged: Collection[int], *, was_tried: bool, has_cause: bool = False
    ) -> tuple[int, int] | None:
        """Count a round.

        Args:
            terms: the round's terms.
            averaged: who was in its session, if that gave a whole average; else nobody.
            was_tried: whether enough members were there for a sum.
            has_cause: whether a known cause explains its failure. Then it counts half, so that the cause goes first.

        Returns:
            The member that stays suspended from now on, and for how many rounds; None if there is no news.
        """
        suspended = self.suspended(terms)
        # Only a sum ends the count. A liar can make each peer in turn miss some rounds.
        self._next = terms.round + 1
        if not averaged:
            if was_tried:
                self._failures += 0.5 if has_cause else 1.0
            self._kept = None
            return None
        has_served = self._kept is not None and terms.round >= self._until
        if suspended is None or suspended in averaged or has_served:
            self._failures = 0
            self._kept = None
        elif self._kept is None:  # The first sum after the standstill, and it was made without this member.
            rounds = AGAIN if terms.round < self._until + FORGIVEN else FIRST
            self._kept = suspended
            self._until = terms.round + rounds
            return suspended, rounds
        return None


# Remembers who has kept sessions from beginning, so that the next rounds do not fail in the same way.
#
# Silence cannot be proven, and a bad link looks the same. So nobody is accused, and the member still adopts the
# averages. Peers need not agree. In a group, the member is left out if the leader and as many others as may collude
# remember it; else all join a session with it.
#
# A center can make any leaf look silent to the other leaves. So unless the center itself was not ready, a leaf
# remembers only the star that never began, and holds nothing against its members elsewhere.

LONGEST = 32
"""For how many rounds a member is left out at most. A guess, as is `MADE_UP`."""
MADE_UP = 0.25
"""How much of a failed attempt a member makes up for with each sum that it takes part in."""


class Cause(NamedTuple):
    """A member, or the star whose center it is."""

    who: int
    is_star: bool = False


@dataclass
class _Record:
    failures: float = 0.0
    """How many attempts it has made fail, less what it has made up for."""
    left: int = 0
    """For how many more rounds it is left out. Only those count in which this peer meets it: a group that was delayed
    skips many."""


class Unready:
    """Whom one peer leaves out of the first attempt to enroll: for 4 rounds after 2 failures, doubled by each more."""

    def __init__(self) -> None:
        self._records: dict[Cause, _Record] = {}

    @property
    def members(self) -> frozenset[int]:
        """The members that are left out wherever this peer meets them."""
        return frozenset(cause.who for cause, record in self._records.items() if record.left and not cause.is_star)

    def left_out(self, terms: Terms) -> int | None:
        """Return who is left out in a round; of several members, the one that has failed most."""
        failures = {cause.who: record.failures for cause, record in self._met(terms) if record.left}
        return max(failures, key=failures.__getitem__, default=None)

    def _met(self, terms: Terms) -> list[tuple[Cause, _Record]]:
        """Return the records of the members, or the star, that this peer meets in a round."""
        met = []
        for cause, record in self._records.items():
            is_here = cause.who == terms.center if cause.is_star else cause.who in terms.group
            if is_here:
                met.append((cause, record))
        return met

    def note(self, session: Session) -> list[tuple[Cause, int]]:
        """Count a round; return who is left out from now on, and for how many rounds."""
        failed = _failures(session)
        suspended: list[tuple[Cause, int]] = []
        for cause, record in self._met(session.terms):
            # A session without the member tolerates less, which a liar could use to spoil each of them.
            is_missed = session.spent and not session.is_released and cause.who not in session.enrolled
            record.left = 0 if is_missed else max(0, record.left - 1)
            if session.is_released and cause.who in session.enrolled and cause not in failed:
                record.failures = max(0.0, record.failures - MADE_UP)
        for cause, attempts in failed.items():
            record = self._records.setdefault(cause, _Record())
            record.failures = min(record.failures + attempts, math.log2(LONGEST))
            if record.failures > 1:
                record.left = 2 ** math.ceil(record.failures)
                suspended.append((cause, record.left))
        return suspended


def _failures(session: Session) -> dict[Cause, int]:
    """Return how many attempts of a round have failed because of whom."""
    terms = session.terms
    failed = session.failed_attempts
    if failed is None:
        return {}
    # An honest member that is out of step with its star may advert and then pass the round, which costs one attempt.
    least = 1 if terms.center is None else 2
    # A leaf hears only its center at first hand.
    heard = set(terms.group) - {terms.me} if terms.center in (None, terms.me) else {terms.center}
    failures = {Cause(who): count for who, count in failed.items() if who in heard and count >= least}
    if failures or terms.center is None or terms.center == terms.me:
        return failures
    # A leaf cannot tell who kept its star from beginning, so it remembers the star.
    has_begun = session.spent or session.survivors
    return {Cause(terms.center, is_star=True): session.attempt} if not has_begun and session.attempt >= least else {}


# Whom a peer leaves out of sums without a proof: for a while, and without an accusation.


class Suspensions:
    """All that one peer suspends members for.

    That is lost chunks (`Losses`), spoiled sums (`CommonCause`), failed rounds (`Standstill`), and failed attempts to
    enroll (`Unready`).
    """

    def __init__(self, plan: GroupPlan) -> None:
        self._plan = plan
        self._lost = Losses()
        self._spoiled = CommonCause()
        self._standstill = Standstill()
        self._has_failed = False
        """Whether the last round gave this peer no whole average."""
        self.unready = Unready()
        self._far = b""
        """The digest of the last average, if it was far and members may stop; else empty."""

    def suspended(self, terms: Terms, for_mismatch: frozenset[int]) -> Suspended:
        """Return whom a new session leaves out. `for_losses` counts in order, as far as the sum can spare members."""
        return Suspended(
            for_mismatch=for_mismatch,
            for_standstill=self._standstill.suspended(terms),
            unready=self.unready.left_out(terms),
            follows_failure=self._has_failed,
            for_losses=tuple(dict.fromkeys((*self._lost.suspended, *self._spoiled.suspended(terms)))),
        )

    def note(self, session: Session, *, far: Vector | None) -> list[Effect]:
        """Count a session that has ended, given its average if that was far away; return notes on new suspensions."""
        self._has_failed = not session.is_released
        causes = session.causes_of_loss()
        return [
            *self._note_standstill(session, far, has_cause=bool(causes)),
            *self._note_unready(session),
            *self._note_losses(session, causes),
            *self._note_spoiled(session, is_far=far is not None),
        ]

    def _note_standstill(self, session: Session, far: Vector | None, *, has_cause: bool) -> list[Effect]:
        terms = session.terms
        was_tried = terms.may_begin([who for who in terms.group if session.took_part(who)])
        # `AnonymitySets` can forbid to suspend a liar whose far averages keep the bases apart, so such rounds count as
        # failed. But if enough members have adopted the last one as it was, this peer's norm bound is merely narrower
        # than theirs.
        was_last_adopted = bool(self._far) and session.is_base_of_enough(self._far)
        is_lost = far is not None and terms.may_stop and not was_last_adopted
        self._far = digest(far) if far is not None and terms.may_stop else b""
        averaged = session.enrolled if session.is_released and not is_lost else ()
        suspension = self._standstill.note(terms, averaged, was_tried=was_tried, has_cause=has_cause or is_lost)
        if suspension is None:
            return []
        who, rounds = suspension
        return [Emit(events.suspended_for_standstill(terms.round, self._plan.names[who], rounds))]

    def _note_unready(self, session: Session) -> list[Effect]:
        return [
            Emit(events.unready(session.terms.round, self._plan.names[cause.who], rounds, is_star=cause.is_star))
            for cause, rounds in self.unready.note(session)
        ]

    def _note_losses(self, session: Session, causes: set[int]) -> list[Effect]:
        if session.survivors is None:  # No survivors were certified, so the causes are those of split votes.
            causes = self._lost.turn_after_split(causes) - {self._plan.me}
            if session.acknowledged_for:
                self._lost.end()
                self._spoiled.note_void(session.terms)
        suspension = self._lost.note(session.acknowledged_for, causes)
        if suspension is None:
            return []
        who, sums = suspension
        return [Emit(events.suspended_for_losses(session.terms.round, self._plan.names[who], sums))]

    def _note_spoiled(self, session: Session, *, is_far: bool) -> list[Effect]:
        plan = self._plan
        is_leaf = session.terms.center not in (None, plan.me)
        if not plan.guards.suspends_for_losses or is_leaf or session.survivors is None:
            return []
        # Without a check of the sum, an aggregator that is not in it could have led the average away.
        is_spoiled = (is_far and bool(session.audit) and not plan.has_median) or session.has_wrong_checksums
        suspension = self._spoiled.note(session.terms, session.survivors, is_spoiled=is_spoiled)
        if suspension is None:
            return []
        members, sums = suspension
        return [Emit(events.common_cause(session.terms.round, [plan.names[who] for who in members], sums))]
