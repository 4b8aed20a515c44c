"""Who has come to a round, who is still awaited, and who is left out of its session.

This is the bookkeeping of the first stage of a round, `Enroll`, at one peer. Much of it guards against one attack: a
liar delays honest members, so that a session begins with only a few, whose updates their sum then hardly hides.

A member comes by signing an *advert*. Then a leader proposes the members of a session, in an *enrollment*. Usually it
proposes all who came. If that session does not begin, all advert again in the next *attempt*.

A member that has come is left out of the session if it is

    a suspect   It broke the protocol in this round.
    barred      It cannot take part in this round, or earlier rounds have suspended it (`barring.py`).
    outvoted    In an earlier attempt, it proposed to leave out members that the others began with.
    silent      It did not get ready in an earlier attempt. It is left out of the last attempt only.
    unready     It kept the sessions of earlier rounds from beginning. It is left out of the first attempt only.

`terms.may_begin` says whether some members are enough for a session, and `threshold(n)` is three quarters of n.
"""

from collections.abc import Collection, Sequence
from typing import NamedTuple

from p2pfl.core.statements import MAX_ATTEMPTS, Advert, Deal, Enrollment, Ready
from p2pfl.gossip.round.context import Context
from p2pfl.gossip.round.deadlines import Wait
from p2pfl.gossip.round.enrolling.barring import awaits_replacement, barred_members, unfit_members
from p2pfl.gossip.round.rules import threshold

_FIRST_ATTEMPT = 0


class Gathered(NamedTuple):
    """When this peer stopped waiting for more adverts, and whose it had by then."""

    at: float
    members: frozenset[int]


class Attendance:
    """What one peer knows of the members that want to enroll. `Enroll` keeps it up to date.

    Attributes:
        attempt: the number of this attempt, from 0.
        expected: the members of the group that have a link to this peer, and have not fallen behind.
        late: the members whose group was still in an earlier round. This peer waits longer for their adverts.
        advert_times: by member, when its advert of this attempt came.
        enrollment_times: by leader, when its enrollment of this attempt came.
        gathered: None while this peer waits for adverts of this attempt.
        has_gathered_first: whether its wait for the first attempt's adverts came to its end. Only that wait is long
            enough for members that are still training.
        outvoted, silent: who is left out after a failed attempt; see above.
    """

    def __init__(self, context: Context) -> None:
        self.context = context
        self.attempt = 0
        self.expected: frozenset[int] = frozenset()
        self.late: frozenset[int] = frozenset()
        self.advert_times: dict[int, float] = {}
        self.enrollment_times: dict[int, float] = {}
        self.gathered: Gathered | None = None
        self.has_gathered_first = False
        self.outvoted: set[int] = set()
        self.silent: set[int] = set()

    @property
    def most_liars(self) -> int:
        """The largest number of liars to reckon with. Any larger set of members has an honest one."""
        return max(1, self.context.terms.colluders)

    @property
    def is_strict(self) -> bool:
        """Whether members refuse an enrollment that leaves out anybody whom they would have proposed.

        The charter turns this on. It never holds in a group with a center, whose other members do not see each other.
        """
        return self.context.terms.guards.enrolls_all and self.context.terms.center is None

    def begin_attempt(self, attempt: int) -> None:
        """Forget who came to the last attempt."""
        self.attempt = attempt
        self.late = frozenset()
        self.advert_times = {}
        self.enrollment_times = {}
        self.gathered = None

    def note_arrivals(self) -> None:
        """Note the time for adverts and enrollments that have come since the last call."""
        statements = self.context.statements
        now = self.context.deadlines.now
        for who in statements.signed(Advert, self.attempt):
            self.advert_times.setdefault(who, now)
        for who in statements.signed(Enrollment, self.attempt):
            self.enrollment_times.setdefault(who, now)

    def stop_waiting(self) -> None:
        """Note that this peer waits for no more adverts in this attempt."""
        if self.gathered is None:
            adverts = self.context.statements.signed(Advert, self.attempt)
            self.gathered = Gathered(self.context.deadlines.now, frozenset(adverts))
            self.has_gathered_first |= self.attempt == _FIRST_ATTEMPT

    # Who is awaited

    @property
    def has_adverted(self) -> bool:
        """Whether this peer has signed its advert of this attempt."""
        return self.context.terms.me in self.context.statements.signed(Advert, self.attempt)

    @property
    def unheard(self) -> set[int]:
        """The members of the group whose advert has not arrived, except for suspects."""
        adverts = self.context.statements.signed(Advert, self.attempt)
        return set(self.context.terms.group).difference(adverts, self.context.suspects)

    @property
    def are_enough(self) -> bool:
        """Whether the members that have adverted are enough for a session."""
        return self.context.terms.may_begin(self.context.statements.signed(Advert, self.attempt))

    @property
    def is_closed(self) -> bool:
        """Whether the deadline for adverts has passed, and also the later one if `late` members are missing."""
        deadlines = self.context.deadlines
        late_and_unheard = self.late.difference(self.context.statements.signed(Advert, _FIRST_ATTEMPT))
        return deadlines.is_due(Wait.CLOSE) and (not late_and_unheard or deadlines.is_due(Wait.CLOSE_FOR_LATE))

    @property
    def awaits_more(self) -> bool:
        """Whether the first attempt waits beyond its usual deadline, because a liar may be delaying members."""
        if self.attempt > _FIRST_ATTEMPT:
            return False
        came = self.context.statements.signed(Advert, self.attempt).keys() - self.context.suspects
        return awaits_replacement(self.context, self.attempt) or self.leaves_many_behind(came)

    def leaves_many_behind(self, members: Collection[int]) -> bool:
        """Return whether a session of these members would begin without too many who are still on their way.

        After an attempt or a round has failed, members give it up at different times. A liar could keep most of them
        busy in it, and begin a session with the few whose updates it wants to learn. So a session must wait if both of
        these hold: more members are missing than can be liars, and it has fewer than three quarters of all.
        """
        context = self.context
        if not self.is_strict or context.masks is None:
            return False
        awaited = self._awaited_after_failure()
        if not awaited:
            return False
        barred = self.barred()
        in_session = set(members) - barred
        rightly_left_out = barred.union(context.suspects, self.outvoted, self.silent)
        behind = awaited - in_session - rightly_left_out
        return len(behind) > self.most_liars and len(in_session) < threshold(len(in_session | behind))

    def _awaited_after_failure(self) -> set[int]:
        """Return who should come from an attempt or a round that has just failed; nobody if none has."""
        context = self.context
        if self.attempt > _FIRST_ATTEMPT:  # All who came to the first attempt, unless they seem to have died since.
            came_first = context.linked.intersection(context.statements.signed(Advert, _FIRST_ATTEMPT))
            return {who for who in came_first if context.is_here(who) or context.is_ahead(who)}
        # After a failed round: all expected members, for as long as a liar can keep one of them busy in that round.
        if context.suspended.follows_failure and not context.deadlines.is_due(Wait.HELD_BACK):
            return set(self.expected)
        return set()

    # Who is left out

    def barred(self) -> frozenset[int]:
        """Return the members that may neither be in the session nor lead; see `barring.py`."""
        still_expected = frozenset[int]() if self.is_closed else self.expected
        return barred_members(self.context, self.attempt, still_expected)

    def barred_for_base(self) -> frozenset[int]:
        """Return the members that are barred because their base, the last average, is not that of most members."""
        return unfit_members(self.context, self.attempt, for_mismatch=frozenset())

    def to_propose(self, came: Collection[int]) -> set[int]:
        """Return whom to propose of the members that came: all that no reason leaves out."""
        context = self.context
        barred = self.barred()
        members = {who for who in came if not self.is_out_for_silence(who)} - context.suspects - barred - self.outvoted
        # The unready member is left out only if the rest suffice, and are three quarters of all who could take part.
        without_unready = members - {context.suspended.unready}
        eligible = self.expected.union(members) - barred
        can_spare_it = context.terms.may_begin(without_unready) and len(without_unready) >= threshold(len(eligible))
        return without_unready if self.attempt == _FIRST_ATTEMPT and can_spare_it else members

    def is_out_for_silence(self, who: int) -> bool:
        """Return whether this is the last attempt, and the member did not get ready in an earlier one."""
        return self.attempt + 1 == MAX_ATTEMPTS and who in self.silent

    # The members of an enrollment

    def joined(self, enrollment: Enrollment) -> set[int]:
        """Return which of the proposed members have joined: they have dealt key shares, or said they are ready."""
        statements = self.context.statements
        session = self.context.enrolled(enrollment).id
        signers = {*statements.signed(Deal, session), *statements.signed(Ready, session)}
        return signers.intersection(enrollment.members)

    def common_base(self, members: Sequence[int]) -> bytes:
        """Return the digest of the *base*, the last average, if these members all have the same and sum their changes.

        Otherwise they sum whole models, and the result is empty.
        """
        if self.context.base is None:
            return b""
        adverts = self.context.statements.of(Advert, self.attempt)
        bases = {adverts[member].base for member in members}
        return bases.pop() if len(bases) == 1 else b""
