"""Decides whether this peer accepts a leader's proposal of who takes part in the next sum.

Each member announces itself with a signed *advert*. A leader then proposes a list of members, an *enrollment*. If those
members join it, they begin a *session*, in which they sum their updates. If no session begins, there is a new
*attempt*. The stage `Enroll` asks the `Judge` about each enrollment that arrives.

A leader may lie. A session of few honest members would show their updates to the leader's friends. And rival sessions
would split the members, so that none begins. So an enrollment is accepted, or *counts*, only if it passes three checks:

1. Its members are fit for a session. This file checks that.
2. It is its leader's turn (`turns.py`).
3. It leaves out no more members than an honest leader would (`omissions.py`).

Usually the first leader proposes all members, and that counts at once. But honest members can disagree on checks 2 and
3, because messages reach them at different times. So these two are skipped if an enrollment has more *backers*, members
who have accepted it, than there can be liars: at least one honest member has then made the checks.

A group is *strict* if it has the highest protection (`averaging.protection = 4`) and no center. There, check 3 lets a
leader leave out nobody whom this peer would have proposed.
"""

from collections.abc import Collection

from p2pfl.core.statements import Advert, Enrollment
from p2pfl.gossip.round.enrolling import omissions
from p2pfl.gossip.round.enrolling.attendance import Attendance
from p2pfl.gossip.round.enrolling.turns import has_turn


class Judge:
    """Judges the enrollments of the present attempt by this peer's `Attendance`, its record of who has come."""

    def __init__(self, attendance: Attendance) -> None:
        self.attendance = attendance
        self.context = attendance.context

    def counts(self, leader: int, enrollment: Enrollment) -> bool:
        """Return whether this peer finds nothing wrong with an enrollment; else the next leader's turn comes."""
        attendance = self.attendance
        deadlines = self.context.deadlines
        if not self._is_well_formed(leader, enrollment):
            return False
        is_backed = len(self.backers(enrollment)) > attendance.most_liars
        must_check_leader = not is_backed and leader != self.context.terms.me  # by checks 2 and 3
        if must_check_leader and not has_turn(attendance, leader, enrollment):
            return False
        came_at = attendance.enrollment_times.get(leader, deadlines.now)
        if not self.has_adverts_of(enrollment):
            # The other checks need the members' adverts. These may be under way, so the enrollment counts for the time
            # being: for one *stage*, the time that a step of the protocol may take.
            return deadlines.now < came_at + deadlines.stage
        is_fit = self._has_fit_members(enrollment, is_backed=is_backed)
        if not is_fit or self._leads_despite_suspension(leader, enrollment):
            return False
        return self._passes_omission_check(leader, enrollment, came_at) if must_check_leader else True

    def _is_well_formed(self, leader: int, enrollment: Enrollment) -> bool:
        """Return whether the members are enough, include the leader, and none has broken the protocol in this round."""
        members = enrollment.members
        return leader in members and self.context.suspects.isdisjoint(members) and self.context.terms.may_begin(members)

    def backers(self, enrollment: Enrollment) -> set[int]:
        """Return which of the proposed members have joined; in a strict group, also who has proposed the same."""
        joined = self.attendance.joined(enrollment)
        if not self.attendance.is_strict:
            return joined
        proposed = self.context.statements.of(Enrollment, self.attendance.attempt)
        return joined | {who for who in enrollment.members if proposed.get(who) == enrollment}

    def has_adverts_of(self, enrollment: Enrollment) -> bool:
        """Return whether the adverts that an enrollment names are here."""
        adverts = self.context.statements.signed(Advert, self.attendance.attempt)
        return len(enrollment.members) == len(enrollment.adverts) and all(
            member in adverts and adverts[member].digest() == digest
            for member, digest in zip(enrollment.members, enrollment.adverts, strict=True)
        )

    def _has_fit_members(self, enrollment: Enrollment, *, is_backed: bool) -> bool:
        """Return whether an enrollment names the right base, and has no member that is barred from the session.

        A member's *base* is the last average that it adopted. A member can be barred for having another base than most,
        or because it is suspended for its conduct in earlier rounds.
        """
        attendance = self.attendance
        if enrollment.base != attendance.common_base(enrollment.members):
            # The leader does not become a suspect for this. The others may never see this enrollment, and would then
            # go on with that leader and without this peer.
            return False
        # Honest members can disagree on who is suspended. So a backed enrollment may have suspended members, and only
        # those with another base are barred from it.
        barred = attendance.barred_for_base() if is_backed else attendance.barred()
        return barred.isdisjoint(enrollment.members) and not self._could_evade_norm_check(enrollment.members)

    def _could_evade_norm_check(self, members: Collection[int]) -> bool:
        """Return whether these members have several bases, while adverts may still come that give enough a common one.

        The *norm check* bounds each member's distance from the common base by `max_update`. A session with several
        bases runs without it. So a leader could turn the check off: it would advert another base, and then propose
        early, or make an early attempt fail.
        """
        adverts = self.context.statements.of(Advert, self.attendance.attempt)
        if not self.context.terms.max_update or len({adverts[who].base for who in members}) == 1:
            return False
        have_all_adverted = self.attendance.expected <= adverts.keys()
        # Only the first attempt's wait for adverts is long enough for slow members, so that one must be over, too.
        has_waited_in_full = self.attendance.is_closed and self.attendance.has_gathered_first
        return not have_all_adverted and not has_waited_in_full

    def _leads_despite_suspension(self, leader: int, enrollment: Enrollment) -> bool:
        """Return whether the leader is suspended from the first attempt, and nobody else has joined its session yet.

        A member is suspended as `unready` if it kept the sessions of earlier rounds from beginning. A member that does
        not know of that may join it all the same. Then no other session could begin, so this peer gives in.
        """
        is_suspended = leader == self.context.suspended.unready and self.attendance.attempt == 0
        return is_suspended and self.attendance.joined(enrollment) <= {leader}

    def _passes_omission_check(self, leader: int, enrollment: Enrollment, came_at: float) -> bool:
        """Return whether a leader has made no attempt fail, and leaves out no more members than it may.

        A member is *silent* if it made an earlier attempt fail by not getting ready. As a leader, it could lure another
        member away from the others' session, and that member would then seem to be silent, too.
        """
        attendance = self.attendance
        terms = self.context.terms
        if attendance.is_strict:
            return leader not in attendance.silent and omissions.misses_nobody(attendance, leader, enrollment, came_at)
        # Other groups refuse a silent leader only in the last attempt.
        if attendance.is_out_for_silence(leader):
            return False
        # If the group is a star around one center, a leaf does not see the other leaves. It cannot tell who is missing.
        is_leaf = terms.center is not None and terms.center != terms.me
        return is_leaf or omissions.misses_few(attendance, leader, enrollment, came_at)
