"""A round from its beginning until its outcome is known. `rounds.py` makes one, and calls `advance` after each input.

Ordinarily the peer runs a *session*, the protocol that sums the models of its group, and the round is over when that
is. There are two other cases:

* In some rounds the peer then *collects* the averages of all groups, for their median or mean (`group_median.py`).
* Among many members, a single group computes the last average: the *committee*. A peer outside it only waits.
"""

from p2pfl.core.ids import Seconds
from p2pfl.core.machine import (
    Effect,
    Emit,
)
from p2pfl.core.trace import MemberChanged, State
from p2pfl.gossip.group import events
from p2pfl.gossip.group.answers import Announcements
from p2pfl.gossip.group.falling_behind import FallingBehind
from p2pfl.gossip.group.giving_up import GivingUp
from p2pfl.gossip.group.member_wait import MemberWait
from p2pfl.gossip.group.presence import GroupStatus
from p2pfl.gossip.group.source_search import LONGEST_HOLD
from p2pfl.gossip.group.state import GroupState
from p2pfl.gossip.group.training import LocalTraining
from p2pfl.gossip.round.outcome import Outcome
from p2pfl.gossip.round.session import AggregationRound


class RunningRound:
    """One round at one peer. The round's number is `state.round`.

    Args:
        session: the round's session.
        training: this peer's local steps.
        giving_up: ends a session that cannot succeed.
        announcements: sends this group's average to the members of other groups.

    Attributes:
        began: when the round began.
        outcome: how the session has ended; None until the whole round is over.
    """

    def __init__(
        self,
        state: GroupState,
        session: AggregationRound,
        training: LocalTraining,
        giving_up: GivingUp,
        announcements: Announcements,
        now: Seconds,
    ) -> None:
        self._state = state
        self.session = session
        self._training = training
        self._giving_up = giving_up
        self._announcements = announcements
        self._falling_behind = FallingBehind()
        self._member_wait = MemberWait(state)
        self._committee_deadline: float | None = None
        """Until when this peer waits for the committee; None if it waits for none."""
        self._collects_since: float | None = None
        self.began = now
        self.outcome: Outcome | None = None

    def deadlines(self) -> list[float | None]:
        """Return the times at which to call `advance`, even without an input. None stands for no deadline."""
        return [
            self.session.wakes_at,
            self._falling_behind.leave_at,
            self._committee_deadline,
            self._training.advert_at,
            self._state.links.gone_at,
            self._state.median.wakes_at,
            self._member_wait.fails_at,
        ]

    def advance(self, now: Seconds) -> list[Effect]:
        """Do what can be done now, and set `outcome` once the round is over."""
        state = self._state
        session = self.session
        # `status` says which members of the group are linked, and how far they have come.
        status, has_status_changed = state.presence.status(session.terms, state.round)
        awaits_adverts = session.advert_wait is not None and state.presence.can_still_sum(session.terms)
        session.may_skip = status.may_skip and not awaits_adverts
        session.linked = status.linked
        is_alone_in_group = len(session.terms.group) == 1
        if state.plan.has_committee(state.round) and is_alone_in_group:  # This peer is not in the committee.
            return self._await_committee(now, may_skip=status.may_skip)

        effects = self._advance_session(status, now)
        effects += self._report_wait(status, now)
        if state.phase is State.FAILED:  # The wait took too long, which ends the whole run.
            return effects
        if has_status_changed:
            effects += self._report_changed_members()
        # This gives the session up if the others have gone on to later rounds.
        self._falling_behind.consider(session, status, now, state.stage)

        if session.outcome is not None and state.plan.collects(state.round):
            effects += self._collect_averages(now)
            if not state.median.is_over:
                return effects
        self.outcome = session.outcome
        return effects

    def _advance_session(self, status: GroupStatus, now: Seconds) -> list[Effect]:
        """Give the session up if it cannot succeed, let it take its next steps, and exclude proven liars."""
        session = self.session
        self._giving_up.consider(session, now, began=self.began)
        if session.training_ends is None:
            session.training_ends = self._training.latest_end(now)
        # On a fixed graph a group is a *star*: a member and its neighbors. A peer skips the round if it is in no star,
        # or in one that needs a suspended member. Then it must not offer to take part, or the others would wait for it.
        is_in_no_star = self._state.plan.graph is not None and len(session.terms.group) <= 1
        if is_in_no_star or session.needs_unready:
            return []
        effects = [*session.advance(now, status.expected, status.lagging)]
        for conviction in [*session.convictions.values()]:
            effects += self._state.convict(conviction)
        return effects

    def _report_wait(self, status: GroupStatus, now: Seconds) -> list[Effect]:
        """Say for whom the round waits, once that has lasted for a heartbeat. End the run if too few stay too long."""
        state = self._state
        plan = state.plan
        session = self.session
        timeout = session.terms.training_timeout
        wait = session.advert_wait
        is_short = session.is_short
        if wait is not None and now >= wait.since + plan.deadlines.heartbeat:
            if wait.training:
                waiting = events.waits_for_training(plan, state.round, wait.training, wait.since + timeout - now)
                return self._member_wait.report(waiting)
            is_short = not wait.are_enough
        if timeout and self._collects_since is not None:
            return self._report_other_groups(now - self._collects_since)
        if is_short:
            return self._member_wait.wait(events.waits(plan, session, status.expected), now)
        return self._member_wait.end() if timeout else []

    def _report_other_groups(self, waited: float) -> list[Effect]:
        """Name the members of the groups whose averages are missing. Who of them still trains is not known here."""
        state = self._state
        if waited < state.plan.deadlines.heartbeat:
            return self._member_wait.end()
        groups = (group for group in state.median.fetcher.groups if group.is_awaited and group.transfer is None)
        awaited = {who for group in groups for who in group.members} - {state.plan.me}
        left = max(0.0, self.session.terms.training_timeout - waited)
        if not awaited or not left:
            return self._member_wait.end()
        return self._member_wait.report(events.waits_for_training(state.plan, state.round, awaited, left))

    def _report_changed_members(self) -> list[Effect]:
        """Write into the trace which members have arrived, fallen behind or left since the last report."""
        state = self._state
        changed = state.members.changed(state.round)
        return [Emit(MemberChanged(state.plan.names[who], standing)) for who, standing in changed.items()]

    def _collect_averages(self, now: Seconds) -> list[Effect]:
        """Announce this group's average, and collect those of the other groups."""
        state = self._state
        effects: list[Effect] = []
        if state.median.round is None:  # Collecting has not begun.
            self._collects_since = now
            effects += self._announcements.end_round(state.round, self.session)
            will_catch_up_anyway = state.is_far_behind(state.round + 1)
            state.median.begin(state.round, self.session, now, state.stage, is_late=will_catch_up_anyway)
        return effects + state.median.advance(now)

    def _await_committee(self, now: Seconds, *, may_skip: bool) -> list[Effect]:
        """Wait while a committee without this peer computes the last average. If it fails, the next round has another.

        `may_skip` says whether enough others have reached this round, so that this peer may leave it without a sum.
        """
        state = self._state
        absent = state.ending.absent_from(state.round)  # members of the committee
        self._committee_deadline = self._deadline_for_committee(now, lacks_members=bool(absent))
        is_overdue = now >= self._committee_deadline
        is_last_average_proven = state.ending.holders.settled is not None
        is_wait_pointless = is_last_average_proven or state.stop_asked or state.is_deserted(now)
        if is_wait_pointless or (is_overdue and may_skip):
            self.session.give_up()
        self.outcome = self.session.outcome
        if self.outcome is None and is_overdue:
            return self._member_wait.wait(events.waits_for(state.plan, state.round, absent), now)
        return []

    def _deadline_for_committee(self, now: Seconds, *, lacks_members: bool) -> float:
        """Return until when to wait for the committee: long if it is at work, and briefly if it lacks members."""
        state = self._state
        round_seconds = state.plan.deadlines.round
        long_deadline = self.began + LONGEST_HOLD * round_seconds
        if not lacks_members:
            return long_deadline
        have_others_gone_on = state.front > state.round
        short_wait = state.stage if have_others_gone_on else round_seconds
        deadline_so_far = self._committee_deadline or long_deadline  # Further calls must not extend the short wait.
        return min(deadline_so_far, now + short_wait)
