"""Which enrollments an honest leader could have proposed, and who has kept an attempt from beginning a session."""

from collections import Counter
from collections.abc import Sequence

from p2pfl.core.statements import Advert, Deal, Enrollment, Ready
from p2pfl.gossip.round.deadlines import LONGEST_SUM
from p2pfl.gossip.round.rules import threshold
from p2pfl.gossip.round.stages.enroll_state import EnrollState


class EnrollRules(EnrollState):
    """Judges what others have signed. It signs and sends nothing."""

    # Which enrollments count

    def _note_arrivals(self) -> None:
        for kind in (Advert, Enrollment):
            for who in self.context.statements.signed(kind, self.attempt):
                self._came_at.setdefault((kind.kind, who), self.context.deadlines.now)

    def _is_known(self, enrollment: Enrollment) -> bool:
        """Return whether the adverts that an enrollment names are here."""
        adverts = self.context.statements.signed(Advert, self.attempt)
        return len(enrollment.members) == len(enrollment.adverts) and all(
            member in adverts and adverts[member].digest() == named
            for member, named in zip(enrollment.members, enrollment.adverts, strict=True)
        )

    def _joined(self, enrollment: Enrollment) -> set[int]:
        """Return which of the proposed members have joined."""
        statements, session = self.context.statements, self.context.enrolled(enrollment).id
        signers = {*statements.signed(Deal, session), *statements.signed(Ready, session)}
        return signers.intersection(enrollment.members)

    def _common_base(self, members: Sequence[int]) -> bytes:
        """Return the digest of the base whose changes these members sum; empty if they have several, or none."""
        if self.context.base is None:
            return b""
        adverts = self.context.statements.of(Advert, self.attempt)
        named = {adverts[member].base for member in members}
        return named.pop() if len(named) == 1 else b""

    def _backers(self, enrollment: Enrollment) -> set[int]:
        """Return which of the proposed members have found nothing wrong with an enrollment."""
        proposed = self.context.statements.of(Enrollment, self.attempt) if self._is_strict else {}
        return self._joined(enrollment) | {who for who in enrollment.members if proposed.get(who) == enrollment}

    def _counts(self, leader: int, enrollment: Enrollment) -> bool:
        """Return whether this peer finds nothing wrong with an enrollment; else the next leader's turn comes.

        Members can differ about who is here. So an enrollment counts, too, once more members than may collude back it:
        one of these is honest, and has found nothing wrong.
        """
        context, terms, deadlines = self.context, self.context.terms, self.context.deadlines
        is_trusted = leader in enrollment.members and context.suspects.isdisjoint(enrollment.members)
        # Small session: a leader proposes a few victims and colluders, or brings in a suspect.
        if not is_trusted or not terms.may_begin(enrollment.members):
            return False
        is_own, is_backed = leader == terms.me, len(self._backers(enrollment)) > self._few
        # A member that made an attempt fail could lure another one away, which would then seem to have done the same.
        has_failed = leader in self._silent if self._is_strict else self._is_left_out(leader)
        # Leading out of turn: rival sessions would split the members, so that none begins.
        if not is_own and not is_backed and not self._has_turn(leader, enrollment):
            return False
        since = self._came_at.get((Enrollment.kind, leader), deadlines.now)
        if not self._is_known(enrollment):
            return deadlines.now < since + deadlines.stage  # by then the adverts are here, if there are any
        if enrollment.base != self._common_base(enrollment.members):
            return False  # Its leader is no suspect for that: the others may never see it, and go on without this peer.
        # Members can differ about who rests: not all have seen the same mismatches.
        aside = self._unfit(frozenset()) if is_backed else self._set_aside()
        # Evading a suspension: a leader brings in a member that has to stand aside.
        if not aside.isdisjoint(enrollment.members) or self._may_yet_be_measured(enrollment.members):
            return False
        if has_failed and not is_own and not is_backed:
            return False
        if leader == context.suspended.unready and self.attempt == 0 and self._joined(enrollment) <= {leader}:
            return False  # Once a member has joined that remembers nothing, no other session could begin.
        is_leaf = terms.center not in (None, terms.me)  # it does not see the other leaves
        if is_own or is_leaf or is_backed:
            return True
        return (self._misses_nobody if self._is_strict else self._misses_few)(leader, enrollment, since)

    def _misses_nobody(self, leader: int, enrollment: Enrollment, since: float) -> bool:
        """Return whether this peer, as the leader, would have left out the members that an enrollment lacks."""
        context, deadlines = self.context, self.context.deadlines
        # Isolation: a liar holds most members back, to sum with the few that are left.
        if self._leaves_many_behind(enrollment.members):
            return False
        adverts = context.statements.signed(Advert, self.attempt).keys()
        here = self._to_propose({*adverts, *enrollment.members, *(() if self._is_closed else self._expected)})
        missed = here.difference(enrollment.members)
        if missed:
            # A liar that shows up late could split the members. So who came too late is given up once a member has.
            in_time = self._gathered.union(who for who in adverts if self._came_at[Advert.kind, who] <= since)
            is_joined = bool(self._joined(enrollment) - {leader})
            return is_joined and self._gathered_at is not None and missed.isdisjoint(in_time)
        # With c > 1 the others need not follow the first one that joins. If a liar has shown them its advert, the first
        # attempt may fail for that. In later ones, there is time to get it from them.
        is_open = self.attempt > 0 and self._few > 1 and bool(self._unheard)
        return not is_open or deadlines.now >= max(since, self._gathered_at or since) + deadlines.stage / 2

    def _misses_few(self, leader: int, enrollment: Enrollment, since: float) -> bool:
        """Return whether an honest leader could have left out these members, which is enough below `protection = 4`.

        An honest leader leaves out nobody whose advert has been here for a stage, because it has that, too. Before its
        patience is over, it may leave out a few members that have not adverted: those that did not take part in its
        last round. Other members may not know that, so T of those that are here are enough.
        """
        context, deadlines = self.context, self.context.deadlines
        adverts = {who for kind, who in self._came_at if kind == Advert.kind}
        left_out = (self._expected | adverts).difference(
            enrollment.members, context.suspects, self._outvoted, self._silent, self._set_aside()
        )
        here = self._expected.union(enrollment.members) - self._set_aside()
        if len(here - left_out) < threshold(len(here)):
            since = max(since, self._closes_at(leader))
        # A leader asks for adverts only once it has signed its own.
        asks_from = self._came_at[Advert.kind, leader]
        held = [max(asks_from, self._came_at[Advert.kind, who]) for who in left_out & adverts]
        return deadlines.now >= since and all(at > since - deadlines.stage for at in held)

    def _may_be_refused(self, enrollment: Enrollment) -> bool:
        """Return whether this peer has proposed to leave out a member, and no honest one need have agreed yet.

        Until then it stays free to join the session of a later leader: each member joins only one in an attempt.
        """
        terms, backers = self.context.terms, self._backers(enrollment)
        if terms.me not in backers or len(enrollment.members) == len(terms.group):
            return False
        return len(backers) <= self._few + 1 and len(backers) < len(enrollment.members)

    def _has_turn(self, leader: int, enrollment: Enrollment) -> bool:
        """Return whether a member may lead by now: it is the first, or those before it have had a stage each.

        Otherwise a liar could propose in every attempt before the first leader does. Whoever joined its session would
        be missing in that leader's, so that neither would begin.
        """
        context, deadlines = self.context, self.context.deadlines
        if context.terms.center is not None:
            return leader == context.terms.center
        came = self._came_at.get((Enrollment.kind, leader), deadlines.now)
        able = {who for (kind, who), at in self._came_at.items() if kind == Advert.kind and at <= came}
        able.update(enrollment.members, self._expected if self._gathered_at is None else self._gathered)
        able -= context.suspects | self._set_aside()
        before = sum(context.rank(self.attempt, who) < context.rank(self.attempt, leader) for who in able)
        if self._gathered_at is None or not before:
            return not before
        # Members measure stages differently, so the turn begins half a stage early.
        return deadlines.now >= self._gathered_at + (before - 0.5) * deadlines.stage

    def _closes_at(self, leader: int) -> float:
        """Return when a leader may have stopped waiting for adverts, with a stage to spare; see `_is_closed`."""
        terms, stage = self.context.terms, self.context.deadlines.stage
        came = sorted(at for (kind, _), at in self._came_at.items() if kind == Advert.kind)
        began = max(self._came_at[Advert.kind, leader], came[min(terms.colluders, len(came) - 1)])
        if self.attempt > 0:
            return began + stage
        late = self._late.difference(self.context.statements.signed(Advert, 0))
        return began + terms.patience + (LONGEST_SUM * stage if late else 0.0) - stage

    # Who made an attempt fail

    def _note_failures(self) -> None:
        """Note who kept this attempt from beginning a session.

        That follows from what is signed, not from how things look to this peer, so that all members find the same.
        """
        proposed, suspects = self.context.statements.of(Enrollment, self.attempt), self.context.suspects
        if self.context.terms.guards.proves_lies and any(
            suspects.intersection(each.members) for each in proposed.values()
        ):
            return  # The suspect explains the failure: some had joined a session with it before they knew.
        joined = {leader: self._joined(enrollment) for leader, enrollment in proposed.items()}
        first = max(joined, key=lambda leader: (len(joined[leader]), leader), default=None)
        if first is None or len(joined[first]) <= self._few:
            return
        members = set(proposed[first].members)
        blameless = self._blameless(proposed[first])
        for leader, enrollment in proposed.items():
            has_yielded = self._is_strict and leader in joined[first] | blameless
            if len(joined[leader]) <= self._few and not members <= set(enrollment.members) and not has_yielded:
                self._outvoted.add(leader)
        session = self.context.enrolled(proposed[first]).id
        # Without a member's deal nobody gets ready, whatever else it signs.
        dealers = members if self.context.masks is None else set(self.context.statements.signed(Deal, session))
        # A late deal excuses the others: they may have given up before it came.
        overdue = self._overdue.get(session, set())
        unready = overdue if 0 < len(overdue) <= self._few else self._unready(session, members)
        causes = members.difference(*joined.values()), members - dealers, unready
        silent = {who for each in causes if len(each) <= self._few for who in each} - blameless
        self._silent |= silent
        # A dishonest leader can lure a member into another session, or tell it late of this one.
        ready = self.context.statements.of(Ready, session)
        excused = {who for each in joined.values() for who in each - joined[first]}
        excused |= {who for who in ready if ready[who] == ready.get(self.context.terms.me)}
        self.failed_by.update(silent - excused)

    def _blameless(self, first: Enrollment) -> set[int]:
        """Return the members that a liar may have kept from the session that most have joined."""
        if not self._is_strict:
            return set()
        proposed, found = self.context.statements.of(Enrollment, self.attempt), set[int]()
        may_excuse = self.attempt == 0 or self._few == 1  # Two liars could excuse each other in every attempt.
        for leader, enrollment in proposed.items():
            if enrollment != first and may_excuse:
                found |= self._joined(enrollment) - {leader}
            elif enrollment == first and len(first.members) <= min(self._few + 2, len(self.context.terms.group) - 1):
                found.add(leader)  # It had to wait for all others; see `_may_be_refused`.
        return found

    def _unready(self, session: bytes, members: set[int]) -> set[int]:
        """Return who did not get ready for a session with the same deals as most others; nobody if no others did."""
        ready = self.context.statements.of(Ready, session)
        (deals, count), *_ = [*Counter(each.deals for each in ready.values()).most_common(1), (b"", 0)]
        if not self.context.terms.guards.proves_lies or count <= self._few:
            return set()
        return {who for who in members if who not in ready or ready[who].deals != deals}
