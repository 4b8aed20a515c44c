"""The first stage of a round: the members of a group agree who takes part in its sum, which is called a *session*.

`Session` calls these steps whenever something arrives or a deadline passes. Each does what has become possible, and
returns the messages to send as effects:

1. `advertise`: each member signs an *advert*, which says that it takes part.
2. `propose`: a leader proposes the members of a session, in an *enrollment*. If it stays silent, the next one does.
3. `get_ready`: a member joins one proposed session. Under masks it *deals* shares of its secrets. Once it has all
   deals, it signs `Ready`. When all members are ready with the same deals, the session has begun (`Began`). They then
   upload their vectors and sign `Commitments`, so such a statement shows that its signer has seen the session begin.

If a member does not get ready, the others enroll anew without it, in the next *attempt*; nothing of anybody's vector
has left by then. A peer may `go_back` to a session that it has given up, or `follow` one that it is not in.

Much of the code defends against dishonest members. The charter says how many may collude, so any larger set of members
has an honest one. `terms.guards` says which defenses are on; older charters have fewer. A *suspect* has broken the
protocol in this round. A *barred* member sits the round out, for example after causing earlier ones to fail.

Deadlines are named by `Wait`. `deadlines.set` does nothing if that deadline is set already, so steps can repeat it.
Their units are the *stage*, which is the measured time for one step of the protocol, and the *patience*, which is how
many seconds the charter lets members wait for each other. Members are named by their index.

This file has what a peer signs and sends. `p2pfl.gossip.round.enrolling` says who is awaited (`Attendance`), which
enrollments are valid (`Judge`), and who made an attempt fail (`Blame`).
"""

import hashlib
from collections.abc import Mapping

from p2pfl.core.errors import RemoteError
from p2pfl.core.machine import Compute, Effect
from p2pfl.core.statements import MAX_ATTEMPTS, Advert, Commitments, Deal, Enrollment, Ready, Statement
from p2pfl.gossip.round.chunks import digest
from p2pfl.gossip.round.context import Context
from p2pfl.gossip.round.conviction import Lie
from p2pfl.gossip.round.deadlines import LONGEST_LAG, LONGEST_SUM, Wait
from p2pfl.gossip.round.deals import WrongKeys, about_attempt, verify_keys
from p2pfl.gossip.round.enrolled import Enrolled
from p2pfl.gossip.round.enrolling.attendance import Attendance
from p2pfl.gossip.round.enrolling.blame import Blame
from p2pfl.gossip.round.enrolling.judge import Judge
from p2pfl.gossip.round.gates import Began
from p2pfl.gossip.round.session_secrets import Secrets
from p2pfl.gossip.round.statement_store import content_as
from p2pfl.gossip.round.steps import Step

_NO_DEALS = bytes(32)
"""What `Ready` has in place of the digest of all deals, if vectors are not masked."""


class Enroll:
    """The first stage of a round.

    Attributes:
        enrolled: the session that this peer joined or follows; None while there is none.
        is_member: whether this peer joined the session, and does not only follow it.
        began: the proof that the session began; None before, and for a session that this peer only follows.
        secrets: this peer's secrets in this attempt; None without masks.
        training_ends: when this peer expects to have trained; None while that is too far away to say so.
        given_up: the sessions of earlier attempts that this peer had joined, each with its secrets. Others may begin
            them all the same.
    """

    def __init__(self, context: Context) -> None:
        self.context = context
        self.attendance = Attendance(context)
        self.judge = Judge(self.attendance)
        self.blame = Blame(self.attendance)
        self.enrolled: Enrolled | None = None
        self.is_member = False
        self.began: Began | None = None
        self.secrets: Secrets | None = None
        self.training_ends: float | None = None
        self.given_up: list[tuple[Enrolled, Secrets | None]] = []
        self._leader_count = 0
        """How many members had adverted, and so could lead, at the last call of `_await_leaders`."""
        self._joined_at: float | None = None
        """When this peer joined its session; `measure` counts from then."""
        self._is_hashing = False
        """Whether this peer has begun to hash its base, for the advert."""
        # Each of these is passed on at most once in an attempt.
        self._are_deals_shown = False
        self._is_enrollment_shown = False
        self._shown_adverts: set[tuple[int, int]] = set()
        """Attempt and signer of the adverts that this peer has passed on."""
        context.deadlines.set(Wait.LATE, context.terms.patience)

    @property
    def attempt(self) -> int:
        """The number of this attempt to enroll, from 0."""
        return self.attendance.attempt

    @property
    def is_short(self) -> bool:
        """Whether too few members adverted for a sum, though the group's patience is over."""
        if self.enrolled is not None:
            return False
        is_over = self.attendance.is_closed or self.context.deadlines.is_due(Wait.ALONE)
        return is_over and not self.attendance.are_enough and not self.attendance.awaits_more

    def took_part(self, who: int) -> bool:
        """Return whether a member has adverted in any attempt so far, or is in this peer's session."""
        adverts = (self.context.statements.signed(Advert, attempt) for attempt in range(self.attempt + 1))
        return (self.enrolled is not None and who in self.enrolled.members) or any(who in each for each in adverts)

    # Adverts

    def advertise(self) -> list[Effect]:
        """Sign this peer's advert, as soon as its contents are known.

        An advert says how long the member still trains, and has its public keys for masking. It may also have the hash
        of its *base*, the last average that it adopted. The first call starts to compute that hash in the background.
        """
        context = self.context
        base = self.context.last_average
        effects: list[Effect] = []
        if base is not None and not self._is_hashing:
            self._is_hashing = True
            effects.append(Compute(context.key(Step.BASE), lambda: digest(base), base.nbytes))
        if self.training_ends is None or context.base_digest is None or self.attendance.has_adverted:
            return effects
        terms = context.terms
        deadlines = context.deadlines
        seconds = min(max(0.0, self.training_ends - deadlines.now), terms.patience)
        keys = b""
        if context.masks is not None:
            about = about_attempt(terms.charter, terms.round, self.attempt)
            opens_headers = terms.guards.proves_lies
            self.secrets = Secrets(
                context.masks, terms.roster, terms.me, terms.round, about, opens_headers=opens_headers
            )
            keys = self.secrets.advert()
        effects += context.publish(Advert(terms.round, self.attempt, float(seconds), keys, context.base_digest))
        self._await_adverts()
        return effects

    def _await_adverts(self) -> None:
        """Set the deadlines that begin with this peer's advert."""
        terms = self.context.terms
        deadlines = self.context.deadlines
        suspended = self.context.suspended
        deadlines.set(Wait.REPEAT, deadlines.patience.seconds)
        if self.attempt > 0:
            # The others stay in the attempt before for up to five stages, as they measure them.
            lag = 5 * deadlines.longest_stage if terms.guards.keeps_step else 0.0
            deadlines.set(Wait.ALONE, 4 * deadlines.stage + lag)
            return
        deadlines.set(Wait.ALONE, max(2 * terms.patience, terms.patience + LONGEST_SUM * deadlines.stage))
        # After a failed round, a liar may still keep honest members busy in it. They are awaited for longer.
        have_rounds_failed = suspended.for_standstill is not None or suspended.follows_failure
        if have_rounds_failed:
            deadlines.set(Wait.HELD_BACK, terms.patience + LONGEST_LAG * deadlines.longest_stage)

    def verify_keys(self, statement: Statement) -> None:
        """Check the keys of another member's advert, while that member can still be left out.

        Raises:
            WrongKeys: they are not valid public keys. The signer then is a suspect.
        """
        signer = statement.signer
        content = statement.content
        masks = self.context.masks
        if isinstance(content, Advert) and masks is not None:
            try:
                verify_keys(masks.suite, content.keys, self.context.terms.roster[signer])
            except WrongKeys:
                if signer not in self.context.suspects:
                    self.context.grounds.append(statement)  # the evidence, which `show_suspects` passes on
                self.context.suspects.add(signer)
                raise

    def show_suspects(self) -> list[Effect]:
        """Send the group the evidence against new suspects, and each advert that an enrollment contradicts.

        A member that sends different adverts to different members would keep them from agreeing on any enrollment. If
        these are passed on, all see two of them, and go on without that member. This is no proof of a lie, because a
        member that restarts also signs a second advert.
        """
        context = self.context
        grounds = context.grounds
        context.grounds = []
        if self.began is not None or not context.terms.guards.proves_lies:
            return []
        adverts = context.statements.signed(Advert, self.attempt)
        disputed = sorted(self._disputed_adverts(adverts))
        new = [adverts[who] for who in disputed if (self.attempt, who) not in self._shown_adverts]
        self._shown_adverts |= {(self.attempt, each.signer) for each in new}
        return context.pass_on([*grounds, *new], context.terms.group)

    def _disputed_adverts(self, adverts: Mapping[int, Statement]) -> set[int]:
        """Return the members for whom an enrollment names another advert than this peer has, unless it is enrolled."""
        disputed: set[int] = set()
        if self.enrolled is None:
            for enrollment in self.context.statements.of(Enrollment, self.attempt).values():
                for who, advert_digest in zip(enrollment.members, enrollment.adverts, strict=False):
                    if who in adverts and adverts[who].digest() != advert_digest:
                        disputed.add(who)
        return disputed

    # Enrollments

    def propose(self, expected: frozenset[int], lagging: frozenset[int]) -> list[Effect]:
        """Propose who begins a session, when it is this peer's turn.

        Args:
            expected: members of the group that have a link to this peer, and have not fallen behind.
            lagging: those of them that are in an earlier round, together with their group.
        """
        context = self.context
        if self.attempt == 0:
            # Lagging members get more time for their adverts. Once the deadline has passed, no more are added to them.
            if context.deadlines.is_due(Wait.LATE):
                self.attendance.late &= expected
            else:
                self.attendance.late = lagging
        if self.enrolled is not None or self._follow_attempts():
            return []
        if self.attendance.is_strict and self.attempt > 0:
            # Nobody may be left out without cause. So all who came to the first attempt are expected in later ones.
            came_first = context.linked.intersection(context.statements.signed(Advert, 0))
            expected |= came_first - {context.terms.me}
        self.attendance.expected = expected
        self.attendance.note_arrivals()
        if not self._gather_adverts():
            return []
        return self._lead()

    def _gather_adverts(self) -> bool:
        """Wait for adverts. Return whether all are here or the wait is over, and they are enough for a sum."""
        attendance = self.attendance
        terms = self.context.terms
        deadlines = self.context.deadlines
        adverts = self.context.statements.signed(Advert, self.attempt)
        # Colluders alone must not start the clock after which honest members are left out.
        if terms.me not in adverts or len(adverts) <= terms.colluders:
            return False
        if self.attempt == 0:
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

    def _lead(self) -> list[Effect]:
        """Wait for this peer's turn as the leader, and then propose a session, unless a valid one is proposed."""
        attendance = self.attendance
        context = self.context
        terms = context.terms
        deadlines = context.deadlines
        adverts = context.statements.signed(Advert, self.attempt)
        barred = attendance.barred()
        self._await_leaders(len(adverts))
        if terms.me in barred:
            return self._wait_while_barred()
        leaders = sorted(adverts.keys() - barred, key=lambda who: context.rank(self.attempt, who))
        deadlines.set(Wait.LEAD, leaders.index(terms.me) * deadlines.stage)
        if deadlines.is_due(Wait.ENROLLMENT):
            return self._try_again()
        proposed = context.statements.of(Enrollment, self.attempt)
        if not deadlines.is_due(Wait.LEAD) or terms.me in proposed:
            return []
        if any(self.judge.counts(leader, enrollment) for leader, enrollment in proposed.items()):
            return []
        members = tuple(sorted(attendance.to_propose(adverts)))
        # In a sum of few members, colluders could subtract their own updates and see the rest.
        if terms.me not in members or not terms.may_begin(members) or attendance.leaves_many_behind(members):
            return []
        digests = tuple(adverts[member].digest() for member in members)
        return context.publish(Enrollment(terms.round, self.attempt, members, digests, attendance.common_base(members)))

    def _await_leaders(self, leaders: int) -> None:
        """Set the deadline for an enrollment: each of so many possible leaders has a stage for its turn."""
        terms = self.context.terms
        deadlines = self.context.deadlines
        seconds = (leaders + 1) * deadlines.stage
        if self.attendance.is_strict and leaders > self._leader_count:  # A new advert has come, so the wait restarts.
            # Others may still wait for a member that has not adverted. Their turns begin only when that wait ends.
            if not self.attendance.unheard:
                wait_for_adverts = 0.0
            elif self.attempt == 0:
                wait_for_adverts = terms.patience + LONGEST_SUM * deadlines.stage
            else:
                wait_for_adverts = 2 * deadlines.stage
            deadlines.restart(Wait.ENROLLMENT, seconds + wait_for_adverts)
        self._leader_count = leaders
        deadlines.set(Wait.ENROLLMENT, seconds)

    def _wait_while_barred(self) -> list[Effect]:
        """Wait for the others to begin a session without this peer, and go to the next attempt if they do not in time.

        Members can disagree on who is barred. So the others may be waiting for this peer.
        """
        deadlines = self.context.deadlines
        proposed = self.context.statements.of(Enrollment, self.attempt).values()
        is_joined = any(len(self.attendance.joined(each)) > self.attendance.most_liars for each in proposed)
        return self._try_again() if deadlines.is_due(Wait.ENROLLMENT) and not is_joined else []

    # Attempts

    def _follow_attempts(self) -> bool:
        """Go to a later attempt if more members than can collude are in it; return whether there is one."""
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
            self.given_up.append((self.enrolled, self.secrets))
        self.attendance.begin_attempt(attempt)
        self.enrolled = None
        self.is_member = False
        self.began = None
        self.secrets = None
        self._joined_at = None
        self._are_deals_shown = False
        self._is_enrollment_shown = False
        self._leader_count = 0
        self.context.deadlines.keep_only(Wait.SKIP)

    def _try_again(self) -> list[Effect]:
        """Give up this attempt and advert in the next one; after the last, let the round fail."""
        deadlines = self.context.deadlines
        deadlines.patience = deadlines.patience.in_vain()  # The stages may have been too short.
        if self.attempt + 1 == MAX_ATTEMPTS:
            deadlines.restart(Wait.FAILED)
            return []
        self._go_to(self.attempt + 1)
        return self.advertise()

    def go_back(self) -> list[Effect]:
        """Return to a session that others began after this peer had given it up: they need its vote."""
        context = self.context
        is_following = self.enrolled is not None and not self.is_member
        if self.began is not None or is_following:
            return []
        for enrolled, secrets in self.given_up:
            if self.enrolled is None and context.terms.me not in context.statements.of(Ready, enrolled.id):
                # Get ready after all. Otherwise the others would blame this peer for a deal that came late.
                deals = self._take_earlier_deals(enrolled, secrets)
                if deals is not None:
                    return context.publish(Ready(context.terms.round, enrolled.id, deals))
            if self._have_enough_uploaded(enrolled) and self._find_began(enrolled) is not None:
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

    def _take_earlier_deals(self, enrolled: Enrolled, secrets: Secrets | None) -> bytes | None:
        """Do `_take_deals` for a session that was given up, with the secrets of its attempt."""
        current = self.secrets
        self.secrets = secrets
        deals = self._take_deals(enrolled)
        self.secrets = current
        return deals

    def _have_enough_uploaded(self, enrolled: Enrolled) -> bool:
        """Return whether so many members have uploaded in a session that was given up that this peer returns to it.

        Liars could upload only to lure some members back to one session, and some to another. So as a rule this needs
        more uploaders than there can be liars. But a liar that signs the last `Ready` chooses when each member begins,
        and can keep the honest uploaders few. So one fewer is enough if a return risks little: this peer is in no other
        session, and some uploader is in none of the later sessions that this peer has joined.
        """
        uploaders = self.context.statements.signed(Commitments, enrolled.id).keys() & enrolled.members
        in_later_sessions: set[int] = set()
        for later, _ in self.given_up:
            if later.attempt > enrolled.attempt:
                in_later_sessions.update(later.members)
        may_be_lure = self.is_member or uploaders <= in_later_sessions
        if may_be_lure:
            return len(uploaders) > self.attendance.most_liars
        return len(uploaders) >= self.attendance.most_liars

    def follow(self, enrolled: Enrolled) -> None:
        """Switch to a session that this peer is not in, only to fetch its average."""
        self.attendance.attempt = enrolled.attempt
        self.enrolled = enrolled
        self.is_member = False
        self.began = None
        self.secrets = None
        self.attendance.late = frozenset()
        self.context.deadlines.keep_only()
        self.context.deadlines.restart(Wait.REPEAT)

    # Ready

    def get_ready(self) -> list[Effect]:
        """Join a session that was proposed, and say so when this peer is ready."""
        context = self.context
        if self.enrolled is not None:
            return self._await_ready(self.enrolled) if self.is_member and self.began is None else []
        if not self.attendance.has_adverted:
            return []
        self.attendance.note_arrivals()
        for leader, enrollment in context.by_rank(Enrollment, self.attempt):
            is_mine = context.terms.me in enrollment.members and self.judge.has_adverts_of(enrollment)
            if is_mine and self.judge.counts(leader, enrollment) and not self._may_be_refused(enrollment):
                return self._join(context.enrolled(enrollment))
        return []

    def _may_be_refused(self, enrollment: Enrollment) -> bool:
        """Return whether this peer should not yet join an enrollment of its own that leaves somebody out.

        A member can join only one session in an attempt, and honest members may refuse this one. So this peer stays
        free for a later leader's session until an honest member *backs* this one, by joining it or proposing the same.
        """
        terms = self.context.terms
        backers = self.judge.backers(enrollment)
        if terms.me not in backers or len(enrollment.members) == len(terms.group):
            return False
        other_backers = len(backers) - 1
        may_all_be_liars = other_backers <= self.attendance.most_liars
        return may_all_be_liars and len(backers) < len(enrollment.members)

    def _join(self, enrolled: Enrolled) -> list[Effect]:
        """Join a session: deal under masks, and set the deadlines for getting ready."""
        context = self.context
        deadlines = self.context.deadlines
        effects: list[Effect] = []
        if context.masks is not None:
            adverts = context.statements.of(Advert, self.attempt)
            keys = {member: adverts[member].keys for member in enrolled.members}
            if self.secrets is None:
                return []
            effects += context.publish(self.secrets.begin(enrolled.id, enrolled.members, keys))
        self.enrolled = enrolled
        self.is_member = True
        self._joined_at = deadlines.now
        deadlines.set(Wait.DEALS, 2 * deadlines.stage)
        deadlines.set(Wait.READY, 3 * deadlines.stage)
        deadlines.set(Wait.READY_ANYWAY, (3 if context.masks is None else 5) * deadlines.stage)
        return [*effects, *self._await_ready(enrolled)]

    def _take_deals(self, enrolled: Enrolled) -> bytes | None:
        """Check the deals that have arrived, and return the digest of all deals, which `Ready` names.

        None means that this peer cannot get ready: a deal is missing or wrong.
        """
        if self.secrets is None:
            return _NO_DEALS if self.context.masks is None else None
        deals = self.context.statements.signed(Deal, enrolled.id)
        if self.context.terms.guards.proves_lies and self.context.deadlines.is_due(Wait.DEALS):
            # Note once whose deals were late. They are blamed if this attempt fails.
            self.blame.overdue.setdefault(enrolled.id, set(enrolled.members) - deals.keys())
        for dealer in enrolled.members:
            if dealer in deals and dealer not in self.secrets.accepted and dealer not in self.context.suspects:
                try:
                    self.secrets.accept(dealer, content_as(Deal, deals[dealer]))
                except RemoteError as error:
                    self.context.suspect(error)
                    if self._complain(enrolled, deals[dealer]):
                        return None
        if not self.secrets.accepted >= set(enrolled.members):
            return None
        return hashlib.sha256(b"".join(deals[dealer].digest() for dealer in enrolled.members)).digest()

    def _complain(self, enrolled: Enrolled, deal: Statement) -> bool:
        """Prove that a member's deal is wrong, by publishing the keys of this peer with which anybody can open it.

        That is safe, because this peer will never mask anything with these keys.

        Returns:
            Whether this peer did; then it never gets ready for this session.
        """
        context = self.context
        adverts = self.context.statements.signed(Advert, enrolled.attempt)
        if not context.terms.guards.proves_lies or self.secrets is None:
            return False
        complaint = context.sign(self.secrets.complain(deal.digest()))
        their_adverts = adverts[deal.signer], adverts[context.terms.me]
        context.accuse((context.enrollment_of(enrolled), *their_adverts, deal, complaint))
        return True

    def _show_deals(self, enrolled: Enrolled, ready: Mapping[int, Ready]) -> list[Effect]:
        """Send the group all deals, if members are ready with different ones. That exposes a dealer who signed two."""
        context = self.context
        do_deals_differ = len({each.deals for each in ready.values()}) > 1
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
        if self._is_enrollment_shown or not self.attendance.is_strict or not context.deadlines.is_near(Wait.DEALS):
            return []
        self._is_enrollment_shown = True
        absent = sorted(set(enrolled.members).difference(signed(Deal, enrolled.id), signed(Ready, enrolled.id)))
        shown = (each for kind in (Advert, Enrollment) for each in signed(kind, enrolled.attempt).values())
        return context.pass_on(shown, absent)

    def _is_hopeless(self, enrolled: Enrolled, ready: Mapping[int, Ready]) -> bool:
        """Return whether a member has complained about a deal, and so will never be ready."""
        convictions = [each for each in self.context.convictions.values() if each.is_about(enrolled.attempt)]
        # The last statement of such a proof is the complaint.
        complained = {each.proof[-1].signer for each in convictions if each.lie in (Lie.DEAL, Lie.COMPLAINT)}
        return any(who in complained and who not in ready for who in enrolled.members)

    def _find_began(self, enrolled: Enrolled) -> Began | None:
        """Return the proof that a session has begun, which is the same `Ready` from all members; None if it has not."""
        context = self.context
        ready = self.context.statements.of(Ready, enrolled.id)
        # A liar could keep this peer out of a session that has begun, by sending it another `Ready` than the others
        # got. So once somebody has uploaded, a suspect's differing `Ready` is dropped, and the right one can come in.
        if context.terms.me in ready and context.statements.signed(Commitments, enrolled.id):
            for who in context.suspects & ready.keys():
                if ready[who] != ready[context.terms.me]:
                    context.statements.forget(Ready, enrolled.id, who)
        return Began.find(enrolled, ready)

    def _await_ready(self, enrolled: Enrolled) -> list[Effect]:
        """Sign `Ready` once all deals are here. Then begin if all members are ready, wait, or give the attempt up."""
        context = self.context
        terms = self.context.terms
        deadlines = self.context.deadlines
        effects: list[Effect] = []
        if terms.me not in context.statements.of(Ready, enrolled.id):
            deals = self._take_deals(enrolled)
            if deals is not None:
                effects += context.publish(Ready(terms.round, enrolled.id, deals))
        ready = context.statements.of(Ready, enrolled.id)
        effects += self._show_deals(enrolled, ready) + self._show_enrollment(enrolled)
        self.began = self._find_began(enrolled)
        if self.began is not None:
            adverts = context.statements.of(Advert, self.attempt)
            # The uploads are due when the slowest member has trained.
            training = max(min(adverts[member].seconds, terms.patience) for member in enrolled.members)
            context.set_for_transfer(Wait.COLLECT, enrolled, training + 2 * deadlines.stage, vectors=1)
            return effects
        return effects + self._wait_or_give_up(enrolled, ready)

    def _wait_or_give_up(self, enrolled: Enrolled, ready: Mapping[int, Ready]) -> list[Effect]:
        """Go on waiting for the members that are not ready, or go to a later attempt."""
        context = self.context
        deadlines = context.deadlines
        # Members that have uploaded have seen that all are ready, and will pass that on to this peer.
        others_began = bool(context.statements.signed(Commitments, enrolled.id))
        if not self._has_credible_upload(enrolled, ready) and self._follow_attempts():
            return []
        if not others_began and self._is_hopeless(enrolled, ready):
            return self._try_again()
        is_over = self._has_waited_enough(enrolled, ready)
        if is_over and (not others_began or deadlines.is_due(Wait.OTHERS_BEGAN)):
            return self._try_again()
        if others_began:
            deadlines.set(Wait.OTHERS_BEGAN, 3 * deadlines.stage)
        return []

    def _has_credible_upload(self, enrolled: Enrolled, ready: Mapping[int, Ready]) -> bool:
        """Return whether a member has uploaded that signed the same `Ready` as this peer.

        Any other upload may be a liar's, made to keep this peer out of the next attempt.
        """
        context = self.context
        uploaders = context.statements.signed(Commitments, enrolled.id).keys() & ready.keys() & set(enrolled.members)
        return any(ready[who] == ready.get(context.terms.me) for who in uploaders)

    def _has_waited_enough(self, enrolled: Enrolled, ready: Mapping[int, Ready]) -> bool:
        """Return whether the wait for `Ready` is over. It is shorter if a member that is not ready is gone.

        Such a member has lost its link, or is in a later round. By the earlier deadline, others have passed on what it
        had signed. Waiting longer would make this peer late for the next round.
        """
        context = self.context
        deadlines = context.deadlines
        not_ready = set(enrolled.members) - set(ready) - {context.terms.me}
        is_one_gone = any(who not in context.reached or context.is_ahead(who) for who in not_ready)
        was_gone_for_a_stage = deadlines.lasts(Wait.SILENT_GONE, is_one_gone, deadlines.stage)
        return deadlines.is_due(Wait.READY_ANYWAY) or (deadlines.is_due(Wait.READY) and was_gone_for_a_stage)

    def measure(self, now: float) -> None:
        """Note how long another member took to get ready. The length of a stage is estimated from such times."""
        if self._joined_at is not None:
            self.context.deadlines.patience = self.context.deadlines.patience.after(now - self._joined_at)
