"""Decides whether a peer returns to a session that it has given up.

A *session*, one sum of a group's vectors, begins for a member once it has the signed `Ready` of all members. It then
uploads its vector, and signs `Commitments` to it. A peer that waits too long for a `Ready` gives the session up, and
goes to the next *attempt*. But others may have got that `Ready`, and begun. They then need this peer's vote, so
`Enroll.go_back` returns to their session if enough members have uploaded there.
"""

from collections.abc import Sequence
from typing import NamedTuple

from p2pfl.core.statements import Commitments
from p2pfl.gossip.round.enrolled import Enrolled
from p2pfl.gossip.round.enrolling.attendance import Attendance
from p2pfl.gossip.round.masking.session_secrets import Secrets


class GivenUp(NamedTuple):
    """A session that this peer joined and then left, and the secrets that it had there; None without masks."""

    enrolled: Enrolled
    secrets: Secrets | None


def have_enough_uploaded(
    attendance: Attendance, enrolled: Enrolled, given_up: Sequence[GivenUp], *, is_in_other_session: bool
) -> bool:
    """Return whether so many members have uploaded in the session `enrolled` that this peer should return to it.

    Liars could split the group by uploading in two sessions, so that some members return to each. So as a rule, there
    must be more uploaders than there can be liars, which proves that an honest member has begun the session.

    That rule alone would let the liar that signs the last `Ready` spoil a round: it chooses when each member begins,
    and so can keep the honest uploaders few. Therefore one uploader fewer is enough if a return risks little: this peer
    has no other session to leave, and some uploader was in none of the later sessions that this peer has given up.
    """
    uploaders = attendance.context.statements.signed(Commitments, enrolled.id).keys() & enrolled.members
    in_later_sessions: set[int] = set()
    for other in given_up:
        if other.enrolled.attempt > enrolled.attempt:
            in_later_sessions.update(other.enrolled.members)
    risks_little = not is_in_other_session and bool(uploaders - in_later_sessions)
    needed = attendance.most_liars if risks_little else attendance.most_liars + 1
    return len(uploaders) >= needed
