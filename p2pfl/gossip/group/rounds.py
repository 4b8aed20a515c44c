"""Takes a peer through one round at a time, by these methods of `Rounds`.

    begin                    opens the session, and asks for local steps
    on_trained               gives the session their result
    advance                  runs the round. At its end, adopts the average, has a checkpoint written, and pauses
    on_checkpoint_written    nothing follows from a round before its checkpoint is on the disk
    may_close, close         end the pause; on an overlay, once the neighbors are ready

A round ends with its session, unless the peer then collects all groups' averages, or only waits for a committee.
"""

import math
from dataclasses import dataclass, replace
from typing import NamedTuple

from p2pfl.core.errors import OutOfTurn
from p2pfl.core.ids import Round, Seconds
from p2pfl.core.machine import (
    Effect,
    Emit,
    Persist,
    Persisted,
    Trained,
    Vector,
)
from p2pfl.core.trace import Bounded, Bounding, Event, MemberChanged, RoundEnded, State, Waiting
from p2pfl.core.upload_log import Resume
from p2pfl.gossip.group import events
from p2pfl.gossip.group.adopter import Adopter
from p2pfl.gossip.group.answers import Announcements, SettledAverage
from p2pfl.gossip.group.bounds import Bounds
from p2pfl.gossip.group.contributor import Contributed, Contributor
from p2pfl.gossip.group.first_statistics import FirstStatistics
from p2pfl.gossip.group.inbox import Inbox
from p2pfl.gossip.group.median_fetcher import LAST_STAGES, LONGEST_HOLD
from p2pfl.gossip.group.model_state import read_only
from p2pfl.gossip.group.patient_pace import PatientPace
from p2pfl.gossip.group.presence import GroupStatus
from p2pfl.gossip.group.remainder import Remainder
from p2pfl.gossip.group.sessions import Sessions
from p2pfl.gossip.group.star_pace import StarPace
from p2pfl.gossip.group.state import MIN_WAIT, GroupState
from p2pfl.gossip.group.syncing import Syncing
from p2pfl.gossip.group.training import LocalTraining
from p2pfl.gossip.round.chunks import digest
from p2pfl.gossip.round.deadlines import LONGEST_SUM
from p2pfl.gossip.round.outcome import Outcome
from p2pfl.gossip.round.release import Released
from p2pfl.gossip.round.session import AggregationRound

CHECKPOINT = "checkpoint/"
"""The key of the record that ends a round."""


class MemberWait:
    """Reports that too few members are there, and ends the run after `deadlines.absent` in one round or pause.

    Attributes:
        fails_at: when the run ends; None if the peer does not wait, or waits without a limit.
    """

    def __init__(self, state: GroupState) -> None:
        self._state = state
        self._since: float | None = None
        self._is_renewed = False
        self._reported: Waiting | None = None
        self.fails_at: float | None = None

    def wait(self, waiting: Waiting, now: Seconds) -> list[Effect]:
        """Begin to wait, or go on. `waiting` says who is missing, and the time limit in seconds; 0 for no limit."""
        if self._since is None:
            self._since = now
            self.fails_at = now + waiting.seconds if waiting.seconds else None
            return self.report(waiting)
        if not waiting.seconds and self.fails_at is not None and not self._is_renewed:
            # The quorum is back, so a further wait counts anew. Only once, or flapping would gain time without end.
            self._is_renewed = True
            self._since = now + (self._state.plan.deadlines.reconnect or 0.0)
        self.fails_at = self._since + waiting.seconds if waiting.seconds else None
        if self.fails_at is not None and now >= self.fails_at:
            return self._state.finish(
                events.given_up(waiting, is_last_sum=self._state.plan.ends_stars(Round(waiting.round)))
            )
        if not self._state.plan.training_timeout(self._state.round):
            return []
        return self.report(replace(waiting, seconds=0.0 if self.fails_at is None else self.fails_at - now))

    def report(self, waiting: Waiting) -> list[Effect]:
        """Write a wait into the trace, unless the last one was for the same members and reason."""
        plan = self._state.plan
        waiting = self._state.transfers.narrow_wait(waiting, zip(plan.names, plan.roster, strict=True))
        last = self._reported
        is_same_kind = type(last) is type(waiting)
        if last is not None and is_same_kind and (last.missing, last.training) == (waiting.missing, waiting.training):
            return []
        self._reported = waiting
        return [Emit(waiting)]

    def end(self) -> list[Effect]:
        """Write into the trace that the wait is over, if one was reported."""
        return [] if self._reported is None else self.report(replace(self._reported, missing=(), seconds=0.0))


@dataclass
class _Pause:
    """The time after a round's end, before the next round.

    Attributes:
        session: that of the round.
        record: the event that reports the round. It is emitted once the checkpoint is written.
        member_wait: ends the run if the neighbors stay away for too long.
        is_checkpoint_written: whether the round's result is on the disk.
    """

    session: AggregationRound
    record: RoundEnded
    member_wait: MemberWait
    is_checkpoint_written: bool = False


class _RunningRound:
    """One round at one peer. The round's number is `state.round`.

    Args:
        session: the round's session.
        training: this peer's local steps.
        pace: says when a peer on a fixed graph sits the round out.
        syncing: says when an outdated peer abstains from a committee.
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
        pace: StarPace,
        syncing: Syncing,
        announcements: Announcements,
        now: Seconds,
    ) -> None:
        self._state = state
        self.session = session
        self._training = training
        self._plan = state.plan
        self._pace = pace
        self._syncing = syncing
        self._announcements = announcements
        self._falling_behind = _FallingBehind()
        self._member_wait = MemberWait(state)
        self._committee_deadline: float | None = None
        """Until when this peer waits for the committee; None if it waits for none."""
        self._collects_since: float | None = None
        self._cut_off_at = -math.inf
        """When this peer last had links to fewer members than the quorum."""
        self._holds_until: float | None = None
        """Until when the sum waits for members that it needs; None before it first does."""
        self._held_for: tuple[int, ...] = ()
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
        self._await_rest_of_split(now)
        quorum_wait = self._pace.wait_for_quorum(state.round, now)
        may_skip = status.may_skip and not state.quorum.is_cut_off and quorum_wait is None
        session.may_skip = may_skip and not awaits_adverts
        session.linked = status.linked
        is_alone_in_group = len(session.terms.group) == 1
        if state.plan.has_committee(state.round) and is_alone_in_group:  # This peer is not in the committee.
            return self._await_committee(now, may_skip=may_skip)

        effects = self._advance_session(status, now)
        effects += self._report_wait(status, quorum_wait, now)
        if state.phase is State.FAILED:  # The wait took too long, which ends the whole run.
            return effects
        if has_status_changed:
            effects += self._report_changed_members()
        # This gives the session up if the others have gone on to later rounds.
        self._falling_behind.consider(session, status, now, state.step_timeout)

        if session.outcome is not None and state.plan.collects(state.round):
            effects += self._collect_averages(now)
            if not state.median.is_over:
                return effects
        self.outcome = session.outcome
        return effects

    def _advance_session(self, status: GroupStatus, now: Seconds) -> list[Effect]:
        """Give the session up if it cannot succeed, let it take its next steps, and exclude proven liars."""
        session = self.session
        expected = self._pace.expected(session, status, now)
        if session.terms.reconnect and not self._plan.has_stars(self._state.round):
            unlinked = [who for who in session.terms.group if who not in status.linked]
            catching_up = set(filter(self._catches_up, status.linked - expected))
            self._note_who_holds_up(catching_up, now)
            expected = expected.union(filter(self._is_dialing, unlinked), catching_up)
            self._held_for = self._needed(unlinked, now)
            session.hold(now, is_held=bool(self._held_for))
        self._give_up_if_in_vain(session, now)
        if self._state.links.defers_in == self._state.round and not session.took_part(self._plan.me):
            session.defer_advert(self._still_training(expected))
        if session.training_ends is None:
            session.training_ends = self._training.latest_end(now)
        # On an overlay, a peer skips the round if it is in no star, or in one that needs a suspended member. Then it
        # must not offer to take part, or the others would wait for it.
        is_in_no_star = self._state.plan.graph is not None and len(session.terms.group) <= 1
        if is_in_no_star or session.needs_unready:
            return []
        effects = [*session.advance(now, expected, status.lagging)]
        for conviction in [*session.convictions.values()]:
            effects += self._state.convict(conviction)
        return effects

    def _still_training(self, expected: frozenset[int]) -> frozenset[int]:
        """Return the expected members that have not said that they have trained, or may have restarted since."""
        terms = self.session.terms
        transfers = self._state.transfers
        others = {who: terms.roster[who] for who in terms.group if who != terms.me and self._is_in_round(who)}
        training = frozenset(
            who
            for who, peer in others.items()
            if not (transfers.has_trained(peer, terms.round) and transfers.is_heard(peer))
        )
        # A leaf may have no link to the other leaves, so it waits for its center's advert.
        if terms.center in expected:
            return training
        if terms.center is None:  # After a restart, the others know better. Their first advert ends this wait.
            expected = expected.union(who for who, peer in others.items() if transfers.may_be_dialing(peer))
        return training & expected

    def _note_who_holds_up(self, catching_up: set[int], now: Seconds) -> None:
        """Stalling: a member that only pretends to catch up must meet the same back-off as one that hangs."""
        wait = self.session.advert_wait
        if wait is not None and wait.training <= catching_up and now >= wait.since + self._plan.deadlines.round:
            for who in wait.training:
                self._state.members[who].held_up = self._state.round

    def _catches_up(self, who: int) -> bool:
        """Return whether a member that has missed rounds downloads an average. That can outlast a round."""
        state = self._state
        if who == self._plan.me or state.members[who].left_after is not None:
            return False
        return state.round >= state.members[who].wait_from and state.transfers.is_busy(self._plan.roster[who])

    def _is_dialing(self, who: int) -> bool:
        """Return whether a member is connecting again, and would be awaited if it had a link."""
        state = self._state
        member = state.members[who]
        return state.transfers.is_dialing(self._plan.roster[who]) and (member.in_step or member.is_back(state.round))

    def _await_rest_of_split(self, now: Seconds) -> None:
        """After a split, links return one by one. Give the last ones time, or their members would miss the round."""
        state = self._state
        quorum = state.quorum
        if not quorum.has_enough_links:
            self._cut_off_at = now
        quorum.is_rejoining = now < self._cut_off_at + self.session.terms.reconnect and any(
            state.members[who].in_step and state.transfers.may_return(self._plan.roster[who]) for who in quorum.unlinked
        )

    def _needed(self, unlinked: list[int], now: Seconds) -> tuple[int, ...]:
        """Return the unlinked members that a running sum of all waits for, because the next round would, too."""
        state = self._state
        session = self.session
        terms = session.terms
        is_sum_of_all = session.is_member and len(terms.group) == len(terms.roster) and state.round < self._plan.rounds
        if not unlinked or not is_sum_of_all or state.stop_asked or terms.may_begin(session.linked):
            return ()
        needed = tuple(who for who in unlinked if state.transfers.may_return(terms.roster[who]))
        remaining = {who for who in (*session.linked, *needed) if who == terms.me or self._is_in_round(who)}
        if not terms.may_begin(remaining):
            return ()
        if self._holds_until is None:  # Flapping: a further outage gains no time.
            self._holds_until = now + (self._plan.deadlines.absent or math.inf)
        return needed if now < self._holds_until else ()

    def _is_in_round(self, who: int) -> bool:
        return self._state.members[who].claim <= self._state.round

    def _report_wait(self, status: GroupStatus, quorum_wait: Waiting | None, now: Seconds) -> list[Effect]:
        """Say for whom the round waits, once that has lasted for a heartbeat. End the run if too few stay too long.

        The first row that applies decides. Only a wait with a limit can end the run, after `deadlines.absent`.

        | when                                            | this member waits for             | limit |
        |-------------------------------------------------|-----------------------------------|-------|
        | the round is held for members, none is dialed   | those members                     | no    |
        | a member is lost, there is no quorum, and the   | those that the quorum lacks       | yes   |
        |   sum is broken or adverts are a heartbeat late |                                   |       |
        | adverts are that late, and members still train  | those that train                  | no    |
        | it collects averages, with a training timeout   | the groups whose average it lacks | no    |
        | the session has too few members                 | those that the quorum lacks, or   | yes   |
        |                                                 |   else those the session lacks    |       |
        | otherwise                                       | nobody                            |       |
        """
        state = self._state
        plan = state.plan
        session = self.session
        timeout = session.terms.training_timeout
        wait = session.advert_wait
        is_short = session.is_short
        if self._held_for and not any(map(self._is_dialing, self._held_for)):
            return self._member_wait.report(events.waits_for(plan, state.round, self._held_for))
        # A center leaves a broken sum when its other leaves go on, which they do not without the quorum.
        is_broken = session.survivors is None and not status.linked.issuperset(session.enrolled)
        if quorum_wait is not None and is_broken and state.has_lost_member:
            return self._member_wait.wait(quorum_wait, now)
        if wait is not None and now >= wait.since + plan.deadlines.heartbeat:
            # A leaf may have no link to the other leaves. Check the quorum first, or it would report a disconnected
            # member as still training.
            if quorum_wait is not None and state.has_lost_member:
                return self._member_wait.wait(quorum_wait, now)
            if wait.training:
                seconds = self._pace.training_left(session, wait.since, now)
                waiting = events.waits_for_training(plan, state.round, wait.training, seconds)
                return self._member_wait.report(waiting)
            is_short = not wait.are_enough
        if timeout and self._collects_since is not None:
            return self._report_other_groups(now - self._collects_since)
        if is_short:
            return self._member_wait.wait(quorum_wait or events.waits(plan, session, status.expected), now)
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
            state.median.begin(state.round, self.session, now, state.step_timeout, is_late=will_catch_up_anyway)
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
        if self.outcome is None and state.quorum.is_cut_off:
            return self._member_wait.wait(events.waits(state.plan, self.session, frozenset()), now)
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
        short_wait = state.step_timeout if have_others_gone_on else round_seconds
        deadline_so_far = self._committee_deadline or long_deadline  # Further calls must not extend the short wait.
        return min(deadline_so_far, now + short_wait)

    # Giving up

    def _give_up_if_in_vain(self, session: AggregationRound, now: Seconds) -> None:
        """Give up the session if it cannot bring this peer an average. Usually none of the four reasons applies."""
        round = self._state.round
        step_timeout = self._state.step_timeout
        after_training = session.terms.after_training

        # 1. Members sum with their neighbors on a graph, and this peer has none that can sum in this round. It still
        # finishes its local steps first.
        if self._pace.sits_out(session, round, now, step_timeout) and session.is_trained:
            session.give_up()

        # 2. Too few members are here, or this peer wants no part in the sum.
        self._give_up_unless_needed(session, now, now - self.began, step_timeout)

        # 3. The others have ended the run in a later round, or too few are left for a further last average.
        if after_training and (self._state.ending.have_left_after(round) or self._state.ending.is_stranded(session)):
            session.give_up()

        # 4. Enough members have proved that they hold the last average, and it comes from another round.
        last_average = self._state.ending.holders.settled
        if last_average is not None and last_average.round != round:
            session.give_up()

    def _give_up_unless_needed(
        self, session: AggregationRound, now: Seconds, seconds: float, step_timeout: float
    ) -> None:
        """Give up if members are lacking or this peer wants no part, unless it has sent its update.

        `seconds` is how long the round has run.
        """
        lacks_members = self._lacks_members(session, seconds, step_timeout)
        is_deserted = self._state.is_deserted(now)  # Training is over, and too many have left for a sum.
        if session.terms.after_training:  # Such a session decides by itself how long to wait for those that have left.
            session.is_deserted = is_deserted
        else:
            # On a graph, the sessions after training are ordinary ones. These have no such wait, so a deserted one
            # counts as lacking members.
            session.is_deserted = False
            lacks_members = lacks_members or is_deserted
        has_sent_update = session.spent  # Then the others may need this peer to finish their sum.
        if not has_sent_update and (lacks_members or self._wants_no_part(session, now)):
            session.give_up()

    def _lacks_members(self, session: AggregationRound, seconds: float, step_timeout: float) -> bool:
        """Return whether the group is too small for a sum, or keeps other groups waiting with too few connected."""
        terms = session.terms
        if self._plan.graph is None and len(terms.group) < self._plan.min_survivors:
            return True
        return self._is_awaited_in_vain(session, seconds, step_timeout) and not self._state.presence.still_connecting(
            terms
        )

    def _is_awaited_in_vain(self, session: AggregationRound, seconds: float, step_timeout: float) -> bool:
        """Return whether the other groups wait in vain for this group's sum, which has run for `seconds`.

        They wait only in rounds that combine all groups' averages. The sum cannot succeed if too few of the group are
        connected. Only the group's own members can notice that, because a liar may stay connected to them alone.
        """
        if not self._plan.collects(session.terms.round) or self._state.quorum.is_cut_off:
            return False
        lacks_members = session.is_trained and len(session.linked) < self._plan.min_survivors
        if not lacks_members or seconds < LAST_STAGES * step_timeout:
            return False
        # A peer that is cut off from most members keeps waiting, so that a minority does not get rounds ahead.
        return 2 * len(self._state.members.linked()) >= len(self._plan.roster)

    def _wants_no_part(self, session: AggregationRound, now: Seconds) -> bool:
        """Return whether this peer may stop, or leaves the last average to others because its model may be stale."""
        return self._may_stop(session, now) or (self._syncing.abstains(now) and not self._state.quorum.is_cut_off)

    def _may_stop(self, session: AggregationRound, now: Seconds) -> bool:
        """Return whether this peer was asked to stop, and the others' sum does not need it."""
        if not self._state.stop_asked:
            return False
        has_joined = session.took_part(self._plan.me)
        have_too_few_joined = session.is_short
        wait = session.advert_wait  # The operator should not have to wait for hours of others' training.
        has_waited_long = wait is not None and now >= wait.since + self._plan.deadlines.round
        if not has_joined or have_too_few_joined or has_waited_long:
            return True
        return not self._state.presence.are_enough_for_sum(session.terms, self._state.round)


class _Choice(NamedTuple):
    """A round's average, or None if it has none; the outcome that goes with it; and notes for the operator."""

    average: Vector | None
    outcome: Outcome
    notes: list[Effect]


class Rounds:
    """The rounds of one peer.

    Args:
        state: what all parts of the peer share. `state.carried` is the model that it carries from round to round. That
            must be the initial model here, even after a restart; the caller loads the checkpoint afterwards.
        inbox: has the messages that came early, and answers members that ask for an average.
        sessions: opens each round's session.
        syncing: fetches an average that this peer has missed.
        bounds: limits how far an average may move the model.
        resume: what was on the disk after a restart; None at the first start.
    """

    def __init__(
        self,
        state: GroupState,
        inbox: Inbox,
        sessions: Sessions,
        syncing: Syncing,
        bounds: Bounds,
        resume: Resume | None,
    ) -> None:
        self._state = state
        self._inbox = inbox
        self._sessions = sessions
        self._bounds = bounds
        self._training = LocalTraining(state.plan)
        statistics = FirstStatistics(state, resume)
        self._remainder = Remainder(state.plan, state.masks, sessions.weight)
        self._contributor = Contributor(state, bounds, self._training, statistics, self._remainder)
        self._adopter = Adopter(state, bounds, self._training, statistics)
        waits = state.waits
        self._pace = StarPace(state.plan, state.members, state.presence) if waits is None else PatientPace(state, waits)
        self._syncing = syncing
        self._is_cut_noted = False
        self._current: _RunningRound | _Pause | None = None
        """None before `begin`, and after `close`."""

    @property
    def is_training(self) -> bool:
        """Whether local steps are under way. They may outlast their round."""
        return self._training.is_under_way

    @property
    def has_training_stopped(self) -> bool:
        """Whether training has stopped early for good, so that its remaining rounds can be skipped."""
        return self._training.is_over(self._state.round, self._state.carried.released)

    def begin(self, now: Seconds) -> list[Effect]:
        """Begin the round `state.round`."""
        state = self._state
        effects = self._contributor.enter_round(now)
        session = self._sessions.open(now)
        if state.plan.is_group(state.round) and isinstance(self._pace, PatientPace):
            self._pace = StarPace(state.plan, state.members, state.presence)
        if state.is_joining:
            session.objects_to = lambda average: self._bounds.refuses_last_sum(average, state.round, state.carried)
        state.enter_session(session)
        self._current = _RunningRound(
            state, session, self._training, self._pace, self._syncing, self._inbox.announced, now
        )
        self._pace.skip_at = None  # the deadline for giving up a sum that too few neighbors join
        self._pace.unready = self._sessions.unready  # members that have delayed earlier sums, and are not awaited
        # Members may still wait for this peer's average of an earlier round. They are told that there is none.
        effects += self._inbox.announced.end_round(Round(state.round - 1), session=None)
        has_steps = state.round < state.plan.rounds_with_steps
        if state.waits is not None and has_steps:
            state.waits.begin_steps(now)
        elif state.waits is not None and not self._training.is_under_way:
            state.waits.end_steps(now)
        effects += state.links.announce(state.round)
        if has_steps:
            effects += state.enter(State.TRAINING)
            effects += self._training.begin(state.round, state.carried, now, state.step_timeout)
        elif state.round < state.plan.rounds:
            effects += state.enter(State.AVERAGING)
            session.give_up()
        else:
            effects += state.enter(State.SETTLING)
            self._contributor.offer_untrained(session, now)
        return effects + self._inbox.replay(now)  # the statements that came before the round began

    def on_trained(self, trained: Trained, now: Seconds) -> list[Effect]:
        """Take the result of the local steps."""
        state = self._state
        effects = self._contributor.on_trained(trained, now)
        if self._may_defer_advert(now):
            state.links.defers_in = state.round
        elif state.waits is None:
            return effects
        if state.waits is not None:
            state.waits.end_steps(now)
        return effects + state.links.announce(state.round)

    def _may_defer_advert(self, now: Seconds) -> bool:
        """Return whether the advert may wait for the others' steps. That takes a ping more, which quick rounds save."""
        running = self._current
        if not isinstance(running, _RunningRound) or not running.session.is_trained:
            return False
        terms = running.session.terms
        may_wait_long = now >= running.began + MIN_WAIT or self._state.is_joining
        return bool(terms.reconnect and terms.training_timeout) and may_wait_long

    def advance(self, now: Seconds) -> list[Effect]:
        """Do whatever the round allows now. In a pause that lasts too long, report who is missing."""
        current = self._current
        if isinstance(current, _RunningRound):
            effects = current.advance(now)
            return effects if current.outcome is None else effects + self._end(current, current.outcome, now)
        if current is None or not current.is_checkpoint_written:
            return []
        are_neighbors_overdue = now >= self._pace.enter_at
        if not are_neighbors_overdue:
            return []
        missing_neighbors = self._pace.waiting(self._state.round, now)
        if missing_neighbors.training:
            return current.member_wait.report(missing_neighbors)
        return current.member_wait.wait(missing_neighbors, now)

    def _end(self, running: _RunningRound, outcome: Outcome, now: Seconds) -> list[Effect]:
        """Let the outcome take effect, and have it written to the disk."""
        state = self._state
        session = running.session
        has_sat_out = self._pace.has_sat_out(session)  # Too few neighbors were there for a sum.
        effects, record = self._apply_outcome(
            session, outcome, self._contributor.contributed, now - running.began, has_sat_out=has_sat_out
        )
        self._current = _Pause(session, record, MemberWait(state))
        self._pace.enter_at = now + state.plan.deadlines.round  # the deadline for the neighbors to catch up
        checkpoint = state.carried.checkpoint(
            Round(state.round + 1), session.output.results(), self._inbox.past.proven_join()
        )
        return [*effects, Persist(CHECKPOINT, checkpoint)]

    def on_checkpoint_written(self, written: Persisted) -> list[Effect]:
        """Report the round, now that it is on the disk. Vectors come back as views of the file, which save memory."""
        state = self._state
        pause = self._pause()
        # The model is carried as two vectors: the last average (`base`), and what training has added (`update`).
        if written.base is not None:
            state.replace_base(written.base)
        if written.update is not None:
            state.keep_update(read_only(written.update))
        if written.results is not None and pause.session.is_released:
            pause.session.output.keep_results(written.results)
        pause.is_checkpoint_written = True
        reports: list[Event] = [*events.refutations(state.plan, pause.session), pause.record]
        return [Emit(report) for report in reports]

    def may_close(self, now: Seconds) -> bool:
        """Return whether the round has ended, is on the disk, and nobody has to be waited for."""
        pause = self._current
        if not isinstance(pause, _Pause) or not pause.is_checkpoint_written:
            return False
        had_sum = pause.session.is_released
        return self._state.stop_asked or self._pace.may_enter_next(self._state.round, now, had_sum=had_sum)

    def close(self) -> tuple[list[Effect], AggregationRound]:
        """Leave the round; return the event that ends a reported wait, and the session."""
        state = self._state
        pause = self._pause()
        self._inbox.past.add(state.round, pause.session)
        state.leave_session()
        self._current = None
        return pause.member_wait.end(), pause.session

    def _pause(self) -> _Pause:
        if not isinstance(self._current, _Pause):
            raise OutOfTurn("a checkpoint was written that nobody asked for")
        return self._current

    def deadlines(self, now: Seconds) -> list[float]:
        """Return the future times at which to call `advance`, even without an input."""
        current = self._current
        if isinstance(current, _RunningRound):
            times = (*current.deadlines(), self._pace.skip_at, *self._pace.deadlines())
            return [at for at in times if at is not None and now < at < math.inf]
        if current is not None and current.is_checkpoint_written:
            times = (self._pace.enter_at, current.member_wait.fails_at, *self._pace.deadlines())
            return [at for at in times if at is not None and now < at]
        return []

    # The outcome of a round

    def _apply_outcome(
        self,
        session: AggregationRound,
        outcome: Outcome,
        contributed: Contributed,
        seconds: float,
        *,
        has_sat_out: bool,
    ) -> tuple[list[Effect], RoundEnded]:
        """Adopt the round's average; return the effects of that, and the round's record.

        Args:
            session: the round's session.
            outcome: how it has ended.
            contributed: what this peer has put into it.
            seconds: how long the round took.
            has_sat_out: whether this peer took no part, because too few of its neighbors on a fixed graph were there.
        """
        state = self._state
        mean_of_groups = state.median.in_mean()  # None in rounds without one. Choosing the average clears it.
        choice = self._choose_average(session, outcome)
        self._remainder.keep(session, choice.outcome)
        notes, far_average = self._adopter.adopt(session, choice.outcome, choice.average, contributed)
        # `far_average` is the average if it was so far from the base that a member may have lied; else None.
        effects = choice.notes + notes + self._sessions.note(session, far_average, has_sat_out=has_sat_out)

        member_states = state.members.standing(session.terms.group, state.round)  # to say why a member was absent
        record = events.round_ended(state.plan, session, self._training, member_states, seconds)
        if mean_of_groups is not None:
            members, weight = mean_of_groups
            record = events.with_mean(state.plan, record, members, weight)
        clipped = contributed.cut_values or record.clipped  # cut off before the session; or, if none, by the session
        distance = events.distance_to_average(session, contributed.moments)
        record = replace(record, clipped=clipped, distance=distance, outcome=str(choice.outcome))
        return effects + self._note_cut_values(contributed.cut_values), record

    def _choose_average(self, session: AggregationRound, outcome: Outcome) -> _Choice:
        """Return the round's average: the first of these that exists. `outcome` is that of the session.

        1. The base, if a committee has confirmed it: its members all had this base, and computed no sum.
        2. The median or mean over all groups' averages, in rounds that take one.
        3. The session's average.
        """
        state = self._state
        choice = _Choice(session.output.average(), outcome, [])
        if state.is_joining:
            return self._proven_or_nothing(session, choice)
        takes_median_or_mean = state.median.round is not None
        if takes_median_or_mean:
            has_sent_update = session.spent
            choice = _Choice(*state.median.end(outcome, has_sent_update=has_sent_update))
        confirmation = self._confirmation_of_base(session)
        if confirmation is None:
            return choice
        base = state.carried.base
        self._inbox.past.last = SettledAverage(confirmation, base)
        # If this peer had begun a session, the committee's decision has overtaken that.
        has_begun_session = bool(session.enrolled)
        return _Choice(base, Outcome.LATE if has_begun_session else Outcome.FULL, choice.notes)

    def _proven_or_nothing(self, session: AggregationRound, choice: _Choice) -> _Choice:
        """Take a last sum only whole and with its proof, which shows that it is within an honest member's bound."""
        if choice.average is None:
            return _Choice(None, Outcome.VOID, []) if choice.outcome is Outcome.PARTIAL else choice
        if (released := session.output.release()) is not None and released.proof:
            if self._state.lacks_join:
                self._inbox.past.join = SettledAverage(released, session.output.released())
            return choice
        notes: list[Effect] = []
        if self._bounds.refuses_last_sum(choice.average, self._state.round, self._state.carried):
            notes = [Emit(events.LAST_SUM_REFUSED), Emit(Bounded(self._state.round, Bounding.AVERAGE))]
        return _Choice(None, Outcome.VOID, notes)

    def _confirmation_of_base(self, session: AggregationRound) -> Released | None:
        """Return the committee's proven decision if it has confirmed the base that this peer has; else None."""
        decision = self._state.ending.holders.settled
        if decision is None or not session.terms.after_training:
            return None
        if session.is_released:  # This peer's own session has given it a whole average.
            return None
        is_new_sum = bool(decision.digests)  # the hashes of a sum's chunks
        if is_new_sum:
            return None
        return decision if decision.format.base == digest(self._state.carried.base) else None

    def _note_cut_values(self, cut_values: int) -> list[Effect]:
        """Say once that values of this peer's model were cut off to fit into a masked sum."""
        if not cut_values or self._is_cut_noted:
            return []
        self._is_cut_noted = True
        return [Emit(events.cut_off(self._state.round, cut_values, self._state.plan.parameters))]


class _FallingBehind:
    """Decides when a peer leaves a round that the others have finished.

    More members than may collude must be ahead, so liars alone cannot drive it out. It waits briefly, and longer only
    for a certified sum that may still be finished, or for the vote on an update that it has sent.

    Attributes:
        leave_at: the time at which the peer gives up; None while it has no reason to. It is woken at this time.
    """

    def __init__(self) -> None:
        self.leave_at: float | None = None

    def consider(self, session: AggregationRound, status: GroupStatus, now: Seconds, step_timeout: float) -> None:
        """Give up the session if the others are in later rounds; first give them time to tell how the round ended.

        Args:
            session: the session of the round that this peer is in.
            status: where the others are.
            now: the time.
            step_timeout: how many seconds a stage of a round waits for an answer.
        """
        is_fetching = bool(session.terms.reconnect) and session.survivors is not None and session.is_receiving
        if is_fetching or (_is_certified(session) and not _is_abandoned(session, status)):
            self.leave_at = None  # The sum may still be finished, so it is not interrupted.
            return
        if session.outcome is not None:  # The round has ended, so there is nothing to give up.
            return
        if not status.is_behind:
            self.leave_at = None
            return
        deadline = now + _seconds_to_wait(session, status, step_timeout)
        if self.leave_at is None:  # The wait begins. Ask the others at once for their messages of this round.
            session.pull()
            self.leave_at = deadline
        else:  # The wait can become shorter, but never longer.
            self.leave_at = min(self.leave_at, deadline)
        if now >= self.leave_at and not _awaits_votes(session, status):
            session.give_up()


def _is_certified(session: AggregationRound) -> bool:
    """Return whether this peer is a member of a session whose vote has ended."""
    return session.survivors is not None and session.is_member


def _is_abandoned(session: AggregationRound, status: GroupStatus) -> bool:
    """Return whether a session cannot finish any more: the others are far ahead, and no data is arriving."""
    are_others_far_ahead = status.is_forgotten or status.is_overtaken
    return session.outcome is None and are_others_far_ahead and not session.is_receiving


def _seconds_to_wait(session: AggregationRound, status: GroupStatus, step_timeout: float) -> float:
    """Return how long a peer that is behind waits to learn how its round ended."""
    if status.is_forgotten and not _is_certified(session):
        return 0.0  # Nobody would answer.
    if status.is_together:  # Those who are still in this round may finish it, which takes up to `LONGEST_SUM` stages.
        return LONGEST_SUM * step_timeout
    return step_timeout


def _awaits_votes(session: AggregationRound, status: GroupStatus) -> bool:
    """Return whether the vote may still put this peer's update into a sum that the others will use."""
    if _is_certified(session) or status.is_overtaken:
        return False
    has_sent_update = session.spent
    has_deadline_ahead = session.wakes_at is not None
    return has_sent_update and has_deadline_ahead
