"""Decides when it is a member's turn to lead, that is, to propose who takes part in a sum. `judge.py` asks this.

Members announce themselves with signed *adverts*. A leader then proposes a list of them, an *enrollment*. If everybody
could lead at any time, a liar could always propose before the first leader does. Whoever joined the liar's sum would be
missing in that leader's, so that neither would begin.

So all members have a rank. The first may lead at any time, and each further one a *stage* after the one before it. A
stage is the time that one step of the protocol may take. Members measure it differently, so each turn begins half a
stage early. A turn never ends. These are the beginnings, in stages after this peer has stopped waiting for adverts:

    at any time       0.5               1.5              2.5
    first leader      second leader     third leader     fourth leader
"""

from p2pfl.core.statements import Enrollment
from p2pfl.gossip.round.enrolling.attendance import Attendance


def has_turn(attendance: Attendance, leader: int, enrollment: Enrollment) -> bool:
    """Return whether the member that proposed an enrollment may lead by now."""
    context = attendance.context
    deadlines = context.deadlines
    if context.terms.center is not None:  # In a group that is a star, only the center leads.
        return leader == context.terms.center
    candidates = _possible_leaders(attendance, leader, enrollment)
    rank = context.rank(attendance.attempt, leader)
    leaders_before = sum(context.rank(attendance.attempt, who) < rank for who in candidates)
    if leaders_before == 0:
        return True
    if attendance.gathered is None:  # This peer still waits for adverts.
        return False
    return deadlines.now >= attendance.gathered.at + (leaders_before - 0.5) * deadlines.stage


def _possible_leaders(attendance: Attendance, leader: int, enrollment: Enrollment) -> set[int]:
    """Return the members that could have led instead: those who were present or awaited, and are not excluded."""
    context = attendance.context
    came_at = attendance.enrollment_times.get(leader, context.deadlines.now)
    candidates = {who for who, at in attendance.advert_times.items() if at <= came_at}
    candidates.update(enrollment.members)
    if attendance.gathered is None:  # While this peer waits for adverts, all whom it expects may still come.
        candidates.update(attendance.expected)
    else:
        candidates.update(attendance.gathered.members)
    candidates -= context.suspects | attendance.barred()
    return candidates
