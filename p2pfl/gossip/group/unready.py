"""Remembers who has kept sessions from beginning, so that the next rounds do not fail in the same way.

A *session* is the sum of one round. It begins once all its members have enrolled and are ready. If one stays silent,
the others wait for a deadline and enroll again, which is another *attempt*. After each round, `suspension.py` calls
`Unready.note`, which counts the attempts that each member has made fail. At a failure that takes the count above 1,
this peer *pauses* the member: it leaves the member out of the first attempt, for 4 rounds after 2 failures. Each
further failure doubles the pause, and each sum that the member takes part in forgives a part of a failure.

Silence cannot be proven, and a bad link looks the same. So nobody is accused, and the member still gets the averages.
Each peer keeps its own records, and peers need not agree. A pause takes effect only if the session's leader and as many
other members as may collude have all paused the member. Otherwise all join a session that includes it.

If the members form a fixed graph, a group is a *star*: a center, and its neighbors as leaves. Leaves hear each other
only through the center, which can make any leaf look silent. So a leaf blames its center or the star as a whole, and
never another leaf.
"""

import math
from collections.abc import Mapping
from dataclasses import dataclass
from typing import NamedTuple

from p2pfl.gossip.round.rules import RoundConfig
from p2pfl.gossip.round.session import AggregationRound

MOST_FAILURES = 5.0
"""Failures are counted up to here, so the longest pause is 2^5 = 32 rounds. A guess."""
FORGIVEN_PER_SUM = 0.25
"""How much of a failure is forgiven for each sum that the member takes part in. A guess."""
FEWEST_IN_STAR = 2
"""How many attempts of a star's round must fail before they count as failures. One does not, because an honest member
that is out of step with its star may enroll and then skip the round."""


class Cause(NamedTuple):
    """What keeps sessions from beginning: the member `who`, or with `is_star` the star whose center it is."""

    who: int
    is_star: bool = False


@dataclass
class _Record:
    """What a peer holds against one `Cause`."""

    failures: float = 0.0
    """How many attempts it has made fail, less what is forgiven."""
    rounds_left: int = 0
    """How many rounds of its pause are left. Only rounds in which it is in this peer's group are counted. An end at a
    fixed round would not do, because a delayed group skips many rounds to catch up."""


class Unready:
    """Whom one peer leaves out of the first attempt to enroll, and for how long."""

    def __init__(self) -> None:
        self._records: dict[Cause, _Record] = {}

    @property
    def members(self) -> frozenset[int]:
        """The members that are left out wherever this peer meets them."""
        return frozenset(
            cause.who for cause, record in self._records.items() if record.rounds_left and not cause.is_star
        )

    def left_out(self, terms: RoundConfig) -> int | None:
        """Return the paused member of the round with these terms; of several, the one with the most failures."""
        paused = {cause.who: record.failures for cause, record in self._records_in(terms) if record.rounds_left}
        return max(paused, key=lambda who: paused[who], default=None)

    def _records_in(self, terms: RoundConfig) -> list[tuple[Cause, _Record]]:
        """Return the records of the members, or the star, that this peer meets in a round."""
        met = []
        for cause, record in self._records.items():
            is_here = cause.who == terms.center if cause.is_star else cause.who in terms.group
            if is_here:
                met.append((cause, record))
        return met

    def note(self, session: AggregationRound) -> list[tuple[Cause, int]]:
        """Count a round that has ended; return the pauses that begin now, each as its cause and its rounds."""
        failures = _failures(session)
        for cause, record in self._records_in(session.terms):
            was_enrolled = cause.who in session.enrolled
            if not was_enrolled and _has_failed_after_upload(session):
                # The session ran without the paused member, and failed. A smaller session tolerates fewer faults, so
                # another member, a liar, might spoil each session for as long as the pause lasts. End the pause.
                record.rounds_left = 0
            else:
                record.rounds_left = max(0, record.rounds_left - 1)
            took_part_in_sum = was_enrolled and session.is_released
            if took_part_in_sum and cause not in failures:
                record.failures = max(0.0, record.failures - FORGIVEN_PER_SUM)
        return self._begin_pauses(failures)

    def _begin_pauses(self, failures: Mapping[Cause, int]) -> list[tuple[Cause, int]]:
        """Add a round's failures to the records; return the pauses that follow from them."""
        pauses = []
        for cause, attempts in failures.items():
            record = self._records.setdefault(cause, _Record())
            record.failures = min(record.failures + attempts, MOST_FAILURES)
            if record.failures > 1:
                record.rounds_left = 2 ** math.ceil(record.failures)
                pauses.append((cause, record.rounds_left))
        return pauses


def _has_failed_after_upload(session: AggregationRound) -> bool:
    """Return whether this peer has sent its update (`spent`), and got no complete average (`is_released`)."""
    return session.spent and not session.is_released


def _failures(session: AggregationRound) -> dict[Cause, int]:
    """Return how many attempts of a round have failed because of whom, as far as this peer can tell."""
    terms = session.terms
    by_member = session.failed_attempts
    if by_member is None:  # Pauses do not apply to this kind of round, such as one without masks.
        return {}
    if terms.center is None:
        return _of_other_members(by_member, terms, fewest=1)
    if terms.center == terms.me:
        return _of_other_members(by_member, terms, fewest=FEWEST_IN_STAR)
    return _seen_by_leaf(session, terms.center, by_member.get(terms.center, 0))


def _of_other_members(by_member: Mapping[int, int], terms: RoundConfig, *, fewest: int) -> dict[Cause, int]:
    """Return the failures for a peer that hears all members at first hand: in a group, or as a star's center."""
    others = set(terms.group) - {terms.me}
    return {Cause(who): attempts for who, attempts in by_member.items() if who in others and attempts >= fewest}


def _seen_by_leaf(session: AggregationRound, center: int, failed_by_center: int) -> dict[Cause, int]:
    """Return the failures for a leaf: those of its center, or else those of a star that never began."""
    if failed_by_center >= FEWEST_IN_STAR:
        return {Cause(center): failed_by_center}
    has_begun = session.spent or bool(session.survivors)  # This leaf has uploaded, or the members have voted.
    attempts_given_up = session.attempt
    if has_begun or attempts_given_up < FEWEST_IN_STAR:
        return {}
    return {Cause(center, is_star=True): attempts_given_up}
