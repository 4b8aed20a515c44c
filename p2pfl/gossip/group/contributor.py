"""Hands this peer's model to the session of each round: after its local steps, or untrained while settling."""

import math
from dataclasses import dataclass

from p2pfl.core.ids import Seconds
from p2pfl.core.machine import Effect, Trained, Vector
from p2pfl.core.moved import Moved
from p2pfl.core.trace import State
from p2pfl.crypto.masking.scales import write_ranges
from p2pfl.crypto.masking.sum_header import Metrics
from p2pfl.gossip.group.bounds import Bounds
from p2pfl.gossip.group.first_statistics import FirstStatistics
from p2pfl.gossip.group.remainder import Remainder
from p2pfl.gossip.group.state import GroupState
from p2pfl.gossip.group.training import LocalTraining
from p2pfl.gossip.round.session import AggregationRound


@dataclass
class Contributed:
    """What is kept of the model that went into a round's session, until the round's average is adopted.

    Attributes:
        cut_values: how many of its values were cut off, because they were beyond the range of a sum.
        whole_model: the model, float32 [parameters]; None unless the round averages only a part of it.
        update_length: its L2 distance from the base; infinity if that is not known.
        moments: a copy of its shared moments of Adam, since the average is written over the model; None without them.
    """

    cut_values: int = 0
    whole_model: Vector | None = None
    update_length: float = math.inf
    moments: Vector | None = None


class Contributor:
    """Takes this peer's model into the session of each round."""

    def __init__(
        self,
        state: GroupState,
        bounds: Bounds,
        training: LocalTraining,
        statistics: FirstStatistics,
        remainder: Remainder,
    ) -> None:
        self._state = state
        self._plan = state.plan
        self._bounds = bounds
        self._training = training
        self._statistics = statistics
        self._remainder = remainder
        self._most_moved = Moved.NOTHING
        """The most that any steps have changed since this peer started."""
        self.contributed = Contributed()

    def enter_round(self, now: Seconds) -> list[Effect]:
        """Forget the last round's model, and make sure that the new round cannot reveal this peer's statistics."""
        self._training.enter_round(now)
        self.contributed = Contributed()
        return self._statistics.guard(self._state.round)

    def on_trained(self, trained: Trained, now: Seconds) -> list[Effect]:
        """Give the session the result of the local steps, or keep it for a later round if no sum can take it now.

        Args:
            trained: the result. Its steps may have begun in an earlier round, and from an earlier base.
            now: the time.
        """
        state = self._state
        base_of_steps = self._training.end(trained, now)
        update_length = self._bounds.note_update(trained, base_of_steps, state.carried)
        # A model of a table that begins from the initial model computes its statistics, and makes no steps.
        has_statistics = self._statistics.are_due(base_of_steps)
        if has_statistics and not trained.steps:
            self._statistics.are_computed = True
        # An update that misses its round usually goes into a later one. But if members may stop early, or if it has
        # statistics, the others may add nothing new to that later sum, which would then reveal this update.
        is_only_for_its_round = self._plan.stops_together or has_statistics
        is_only_for_its_round |= self._plan.joins(state.carried.released, self._training.began_from)
        # If the steps began from a kept update, their result has it.
        kept = Moved.NOTHING if state.carried.update is None or trained.drops_kept else state.carried.moved
        state.note_moved(max(trained.moved, kept))

        session = state.session
        if session is None or session.is_trained or session.outcome is not None:
            # There is no session, or it has its vector already, or it has ended.
            if is_only_for_its_round:
                state.drop_update()
            else:
                state.keep_update(trained.vector - base_of_steps)
            return []
        if is_only_for_its_round and trained.round != state.round:  # The steps have missed their round, so train anew.
            return self._training.begin(state.round, state.carried, now, state.step_timeout)

        moved = kept if kept > trained.moved and self._has_kept_values() else trained.moved
        session.note_moved(moved, has_stopped=self._has_stopped(trained, moved))
        self._most_moved = max(self._most_moved, moved)
        state.drop_update()
        on_present_base = self._training.move(trained.vector, base_of_steps, state.carried.base)
        warnings: list[Effect] = []
        if trained.steps and not has_statistics and moved is Moved.PARAMETERS:
            on_present_base, warnings = self._remainder.add_to(on_present_base, state.carried.base, session)
        self._contribute(session, trained, on_present_base, update_length, now)
        return warnings + (state.enter(State.AVERAGING) if state.phase is State.TRAINING else [])

    def _has_kept_values(self) -> bool:
        """Return whether the kept update changes this round's part of the model. Earlier parts may have had it all."""
        update = self._state.carried.update
        part = self._plan.part(self._state.round)
        return update is not None and bool(part.of(update)[: part.count - self._plan.tail_length].any())

    def _has_stopped(self, trained: Trained, moved: Moved) -> bool:
        """Guess whether this peer is idle while others train. Only sums without `trained_only` need the guess."""
        is_pause_of_all = not trained.steps and (self._plan.stops_together or moved is Moved.STATISTICS)
        if is_pause_of_all:  # for early stopping, or to measure
            return False
        # A warm-up from a learning rate of 0 pauses all members. It is the job's first steps, or steps with a loss.
        may_warm_up = trained.round <= self._plan.all_member_rounds or trained.loss is not None
        return moved < self._most_moved or (moved is Moved.NOTHING and not may_warm_up)

    def _contribute(
        self, session: AggregationRound, trained: Trained, vector: Vector, length: float, now: Seconds
    ) -> None:
        """Give the session this round's part of `vector`: the trained model, moved to the present base.

        `length` is the L2 norm of the update as it was trained.
        """
        state = self._state
        plan = self._plan
        base = state.carried.base
        # A sum represents only a limited range of values. An earlier average with a lie in it can push a model beyond
        # that, so such values are cut off. In round 0 the cause can only be the charter, and the sum reports that.
        if state.round > 0:
            vector, self.contributed.cut_values = self._bounds.sendable(vector)
        part = plan.part(state.round)
        sent = part.of(vector)
        self.contributed.whole_model = None if part.is_whole else vector
        is_as_trained = vector is trained.vector  # Neither moved to another base nor cut off.
        self.contributed.update_length = length if is_as_trained else math.inf
        if plan.norm_bound is not None and plan.norm_bound.moments:
            self.contributed.moments = vector[-plan.norm_bound.moments :].copy()
        # If changes are compressed to 8 bits, the vector ends with the ranges to which they are scaled (`scales.py`).
        if state.masks is not None and state.masks.ranges:
            sent = sent if sent.flags.writeable else sent.copy()
            first_training_round = plan.all_member_rounds  # The rounds before it only sum statistics.
            write_ranges(sent, part.of(base), state.masks.ranges, is_first=state.round == first_training_round)
        session.trained(sent, now, Metrics(trained.loss, trained.steps))

    def offer_untrained(self, session: AggregationRound, now: Seconds) -> None:
        """Give the session its vector in one of the last rounds, in which members only agree on a common model.

        Ordinarily that vector is the base. It is an earlier average, and so shows nothing new of this peer's data.
        """
        state = self._state
        base = state.carried.base
        agrees_on_base = session.terms.after_training  # False on a graph, though training is over there too
        if agrees_on_base:
            is_masked_round = self._plan.masks_in(state.round, state.masks) is not None
            if is_masked_round and state.round > 0:  # Cut off what is beyond the sum's range, as in `_contribute`.
                base, _ = self._bounds.sendable(base)
            session.trained(base, now)
            return
        # On an overlay graph, members average the base plus the update instead.
        # But if the charter asks for masks, the update stays out, because these rounds need not hide it.
        if state.masks is not None:
            session.trained(base, now)
        elif not self._training.is_under_way:  # Otherwise `on_trained` will give the session that model.
            session.trained(state.carried.model, now)
