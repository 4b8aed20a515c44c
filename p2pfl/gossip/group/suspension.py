"""Suspends members that seem to disturb a group's sums, where nothing can be proved against them.

A suspended member adds nothing to a sum, still adopts its average, and returns by itself. There are four rules:

    Standstill     rounds fail, and nobody knows why
    Unready        the member has kept sessions from beginning
    Losses         chunks were lost because of the member (`round/blame/losses.py`)
    CommonCause    the member was in all sums that were *spoiled*: by a far average, or by false checksums

What counts toward a standstill: with `training.patience` under masks, a far average is a failure, too, because the
member that caused it may have to stay in the sums. It does not count if enough members for a sum have adopted the far
average of the round before unclipped: then this peer's limit is only narrower than theirs.

Far averages, and other failures that another suspension may mend, count half. Rounds that a peer misses, or that have
too few members, leave its count as it is.
"""

import math
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from typing import NamedTuple

from p2pfl.core.machine import Effect, Emit, Vector
from p2pfl.gossip.group import events
from p2pfl.gossip.group.plan import GroupPlan
from p2pfl.gossip.round.blame.losses import FORGIVEN, Losses
from p2pfl.gossip.round.chunks import digest
from p2pfl.gossip.round.rules import RoundConfig
from p2pfl.gossip.round.session import AggregationRound
from p2pfl.gossip.round.suspended import Suspended

FAILURES = 3
"""After so many failed rounds in a row, the turns begin. A guess: a member's crash or restart fails one round."""
FIRST_ROUNDS = 4
"""For how many more rounds a culprit stays suspended."""
REPEAT_ROUNDS = 16
"""The same, if the last culprit's suspension ended fewer than `FORGIVEN` rounds ago."""

MOST_FAILURES = 5.0
"""Failures are counted up to here, so the longest pause is 2^5 = 32 rounds. A guess."""
FORGIVEN_PER_SUM = 0.25
"""How much of a failure is forgiven for each sum that the member takes part in. A guess."""
FEWEST_IN_STAR = 2
"""How many attempts of a star's round must fail before they count as failures. One does not, because an honest member
that is out of step with its star may enroll and then skip the round."""

SUSPENSION_LENGTHS = 0, 4, 16, 64
"""For how many sums suspects are suspended after a spoiled one, by *level*. The level rises with each spoiled sum that
clears nobody. Guesses: a member that always lies ends up spoiling one sum in 65."""
_LONG_LEVEL = 2
"""The level from which a suspension is reported to the operator. A sole suspect has at least this level."""


class Suspensions:
    """The four rules for suspending members, as one peer applies them."""

    def __init__(self, plan: GroupPlan) -> None:
        self._plan = plan
        self._losses = Losses()
        self._common_cause = CommonCause()
        self._standstill = Standstill()
        self._has_last_round_failed = False
        """Whether the last round gave this peer no whole average."""
        self.unready = Unready()
        self._previous_far_digest: bytes | None = None
        """The digest of the previous round's average, if it was far in a training that may stop early; else None."""

    def suspended(self, terms: RoundConfig, for_mismatch: frozenset[int]) -> Suspended:
        """Return whom a new session leaves out.

        Args:
            terms: the session's round, group and rules.
            for_mismatch: the members that a fifth rule suspends, the check of the updates' norms. They are passed on.
        """
        # The session treats the members of `Losses` and `CommonCause` alike. It leaves out as many as the sum can
        # spare, from the first on. So remove duplicates, and keep the order.
        for_losses = tuple(dict.fromkeys((*self._losses.suspended, *self._common_cause.suspended(terms))))
        return Suspended(
            for_mismatch=for_mismatch,
            for_standstill=self._standstill.suspended(terms),
            unready=self.unready.left_out(terms),
            follows_failure=self._has_last_round_failed,
            for_losses=for_losses,
        )

    def note(self, session: AggregationRound, *, far: Vector | None) -> list[Effect]:
        """Tell all rules about a session that has ended; return the events that report new suspensions.

        Args:
            session: the session.
            far: its average if that was far; else None.
        """
        is_far = far is not None
        # A liar could close a sum by keeping a member that has trained out of it, so only a session of all is excused.
        is_excused = session.is_closed and session.linked.issubset(session.enrolled)
        self._has_last_round_failed = not session.is_released and not is_excused
        suspects = session.findings.causes_of_loss()  # the members that may have caused the loss of a chunk
        effects = [
            *self._note_standstill(session, is_far=is_far, has_suspects=bool(suspects), is_excused=is_excused),
            *self._note_unready(session),
            *self._note_losses(session, suspects),
            *self._note_spoiled(session, is_far=is_far),
        ]
        self._previous_far_digest = digest(far) if far is not None and session.terms.may_stop else None
        return effects

    def _note_standstill(
        self, session: AggregationRound, *, is_far: bool, has_suspects: bool, is_excused: bool
    ) -> list[Effect]:
        """Tell `Standstill` whether the round has failed, and whether another rule has an explanation for that."""
        terms = session.terms
        participants = [who for who in terms.group if session.took_part(who)]
        was_tried = terms.may_begin(participants) and not is_excused  # Enough members were there for a sum.
        is_far_failure = is_far and self._does_far_average_count_as_failure(session)
        has_succeeded = session.is_released and not is_far_failure
        averaged = session.enrolled if has_succeeded else ()  # the members of a successful sum
        has_cause = has_suspects or is_far_failure
        suspension = self._standstill.note(terms, averaged, was_tried=was_tried, has_cause=has_cause)
        if suspension is None:
            return []
        who, rounds = suspension
        return [Emit(events.suspended_for_standstill(terms.round, self._plan.names[who], rounds))]

    def _does_far_average_count_as_failure(self, session: AggregationRound) -> bool:
        """Return whether a round whose average was far counts towards a standstill, like a round without an average.

        Ordinarily it does not, because `CommonCause` finds the liar. But if training may stop early, a sum must keep
        enough members with the same model, so that their updates hide each other. That can forbid the suspension that
        `CommonCause` asks for, and then only `Standstill` helps.
        """
        if not session.terms.may_stop:
            return False
        if self._previous_far_digest is None:  # The previous round had no far average.
            return True
        # If enough members began this round from the previous far average, it was not far for them. Then this peer's
        # bound is merely narrower than theirs, and nothing has failed.
        return not session.is_base_of_enough(self._previous_far_digest)

    def _note_unready(self, session: AggregationRound) -> list[Effect]:
        return [
            Emit(events.unready(session.terms.round, self._plan.names[cause.who], rounds, is_star=cause.is_star))
            for cause, rounds in self.unready.note(session)
        ]

    def _note_losses(self, session: AggregationRound, suspects: set[int]) -> list[Effect]:
        """Let `Losses` blame one of the suspects, if there are any."""
        # A session counts as a sum of its members only if it got as far as this peer's acknowledgement of the uploads.
        members = session.findings.acknowledged_for
        counts_as_sum = bool(members)
        has_vote_failed = session.survivors is None
        if has_vote_failed:
            # All peers must blame the same member, or their next vote would fail as well. So only one suspect is kept,
            # whom all choose by the same rule.
            suspects = self._losses.turn_after_split(suspects) - {self._plan.me}
        if has_vote_failed and counts_as_sum:
            self._lift_suspensions(session.terms)
        suspension = self._losses.note(members, suspects)
        if suspension is None:
            return []
        who, sums = suspension
        return [Emit(events.suspended_for_losses(session.terms.round, self._plan.names[who], sums))]

    def _lift_suspensions(self, terms: RoundConfig) -> None:
        """Let the members in again that `Losses` and `CommonCause` suspend: a sum has failed even without them."""
        self._losses.end()
        self._common_cause.note_void(terms)

    def _note_spoiled(self, session: AggregationRound, *, is_far: bool) -> list[Effect]:
        """Tell `CommonCause` who was in a sum, and whether one of these members has spoiled it."""
        plan = self._plan
        # A group may be a star, whose center sums for the other members, its leaves. Only the center judges such a sum.
        is_leaf = session.terms.center not in (None, plan.me)
        if is_leaf or session.survivors is None:
            return []
        # A far average points to a survivor's update only if the sum was checked. Otherwise a member that summed a
        # chunk could have falsified it. And the median of several groups' averages is not this group's sum at all.
        was_sum_checked = bool(session.findings.audit)
        has_false_update = is_far and was_sum_checked and not plan.has_median
        is_spoiled = has_false_update or session.findings.has_wrong_checksums
        suspension = self._common_cause.note(session.terms, session.survivors, is_spoiled=is_spoiled)
        if suspension is None:
            return []
        members, sums = suspension
        return [Emit(events.common_cause(session.terms.round, [plan.names[who] for who in members], sums))]


class Culprit(NamedTuple):
    """A member without which a round has succeeded, and for how many more rounds it stays suspended."""

    who: int
    rounds: int


class Standstill:
    """Ends a series of failed rounds with an unknown cause, by suspending one member after the other.

    A liar can time its messages so that honest members miss each other, and leave no proof. But nobody waits for a
    suspended member, so the round without the liar succeeds. The turn follows from the round's number, so peers agree
    on it. With several groups, those without the liar go on anyway, and this rule is off. Its phases:

        counting   After `FAILURES` failed rounds in a row, the turns begin.
        turns      Each round suspends another member. If the round succeeds, that one is the culprit.
        culprit    It stays suspended for some rounds; then counting begins anew. A failure restarts the turns.
    """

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
        if has_missed_a_round:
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
    """Pauses members whose silence has made enrollments fail: they are left out of a round's first attempt.

    Two failures give a pause of 4 rounds, each further one doubles it, and each sum forgives a part of a failure.
    Silence cannot be proven, and a bad link looks the same, so nobody is accused. Peers need not agree: a pause takes
    effect only if the session's leader and as many other members as may collude all have it.

    A star's center can make any leaf look silent. So a leaf blames its center or the whole star, never another leaf.
    """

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


class Report(NamedTuple):
    """What the operator is told: the suspects, and for how many sums one of them is suspended."""

    suspects: list[int]
    sums: int


class CommonCause:
    """Finds a member that spoils sums under cover of the masks. The suspects are those that were in all of them.

    Each round suspends one drawn suspect, who is cleared if that sum is spoiled too. After spoiled sums of {1, 2, 3}
    and {3, 4, 5}, member 3 is suspended for 16 sums. This proves nothing, so suspensions end, and the suspects are
    forgotten after `FORGIVEN` further good sums.
    """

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
