"""Who has come to a round, who is still awaited, and who is left out of its session.

This is the bookkeeping of the first stage of a round, `Enroll`, at one peer. Much of it guards against one attack: a
liar delays honest members, so that a session begins with only a few, whose updates their sum then hardly hides.

A member comes by signing an *advert*. Then a leader proposes the members of a session, in an *enrollment*. Usually it
proposes all who came. If that session does not begin, all advert again in the next *attempt*.

A member that has come is left out for these reasons. "If spared" means: only if enough others remain for a session.

    reason       the member                                                left out
    suspect      broke the protocol in this round                          always
    outvoted     proposed to leave out members that the others began with  of all later attempts
    silent       did not get ready in an earlier attempt                   of the last attempt
    other base   did not adopt the same last average (*base*) as most      if spared, where updates have a bound
    mismatch     may have lied about the length of its update              if spared
    standstill   has its turn to pause, after rounds without a sum         if spared
    unready      kept the sessions of earlier rounds from beginning        of the first attempt, if spared and T remain

T is three quarters of the members; see `rules.threshold`. Earlier rounds decide on the last three reasons, and hand
them over in `Context.suspended`. Members left out for another base, a mismatch or a standstill are *barred*: they do
not lead either.
"""

from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from typing import NamedTuple

from p2pfl.core.statements import MAX_ATTEMPTS, Advert, Deal, Enrollment, Ready
from p2pfl.gossip.round.context import Context
from p2pfl.gossip.round.deadlines import Wait
from p2pfl.gossip.round.rules import threshold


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
        has_gathered_first: whether it waited for those of the first attempt, which gives members time to train.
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
        """Whether members refuse an enrollment that leaves out anybody whom they would have proposed."""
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
            self.has_gathered_first |= self.attempt == 0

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
        """Whether no more adverts are waited for."""
        deadlines = self.context.deadlines
        late_and_unheard = self.late.difference(self.context.statements.signed(Advert, 0))
        return deadlines.is_due(Wait.CLOSE) and (not late_and_unheard or deadlines.is_due(Wait.CLOSE_FOR_LATE))

    @property
    def awaits_more(self) -> bool:
        """Whether the first attempt waits beyond its usual deadline, because a liar may be delaying members."""
        came = self.context.statements.signed(Advert, 0).keys() - self.context.suspects
        return self._awaits_replacement or (self.attempt == 0 and self.leaves_many_behind(came))

    @property
    def _awaits_replacement(self) -> bool:
        """Whether this peer waits for more adverts, so that a session can do without the member that has to pause.

        It waits if the adverts so far are too few without that member, but would be enough with those of all linked
        members. Otherwise a liar would never have to pause: it could keep another member busy in the previous round,
        and so make itself indispensable.
        """
        context = self.context
        may_begin = context.terms.may_begin
        pausing = context.suspended.for_standstill
        if pausing is None or self.attempt > 0 or context.deadlines.is_due(Wait.HELD_BACK):
            return False
        came = set(context.statements.signed(Advert, 0))
        may_come = came | context.linked
        left_out = context.suspects | self.unfit(context.suspended.for_mismatch) | {pausing}
        are_enough_now = may_begin(came - left_out)
        return not are_enough_now and may_begin(may_come - left_out)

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
        if self.attempt > 0:
            came_first = context.linked.intersection(context.statements.signed(Advert, 0))
            return {who for who in came_first if context.is_here(who) or context.is_ahead(who)}
        if context.suspended.follows_failure and not context.deadlines.is_due(Wait.HELD_BACK):
            return set(self.expected)
        return set()

    # Who is left out

    def barred(self) -> frozenset[int]:
        """Return who has no part in the session and does not lead: the `unfit`, and who pauses for a standstill."""
        context = self.context
        unfit = self.unfit(context.suspended.for_mismatch)
        pausing = context.suspended.for_standstill
        if pausing is None:
            return unfit
        # The member pauses only if enough others remain. Those that are still expected count as remaining. Otherwise
        # a liar could escape its pause by proposing a session before their adverts arrive.
        candidates = set(context.statements.signed(Advert, self.attempt))
        if not self.is_closed:
            candidates |= self.expected
        remaining = candidates - context.suspects - unfit - {pausing}
        can_spare_it = self._awaits_replacement or context.terms.may_begin(remaining)
        return unfit | {pausing} if can_spare_it else unfit

    def unfit(self, for_mismatch: frozenset[int]) -> frozenset[int]:
        """Return who has come and is left out for another base or for a mismatch, as far as they can be spared.

        If the charter bounds the length of updates (`max_update`), members prove how far their models are from a common
        base. A member with another base cannot do so. It sits the round out, and has the common base again once it
        adopts the average. Honest members join no session with unfit members, even if a leader proposes one.

        Args:
            for_mismatch: who is suspended, to find out who lies about the length of its update; see `elimination.py`.
        """
        context = self.context
        adverts = context.statements.of(Advert, self.attempt)
        mismatched = for_mismatch & adverts.keys()
        with_another_base = frozenset[int]()
        if context.terms.max_update:
            with_another_base = _with_another_base({who: each.base for who, each in adverts.items()})
        came = adverts.keys() - context.suspects
        # Leave out both kinds if the sum can spare them, else one kind.
        for left_out in (with_another_base | mismatched, with_another_base, mismatched):
            if context.terms.may_begin(came - left_out):
                return left_out
        return frozenset()

    def to_propose(self, came: Collection[int]) -> set[int]:
        """Return whom to propose of the members that came: all that no reason leaves out."""
        context = self.context
        barred = self.barred()
        members = {who for who in came if not self.is_out_for_silence(who)} - context.suspects - barred - self.outvoted
        # The member that kept earlier sessions from beginning is left out of the first attempt, if the others suffice
        # for a session and are three quarters of all who could take part.
        without_unready = members - {context.suspended.unready}
        eligible = self.expected.union(members) - barred
        can_spare_it = context.terms.may_begin(without_unready) and len(without_unready) >= threshold(len(eligible))
        return without_unready if self.attempt == 0 and can_spare_it else members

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
        """Return the digest of the base whose changes these members sum; empty if they have several, or none."""
        if self.context.base is None:
            return b""
        adverts = self.context.statements.of(Advert, self.attempt)
        bases = {adverts[member].base for member in members}
        return bases.pop() if len(bases) == 1 else b""


def _with_another_base(bases: Mapping[int, bytes]) -> frozenset[int]:
    """Return the members that do not have the base that most have; a tie goes to the lowest digest."""
    count = Counter(bases.values())
    usual = min(count, key=lambda base: (-count[base], base), default=b"")
    return frozenset(who for who, base in bases.items() if base != usual)
