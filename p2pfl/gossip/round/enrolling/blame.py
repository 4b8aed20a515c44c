"""Finds out who kept an attempt to enroll from beginning a session.

A *session* is one run of a round's sum among a fixed list of members. In an attempt, some members, the *leaders*,
propose such lists (*enrollments*). A member *joins* one of them, and is then a *follower* of its leader. If the sum is
masked, it signs a `Deal`, which hands out shares of its secrets, and once it has all deals it signs `Ready`. A session
begins only if all its members are ready, so one can block it.

At most `most_liars` members are assumed to lie, so any larger set of members has an honest one. Most conditions below
rest on that. A group is *strict* if its members refuse an enrollment that leaves out anybody whom they would have
proposed. A *suspect* is a member that has broken the protocol. Members are numbered by their places in the roster.

Blame follows from what is signed, and not from how things look to this peer, so that all members find the same. It is
about the *main* session, which most members have joined. There are three findings:

    outvoted    a leader proposed a rival session without some of the main one's members, and few followed it
    silent      a member of the main session did not get ready
    failed_by   a silent member for which there is no excuse at all

The first two hold for this round; `attendance.py` says how these members are left out. The third is carried into later
rounds by `group/unready.py`.
"""

from collections import Counter

from p2pfl.core.statements import Deal, Enrollment, Ready
from p2pfl.gossip.round.enrolling.attendance import Attendance


class Blame:
    """Who made the attempts of one round fail.

    Attributes:
        failed_by: by member, how many attempts it has kept from beginning a session, as far as nothing excuses it.
        overdue: by session, the members whose deals were still missing two stages' time after this peer had joined.
            The stage `Enroll` fills it in.
    """

    def __init__(self, attendance: Attendance) -> None:
        self.attendance = attendance
        self.context = attendance.context
        self.failed_by = Counter[int]()
        self.overdue: dict[bytes, set[int]] = {}

    def note_failure(self) -> None:
        """Note who is outvoted or silent in the attempt that is being given up."""
        attendance = self.attendance
        proposed = self.context.statements.of(Enrollment, attendance.attempt)
        has_suspect = any(self.context.suspects.intersection(each.members) for each in proposed.values())
        if has_suspect and self.context.terms.guards.proves_lies:
            return  # The suspect explains the failure: some had joined a session with it before they knew.
        joined = {leader: attendance.joined(enrollment) for leader, enrollment in proposed.items()}
        main_leader = max(joined, key=lambda leader: (len(joined[leader]), leader), default=None)
        if main_leader is None or len(joined[main_leader]) <= attendance.most_liars:
            return  # Unless an honest member has joined the main session, nothing follows.
        main = proposed[main_leader]
        in_any_session = set[int]().union(*joined.values())
        blameless = self._blameless(main)

        for leader, enrollment in proposed.items():
            has_few_followers = len(joined[leader]) <= attendance.most_liars
            leaves_out_some = not set(main.members) <= set(enrollment.members)
            has_joined_main = leader in joined[main_leader]
            is_excused = attendance.is_strict and (has_joined_main or leader in blameless)
            if has_few_followers and leaves_out_some and not is_excused:
                attendance.outvoted.add(leader)

        silent = self._silent(main, in_any_session) - blameless
        attendance.silent |= silent
        # A dishonest leader can lure a member into another session, or tell it late of this one.
        lured = in_any_session - joined[main_leader]
        ready = self.context.statements.of(Ready, self.context.enrolled(main).id)
        # A member whose deal was only late has got ready after all, with the same deals as this peer.
        ready_like_me = {who for who in ready if ready[who] == ready.get(self.context.terms.me)}
        self.failed_by.update(silent - (lured | ready_like_me))

    def _blameless(self, main: Enrollment) -> set[int]:
        """Return the members that a liar may have kept from the main session; only in strict groups (`Attendance`).

        They are the followers of rival sessions, and the leader of a main session that is small.
        """
        attendance = self.attendance
        if not attendance.is_strict:
            return set()
        # Followers are excused in later attempts only if there is one liar at most: two could excuse each other.
        may_excuse = attendance.attempt == 0 or attendance.most_liars == 1
        is_small = len(main.members) <= min(attendance.most_liars + 2, len(self.context.terms.group) - 1)
        blameless: set[int] = set()
        for leader, enrollment in self.context.statements.of(Enrollment, attendance.attempt).items():
            if enrollment != main and may_excuse:
                blameless |= attendance.joined(enrollment) - {leader}
            elif enrollment == main and is_small:
                blameless.add(leader)  # It had to wait for all others; see `Enroll._may_be_refused`.
        return blameless

    def _silent(self, main: Enrollment, in_any_session: set[int]) -> set[int]:
        """Return the members of the main session that joined no session, did not deal, or were not ready."""
        most_liars = self.attendance.most_liars
        members = set(main.members)
        session = self.context.enrolled(main).id
        # Without a member's deal nobody gets ready, whatever else it signs.
        dealers = members if self.context.masks is None else set(self.context.statements.signed(Deal, session))
        # If a few deals were late, their dealers count as unready, and nobody else: the others may have given up before
        # those deals came.
        overdue = self.overdue.get(session, set())
        unready = overdue if 0 < len(overdue) <= most_liars else self._unready(session, members)
        silent: set[int] = set()
        have_not_joined = members - in_any_session
        have_not_dealt = members - dealers
        for candidates in (have_not_joined, have_not_dealt, unready):
            if len(candidates) <= most_liars:  # Among more there is an honest member, so the cause is another.
                silent |= candidates
        return silent

    def _unready(self, session: bytes, members: set[int]) -> set[int]:
        """Return who did not get ready for a session with the same deals as most others; nobody if no others did."""
        ready = self.context.statements.of(Ready, session)
        if not ready or not self.context.terms.guards.proves_lies:
            return set()
        [(usual_deals, count)] = Counter(each.deals for each in ready.values()).most_common(1)
        if count <= self.attendance.most_liars:
            return set()
        return {who for who in members if who not in ready or ready[who].deals != usual_deals}
