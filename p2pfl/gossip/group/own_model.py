"""Hands this peer's model to the sum of each round, and updates the model with the average that comes back.

There are three calls in each round (`rounds.py`):

1. `enter_round`;
2. `on_trained` when the local steps are done, or `offer_untrained` in the last rounds, in which nobody trains;
3. `adopt` when the *session* has ended, which is the group's run of the protocol that sums the models.

Between rounds the model is in `state.carried`, as two vectors: the *base* is the last adopted average, and the *update*
is what local steps have added and no sum has taken in yet. A round may average only a slice of the model, its *part*.

A model of a table is special in its first rounds. It does not train, but computes the *statistics* of its columns, by
which they are scaled. Two sums with different members would reveal these, so they must not be sent again later.
"""

import math
from dataclasses import replace

from p2pfl.core.ids import Round, Seconds
from p2pfl.core.machine import Effect, Emit, Trained, Vector
from p2pfl.core.trace import State
from p2pfl.core.upload_log import Resume
from p2pfl.crypto.masking.scales import write_ranges
from p2pfl.crypto.masking.sum_header import Metrics
from p2pfl.gossip.group import events
from p2pfl.gossip.group.bounds import Bounds
from p2pfl.gossip.group.first_statistics import FirstStatistics
from p2pfl.gossip.group.model_state import SumResult
from p2pfl.gossip.group.part import after_part
from p2pfl.gossip.group.state import GroupState
from p2pfl.gossip.group.training import LocalTraining
from p2pfl.gossip.membership import NO_ROUND
from p2pfl.gossip.norm_bound import FAR
from p2pfl.gossip.round.outcome import Outcome
from p2pfl.gossip.round.session import Session


class OwnModel:
    """Takes this peer's model into a round's session, and the average out of it.

    Attributes:
        cut_values: how many values of this round's model were cut off, because they were beyond the range of a sum.
    """

    def __init__(self, state: GroupState, bounds: Bounds, training: LocalTraining, resume: Resume | None) -> None:
        """Begin a run. `state` must still hold the initial model, and not yet that of a checkpoint."""
        self._state = state
        self._plan = state.plan
        self._bounds = bounds
        self._training = training
        self._statistics = FirstStatistics(state.plan, state.carried.base, is_masked=state.masks is not None)
        if resume is not None:
            self._statistics.is_spent = _may_have_uploaded(resume)
        self.cut_values = 0
        self._whole_model: Vector | None = None
        """The model that was trained in this round. It is kept only if the round averages a part of it."""
        self._update_length = math.inf
        """The L2 distance of this round's trained model from the base; infinity if that is not known."""
        self._has_computed_statistics = False
        """Whether this peer has computed the statistics of its columns."""

    def enter_round(self, now: Seconds) -> list[Effect]:
        """Forget the last round's model, and make sure that the new round cannot reveal this peer's statistics."""
        self._training.enter_round(now)
        self.cut_values = 0
        self._whole_model = None
        self._update_length = math.inf
        return self._guard_statistics(self._state.round)

    def _guard_statistics(self, round: Round) -> list[Effect]:
        """Keep this peer from computing its statistics in a round whose sum could reveal them.

        The trainer computes them only if the base is exactly the initial model. So in such a round, `base_for` returns
        a base that is changed a little.
        """
        carried = self._state.carried
        base = self._statistics.base_for(self._plan.terms(round), carried.base)
        if base is carried.base:
            return []
        self._state.carried = replace(carried, base=base, update=None)
        return [Emit(events.unscaled(round))] if self._has_computed_statistics else []

    def offer_untrained(self, session: Session, now: Seconds) -> None:
        """Give the session its vector in one of the last rounds, in which members only agree on a common model.

        Ordinarily that vector is the base. It is an earlier average, and so shows nothing new of this peer's data.
        """
        state = self._state
        # It is false in two cases: on an overlay graph, and with the protections of the first release.
        averages_bases = session.terms.after_training
        is_masked_round = self._plan.masks_in(state.round, state.masks) is not None
        if averages_bases and state.round > 0 and is_masked_round:  # A masked sum has a limited range.
            within_range, _ = self._bounds.sendable(state.carried.base)
            session.trained(within_range, now)
        elif averages_bases or state.masks is not None:
            session.trained(state.carried.base, now)
        elif not self._training.is_under_way:
            # Without masks, both cases average the base plus the update. If steps still run, `on_trained` gives it.
            session.trained(state.carried.model, now)

    def on_trained(self, trained: Trained, now: Seconds) -> list[Effect]:
        """Give the session the result of the local steps, or keep it for a later round if no sum can take it now.

        Args:
            trained: the result. Its steps may have begun in an earlier round, and from an earlier base.
            now: the time.
        """
        state = self._state
        base_of_steps = self._training.end(trained, now)
        update_length = self._bounds.note_update(trained, base_of_steps, state.carried)
        has_statistics = self._statistics.are_due(base_of_steps)
        if has_statistics and not trained.steps:
            self._has_computed_statistics = True
        # An update that misses its round usually goes into a later one. Statistics do not: there, nobody else's might
        # hide them. Nor does any update where members may stop early, since training may have ended by then.
        is_only_for_its_round = self._plan.stops_together or has_statistics

        session = state.session
        if session is None or session.is_trained or session.outcome is not None:
            # There is no session, or it has its vector already, or it has ended.
            update = None if is_only_for_its_round else trained.vector - base_of_steps
            state.carried = replace(state.carried, update=update)
            return []
        if is_only_for_its_round and trained.round != state.round:  # The steps have missed their round, so train anew.
            return self._training.begin(state.round, state.carried, now, state.stage)

        state.carried = replace(state.carried, update=None)
        on_present_base = self._training.move(trained.vector, base_of_steps, state.carried.base)
        self._contribute(session, trained, on_present_base, update_length, now)
        return state.enter(State.AVERAGING) if state.phase is State.TRAINING else []

    def _contribute(self, session: Session, trained: Trained, vector: Vector, length: float, now: Seconds) -> None:
        """Give the session this round's part of `vector`: the trained model, moved to the present base.

        `length` is the L2 norm of the update as it was trained.
        """
        state = self._state
        plan = self._plan
        base = state.carried.base
        # A liar's average can push a model out of a sum's range. In round 0 there was none, so the charter is wrong.
        if state.round > 0:
            vector, self.cut_values = self._bounds.sendable(vector)
        part = plan.part(state.round)
        sent = part.of(vector)
        self._whole_model = None if part.is_whole else vector
        is_as_trained = vector is trained.vector  # Neither moved to another base nor cut off.
        self._update_length = length if is_as_trained else math.inf
        # If changes are compressed to 8 bits, the vector ends with the ranges to which they are scaled (`scales.py`).
        if state.masks is not None and state.masks.ranges:
            sent = sent if sent.flags.writeable else sent.copy()
            write_ranges(sent, part.of(base), state.masks.ranges, is_first=state.round == plan.all_member_rounds)
        session.trained(sent, now, Metrics(trained.loss, trained.steps))

    def adopt(self, session: Session, outcome: Outcome, average: Vector | None) -> tuple[list[Effect], Vector | None]:
        """Make the round's average the new base, as far as the bounds against false updates allow.

        Args:
            session: the round's session, which has ended.
            outcome: how the round ended.
            average: float32 [values of the round's part]; None if there is none, or some of its chunks are lost.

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
        bounded, bounds_away = self._within_bounds(received, session)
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
        state.carried = after_part(state.carried, result, part, self._whole_model)
        self._whole_model = None
        if self._plan.stops_together or has_statistics:  # The update is only for this round; see `on_trained`.
            state.carried = replace(state.carried, update=None)
        if has_statistics:  # Guard the next round already, so that the checkpoint has it if the peer restarts.
            effects += self._guard_statistics(Round(round + 1))
        is_suspicious = bounds_away > FAR and self._may_own_group_be_at_fault(session)
        return effects, received if is_suspicious else None

    def _within_bounds(self, average: Vector | None, session: Session) -> tuple[Vector | None, float]:
        """Return the average, moved toward the base if it is too far, and its distance in units of the norm bound.

        The *norm bound* is the longest step that one average may make. An average within all bounds is not copied.
        """
        if average is None:
            return None, 0.0
        state = self._state
        return self._bounds.step(average, state.round, state.carried, self._distance_at_most(session))

    def _distance_at_most(self, session: Session) -> float:
        """Return an upper bound of the average's L2 distance from the base, by way of this peer's trained model."""
        is_over_all_groups = self._plan.collects(self._state.round)  # The session knows only its own group's average.
        if session.output.distance is None or is_over_all_groups:
            return math.inf
        return self._update_length + _distance_to_group_average(session)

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


def _may_have_uploaded(resume: Resume) -> bool:
    """Return whether a peer may have sent a vector before its restart."""
    took_part_after_checkpoint = resume.above >= resume.checkpoint.round
    has_adopted_an_average = resume.checkpoint.released > NO_ROUND
    return took_part_after_checkpoint or has_adopted_an_average
