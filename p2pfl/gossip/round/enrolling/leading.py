"""Waits for adverts and for this peer's turn as the leader, and then proposes the members of a session.

A *session* is one try at a round's sum. Each member that wants to be in it signs an *advert*. Then these members take
turns to propose who is in the session, in an *enrollment*. A turn lasts one *stage*, the measured time for a step of
the protocol, and is used only if no valid enrollment has come. So ordinarily the first leader's is the only one. If all
turns pass in vain, the members advert again in the next *attempt*.

`stages/enroll.py` calls this file until this peer has joined a session. `Attendance` knows who is awaited, and who is
*barred*: such a member sits the round out, and does not lead. `deadlines.set` does nothing if the deadline is already
set, so each call may repeat it. The *patience* is how long the charter lets members wait for each other.
"""

from collections.abc import Callable

from p2pfl.core.machine import Effect
from p2pfl.core.statements import Advert, Enrollment
from p2pfl.gossip.round.deadlines import LONGEST_SUM, Wait
from p2pfl.gossip.round.enrolling.attendance import Attendance
from p2pfl.gossip.round.enrolling.judge import Judge


class Leading:
    """One peer's wait for an enrollment, in one attempt."""

    def __init__(self, attendance: Attendance, judge: Judge) -> None:
        self.context = attendance.context
        self.attendance = attendance
        self.judge = judge
        self._leader_count = 0
        """How many members had adverted, and so could lead, at the last call of `_await_leaders`."""

    def advance(self, expected: frozenset[int], try_again: Callable[[], list[Effect]]) -> list[Effect]:
        """Wait for adverts, then for this peer's turn, and then propose a session.

        Args:
            expected: the members whose adverts are worth waiting for.
            try_again: gives this attempt up. It is called if all turns pass without a session that this peer joins.
        """
        attendance = self.attendance
        context = self.context
        deadlines = context.deadlines
        self._expect(expected)
        if not self._gather_adverts():
            return []
        adverts = context.statements.signed(Advert, attendance.attempt)
        barred = attendance.barred()
        self._await_leaders(len(adverts))
        if context.terms.me in barred:
            # Members can disagree on who is barred. So unless they join a session, they may be waiting for this peer.
            is_in_vain = not self._have_others_joined() and deadlines.is_due(Wait.ENROLLMENT)
            return try_again() if is_in_vain else []
        leaders = sorted(adverts.keys() - barred, key=lambda who: context.rank(attendance.attempt, who))
        deadlines.set(Wait.LEAD, leaders.index(context.terms.me) * deadlines.stage)
        if deadlines.is_due(Wait.ENROLLMENT):
            return try_again()
        return self._propose() if deadlines.is_due(Wait.LEAD) else []

    def _expect(self, expected: frozenset[int]) -> None:
        """Note whose adverts are awaited, and which have come."""
        attendance = self.attendance
        context = self.context
        if attendance.is_strict and attendance.attempt > 0:
            # Nobody may be left out without cause. So all who came to the first attempt are expected in later ones.
            came_first = context.linked.intersection(context.statements.signed(Advert, 0))
            expected |= came_first - {context.terms.me}
        attendance.expected = expected
        attendance.note_arrivals()

    def _gather_adverts(self) -> bool:
        """Wait for adverts. Return whether all are here or the wait is over, and they are enough for a sum."""
        attendance = self.attendance
        terms = self.context.terms
        deadlines = self.context.deadlines
        adverts = self.context.statements.signed(Advert, attendance.attempt)
        # Colluders alone must not start the clock after which honest members are left out.
        if terms.me not in adverts or len(adverts) <= terms.colluders:
            return False
        if attendance.attempt == 0:
            deadlines.set(Wait.CLOSE, terms.patience)
            deadlines.set(Wait.CLOSE_FOR_LATE, terms.patience + LONGEST_SUM * deadlines.stage)
        else:
            deadlines.set(Wait.CLOSE, 2 * deadlines.stage)
        knows_whom_to_await = terms.center in (None, terms.me)  # If one center sums for all, only it knows.
        are_all_here = knows_whom_to_await and attendance.expected - attendance.barred() <= set(adverts)
        is_wait_over = are_all_here or attendance.is_closed
        if not is_wait_over or not attendance.are_enough or attendance.awaits_more:
            return False
        attendance.stop_waiting()
        return True

    def _await_leaders(self, leaders: int) -> None:
        """Set the deadline for an enrollment: each of so many possible leaders has a stage for its turn."""
        terms = self.context.terms
        deadlines = self.context.deadlines
        seconds = (leaders + 1) * deadlines.stage
        if self.attendance.is_strict and leaders > self._leader_count:  # A new advert has come, so the wait restarts.
            # Others may still wait for a member that has not adverted. Their turns begin only when that wait ends.
            if not self.attendance.unheard:
                wait_for_adverts = 0.0
            elif self.attendance.attempt == 0:
                wait_for_adverts = terms.patience + LONGEST_SUM * deadlines.stage
            else:
                wait_for_adverts = 2 * deadlines.stage
            deadlines.restart(Wait.ENROLLMENT, seconds + wait_for_adverts)
        self._leader_count = leaders
        deadlines.set(Wait.ENROLLMENT, seconds)

    def _have_others_joined(self) -> bool:
        """Return whether so many members have joined one proposed session that one of them is honest."""
        attendance = self.attendance
        proposed = self.context.statements.of(Enrollment, attendance.attempt).values()
        return any(len(attendance.joined(each)) > attendance.most_liars for each in proposed)

    def _propose(self) -> list[Effect]:
        """Propose a session, unless this peer has done so, or another leader has proposed a valid one."""
        attendance = self.attendance
        context = self.context
        terms = context.terms
        attempt = attendance.attempt
        proposed = context.statements.of(Enrollment, attempt)
        if terms.me in proposed or any(self.judge.counts(leader, each) for leader, each in proposed.items()):
            return []
        adverts = context.statements.signed(Advert, attempt)
        members = tuple(sorted(attendance.to_propose(adverts)))
        # In a sum of few members, colluders could subtract their own updates and see the rest.
        if terms.me not in members or not terms.may_begin(members) or attendance.leaves_many_behind(members):
            return []
        digests = tuple(adverts[member].digest() for member in members)
        return context.publish(Enrollment(terms.round, attempt, members, digests, attendance.common_base(members)))
