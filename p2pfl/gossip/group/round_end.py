"""Lets the outcome of a round take effect: chooses its average, adopts it, and makes the round's record for the trace.

`rounds.py` calls this once the round is over. The *session* is the round's sum in this peer's group, and the *base* is
the average that the peer has adopted most recently. The round's average is the first of these that exists:

1. The base itself. In a large consortium, one group, the *committee*, decides the final model for all after training.
   If its members all have the same base, they *confirm* it, and compute no sum.
2. The median or mean over all groups' averages, in rounds that take one.
3. The session's average.
"""

from dataclasses import replace
from typing import NamedTuple

from p2pfl.core.machine import Effect, Emit, Vector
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
from p2pfl.gossip.round.session import AggregationRound


class _Choice(NamedTuple):
    """A round's average, or None if it has none; the outcome that goes with it; and notes for the operator."""

    average: Vector | None
    outcome: Outcome
    notes: list[Effect]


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
        notes, far_average = self._adopter.adopt(session, choice.outcome, choice.average, contributed)
        # `far_average` is the average if it was so far from the base that a member may have lied; else None.
        effects = choice.notes + notes + self._sessions.note(session, far_average, has_sat_out=has_sat_out)

        member_states = state.members.standing(session.terms.group, state.round)  # to say why a member was absent
        record = events.round_ended(state.plan, session, self._training, member_states, seconds)
        if mean_of_groups is not None:
            members, weight = mean_of_groups
            record = events.with_mean(state.plan, record, members, weight)
        clipped = contributed.cut_values or record.clipped  # cut off before the session; or, if none, by the session
        record = replace(record, clipped=clipped, outcome=str(choice.outcome))
        return effects + self._note_cut_values(contributed.cut_values), record

    def _choose_average(self, session: AggregationRound, outcome: Outcome) -> _Choice:
        """Return the round's average, by the three cases above. `outcome` is that of the session."""
        state = self._state
        choice = _Choice(session.output.average(), outcome, [])
        takes_median_or_mean = state.median.round is not None
        if takes_median_or_mean:
            has_sent_update = session.spent
            choice = _Choice(*state.median.end(outcome, has_sent_update=has_sent_update))
        confirmation = self._confirmation_of_base(session)
        if confirmation is None:
            return choice
        base = state.carried.base
        self._past.last = SettledAverage(confirmation, base)
        # If this peer had begun a session, the committee's decision has overtaken that.
        has_begun_session = bool(session.enrolled)
        return _Choice(base, Outcome.LATE if has_begun_session else Outcome.FULL, choice.notes)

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
