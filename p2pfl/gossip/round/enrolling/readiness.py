"""The wait of a peer that has joined a session, until all members are ready or the session is given up.

A *session* is one try at a round's sum, which a leader proposes in an *enrollment*. Under masks, each member that joins
sends a *deal* with shares of its secrets. Once a member has all deals, it signs `Ready` with their digest. The session
has *begun* when all members have signed the same `Ready`. Only then do they upload their vectors and sign
`Commitments`. So an honest member's `Commitments` show that the session has begun, even to a peer that lacks a `Ready`.

`stages/enroll.py` asks here whether to begin, to wait on, or to go to the next *attempt* with another session.
A *suspect* has broken the protocol in this round. A *stage* is the measured time for one step of the protocol.
"""

from collections.abc import Mapping

from p2pfl.core.machine import Effect
from p2pfl.core.statements import Advert, Commitments, Deal, Enrollment, Ready
from p2pfl.gossip.round.blame.conviction import Lie
from p2pfl.gossip.round.deadlines import Wait
from p2pfl.gossip.round.enrolled import Enrolled
from p2pfl.gossip.round.enrolling.attendance import Attendance
from p2pfl.gossip.round.gates import Began


class Readiness:
    """One peer's wait for the others to get ready, in one attempt.

    `attendance` tracks who has come to this attempt. The methods' argument `enrolled` has the session's id and members.
    """

    def __init__(self, attendance: Attendance) -> None:
        self.context = attendance.context
        self.attendance = attendance
        self._are_deals_shown = False
        self._is_enrollment_shown = False

    def start(self) -> None:
        """Set the deadlines that begin when this peer joins a session."""
        deadlines = self.context.deadlines
        deadlines.set(Wait.DEALS, 2 * deadlines.stage)  # All deals should be here.
        deadlines.set(Wait.READY, 3 * deadlines.stage)  # A member that is gone is not awaited any more.
        stages_for_all = 3 if self.context.masks is None else 5  # Without masks there are no deals to wait for.
        deadlines.set(Wait.READY_ANYWAY, stages_for_all * deadlines.stage)  # Nobody is awaited any more.

    def _ready(self, enrolled: Enrolled) -> Mapping[int, Ready]:
        """Return, by signer, the statements `Ready` of a session."""
        return self.context.statements.of(Ready, enrolled.id)

    # Helping the others

    def show(self, enrolled: Enrolled) -> list[Effect]:
        """Pass on statements that other members may lack to get ready; at most once in an attempt."""
        return self._show_deals(enrolled) + self._show_enrollment(enrolled)

    def _show_deals(self, enrolled: Enrolled) -> list[Effect]:
        """Send the group all deals, if members are ready with different ones. That exposes a dealer who signed two."""
        context = self.context
        do_deals_differ = len({each.deals for each in self._ready(enrolled).values()}) > 1
        if self._are_deals_shown or not context.terms.guards.proves_lies or not do_deals_differ:
            return []
        self._are_deals_shown = True
        return context.show((Deal, Ready), enrolled.id, context.terms.group)

    def _show_enrollment(self, enrolled: Enrolled) -> list[Effect]:
        """Send the adverts and enrollments to members that have not joined, a stage before their deals are overdue.

        They may be honest, and should not be blamed. The leader may have sent them another enrollment, so that they
        never ask for this one. Or a liar may have hidden its advert from them, without which they cannot join.
        """
        context = self.context
        signed = self.context.statements.signed
        must_include_all = self.attendance.is_strict  # Members refuse an enrollment that leaves anybody out.
        if self._is_enrollment_shown or not must_include_all or not context.deadlines.is_near(Wait.DEALS):
            return []
        self._is_enrollment_shown = True
        absent = sorted(set(enrolled.members).difference(signed(Deal, enrolled.id), signed(Ready, enrolled.id)))
        shown = (each for kind in (Advert, Enrollment) for each in signed(kind, enrolled.attempt).values())
        return context.pass_on(shown, absent)

    # Beginning

    def find_began(self, enrolled: Enrolled) -> Began | None:
        """Return the proof that a session has begun, which is the same `Ready` from all members; None if it has not."""
        if self._has_somebody_uploaded(enrolled):
            self._forget_differing_ready(enrolled)
        return Began.find(enrolled, self._ready(enrolled))

    def _has_somebody_uploaded(self, enrolled: Enrolled) -> bool:
        return bool(self.context.statements.signed(Commitments, enrolled.id))

    def _forget_differing_ready(self, enrolled: Enrolled) -> None:
        """Drop each suspect's `Ready` that differs from this peer's, so that the right one can take its place.

        Otherwise a liar could keep this peer out of a session, by sending it another `Ready` than the others got.
        """
        context = self.context
        ready = self._ready(enrolled)
        if context.terms.me not in ready:
            return
        for who in context.suspects & ready.keys():
            if ready[who] != ready[context.terms.me]:
                context.statements.forget(Ready, enrolled.id, who)

    # Giving up

    def has_credible_upload(self, enrolled: Enrolled) -> bool:
        """Return whether a member has uploaded that signed the same `Ready` as this peer.

        Any other upload may be a liar's, made to keep this peer out of the next attempt.
        """
        context = self.context
        ready = self._ready(enrolled)
        uploaders = context.statements.signed(Commitments, enrolled.id).keys() & ready.keys() & set(enrolled.members)
        return any(ready[who] == ready.get(context.terms.me) for who in uploaders)

    def is_in_vain(self, enrolled: Enrolled) -> bool:
        """Return whether this peer should give up a session that has not begun here."""
        deadlines = self.context.deadlines
        if not self._has_somebody_uploaded(enrolled):
            return self._has_member_complained(enrolled) or self._has_waited_enough(enrolled)
        # The uploader has seen that all are ready. It gets three stages to pass that on to this peer.
        if self._has_waited_enough(enrolled) and deadlines.is_due(Wait.OTHERS_BEGAN):
            return True
        deadlines.set(Wait.OTHERS_BEGAN, 3 * deadlines.stage)  # Only the first call sets the deadline.
        return False

    def _has_member_complained(self, enrolled: Enrolled) -> bool:
        """Return whether a member has complained that its shares in a deal are wrong, and so will never be ready."""
        complainers = set()
        # Each complaint convicts somebody: the dealer if it is true, and else the member that made it.
        for conviction in self.context.convictions.values():
            if conviction.is_about(enrolled.attempt) and conviction.lie in (Lie.DEAL, Lie.COMPLAINT):
                complaint = conviction.proof[-1]
                complainers.add(complaint.signer)
        return any(who in complainers and who not in self._ready(enrolled) for who in enrolled.members)

    def _has_waited_enough(self, enrolled: Enrolled) -> bool:
        """Return whether the wait for `Ready` is over. It is shorter if a member that is not ready is gone.

        Such a member has lost its link, or is in a later round. By the earlier deadline, others have passed on what it
        had signed. Waiting longer would make this peer late for the next round.
        """
        context = self.context
        deadlines = context.deadlines
        not_ready = set(enrolled.members) - set(self._ready(enrolled)) - {context.terms.me}
        is_one_gone = any(who not in context.reached or context.is_ahead(who) for who in not_ready)
        was_gone_for_a_stage = deadlines.lasts(Wait.SILENT_GONE, is_one_gone, deadlines.stage)
        return deadlines.is_due(Wait.READY_ANYWAY) or (deadlines.is_due(Wait.READY) and was_gone_for_a_stage)
