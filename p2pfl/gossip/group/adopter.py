"""Updates this peer's model with the average of a round, and judges whether that average is suspicious.

`round_end.py` calls `adopt` when the *session* has ended, which is the group's run of the protocol that sums the
models. The average becomes the peer's *base*, from which it trains on. A round may average only a slice of the model,
its *part*. `model_state.py` has the rules for rounds that fail, and `bounds.py` limits how far one average may move the
base.
"""

import math
from dataclasses import replace

from p2pfl.core.ids import Round
from p2pfl.core.machine import Effect, Emit, Vector
from p2pfl.gossip.group import events
from p2pfl.gossip.group.bounds import Bounds
from p2pfl.gossip.group.contributor import Contributed
from p2pfl.gossip.group.first_statistics import FirstStatistics
from p2pfl.gossip.group.model_state import SumResult
from p2pfl.gossip.group.part import after_part
from p2pfl.gossip.group.state import GroupState
from p2pfl.gossip.group.training import LocalTraining
from p2pfl.gossip.norm_bound import FAR
from p2pfl.gossip.round.outcome import Outcome
from p2pfl.gossip.round.session import Session


class Adopter:
    """Takes the average out of the session of each round."""

    def __init__(self, state: GroupState, bounds: Bounds, training: LocalTraining, statistics: FirstStatistics) -> None:
        self._state = state
        self._plan = state.plan
        self._bounds = bounds
        self._training = training
        self._statistics = statistics

    def adopt(
        self, session: Session, outcome: Outcome, average: Vector | None, contributed: Contributed
    ) -> tuple[list[Effect], Vector | None]:
        """Make the round's average the new base, as far as the bounds against false updates allow.

        Args:
            session: the round's session, which has ended.
            outcome: how the round ended.
            average: float32 [values of the round's part]; None if there is none, or some of its chunks are lost.
            contributed: what this peer has put into the session.

        Returns:
            Notes for the trace, and the *suspicious average*: the round's average if it is so far from the base that a
            member of this peer's group may have sent a false update, and else None.
        """
        state = self._state
        round = state.round
        has_uploaded = session.spent
        part = self._plan.part(round)
        has_statistics = self._statistics.are_due(state.carried.base)
        self._statistics.is_spent |= has_uploaded

        # If some chunks of the average are lost, the base's values stand in for them.
        patched = session.output.patch(part.of(state.carried.base)) if outcome is Outcome.PARTIAL else None
        received = patched if average is None else average
        bounded, bounds_away = self._within_bounds(received, session, contributed.update_length)
        effects: list[Effect] = []
        if bounded is not received:
            effects.append(Emit(events.moved_back(round)))

        result = SumResult(
            round=round,
            outcome=outcome,
            is_training=round < self._plan.rounds,
            is_still_training=self._training.is_under_way,
            contribution=session.contribution,
            has_left=has_uploaded,
            average=None if average is None else bounded,
            rounding_error=session.output.residual() if has_uploaded and outcome is not Outcome.SKIP else None,
            patched=None if patched is None else bounded,
        )
        state.carried = after_part(state.carried, result, part, contributed.whole_model)
        contributed.whole_model = None  # to free its memory
        if self._plan.stops_together or has_statistics:  # The update is only for this round; see `Contributor`.
            state.carried = replace(state.carried, update=None)
        if has_statistics:  # Guard the next round already, so that the checkpoint has it if the peer restarts.
            effects += self._statistics.guard(Round(round + 1))
        is_suspicious = bounds_away > FAR and self._may_own_group_be_at_fault(session)
        return effects, received if is_suspicious else None

    def _within_bounds(
        self, average: Vector | None, session: Session, update_length: float
    ) -> tuple[Vector | None, float]:
        """Return the average, moved toward the base if it is too far, and its distance in units of the norm bound.

        The *norm bound* is the longest step that one average may make. An average within all bounds is not copied.
        """
        if average is None:
            return None, 0.0
        state = self._state
        return self._bounds.step(average, state.round, state.carried, self._distance_at_most(session, update_length))

    def _distance_at_most(self, session: Session, update_length: float) -> float:
        """Return an upper bound of the average's L2 distance from the base, by way of this peer's trained model."""
        is_over_all_groups = self._plan.collects(self._state.round)  # The session knows only its own group's average.
        if session.output.distance is None or is_over_all_groups:
            return math.inf
        return update_length + _distance_to_group_average(session)

    def _may_own_group_be_at_fault(self, session: Session) -> bool:
        """Return whether a far average may be the fault of this peer's group.

        If it is the mean over several groups, that is so only if this group's own average is far, too.
        """
        bound = self._bounds.steps.bound
        if bound is None or not self._plan.takes_mean(self._state.round):
            return True
        return _distance_to_group_average(session) > FAR * bound.radius(1)  # the bound for a step of one round


def _distance_to_group_average(session: Session) -> float:
    """Return the L2 distance from this peer's trained model to its group's average; 0 if it is not known."""
    root_mean_square = session.output.distance or 0.0
    return root_mean_square * math.sqrt(session.terms.parameters)
