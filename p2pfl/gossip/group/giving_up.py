"""Decides when a peer stops waiting for the sum of its round. `running_round.py` asks after each input.

A *session* is this peer's part in the sum of one round, within its group. Giving it up ends the round at this peer,
usually without an average. After training, rounds go on until all members hold one common *last average* (`ending.py`).
A round that the others have already finished is the concern of `falling_behind.py`. A *stage* is the number of seconds
that a peer usually waits for an answer.
"""

from p2pfl.core.ids import Seconds
from p2pfl.gossip.group.source_search import LAST_STAGES
from p2pfl.gossip.group.star_pace import StarPace
from p2pfl.gossip.group.state import GroupState
from p2pfl.gossip.group.syncing import Syncing
from p2pfl.gossip.round.session import AggregationRound


class GivingUp:
    """Gives up a session that cannot bring this peer an average."""

    def __init__(self, state: GroupState, pace: StarPace, syncing: Syncing) -> None:
        self._state = state
        self._plan = state.plan
        self._ending = state.ending
        self._pace = pace
        self._syncing = syncing

    def consider(self, session: AggregationRound, now: Seconds, *, began: float) -> None:
        """Give up the session if it is in vain, for one of four reasons. Usually none applies.

        Args:
            session: of the round that this peer is in.
            now: the time.
            began: when that round began.
        """
        round = self._state.round
        stage = self._state.stage
        after_training = session.terms.after_training

        # 1. Members sum with their neighbors on a graph, and this peer has none that can sum in this round. It still
        # finishes its local steps first.
        if self._pace.sits_out(session, round, now, stage) and session.is_trained:
            session.give_up()

        # 2. Too few members are here, or this peer wants no part in the sum.
        self._give_up_unless_needed(session, now, now - began, stage)

        # 3. The others have ended the run in a later round, or too few are left for a further last average.
        if after_training and (self._ending.have_left_after(round) or self._ending.is_stranded(session)):
            session.give_up()

        # 4. Enough members have proved that they hold the last average, and it comes from another round.
        last_average = self._ending.holders.settled
        if last_average is not None and last_average.round != round:
            session.give_up()

    def _give_up_unless_needed(self, session: AggregationRound, now: Seconds, seconds: float, stage: float) -> None:
        """Give up if members are lacking or this peer wants no part, unless it has sent its update.

        `seconds` is how long the round has run.
        """
        lacks_members = self._lacks_members(session, seconds, stage)
        is_deserted = self._state.is_deserted(now)  # Training is over, and too many have left for a sum.
        if session.terms.after_training:  # Such a session decides by itself how long to wait for those that have left.
            session.is_deserted = is_deserted
        else:
            # On a graph, and under charters of the first release, the sessions after training are ordinary ones. These
            # have no such wait, so a deserted one counts as lacking members.
            session.is_deserted = False
            lacks_members = lacks_members or is_deserted
        has_sent_update = session.spent  # Then the others may need this peer to finish their sum.
        if not has_sent_update and (lacks_members or self._wants_no_part(session, now)):
            session.give_up()

    def _lacks_members(self, session: AggregationRound, seconds: float, stage: float) -> bool:
        """Return whether the group is too small for a sum, or keeps other groups waiting with too few connected."""
        terms = session.terms
        if self._plan.graph is None and len(terms.group) < self._plan.min_survivors:
            return True
        return self._is_awaited_in_vain(session, seconds, stage) and not self._state.presence.still_connecting(terms)

    def _is_awaited_in_vain(self, session: AggregationRound, seconds: float, stage: float) -> bool:
        """Return whether the other groups wait in vain for this group's sum, which has run for `seconds`.

        They wait only in rounds that combine all groups' averages. The sum cannot succeed if too few of the group are
        connected. Only the group's own members can notice that, because a liar may stay connected to them alone.
        """
        if not self._plan.collects(session.terms.round):
            return False
        lacks_members = session.is_trained and len(session.linked) < self._plan.min_survivors
        if not lacks_members or seconds < LAST_STAGES * stage:
            return False
        # A peer that is cut off from most members keeps waiting, so that a minority does not get rounds ahead.
        return 2 * len(self._state.members.linked()) >= len(self._plan.roster)

    def _wants_no_part(self, session: AggregationRound, now: Seconds) -> bool:
        """Return whether this peer may stop, or leaves the last average to others because its model may be stale."""
        return self._may_stop(session, now) or self._syncing.abstains(now)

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
