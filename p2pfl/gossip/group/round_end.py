"""Lets the outcome of a round take effect: chooses its average, adopts it, and makes the round's record for the trace.

`rounds.py` calls this once the round is over. The *session* is the round's sum in this peer's group, and the *base* is
the last average that the peer has adopted. The round's average is the first of these that exists:

1. the peer's base, if the *committee*, the one group that decides the last average for all, has confirmed it;
2. the median or mean over all groups' averages, in rounds that take one;
3. the session's average.
"""

from dataclasses import replace

from p2pfl.core.machine import (
    Effect,
    Emit,
)
from p2pfl.core.trace import RoundEnded
from p2pfl.gossip.group import events
from p2pfl.gossip.group.adopter import Adopter
from p2pfl.gossip.group.answers import PastRounds, SettledAverage
from p2pfl.gossip.group.contributor import Contributed
from p2pfl.gossip.group.sessions import Sessions
from p2pfl.gossip.group.state import GroupState
from p2pfl.gossip.group.training import LocalTraining
from p2pfl.gossip.round.chunks import digest
from p2pfl.gossip.round.outcome import Outcome
from p2pfl.gossip.round.release import Released
from p2pfl.gossip.round.session import Session


class RoundEnd:
    """Ends the rounds of one peer.

    Args:
        adopter: adopts the average.
        sessions: learns from the session who has missed or spoiled it.
        training: knows the loss and the steps for the record.
        past: keeps a committee's average for members that ask for it.
    """

    def __init__(
        self, state: GroupState, adopter: Adopter, sessions: Sessions, training: LocalTraining, past: PastRounds
    ) -> None:
        self._state = state
        self._adopter = adopter
        self._sessions = sessions
        self._training = training
        self._past = past
        self._is_cut_noted = False

    def apply(
        self, session: Session, outcome: Outcome, contributed: Contributed, seconds: float, *, has_sat_out: bool
    ) -> tuple[list[Effect], RoundEnded]:
        """Adopt the round's average; return the effects of that, and the round's record.

        Args:
            session: the round's session.
            outcome: how it has ended.
            contributed: what this peer has put into it.
            seconds: how long the round took.
            has_sat_out: passed on to `Sessions.note`.
        """
        state = self._state
        average = session.output.average()
        in_mean = state.median.in_mean()  # who is in the mean over all groups, and their weight; None without one
        effects: list[Effect] = []
        if state.median.round is not None:
            average, outcome, effects = state.median.end(outcome, has_left=session.spent)
        if (decision := self._confirmation_of_base(session)) is not None:
            average = state.carried.base
            outcome = Outcome.LATE if session.enrolled else Outcome.FULL
            self._past.last = SettledAverage(decision, average)

        notes, far_average = self._adopter.adopt(session, outcome, average, contributed)
        effects += notes + self._sessions.note(session, far_average, has_sat_out=has_sat_out)

        standing = state.members.standing(session.terms.group, state.round)
        record = events.round_ended(state.plan, session, self._training, standing, seconds)
        if in_mean is not None:
            record = events.with_mean(state.plan, record, *in_mean)
        record = replace(record, clipped=contributed.cut_values or record.clipped, outcome=str(outcome))
        return effects + self._note_cut_values(contributed.cut_values), record

    def _confirmation_of_base(self, session: Session) -> Released | None:
        """Return a committee's decision if it is that this peer's base is the last average; else None.

        If the committee's members all have the same base, they confirm it and compute no sum. A peer that has this base
        too needs to fetch nothing.
        """
        settled = self._state.ending.holders.settled
        if settled is None or session.is_released or not session.terms.after_training:
            return None
        is_new_sum = bool(settled.digests)  # the hashes of a sum's chunks
        if is_new_sum:
            return None
        return settled if settled.format.base == digest(self._state.carried.base) else None

    def _note_cut_values(self, cut_values: int) -> list[Effect]:
        """Say once that values of this peer's model were cut off to fit into a masked sum."""
        if not cut_values or self._is_cut_noted:
            return []
        self._is_cut_noted = True
        return [Emit(events.cut_off(self._state.round, cut_values, self._state.plan.parameters))]
