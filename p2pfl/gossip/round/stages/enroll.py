"""Enroll: find out who takes part in a session, and wait until all its members are ready.

Each member signs an advert. A leader proposes the members of a session in an enrollment; if it stays silent, the next
one in the order does. Under masks each member then deals shares of its secrets. When all members say that they are
ready, and hold the same deals, the session has begun (`Began`). If a member does not get ready, the others enroll anew
without it, at most `MAX_ATTEMPTS` times; nothing of anybody's vector has left by then.

This file has what a peer signs and sends. `enroll_state.py` says who is awaited, and `enroll_rules.py` what counts.
"""

import hashlib
import math
from collections.abc import Mapping
from itertools import starmap

from p2pfl.core.errors import RemoteError
from p2pfl.core.machine import Compute, Effect
from p2pfl.core.statements import MAX_ATTEMPTS, Advert, Commitments, Deal, Enrollment, Ready, Statement
from p2pfl.gossip.round.chunks import digest
from p2pfl.gossip.round.context import Step
from p2pfl.gossip.round.conviction import Lie
from p2pfl.gossip.round.deadlines import LONGEST_LAG, LONGEST_SUM, Wait
from p2pfl.gossip.round.deals import WrongKeys, about_attempt, verify_keys
from p2pfl.gossip.round.rules import Began, Enrolled
from p2pfl.gossip.round.session_secrets import Secrets
from p2pfl.gossip.round.stages.enroll_rules import EnrollRules
from p2pfl.gossip.round.statement_store import said_as


class Enroll(EnrollRules):
    """The first stage of a round. `EnrollState` has the constructor and the attributes."""

    # Adverts

    def advertise(self) -> list[Effect]:
        """Sign this peer's advert, once it is known when local training ends and what the base's digest is."""
        context, base, effects = self.context, self.context.named, list[Effect]()
        if base is not None and not self._is_hashing:
            self._is_hashing = True
            effects.append(Compute(context.key(Step.BASE), lambda: digest(base), base.nbytes))
        if self.training_ends is None or context.base_digest is None or self._has_adverted:
            return effects
        terms, deadlines = context.terms, context.deadlines
        seconds = min(max(0.0, self.training_ends - deadlines.now), terms.patience)
        keys = b""
        if context.masks is not None:
            about = about_attempt(terms.charter, terms.round, self.attempt)
            opens_headers = terms.guards.proves_lies
            self.secrets = Secrets(
                context.masks, terms.roster, terms.me, terms.round, about, opens_headers=opens_headers
            )
            keys = self.secrets.advert()
        effects += context.state(Advert(terms.round, self.attempt, float(seconds), keys, context.base_digest))
        deadlines.set(Wait.REPEAT, deadlines.patience.seconds)
        longest = max(2 * terms.patience, terms.patience + LONGEST_SUM * deadlines.stage)
        # The others stay in the attempt before for up to five stages, as they measure them.
        again = 4 * deadlines.stage + (5 * deadlines.longest_stage if terms.guards.keeps_step else 0.0)
        deadlines.set(Wait.ALONE, longest if self.attempt == 0 else again)
        if (context.suspended.aside is not None or context.suspended.follows_failure) and self.attempt == 0:
            deadlines.set(Wait.HELD_BACK, terms.patience + LONGEST_LAG * deadlines.longest_stage)
        return effects

    def verify_keys(self, statement: Statement) -> None:
        """Check the keys of another member's advert, while that member can still be left out.

        Raises:
            WrongKeys: they are none.
        """
        signer, content, masks = statement.signer, statement.content, self.context.masks
        if isinstance(content, Advert) and masks is not None:
            try:
                verify_keys(masks.suite, content.keys, self.context.terms.roster[signer])
            except WrongKeys:
                if signer not in self.context.suspects:
                    self.context.grounds.append(statement)
                self.context.suspects.add(signer)
                raise

    def show_suspects(self) -> list[Effect]:
        """Pass on why members are suspects, and adverts that an enrollment names differently.

        A member that signs other adverts for some than for the rest would keep them from agreeing on any enrollment.
        This way all see two of them, and go on without it. That convicts nobody: who restarts also signs again.
        """
        context = self.context
        grounds, context.grounds = context.grounds, []
        if self.began is not None or not context.terms.guards.proves_lies:
            return []
        adverts, doubted = context.statements.signed(Advert, self.attempt), set[int]()
        for enrollment in context.statements.of(Enrollment, self.attempt).values() if self.enrolled is None else ():
            named = zip(enrollment.members, enrollment.adverts, strict=False)
            doubted |= {who for who, each in named if who in adverts and adverts[who].digest() != each}
        new = [adverts[who] for who in sorted(doubted) if (self.attempt, who) not in self._shown]
        self._shown |= {(self.attempt, each.signer) for each in new}
        return context.pass_on([*grounds, *new], context.terms.group)

    # Enrollments

    def propose(self, expected: frozenset[int], lagging: frozenset[int]) -> list[Effect]:
        """Propose who begins a session, when it is this peer's turn.

        Args:
            expected: members of the group that are linked and keep step.
            lagging: those of them that are in an earlier round, together with their group.
        """
        context, terms, deadlines = self.context, self.context.terms, self.context.deadlines
        if self.attempt == 0:
            # Members that were not late into this round are waited for as long as their training takes, not longer.
            self._late = self._late & expected if deadlines.is_due(Wait.LATE) else lagging
        if self.enrolled is not None or self._follow_attempts():
            return []
        if self._is_strict and self.attempt > 0:  # Who has come to this round keeps step, whatever it missed before.
            expected |= context.linked.intersection(context.statements.signed(Advert, 0)) - {terms.me}
        self._expected = expected
        self._note_arrivals()
        adverts = context.statements.signed(Advert, self.attempt)
        # Isolation: colluders alone must not start the clock after which honest members are left out.
        if terms.me not in adverts or len(adverts) <= terms.colluders:
            return []
        if self.attempt == 0:
            deadlines.set(Wait.CLOSE, terms.patience)
            deadlines.set(Wait.CLOSE_FOR_LATE, terms.patience + LONGEST_SUM * deadlines.stage)
        else:
            deadlines.set(Wait.CLOSE, 2 * deadlines.stage)
        # In a star only the center knows whom to wait for.
        are_all_here = expected - self._set_aside() <= set(adverts) and terms.center in (None, terms.me)
        if not (are_all_here or self._is_closed) or not self._are_enough or self._awaits_more:
            return []
        if self._gathered_at is None:
            self._gathered_at, self._gathered = deadlines.now, frozenset(adverts)
            self._has_gathered_first |= self.attempt == 0
        aside = self._set_aside()
        self._await_leaders(len(adverts))
        if terms.me in aside:
            return self._stand_aside()
        place = sorted(adverts.keys() - aside, key=lambda who: context.rank(self.attempt, who)).index(terms.me)
        deadlines.set(Wait.LEAD, place * deadlines.stage)
        if deadlines.is_due(Wait.ENROLLMENT):
            return self._try_again()
        proposed = context.statements.of(Enrollment, self.attempt)
        if not deadlines.is_due(Wait.LEAD) or terms.me in proposed or any(starmap(self._counts, proposed.items())):
            return []
        members = tuple(sorted(self._to_propose(adverts)))
        # Small session: in a sum of few members, colluders subtract their own updates and see the rest.
        if terms.me not in members or not terms.may_begin(members) or self._leaves_many_behind(members):
            return []
        named = tuple(adverts[member].digest() for member in members)
        return context.state(Enrollment(terms.round, self.attempt, members, named, self._common_base(members)))

    def _await_leaders(self, leaders: int) -> None:
        """Set the time by which each of so many leaders has had its turn."""
        terms, deadlines = self.context.terms, self.context.deadlines
        seconds = (leaders + 1) * deadlines.stage
        if self._is_strict and leaders > self._leaders:
            # Others may wait for a member that this peer does not expect. Their turns begin when that wait ends.
            wait = 2 * deadlines.stage if self.attempt else terms.patience + LONGEST_SUM * deadlines.stage
            deadlines.restart(Wait.ENROLLMENT, seconds + (wait if self._unheard else 0.0))
        self._leaders = leaders
        deadlines.set(Wait.ENROLLMENT, seconds)

    def _stand_aside(self) -> list[Effect]:
        """Give up the attempt if the others find no session: some of them may think that they stand aside, too."""
        deadlines, proposed = self.context.deadlines, self.context.statements.of(Enrollment, self.attempt).values()
        is_joined = any(len(self._joined(each)) > self._few for each in proposed)
        return self._try_again() if deadlines.is_due(Wait.ENROLLMENT) and not is_joined else []

    # Attempts

    def _follow_attempts(self) -> bool:
        """Go to a later attempt if more members than can collude are in it; return whether there is one."""
        for attempt in range(MAX_ATTEMPTS - 1, self.attempt, -1):
            # Luring: colluders alone could draw this peer out of a session that is about to begin.
            if len(self.context.statements.signed(Advert, attempt)) > self.context.terms.colluders:
                self._go_to(attempt)
                return True
        return False

    def _go_to(self, attempt: int) -> None:
        self._note_failures()
        if self.context.terms.guards.enrolls_all and self.enrolled is not None and self.is_member:
            self.given_up.append((self.enrolled, self.secrets))
        self.attempt, self.enrolled, self.is_member, self.began = attempt, None, False, None
        self.secrets, self._late, self._joined_at, self._came_at = None, frozenset(), None, {}
        self._are_deals_shown, self._is_enrollment_shown, self._gathered_at, self._leaders = False, False, None, 0
        self.context.deadlines.keep_only(Wait.SKIP)

    def _try_again(self) -> list[Effect]:
        deadlines = self.context.deadlines
        deadlines.patience = deadlines.patience.in_vain()
        if self.attempt + 1 == MAX_ATTEMPTS:
            deadlines.restart(Wait.FAILED)
            return []
        self._go_to(self.attempt + 1)
        return self.advertise()

    def go_back(self) -> list[Effect]:
        """Return to a session that others began after this peer had given it up: they need its vote.

        Whoever signs the last `Ready` chooses when each member begins. One upload is enough while this peer has joined
        no other session, which cannot begin without it. With its own upload there are two, and the rest follow.
        But who has uploaded enrolls no more. If it did, it could call some back to one session, and some to another.
        """
        context, statements = self.context, self.context.statements
        if self.began is not None or (self.enrolled is not None and not self.is_member):
            return []
        for enrolled, secrets in self.given_up:
            if self.enrolled is None and context.terms.me not in statements.of(Ready, enrolled.id):
                # Otherwise the others would blame this peer for a deal that came late.
                current, self.secrets = self.secrets, secrets
                deals, self.secrets = self._take_deals(enrolled), current
                if deals is not None:
                    return context.state(Ready(context.terms.round, enrolled.id, deals))
            uploaders = statements.signed(Commitments, enrolled.id).keys() & enrolled.members
            later = {who for each, _ in self.given_up if each.attempt > enrolled.attempt for who in each.members}
            are_enough = len(uploaders) >= self._few + (self.is_member or uploaders <= later)
            if are_enough and self._find_began(enrolled) is not None:
                self.follow(enrolled)
                self.is_member, self.secrets, self._joined_at, self.given_up = True, secrets, None, []
                return context.show((Ready, Commitments), enrolled.id, enrolled.members)
        return []

    def follow(self, enrolled: Enrolled) -> None:
        """Follow a session that this peer is not in, for its average."""
        self.attempt, self.enrolled, self.is_member, self.began = enrolled.attempt, enrolled, False, None
        self.secrets, self._late = None, frozenset()
        self.context.deadlines.keep_only()
        self.context.deadlines.restart(Wait.REPEAT)

    # Ready

    def get_ready(self) -> list[Effect]:
        """Join a session that was proposed, and say so when this peer is ready."""
        context = self.context
        if self.enrolled is not None:
            return self._await_ready(self.enrolled) if self.is_member and self.began is None else []
        if not self._has_adverted:
            return []
        self._note_arrivals()
        for leader, enrollment in context.by_rank(Enrollment, self.attempt):
            is_mine = context.terms.me in enrollment.members and self._is_known(enrollment)
            if is_mine and self._counts(leader, enrollment) and not self._may_be_refused(enrollment):
                return self._join(context.enrolled(enrollment))
        return []

    def _join(self, enrolled: Enrolled) -> list[Effect]:
        context, deadlines, effects = self.context, self.context.deadlines, list[Effect]()
        if context.masks is not None:
            adverts = context.statements.of(Advert, self.attempt)
            keys = {member: adverts[member].keys for member in enrolled.members}
            if self.secrets is None:
                return []
            effects += context.state(self.secrets.begin(enrolled.id, enrolled.members, keys))
        self.enrolled, self.is_member, self._joined_at = enrolled, True, deadlines.now
        deadlines.set(Wait.DEALS, 2 * deadlines.stage)
        deadlines.set(Wait.READY, 3 * deadlines.stage)
        deadlines.set(Wait.READY_ANYWAY, (3 if context.masks is None else 5) * deadlines.stage)
        return [*effects, *self._await_ready(enrolled)]

    def _take_deals(self, enrolled: Enrolled) -> bytes | None:
        """Check the deals that arrived; return the digest of all deals once they are here, zeros without masks."""
        if self.secrets is None:
            return bytes(32) if self.context.masks is None else None
        deals = self.context.statements.signed(Deal, enrolled.id)
        if self.context.terms.guards.proves_lies and self.context.deadlines.is_due(Wait.DEALS):
            self._overdue.setdefault(enrolled.id, set(enrolled.members) - deals.keys())
        for dealer in enrolled.members:
            if dealer in deals and dealer not in self.secrets.accepted and dealer not in self.context.suspects:
                try:
                    self.secrets.accept(dealer, said_as(Deal, deals[dealer]))
                except RemoteError as error:
                    self.context.suspect(error)
                    if self._complain(enrolled, deals[dealer]):
                        return None
        if not self.secrets.accepted >= set(enrolled.members):
            return None
        return hashlib.sha256(b"".join(deals[dealer].digest() for dealer in enrolled.members)).digest()

    def _complain(self, enrolled: Enrolled, deal: Statement) -> bool:
        """Prove that a member dealt something wrong, by keys with which this peer will never mask anything.

        Returns:
            Whether this peer did; then it never gets ready for this session.
        """
        context, adverts = self.context, self.context.statements.signed(Advert, enrolled.attempt)
        if not context.terms.guards.proves_lies or self.secrets is None:
            return False
        complaint = context.sign(self.secrets.complain(deal.digest()))
        named = adverts[deal.signer], adverts[context.terms.me]
        context.accuse((context.enrollment_of(enrolled), *named, deal, complaint))
        return True

    def _show_deals(self, enrolled: Enrolled, ready: Mapping[int, Ready]) -> list[Effect]:
        """Show all what this peer holds, if members are ready with different deals: somebody may have signed two."""
        context = self.context
        if (
            self._are_deals_shown
            or not context.terms.guards.proves_lies
            or len({each.deals for each in ready.values()}) < 2
        ):
            return []
        self._are_deals_shown = True
        return context.show((Deal, Ready), enrolled.id, context.terms.group)

    def _show_enrollment(self, enrolled: Enrolled) -> list[Effect]:
        """Show the enrollment to members that have not joined in time, before the attempt counts against them.

        Its leader may have signed another one for them. Then they would never ask for this one. And a liar may have
        hidden its advert from a member that asks only at long intervals. This leaves a stage until a deal is overdue.
        """
        context, signed = self.context, self.context.statements.signed
        if self._is_enrollment_shown or not self._is_strict or not context.deadlines.is_near(Wait.DEALS):
            return []
        self._is_enrollment_shown = True
        absent = sorted(set(enrolled.members).difference(signed(Deal, enrolled.id), signed(Ready, enrolled.id)))
        shown = (each for kind in (Advert, Enrollment) for each in signed(kind, enrolled.attempt).values())
        return context.pass_on(shown, absent)

    def _is_hopeless(self, enrolled: Enrolled, ready: Mapping[int, Ready]) -> bool:
        """Return whether a member has complained about a deal, and so will never be ready."""
        about = [each for each in self.context.convictions.values() if each.is_about(enrolled.attempt)]
        complained = {each.proof[-1].signer for each in about if each.lie in (Lie.DEAL, Lie.COMPLAINT)}
        return not complained.intersection(enrolled.members) <= ready.keys()

    def _find_began(self, enrolled: Enrolled) -> Began | None:
        """Return the proof that a session began. Make room for the `Ready` that a suspect has signed for others."""
        context, ready = self.context, self.context.statements.of(Ready, enrolled.id)
        # Equivocation: a false `Ready` for this peer alone would keep it out of a session that has begun.
        if context.terms.me in ready and context.statements.signed(Commitments, enrolled.id):
            for who in context.suspects & ready.keys():
                if ready[who] != ready[context.terms.me]:
                    context.statements.forget(Ready, enrolled.id, who)
        return Began.find(enrolled, ready)

    def _await_ready(self, enrolled: Enrolled) -> list[Effect]:
        context, terms, deadlines, effects = self.context, self.context.terms, self.context.deadlines, list[Effect]()
        if terms.me not in context.statements.of(Ready, enrolled.id):
            deals = self._take_deals(enrolled)
            if deals is not None:
                effects += context.state(Ready(terms.round, enrolled.id, deals))
        ready = context.statements.of(Ready, enrolled.id)
        effects += self._show_deals(enrolled, ready) + self._show_enrollment(enrolled)
        self.began = self._find_began(enrolled)
        if self.began is not None:
            adverts = context.statements.of(Advert, self.attempt)
            training = max(min(adverts[member].seconds, terms.patience) for member in enrolled.members)
            context.set_for_transfer(Wait.COLLECT, enrolled, training + 2 * deadlines.stage, 1)
            return effects
        # Members that have uploaded have seen that all are ready, and will pass that on to this peer.
        others_began = bool(context.statements.signed(Commitments, enrolled.id))
        # A liar can claim an upload, to keep this peer out of the next attempt.
        uploaders = context.statements.signed(Commitments, enrolled.id).keys() & ready.keys() & set(enrolled.members)
        if not any(ready[who] == ready.get(terms.me) for who in uploaders) and self._follow_attempts():
            return effects
        if not others_began and self._is_hopeless(enrolled, ready):
            return effects + self._try_again()
        # Others pass on what a dead member said. Waiting longer for it would take longer than those that are through
        # with this round wait in the next one for members that live.
        silent = set(enrolled.members) - set(ready) - {terms.me}
        is_gone = any(who not in context.reached or context.heard_at(who) == -math.inf for who in silent)
        was_gone = deadlines.lasts(Wait.SILENT_GONE, is_gone, deadlines.stage)
        is_over = deadlines.is_due(Wait.READY_ANYWAY) or (deadlines.is_due(Wait.READY) and was_gone)
        if is_over and (not others_began or deadlines.is_due(Wait.OTHERS_BEGAN)):
            return [*effects, *self._try_again()]
        if others_began:
            deadlines.set(Wait.OTHERS_BEGAN, 3 * deadlines.stage)
        return effects

    def measure(self, now: float) -> None:
        """Measure how long another member took to get ready."""
        if self._joined_at is not None:
            self.context.deadlines.patience = self.context.deadlines.patience.after(now - self._joined_at)
