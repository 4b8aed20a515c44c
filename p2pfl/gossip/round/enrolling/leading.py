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
            # This peer does not lead. But others may not count it as barred, and wait for it in vain. So if they have
            # joined no session after all turns, it goes on to the next attempt with them.
            is_in_vain = not self._have_others_joined() and deadlines.is_due(Wait.ENROLLMENT)
            return try_again() if is_in_vain else []
        leaders = sorted(adverts.keys() - barred, key=lambda who: context.rank(attendance.attempt, who))
        turns_before = leaders.index(context.terms.me)
        deadlines.set(Wait.LEAD, turns_before * deadlines.stage)
        if deadlines.is_due(Wait.ENROLLMENT):  # All turns have passed.
            return try_again()
        return self._propose() if deadlines.is_due(Wait.LEAD) else []

    def _expect(self, expected: frozenset[int]) -> None:
        """Note whose adverts are awaited, and which have come."""
        attendance = self.attendance
        context = self.context
        if attendance.is_strict and attendance.attempt > 0:
            # In a strict group, nobody may be left out without cause. So all who came first are expected again.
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
            deadlines.set(Wait.CLOSE_FOR_LATE, self._longest_wait_for_adverts())  # for members in an earlier round
        else:
            deadlines.set(Wait.CLOSE, self._longest_wait_for_adverts())
        # If the group has a center that sums for all, only that member has links to all others.
        knows_whom_to_await = terms.center in (None, terms.me)
        are_all_here = knows_whom_to_await and (attendance.expected - attendance.barred()).issubset(adverts)
        is_wait_over = are_all_here or attendance.is_closed
        if not is_wait_over or not attendance.are_enough or attendance.awaits_more:
            return False
        attendance.stop_waiting()
        return True

    def _longest_wait_for_adverts(self) -> float:
        """Return the seconds for which a member waits at most for the adverts of this attempt."""
        stage = self.context.deadlines.stage
        if self.attendance.attempt > 0:
            return 2 * stage
        # A member may still be in the previous round, which a death can prolong by `LONGEST_SUM` stages.
        return self.context.terms.patience + LONGEST_SUM * stage

    def _await_leaders(self, leader_count: int) -> None:
        """Set the deadline by which all possible leaders have had their turns, with one stage to spare."""
        deadlines = self.context.deadlines
        all_turns = (leader_count + 1) * deadlines.stage
        has_new_advert = leader_count > self._leader_count
        self._leader_count = leader_count
        if self.attendance.is_strict and has_new_advert:
            # While an advert is missing, others may wait for it. Their turns begin only when that wait ends.
            until_first_turn = self._longest_wait_for_adverts() if self.attendance.unheard else 0.0
            deadlines.restart(Wait.ENROLLMENT, all_turns + until_first_turn)
        else:
            deadlines.set(Wait.ENROLLMENT, all_turns)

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
