"""Decides whether a leader's proposal for a sum leaves out too many members. `judge.py` asks this.

Members announce themselves with signed *adverts*. A leader then proposes a list of them, an *enrollment*. A lying
leader would like a short list, because a sum of few updates hardly hides them. But an honest leader also leaves members
out: those who are excluded, as for breaking the protocol, and those whose advert came too late. A member is *missed* if
an enrollment lacks it, although this peer knows no reason to exclude it. If this peer accepts an enrollment, it *joins*
the leader. If not all on the list do, the *attempt* fails, and the members advert again.

With `averaging.protection = 4`, the strict rule `misses_nobody` applies, and with less protection `misses_few`. Both
take this peer's `Attendance`, its record of who has come when, and `came_at`, the time at which the enrollment arrived.
A *stage* is the time that one step of the protocol may take. A refusal need not be final: the judge asks again later.
"""

from p2pfl.core.statements import Advert, Enrollment
from p2pfl.gossip.round.deadlines import LONGEST_SUM
from p2pfl.gossip.round.enrolling.attendance import Attendance
from p2pfl.gossip.round.rules import threshold


def misses_nobody(attendance: Attendance, leader: int, enrollment: Enrollment, came_at: float) -> bool:
    """Return whether this peer, as the leader, would have left out the members that an enrollment lacks."""
    # After a failed attempt, a liar could keep most members busy with it, and begin a new sum with the few others.
    if attendance.leaves_many_behind(enrollment.members):
        return False
    candidates = {*attendance.context.statements.signed(Advert, attendance.attempt), *enrollment.members}
    if not attendance.is_closed:  # The adverts of the expected members may still come.
        candidates |= attendance.expected
    own_proposal = attendance.to_propose(candidates)  # the candidates that are not excluded
    missed = own_proposal.difference(enrollment.members)
    if missed:
        return _may_do_without(attendance, missed, leader, enrollment, came_at)
    return _has_waited_for_hidden_adverts(attendance, came_at)


def _may_do_without(
    attendance: Attendance, missed: set[int], leader: int, enrollment: Enrollment, came_at: float
) -> bool:
    """Return whether all missed members are latecomers, and another member has joined the leader without them.

    If this peer insisted on a latecomer then, a liar could split the members just by showing up late.
    """
    gathered = attendance.gathered  # whose adverts this peer had when it stopped waiting; None while it waits
    has_follower = bool(attendance.joined(enrollment) - {leader})
    if gathered is None or not has_follower:
        return False
    adverts = attendance.context.statements.signed(Advert, attendance.attempt)
    before_enrollment = {who for who in adverts if attendance.advert_times[who] <= came_at}
    return missed.isdisjoint(gathered.members | before_enrollment)


def _has_waited_for_hidden_adverts(attendance: Attendance, came_at: float) -> bool:
    """Return whether this peer has had time to fetch adverts that it lacks, and that other members may have.

    A liar can show its advert to some members only. These then refuse an enrollment without the liar, which the rest
    join, and the attempt fails. With at most one liar, `_may_do_without` settles that. If there may be more, all
    attempts but the first wait half a stage, in which members pass on the adverts that they have.
    """
    lacks_adverts = bool(attendance.unheard)
    if attendance.attempt > 0 and attendance.most_liars > 1 and lacks_adverts:
        deadlines = attendance.context.deadlines
        since = came_at if attendance.gathered is None else max(came_at, attendance.gathered.at)
        return deadlines.now >= since + deadlines.stage / 2
    return True


def misses_few(attendance: Attendance, leader: int, enrollment: Enrollment, came_at: float) -> bool:
    """Return whether an honest leader could have left out the members that an enrollment lacks.

    First this works out `proposed_at`: when the enrollment came, or later if an honest leader would still have been
    waiting then. An advert that this peer had a stage before that time has reached the leader too, so its member must
    not be missed.
    """
    context = attendance.context
    advert_times = attendance.advert_times
    barred = attendance.barred()  # They have to sit this round out.
    excluded = context.suspects | attendance.outvoted | attendance.silent | barred
    missed = attendance.expected.union(advert_times).difference(enrollment.members, excluded)
    eligible = attendance.expected.union(enrollment.members) - barred

    # An honest leader does not wait for members that were absent from its last round, and this peer may not know who
    # these are. So it may propose three quarters of the members at any time, but fewer only after its full wait.
    has_three_quarters = len(eligible - missed) >= threshold(len(eligible))
    proposed_at = came_at if has_three_quarters else max(came_at, _end_of_leaders_wait(attendance, leader))
    if context.deadlines.now < proposed_at:  # An honest leader would still wait, so refuse for now.
        return False

    for who in missed.intersection(advert_times):
        # A leader asks for the others' adverts only once it has signed its own.
        available_at = max(advert_times[leader], advert_times[who])
        if available_at <= proposed_at - context.deadlines.stage:
            return False
    return True


def _end_of_leaders_wait(attendance: Attendance, leader: int) -> float:
    """Return the earliest time at which an honest leader can have stopped waiting for adverts.

    That is the deadline of `Attendance.is_closed`, less one stage, because the leader may be ahead of this peer.
    """
    context = attendance.context
    terms = context.terms
    stage = context.deadlines.stage
    # The wait begins once the leader has signed its own advert, and has those of more members than may collude.
    first_arrivals = sorted(attendance.advert_times.values())[: terms.colluders + 1]
    began = max(attendance.advert_times[leader], first_arrivals[-1])
    if attendance.attempt > 0:
        return began + stage
    # The first attempt waits `patience` seconds, and longer for `late` members, which are in an earlier round's sum.
    still_late = attendance.late.difference(context.statements.signed(Advert, 0))
    extension = LONGEST_SUM * stage if still_late else 0.0
    return began + terms.patience + extension - stage
