"""The first stage of a round: the members of a group agree who takes part in its sum, which is called a *session*.

`Session` calls these steps whenever something arrives or a deadline passes. Each does what has become possible, and
returns the messages to send as effects. The details of each are in a file of `p2pfl.gossip.round.enrolling`.

1. `advertise`: each member signs an *advert*, which says that it takes part (`adverts.py`).
2. `propose`: a leader proposes the members of a session, in an *enrollment* (`leading.py`).
3. `get_ready`: a member joins one valid enrollment (`judge.py`). Under masks it *deals* shares of its secrets. Once it
   has all deals (`dealing.py`), it signs `Ready`. When all have signed the same, the session begins (`readiness.py`).

If a member does not get ready, the others enroll anew without it (`blame.py`), in the next *attempt*; nothing of
anybody's vector has left by then. A peer may `go_back` to a session that it gave up (`given_up.py`). It may also
`follow` a session that it is not in, only to get its average.

The charter says how many members may collude, so any larger set has an honest one. `terms.guards` says which defenses
against them are on; older charters have fewer. Members are named by their index. `Wait` lists the deadlines, and a
*stage* is also the measured time for one step of the protocol.
"""

from p2pfl.core.machine import Effect
from p2pfl.core.statements import MAX_ATTEMPTS, Advert, Commitments, Deal, Enrollment, Ready, Statement
from p2pfl.gossip.round.context import Context
from p2pfl.gossip.round.deadlines import Wait
from p2pfl.gossip.round.enrolled import Enrolled
from p2pfl.gossip.round.enrolling.adverts import Adverts
from p2pfl.gossip.round.enrolling.attendance import Attendance
from p2pfl.gossip.round.enrolling.blame import Blame
from p2pfl.gossip.round.enrolling.dealing import take_deals
from p2pfl.gossip.round.enrolling.given_up import GivenUp, have_enough_uploaded
from p2pfl.gossip.round.enrolling.judge import Judge
from p2pfl.gossip.round.enrolling.leading import Leading
from p2pfl.gossip.round.enrolling.readiness import Readiness
from p2pfl.gossip.round.gates import Began
from p2pfl.gossip.round.masking.deals import about_attempt
from p2pfl.gossip.round.masking.session_secrets import Secrets

_NO_DEALS = bytes(32)
"""What `Ready` has in place of the digest of all deals, if vectors are not masked."""


class Enroll:
    """The first stage of a round.

    Attributes:
        attendance: who has come, who is awaited, and who is left out.
        enrolled: the session that this peer joined or follows; None while there is none.
        is_member: whether this peer joined the session, and does not only follow it.
        began: the proof that the session began; None before, and for a session that this peer only follows.
        secrets: this peer's secrets in this attempt; None without masks.
        training_ends: when this peer expects to have trained; None while that is too far away to say so.
        given_up: the sessions of earlier attempts that this peer had joined. Others may begin them all the same.
    """

    def __init__(self, context: Context) -> None:
        self.context = context
        self.attendance = Attendance(context)
        self.judge = Judge(self.attendance)
        self.blame = Blame(self.attendance)
        self._adverts = Adverts(context)
        self.training_ends: float | None = None
        self.given_up: list[GivenUp] = []

        # Each attempt begins these anew.
        self.enrolled: Enrolled | None = None
        self.is_member = False
        self.began: Began | None = None
        self.secrets: Secrets | None = None
        self._joined_at: float | None = None
        self._leading = Leading(self.attendance, self.judge)
        self._readiness = Readiness(self.attendance)

        context.deadlines.set(Wait.LATE, context.terms.patience)  # see `_note_lagging`

    @property
    def attempt(self) -> int:
        """The number of this attempt to enroll, from 0."""
        return self.attendance.attempt

    @property
    def is_short(self) -> bool:
        """Whether the wait for adverts is over, and too few have come for a sum."""
        if self.enrolled is not None:
            return False
        # With very few adverts, the usual wait never even starts. `Wait.ALONE` ends that case.
        is_over = self.attendance.is_closed or self.context.deadlines.is_due(Wait.ALONE)
        return is_over and not self.attendance.are_enough and not self.attendance.awaits_more

    def took_part(self, who: int) -> bool:
        """Return whether a member has adverted in any attempt so far, or is in this peer's session."""
        adverts = (self.context.statements.signed(Advert, attempt) for attempt in range(self.attempt + 1))
        return (self.enrolled is not None and who in self.enrolled.members) or any(who in each for each in adverts)

    # Step 1: adverts

    def advertise(self) -> list[Effect]:
        """Sign this peer's advert, as soon as its contents are known. Under masks, draw new secrets for it."""
        context = self.context
        terms = context.terms
        effects = self._adverts.hash_base()
        if self.training_ends is None or context.base_digest is None or self.attendance.has_adverted:
            return effects
        keys = b""
        if context.masks is not None:
            about = about_attempt(terms.charter, terms.round, self.attempt)
            opens_headers = terms.guards.proves_lies
            self.secrets = Secrets(
                context.masks, terms.roster, terms.me, terms.round, about, opens_headers=opens_headers
            )
            keys = self.secrets.advert()
        return effects + self._adverts.publish(self.attempt, self.training_ends, keys, context.base_digest)

    def verify_keys(self, statement: Statement) -> None:
        """Raise `WrongKeys` if a statement is an advert with invalid keys. Its signer then is a suspect."""
        self._adverts.verify_keys(statement)

    def show_suspects(self) -> list[Effect]:
        """Send the group the evidence against members that broke the protocol, while they can still be left out."""
        context = self.context
        evidence = context.grounds  # the statements that have made members suspects since the last call
        context.grounds = []
        if self.began is not None or not context.terms.guards.proves_lies:
            return []
        if self.enrolled is None:
            evidence += self._adverts.newly_disputed(self.attempt)
        return context.pass_on(evidence, context.terms.group)

    # Step 2: enrollments

    def propose(self, expected: frozenset[int], lagging: frozenset[int]) -> list[Effect]:
        """Propose who begins a session, when it is this peer's turn.

        Args:
            expected: members of the group that have a link to this peer, and have not fallen behind.
            lagging: those of them that are in an earlier round, together with their group.
        """
        if self.attempt == 0:
            self._note_lagging(expected, lagging)
        if self.enrolled is not None or self._go_to_later_attempt():
            return []
        return self._leading.advance(expected, self._try_again)

    def _note_lagging(self, expected: frozenset[int], lagging: frozenset[int]) -> None:
        """Give lagging members more time for their adverts, by noting them as `attendance.late`."""
        if self.context.deadlines.is_due(Wait.LATE):  # From now on, none is added. Those that are gone are removed.
            self.attendance.late &= expected
        else:
            self.attendance.late = lagging

    # Step 3: getting ready

    def get_ready(self) -> list[Effect]:
        """Join a session that was proposed, and say so when this peer is ready."""
        context = self.context
        if self.enrolled is not None:
            return self._await_ready(self.enrolled) if self.is_member and self.began is None else []
        if not self.attendance.has_adverted:
            return []
        self.attendance.note_arrivals()
        for leader, enrollment in context.by_rank(Enrollment, self.attempt):
            if context.terms.me not in enrollment.members or not self.judge.has_adverts_of(enrollment):
                continue
            if self.judge.counts(leader, enrollment) and not self._may_be_refused(enrollment):
                return self._join(context.enrolled(enrollment))
        return []

    def _may_be_refused(self, enrollment: Enrollment) -> bool:
        """Return whether this peer should wait before it joins a session that it has proposed, and that omits members.

        A member can join only one session in an attempt, and honest members may refuse this one. So this peer stays
        free for a later leader's session until an honest member *backs* this one, by joining it or proposing the same.
        """
        terms = self.context.terms
        backers = self.judge.backers(enrollment)
        is_own_proposal = terms.me in backers  # It has not joined yet, so it can be a backer only as a proposer.
        omits_members = len(enrollment.members) != len(terms.group)
        has_honest_backer = len(backers - {terms.me}) > self.attendance.most_liars
        is_backed_by_all = len(backers) >= len(enrollment.members)
        return is_own_proposal and omits_members and not has_honest_backer and not is_backed_by_all

    def _join(self, enrolled: Enrolled) -> list[Effect]:
        """Join a session, and deal under masks."""
        context = self.context
        effects: list[Effect] = []
        if context.masks is not None:
            if self.secrets is None:
                return []
            adverts = context.statements.of(Advert, self.attempt)
            keys = {member: adverts[member].keys for member in enrolled.members}
            effects += context.publish(self.secrets.begin(enrolled.id, enrolled.members, keys))
        self.enrolled = enrolled
        self.is_member = True
        self._joined_at = context.deadlines.now
        self._readiness.start()
        return effects + self._await_ready(enrolled)

    def _await_ready(self, enrolled: Enrolled) -> list[Effect]:
        """Sign `Ready` once all deals are here. Then begin if all members are ready, wait, or give the attempt up."""
        context = self.context
        readiness = self._readiness
        effects: list[Effect] = []
        if context.terms.me not in context.statements.of(Ready, enrolled.id):
            deals = self._take_deals(enrolled, self.secrets)
            if deals is not None:
                effects += context.publish(Ready(context.terms.round, enrolled.id, deals))
        effects += readiness.show(enrolled)
        self.began = readiness.find_began(enrolled)
        if self.began is not None:
            self._await_uploads(enrolled)
            return effects
        # If a member has uploaded, the session has begun for it. Then a later attempt must not draw this peer away.
        if not readiness.has_credible_upload(enrolled) and self._go_to_later_attempt():
            return effects
        if readiness.is_in_vain(enrolled):
            effects += self._try_again()
        return effects

    def _take_deals(self, enrolled: Enrolled, secrets: Secrets | None) -> bytes | None:
        """Return the digest of all deals, which `Ready` names; None while this peer cannot get ready."""
        context = self.context
        if secrets is None:
            return _NO_DEALS if context.masks is None else None
        if context.terms.guards.proves_lies and context.deadlines.is_due(Wait.DEALS):
            # Note once whose deals were late. They are blamed if this attempt fails.
            dealers = context.statements.signed(Deal, enrolled.id)
            self.blame.overdue.setdefault(enrolled.id, set(enrolled.members) - dealers.keys())
        return take_deals(context, enrolled, secrets)

    def _await_uploads(self, enrolled: Enrolled) -> None:
        """Set the deadline for the uploads of a session that has begun. They are due when the slowest has trained."""
        context = self.context
        adverts = context.statements.of(Advert, self.attempt)
        training = max(min(adverts[member].seconds, context.terms.patience) for member in enrolled.members)
        context.set_for_transfer(Wait.COLLECT, enrolled, training + 2 * context.deadlines.stage, vectors=1)

    def measure(self, now: float) -> None:
        """Note how long another member took to get ready. The length of a stage is estimated from such times."""
        if self._joined_at is not None:
            self.context.deadlines.patience = self.context.deadlines.patience.after(now - self._joined_at)

    # Leaving a session for another

    def _try_again(self) -> list[Effect]:
        """Give up this attempt and advert in the next one; after the last, let the round fail."""
        deadlines = self.context.deadlines
        deadlines.patience = deadlines.patience.in_vain()  # The stages may have been too short.
        if self.attempt + 1 == MAX_ATTEMPTS:
            deadlines.restart(Wait.FAILED)
            return []
        self._go_to(self.attempt + 1)
        return self.advertise()

    def _go_to_later_attempt(self) -> bool:
        """Go to a later attempt if more members than can collude are in it; return whether this peer has gone."""
        for attempt in range(MAX_ATTEMPTS - 1, self.attempt, -1):
            # Colluders alone must not be able to draw this peer out of a session that is about to begin.
            if len(self.context.statements.signed(Advert, attempt)) > self.context.terms.colluders:
                self._go_to(attempt)
                return True
        return False

    def _go_to(self, attempt: int) -> None:
        """Give up this attempt, and begin a later one."""
        self.blame.note_failure()
        if self.context.terms.guards.enrolls_all and self.enrolled is not None and self.is_member:
            self.given_up.append(GivenUp(self.enrolled, self.secrets))
        self.attendance.begin_attempt(attempt)
        self.enrolled = None
        self.is_member = False
        self.began = None
        self.secrets = None
        self._joined_at = None
        self._leading = Leading(self.attendance, self.judge)
        self._readiness = Readiness(self.attendance)
        self.context.deadlines.keep_only(Wait.SKIP)  # That deadline is for the whole round, not for one attempt.

    def go_back(self) -> list[Effect]:
        """Return to a session that others began after this peer had given it up: they need its vote."""
        context = self.context
        is_following = self.enrolled is not None and not self.is_member
        if self.began is not None or is_following:
            return []
        for enrolled, secrets in self.given_up:
            owes_ready = self.enrolled is None and context.terms.me not in context.statements.of(Ready, enrolled.id)
            deals = self._take_deals(enrolled, secrets) if owes_ready else None
            if deals is not None:
                # The missing deals have come since. Sign `Ready` late, or the others would blame this peer.
                return context.publish(Ready(context.terms.round, enrolled.id, deals))
            if not have_enough_uploaded(self.attendance, enrolled, self.given_up, is_in_other_session=self.is_member):
                continue
            if self._readiness.find_began(enrolled) is not None:
                return self._rejoin(enrolled, secrets)
        return []

    def _rejoin(self, enrolled: Enrolled, secrets: Secrets | None) -> list[Effect]:
        """Become a member of a session again that was given up, and show its members that it has begun."""
        self.follow(enrolled)  # returns to the attempt of that session
        self.is_member = True
        self.secrets = secrets
        self._joined_at = None
        self.given_up = []
        return self.context.show((Ready, Commitments), enrolled.id, enrolled.members)

    def follow(self, enrolled: Enrolled) -> None:
        """Switch to a session that this peer is not in, only to fetch its average."""
        self.attendance.attempt = enrolled.attempt
        self.enrolled = enrolled
        self.is_member = False
        self.began = None
        self.secrets = None
        self.attendance.late = frozenset()
        self.context.deadlines.keep_only()  # cancels all deadlines
        self.context.deadlines.restart(Wait.REPEAT)  # Ask for that session's statements at once.
