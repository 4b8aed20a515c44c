"""Decides when a peer gives up its round because the other members have moved on to later rounds.

`running_round.py` calls `FallingBehind.consider` after each input. Once the round is given up, the peer catches up.

A *session* is one round's run of the protocol that sums a group's updates. Its members send their updates, vote on
whose updates are in the sum, and then compute it. The session is *certified* once that vote has ended.

Usually all members are in the same round, and nothing happens here. Otherwise `GroupStatus` says how far ahead the
others are. It needs more members to say so than may collude, so liars alone cannot drive a peer out of its round.

    is_behind      so many are in later rounds that this round is over for them
    is_forgotten   they are so far ahead that they no longer answer questions about this round
    is_overtaken   they are two rounds ahead and past training, so they will leave soon
    is_together    other members of this peer's group are still in this round with it

A peer that is behind waits for a short time, and then gives up. Two things keep it longer: a certified sum that may
still be finished, and an update that it has sent and that the members have not voted on yet.
"""

from p2pfl.core.ids import Seconds
from p2pfl.gossip.group.presence import GroupStatus
from p2pfl.gossip.round.deadlines import LONGEST_SUM
from p2pfl.gossip.round.session import AggregationRound


class FallingBehind:
    """Decides when a peer leaves a round that the others have finished.

    Attributes:
        leave_at: the time at which the peer gives up; None while it has no reason to. It is woken at this time.
    """

    def __init__(self) -> None:
        self.leave_at: float | None = None

    def consider(self, session: AggregationRound, status: GroupStatus, now: Seconds, stage: float) -> None:
        """Give up the session if the others are in later rounds; first give them time to tell how the round ended.

        Args:
            session: the session of the round that this peer is in.
            status: where the others are.
            now: the time.
            stage: how many seconds a stage of a round waits for an answer.
        """
        if _is_certified(session) and not _is_abandoned(session, status):
            self.leave_at = None  # The sum may still be finished, so it is not interrupted.
            return
        if session.outcome is not None:  # The round has ended, so there is nothing to give up.
            return
        if not status.is_behind:
            self.leave_at = None
            return
        deadline = now + _seconds_to_wait(session, status, stage)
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


def _seconds_to_wait(session: AggregationRound, status: GroupStatus, stage: float) -> float:
    """Return how long a peer that is behind waits to learn how its round ended."""
    if status.is_forgotten and not _is_certified(session):
        return 0.0  # Nobody would answer.
    if status.is_together:  # Those who are still in this round may finish it, which takes up to `LONGEST_SUM` stages.
        return LONGEST_SUM * stage
    return stage


def _awaits_votes(session: AggregationRound, status: GroupStatus) -> bool:
    """Return whether the vote may still put this peer's update into a sum that the others will use."""
    if _is_certified(session) or status.is_overtaken:
        return False
    has_sent_update = session.spent
    has_deadline_ahead = session.wakes_at is not None
    return has_sent_update and has_deadline_ahead
