"""Limits how far an average may move a peer's model, in case a member has contributed a false update.

`adopter.py` and `syncing.py` pass each average through `Bounds.step` before the peer adopts it. The *base* is the
last average that the peer has adopted. A round may average only a *part* of the model's values (`part.py`).

An honest average is within all of the following limits, and is adopted unchanged. Any other is moved back:

1. The *norm bound* limits its L2 distance from the base to a few honest updates (`gossip/norm_bound.py`).
2. *Statistics*, the values that are measured and not trained, each have a limit of their own (`statistics_limits.py`).
3. If updates are compressed to 8 bits, the vector ends with the *ranges* to which they are scaled. These are clipped.
4. The *total bound* limits the distance from the initial model to what honest members can have reached by this round
   (`gossip/total_bound.py`).

A masked sum can hold only values within a fixed range. `Bounds.sendable` cuts off a model that false averages have
pushed beyond it. None of this ends the run.
"""

import math

import numpy as np

from p2pfl.core.ids import Round
from p2pfl.core.machine import Trained, Vector
from p2pfl.core.statements import MAX_GROUP
from p2pfl.crypto.loops import magnitude
from p2pfl.crypto.masking.ring import MAX_CLIPPED
from p2pfl.crypto.masking.scales import within
from p2pfl.crypto.masking.sum_header import WEIGHT_ONE
from p2pfl.gossip.group.model_state import Carried
from p2pfl.gossip.group.part import ModelPart
from p2pfl.gossip.group.plan import GroupPlan
from p2pfl.gossip.group.statistics_limits import StatisticsLimits
from p2pfl.gossip.membership import NO_ROUND
from p2pfl.gossip.norm_bound import FAR, STEPS, NormBound, clipped, step_toward
from p2pfl.gossip.own_steps import OwnSteps
from p2pfl.gossip.round.secure_sum import MaskTerms
from p2pfl.gossip.total_bound import TotalBound

_INSIDE = 1.0 - 2.0**-20
"""Values are cut off at this share of a sum's range, so that rounding cannot take them out of it."""


class Bounds:
    """The bounds of one peer's averages and models.

    Args:
        plan: this peer's plan.
        initial: the common initial model, float32 [parameters]. It is kept only if the charter limits updates.
        masks: how updates are masked; None to average them in the clear.
        weight: this peer's weight in a sum, in units of 1 / WEIGHT_ONE.

    Attributes:
        steps: has the present norm bound. If the charter sets none, it follows from the lengths of this peer's updates.
    """

    def __init__(self, plan: GroupPlan, initial: Vector, masks: MaskTerms | None, weight: int) -> None:
        self._plan = plan
        self.steps = OwnSteps(plan.norm_bound, initial)
        self._total_bound = _total_bound_of(plan, initial, masks) if plan.max_step else None
        self._statistics = StatisticsLimits(plan.norm_bound, initial)
        self._base_age = _BaseAge(plan)
        self._weight = weight
        self._has_noise = masks is not None and masks.noise is not None
        self._range_count = 0 if masks is None else masks.ranges
        self._clip = math.inf
        """The absolute value at which a model is cut off; infinite if it is not."""
        # If even the initial model exceeds the range, the charter is wrong. Cutting it off would hide that error.
        if masks is not None and not _excess_count(initial, masks.clip):
            self._clip = masks.clip

    def note_update(self, trained: Trained, start: Vector, carried: Carried) -> float:
        """Record the result of local steps, on which the limits depend; return the update's length as `OwnSteps.note`.

        Args:
            trained: the result of the steps.
            start: the base from which they began, float32 [parameters].
            carried: this peer's present model.
        """
        self._statistics.note_trained(trained.vector)
        has_statistics = trained.round < self._plan.all_member_rounds or self._statistics.awaits_first(carried)
        return self.steps.note(trained, start, has_statistics=has_statistics)

    def step(self, average: Vector, round: Round, before: Carried, at_most: float = math.inf) -> tuple[Vector, float]:
        """Apply all limits to an average.

        In the rounds after training only the total bound applies. The other limits depend on a peer's own base, and all
        members must end with the same bits.

        Args:
            average: the round's average, float32 [values of the part].
            round: that round.
            before: this peer's model until now.
            at_most: an upper bound of the average's L2 distance from the base, to three digits, if the caller has one.
                If it is small, it saves measuring the distance.

        Returns:
            The vector to adopt; and the average's distance from the base, in multiples of the norm bound. That is 0 if
            the norm bound does not apply, and infinite if the average is dropped.
        """
        plan = self._plan
        bound = self.steps.bound
        is_training = round < plan.rounds
        distance = 0.0
        if is_training and bound is not None:
            part = plan.part(round)
            age = self._base_age.advance(round, before)
            radius = bound.radius(age + plan.parts - 1)  # A value gathers updates while the other parts are averaged.
            if _has_false_table_statistics(average, before.base, part, bound, radius):
                kept = self._statistics.in_place_of_dropped(average, part, before)
                return bound.without_tracker(kept), math.inf
            average, distance = self._within_norm_bound(average, before, part, bound, radius, at_most)
            average = self._statistics.limited(average, part, before, bound, age)
        if is_training and self._range_count:
            average = within(average, self._range_count, self._largest_honest_change(bound))
        self._base_age.note_adopted(round)
        return self.adopted(average, round), distance

    def _within_norm_bound(
        self, average: Vector, before: Carried, part: ModelPart, bound: NormBound, radius: float, at_most: float
    ) -> tuple[Vector, float]:
        """Return the average, moved back if it is beyond the radius, and how many radii it was away."""
        honest_update = radius / STEPS
        if at_most < 0.99 * honest_update:  # The margin is for the rounding of `at_most`.
            return average, at_most / radius
        if self._statistics.awaits_first(before):  # The first statistics of a table rightly move the model far.
            return average, 0.0
        limited, distance = _step_of_weights(average, before.base, part, bound, radius)
        self.steps.note_average(distance)
        if distance > 1:
            # With gradient tracking, the vector also holds an average of gradients, the tracker. The algorithm would
            # never forget a false one, so it is set to zero.
            limited = bound.without_tracker(limited)
        return limited, distance

    def _largest_honest_change(self, bound: NormBound | None) -> float:
        """Return the limit for the ranges, which must be the same at all members; infinity if there is none.

        The charter's norm bound is such a limit. One that this peer has measured from its own updates is not.
        """
        is_from_charter = bound is self._plan.norm_bound
        if bound is None or not is_from_charter:
            return math.inf
        return bound.radius(self._plan.parts)

    def adopted(self, average: Vector, round: Round) -> Vector:
        """Return an average, float32 [values of the part], within the total bound; the same object if it was within.

        The result does not depend on this peer's base, so all members get the same.
        """
        limited = average
        if self._total_bound is not None:
            initial = self._plan.part(round).of(self._total_bound.initial)
            limited = self._total_bound.limit(average, round, initial)
        if self._has_noise:  # With noise, the base must fit into a sum. So it is cut off here, and not in `sendable`.
            limited, _ = _cut(limited, self._clip)
        return limited

    def sendable(self, vector: Vector) -> tuple[Vector, int]:
        """Return a trained model, float32 [parameters], that fits into a sum, and how many values were cut off for it.

        A few values beyond the range are left to the sum, which clips them.
        """
        if self._has_noise:
            return vector, 0
        return _cut(vector, self._clip * WEIGHT_ONE / self._weight)  # The sum holds each value times the weight.


class _BaseAge:
    """Tracks how many rounds old a peer's base is. The norm bound grows with that, since the others have trained on.

    The age is 1 if the peer has adopted the average of the round before. If it has missed rounds, the age is larger.
    When rounds average only parts, the next average then renews just one part. So the larger age stays in force until
    all other parts have been averaged, too.
    """

    def __init__(self, plan: GroupPlan) -> None:
        self._plan = plan
        self._last_adopted_in = NO_ROUND
        """The last round of which this peer adopted an average, or some chunks of it."""
        self._ages: dict[int, int] = {}
        """The ages that are in force, by the last round in which each is."""

    def note_adopted(self, round: Round) -> None:
        """Record that this peer adopts the average of a round."""
        self._last_adopted_in = max(self._last_adopted_in, round)

    def advance(self, round: Round, before: Carried) -> int:
        """Record the base's age in this round, and return the largest age that is in force."""
        parts = self._plan.parts
        age = max(1, round - max(before.released, self._last_adopted_in))
        if parts <= 1:
            return age
        last_round = round + parts - 1
        if self._plan.draws_parts:
            # Each cycle of `parts` rounds has another order, so only the next complete cycle reaches all values.
            rounds_to_next_cycle = -round % parts
            last_round += rounds_to_next_cycle
        self._ages = {last: earlier_age for last, earlier_age in self._ages.items() if last >= round}
        self._ages[last_round] = max(age, self._ages.get(last_round, 0))
        return max(self._ages.values())


def _has_false_table_statistics(
    average: Vector, base: Vector, part: ModelPart, bound: NormBound, radius: float
) -> bool:
    """Return whether the model is that of a table, and the average is farther away than its statistics can explain.

    Such an average is dropped. Table statistics change each value by at most 1, and n values by at most sqrt(n).
    """
    if not bound.has_statistics:
        return False
    values = part.count_below(bound.values)
    _, distance = clipped(average, part.of(base), radius + math.sqrt(values), values)
    return distance > 1


def _step_of_weights(
    average: Vector, base: Vector, part: ModelPart, bound: NormBound, radius: float
) -> tuple[Vector, float]:
    """Return the average, moved back toward `base` if it is beyond the radius, and how many radii it was away.

    Running statistics, such as those of batch norm, do not count in the distance: they have limits of their own.
    """
    running = bound.running  # where the vector has them; None if it has none
    values = part.count_below(bound.values)
    if running is None:
        return step_toward(average, part.of(base), radius, values)
    whole = part.put(base, average)
    with_old_statistics = part.of(running.replaced(whole, base))
    adopted, distance = step_toward(with_old_statistics, part.of(base), radius, values)
    if distance <= 1:
        return average, distance
    if distance > FAR:  # Almost certainly false, so the statistics stay as they were.
        return adopted, distance
    # Moderately beyond the radius: the weights are moved back, and the statistics are those of the average.
    with_new_statistics = running.replaced(part.put(base, adopted), whole)
    return part.of(with_new_statistics), distance


def _cut(vector: Vector, clip: float) -> tuple[Vector, int]:
    """Return the vector, cut off at `clip` if too many values exceed that, and how many values were cut off."""
    beyond = _excess_count(vector, clip)
    most = np.float32(clip * _INSIDE)
    return (np.clip(vector, -most, most), beyond) if beyond else (vector, 0)


def _excess_count(vector: Vector, clip: float) -> int:
    """Return how many values exceed `clip`; 0 if they are so few that a masked sum clips them by itself."""
    most = np.float32(clip * _INSIDE)
    if magnitude(vector) <= most:
        return 0
    beyond = int(np.count_nonzero(np.abs(vector) > most))
    return beyond if beyond > MAX_CLIPPED * len(vector) else 0


def _total_bound_of(plan: GroupPlan, initial: Vector, masks: MaskTerms | None) -> TotalBound:
    """Return the bound of the whole run; see `TotalBound` for its parts."""
    least_weight = plan.min_weight / WEIGHT_ONE
    members = len(plan.roster)
    # A member has the largest share in a sum if that has the fewest members, and all others have the least weight.
    smallest_total_weight = 1 + (plan.min_survivors - 1) * least_weight
    shares = members / smallest_total_weight
    if masks is None:
        return TotalBound(initial, plan.max_step, plan.rounds, shares, has_median=plan.has_median)
    # Whole models and changes from a base are summed in integers of different sizes. The coarser kind rounds more.
    kinds_of_sums = [masks]
    if masks.change_clip is not None:
        kinds_of_sums.append(masks.of(b"any base"))  # The terms for changes are the same for every base.
    resolution = max(kind.ring(min(members, MAX_GROUP)).step for kind in kinds_of_sums)
    noise = 0.0 if masks.noise is None else masks.noise.deviation / math.sqrt(plan.min_survivors)
    return TotalBound(
        initial,
        plan.max_step,
        plan.rounds,
        shares,
        noise=noise,
        rounding=resolution / least_weight,
        clip=masks.clip,
        has_median=plan.has_median,
    )
