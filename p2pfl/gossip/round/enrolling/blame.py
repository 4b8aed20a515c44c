"""Finds out who kept an attempt to enroll from beginning a session.

A *session* is one run of a round's sum among a fixed list of members. In an attempt, some members, the *leaders*,
propose such lists (*enrollments*). A member *joins* one of them, and is then a *follower* of its leader. If the sum is
masked, it signs a `Deal`, which hands out shares of its secrets, and once it has all deals it signs `Ready`. A session
begins only if all its members are ready, so one can block it.

At most `most_liars` members are assumed to lie, so any larger set of members has an honest one. Most conditions below
rest on that. A group is *strict* if its members refuse an enrollment that leaves out anybody whom they would have
proposed. Members are numbered by their places in the roster.

Blame follows from what is signed, and not from how things look to this peer, so that all members find the same. It is
about the *main* session, which most members have joined; any other is a *rival*. There are three findings:

    outvoted    a leader proposed a rival session without some of the main one's members, and few followed it
    silent      a member of the main session did not get ready
    failed_by   a silent member for which there is no excuse at all

The first two hold for this round; `attendance.py` says how these members are left out. The third is carried into later
rounds by `group/unready.py`.
"""

from collections import Counter
from typing import NamedTuple

from p2pfl.core.statements import Deal, Enrollment, Ready
from p2pfl.gossip.round.enrolling.attendance import Attendance


class _Proposal(NamedTuple):
    """A leader's enrollment, and the members that have joined it."""

    leader: int
    enrollment: Enrollment
    joined: set[int]


class Blame:
    """Who made the attempts of one round fail.

    Attributes:
        failed_by: by member, how many attempts it has kept from beginning a session, as far as nothing excuses it.
        overdue: by session, the members whose deals had not come by their deadline. `Enroll` fills it in.
    """

    def __init__(self, attendance: Attendance) -> None:
        self.attendance = attendance
        self.context = attendance.context
        self.failed_by = Counter[int]()
        self.overdue: dict[bytes, set[int]] = {}

    def note_failure(self) -> None:
        """Note who is outvoted or silent in the attempt that is being given up."""
        attendance = self.attendance
        enrollments = self.context.statements.of(Enrollment, attendance.attempt)
        has_suspect = any(self.context.suspects.intersection(each.members) for each in enrollments.values())
        if has_suspect and self.context.terms.guards.proves_lies:
            return  # A member that has broken the protocol explains the failure: some joined it before they knew.
        proposals = [_Proposal(leader, each, attendance.joined(each)) for leader, each in enrollments.items()]
        main = max(proposals, key=lambda each: (len(each.joined), each.leader), default=None)
        if main is None or len(main.joined) <= attendance.most_liars:
            return  # Unless an honest member has joined the main session, nothing follows.

        excused: set[int] = set()
        if attendance.is_strict:
            excused = self._excused_followers(main, proposals) | self._excused_leaders(main, proposals)
        attendance.outvoted.update(each.leader for each in proposals if self._is_outvoted(each, main, excused))

        in_any_session = set[int]().union(*(each.joined for each in proposals))
        silent = self._silent(main.enrollment, in_any_session) - excused
        attendance.silent |= silent
        in_rival_session = in_any_session - main.joined  # A dishonest leader may have lured them there.
        without_any_excuse = silent - (in_rival_session | self._ready_after_all(main.enrollment))
        self.failed_by.update(without_any_excuse)

    def _excused_followers(self, main: _Proposal, proposals: list[_Proposal]) -> set[int]:
        """Return the followers of rival sessions. They may be honest: a member can join one session in an attempt."""
        # Two liars could excuse each other in every attempt, if each leads a rival session and follows the other.
        # So where there may be two, this excuse holds only in the first attempt.
        if self.attendance.attempt > 0 and self.attendance.most_liars > 1:
            return set()
        followers: set[int] = set()
        for proposal in proposals:
            if proposal.enrollment != main.enrollment:
                followers |= proposal.joined - {proposal.leader}
        return followers

    def _excused_leaders(self, main: _Proposal, proposals: list[_Proposal]) -> set[int]:
        """Return who proposed the main session, if a single absent member was enough to keep them from joining it.

        A leader that leaves somebody out joins its own session only after `most_liars` + 1 other members have. In a
        small session, these are all the others.
        """
        size = len(main.enrollment.members)
        leaves_out_some = size < len(self.context.terms.group)
        other_members = size - 1
        must_join_first = self.attendance.most_liars + 1
        needs_all_others = other_members <= must_join_first
        if not (leaves_out_some and needs_all_others):
            return set()
        return {each.leader for each in proposals if each.enrollment == main.enrollment}

    def _is_outvoted(self, proposal: _Proposal, main: _Proposal, excused: set[int]) -> bool:
        """Return whether a leader has left out members of the main session, and few have followed it."""
        has_few_followers = len(proposal.joined) <= self.attendance.most_liars
        leaves_out_some = not set(main.enrollment.members) <= set(proposal.enrollment.members)
        is_excused = self.attendance.is_strict and proposal.leader in main.joined | excused
        return has_few_followers and leaves_out_some and not is_excused

    def _silent(self, main: Enrollment, in_any_session: set[int]) -> set[int]:
        """Return the members of the main session that joined no session, did not deal, or were not ready."""
        most_liars = self.attendance.most_liars
        members = set(main.members)
        session = self.context.enrolled(main).id
        have_not_joined = members - in_any_session
        have_not_dealt: set[int] = set()
        if self.context.masks is not None:
            have_not_dealt = members.difference(self.context.statements.signed(Deal, session))
        late_dealers = self.overdue.get(session, set())
        # Nobody can get ready without all deals. So if a few were late, only their dealers count as unready.
        unready = late_dealers if 0 < len(late_dealers) <= most_liars else self._unready(session, members)
        silent: set[int] = set()
        for candidates in (have_not_joined, have_not_dealt, unready):
            if len(candidates) <= most_liars:  # A larger set has an honest member, so it has failed for another reason.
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

    def _ready_after_all(self, main: Enrollment) -> set[int]:
        """Return who has signed the same `Ready` as this peer. If such a member is silent, its deal was only late."""
        ready = self.context.statements.of(Ready, self.context.enrolled(main).id)
        own_ready = ready.get(self.context.terms.me)
        return {who for who in ready if ready[who] == own_ready}
