"""Updates this peer's model with a round's average, and judges whether that average is suspicious."""

import math
from dataclasses import replace

from p2pfl.core.ids import Round
from p2pfl.core.machine import Effect, Emit, Vector
from p2pfl.core.moved import Moved
from p2pfl.crypto.masking.half_words import Ranges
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
from p2pfl.gossip.round.session import AggregationRound

MAX_COARSER = 8
"""By what factor the mean weight in a sum of 16 bits may fall without a warning. A guess."""


class Adopter:
    """Takes the average out of the session of each round."""

    def __init__(self, state: GroupState, bounds: Bounds, training: LocalTraining, statistics: FirstStatistics) -> None:
        self._state = state
        self._plan = state.plan
        self._bounds = bounds
        self._training = training
        self._statistics = statistics

    def adopt(
        self, session: AggregationRound, outcome: Outcome, average: Vector | None, contributed: Contributed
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
        is_statistics_round = self._statistics.are_due(state.carried.base)
        is_joining = state.is_joining
        self._statistics.is_spent |= session.spent  # *Spent* means that it may have been sent to others.
        effects, suspicious_average = self._update_model(session, outcome, average, contributed)
        # An update that has missed its sum usually goes into a later one. But statistics must not, and where training
        # may stop early (`stops_together`), it may have ended by then.
        if is_statistics_round or self._plan.stops_together:
            state.drop_update()
        if is_joining and not state.lacks_join:  # An outer step would use a state that differs between members.
            state.drop_update()
            state.mark_unmixed()
        if is_statistics_round:  # Decide now whether the next round may have statistics, so that a restart keeps that.
            effects += self._statistics.guard(Round(state.round + 1))
        return effects, suspicious_average

    def _update_model(
        self, session: AggregationRound, outcome: Outcome, average: Vector | None, contributed: Contributed
    ) -> tuple[list[Effect], Vector | None]:
        """Set the new base and update. The arguments and the result are those of `adopt`."""
        state = self._state
        part = self._plan.part(state.round)
        # If some chunks of the average are lost, it is *patched*: the base's values stand in for them.
        patched = session.output.patch(part.of(state.carried.base)) if outcome is Outcome.PARTIAL else None
        received = patched if average is None else average
        bounded, relative_distance = self._within_bounds(received, session, contributed.update_length)

        result = self._result_without_average(session, outcome)
        if average is not None:
            result = replace(result, average=bounded)
        if patched is not None:
            result = replace(result, patched=bounded)
        notes = self._warn_if_coarse(session)
        ranges = self._ranges_after(session, result.average)
        after = after_part(state.carried, result, part, contributed.whole_model)
        is_all_sent = session.spent and part.is_whole  # At most a rounding error is left, which hides nobody.
        state.carry(replace(after, ranges=ranges, moved=Moved.NOTHING if is_all_sent else state.carried.moved))
        contributed.whole_model = None  # to free its memory

        notes += [Emit(events.moved_back(state.round))] if self._bounds.has_moved_back else []
        is_suspicious = relative_distance > FAR and self._may_own_group_be_at_fault(session, contributed)
        return notes + self._bounds.take_events(), received if is_suspicious else None

    def _warn_if_coarse(self, session: AggregationRound) -> list[Effect]:
        """Warn if a halved sum lacks its heavy members. The others have tested their rounding at the mean weight."""
        totals = session.output.totals
        ranges = self._state.carried.ranges
        if not (session.is_halved and ranges and session.survivors) or totals is None:
            return []
        coarser = Ranges.decode(ranges).mean_weight * len(session.survivors) / totals.weight
        return [Emit(events.coarse_sum(self._state.round, coarser))] if coarser > MAX_COARSER else []

    def _ranges_after(self, session: AggregationRound, adopted: Vector | None) -> bytes:
        """Return the encoded ranges for the next sum in 16 bits. Call it before `adopted` replaces the base."""
        state = self._state
        halves = None if state.masks is None else state.masks.halves
        totals = session.output.totals
        if halves is None or adopted is None or totals is None or not session.survivors:
            return state.carried.ranges
        return halves.ranges_after(adopted, state.carried.base, totals.weight, len(session.survivors)).encode()

    def _result_without_average(self, session: AggregationRound, outcome: Outcome) -> SumResult:
        """Return how the round ended for this peer's own update."""
        round = self._state.round
        may_be_in_sum = session.spent and outcome is not Outcome.SKIP
        return SumResult(
            round=round,
            outcome=outcome,
            is_training=round < self._plan.rounds,
            is_still_training=self._training.is_under_way,
            contribution=session.contribution,
            has_left=session.spent,
            rounding_error=session.output.residual() if may_be_in_sum else None,
            average=None,
            patched=None,
        )

    def _within_bounds(
        self, average: Vector | None, session: AggregationRound, update_length: float
    ) -> tuple[Vector | None, float]:
        """Return the average, moved toward the base if it is too far, and its *relative distance* before that.

        That is its distance from the base divided by the norm bound. An average within all bounds is returned as the
        same object.
        """
        if average is None:
            return None, 0.0
        state = self._state
        return self._bounds.step(average, state.round, state.carried, self._distance_at_most(session, update_length))

    def _distance_at_most(self, session: AggregationRound, update_length: float) -> float:
        """Return an upper bound of the average's L2 distance from the base.

        By the triangle inequality, it is at most `update_length`, the distance from the base to this peer's trained
        model, plus the distance from that model to the average.
        """
        is_over_all_groups = self._plan.collects(self._state.round)  # The session knows only its own group's average.
        if session.output.distance is None or is_over_all_groups:
            return math.inf
        return update_length + _norm_of(session.output.distance, session)

    def _may_own_group_be_at_fault(self, session: AggregationRound, contributed: Contributed) -> bool:
        """Return whether a far average may be the fault of this peer's group.

        If it is the mean over several groups, that is so only if this group's own average is far, too.
        """
        bound = self._bounds.steps.bound
        if bound is None or not self._plan.takes_mean(self._state.round):
            return True
        distance = _norm_of(events.distance_to_average(session, contributed.moments), session)
        return distance > FAR * bound.radius(1)  # the bound for a step of one round


def _norm_of(root_mean_square: float | None, session: AggregationRound) -> float:
    """Return the L2 norm for a root mean square over the session's values; 0 if it is not known."""
    return (root_mean_square or 0.0) * math.sqrt(session.terms.parameters)
