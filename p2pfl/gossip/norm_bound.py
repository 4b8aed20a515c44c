"""Norm bounds: how far averages may move a peer's model, so that a false update does limited harm.

`NormBound` holds for each round, and `TotalBound` for a whole run. If the charter gives no length of an update, each
peer measures its own with `OwnSteps`. `Statistics` bounds buffers, such as those of batch norm, in their own units.

Throughout, C is the largest L2 norm of an honest member's update in a round, and L = 4 C the norm bound of a round.
"""

import math
from dataclasses import dataclass, replace
from functools import cached_property

import numpy as np
from numpy.typing import NDArray

from p2pfl.core.charter import Charter
from p2pfl.core.ids import Round
from p2pfl.core.machine import Trained, Vector
from p2pfl.core.statements import MAX_GROUP
from p2pfl.core.upload_log import Checkpoint
from p2pfl.crypto.masking.sum_header import WEIGHT_ONE
from p2pfl.gossip.contribution import min_survivors, min_weight, noise_of
from p2pfl.gossip.vectors import rough_distance, squared_distance, weighted_sum

# The norm bound for statistics in buffers, in their own units.
#
# Under masks a statistic is the sum of several places of the vector, each times a factor of up to 2^36; see
# `p2pfl.learning.trainers.ranges`. So a step that is tiny as an L2 norm could make it millions.

SIZES = 4.0
"""By how many times its size a statistic may move in a round. Members whose variances differ by a factor of a thousand
agree within five rounds."""
FADING = 0.5
"""A distance fades if it falls below this share of itself in a round. A false value that one member goes on from does:
in each average it counts only with that member's weight."""


@dataclass(frozen=True, eq=False)
class Statistics:
    """Where a model's statistics are in its vector.

    Attributes:
        positions: of each place of each statistic, int64 [places, statistics].
        factors: of the places, float64 [places].
    """

    positions: NDArray[np.int64]
    factors: NDArray[np.float64]

    def of(self, vector: Vector) -> NDArray[np.float64]:
        """Return the statistics in a vector, float64 [statistics]."""
        return np.asarray((self.factors[:, None] * vector[self.positions]).sum(0))

    def replaced(self, vector: Vector, source: Vector) -> Vector:
        """Return a copy of a vector with the statistics of `source`; both float32 [parameters]."""
        copy = vector.copy()
        copy[self.positions] = source[self.positions]
        return copy

    def allowed(self, last: Vector, own: NDArray[np.float64], rounds: float, floor: float) -> NDArray[np.float64]:
        """Return how far each statistic may move, float64 [statistics].

        Args:
            last: what this peer had before, float32 [parameters].
            own: the statistics after this peer's own steps, float64 [statistics]. Only their power of two counts, so
                the result tells little about them.
            rounds: for how many rounds the bound counts.
            floor: a distance that is allowed in any case.
        """
        larger = np.maximum(np.maximum(np.abs(self.of(last)), np.abs(own)), 2.0**-60)
        _, exponents = np.frexp(larger)
        next_power_of_two = np.ldexp(1.0, exponents)
        return np.asarray(floor + rounds * SIZES * next_power_of_two)

    def distances(self, average: Vector, last: Vector) -> NDArray[np.float64]:
        """Return how far each statistic of one vector is from that of the other, float64 [statistics]."""
        return np.abs(self.of(average) - self.of(last))

    def limited(self, average: Vector, last: Vector, allowed: NDArray[np.float64]) -> Vector:
        """Return an average whose statistics are within `allowed` of the last ones; the same object if they were."""
        distances = self.distances(average, last)
        beyond = np.flatnonzero(distances > allowed)
        if not len(beyond):
            return average
        limited = average.copy()
        places = self.positions[:, beyond]
        limited[places] = last[places] + allowed[beyond] / distances[beyond] * (average[places] - last[places])
        return limited

    def first(self, average: Vector, initial: Vector) -> Vector:
        """Return the initial model with the moments of a table that an average brings, if they can be such moments."""
        if (np.abs(self.of(average) - self.of(initial)) > 1.001).any():
            return initial
        return self.replaced(initial, average)


class Jumps:
    """Tells a statistic that has jumped once from one that stays far away, as with a member whose data differ.

    The bound grows with the statistic. So a peer that followed a false value for a few rounds would be thousands of
    times its size away, and the momentum of batch norm would need fifty rounds to undo that.
    """

    def __init__(self, statistics: int) -> None:
        self._distances = np.zeros(statistics)
        """How far the last average was, for each statistic that this peer has not taken whole; else 0."""

    def allowed(self, distances: NDArray[np.float64], limits: NDArray[np.float64]) -> NDArray[np.float64]:
        """Note an average, and return `limits` with 0 for each statistic that has just jumped, or whose jump fades.

        Args:
            distances: of the average from what this peer had, float64 [statistics].
            limits: see `Statistics.allowed`.
        """
        is_beyond = distances > limits
        # A statistic stays where it is if it was far before and that fades, or if it is far for the first time.
        stays = np.where(self._distances > 0, distances < FADING * self._distances, is_beyond)
        is_averaged = distances > 0  # A round may average only a part of the vector.
        self._distances[is_averaged] = np.where(stays | is_beyond, distances, 0.0)[is_averaged]
        return np.where(stays, 0.0, limits)


# Clip on adoption: no average takes a peer farther from its last one than a few honest steps.
#
# A peer whose last average b is k rounds old adopts
#
#     b + min(1, k L / |a - b|) (a - b)        L = 4 C
#
# in place of an average a, where C is the length of an honest step. So whatever members contribute or sign, they move
# its model by at most L in a round. An average that is more than four bounds away is almost certainly false, and moves
# it by only k C / 4.

STEPS = 4
"""L / C. With 1, honest averages would be clipped, too: members come from groups with other averages, and a member that
was late brings the steps of several rounds."""
FAR = 4.0
"""How many norm bounds away an average counts as far. Members that have adopted a clipped one are up to one bound away
from the others, and must not come under suspicion for it."""
FAR_SHARE = 1 / 16
"""The share of the bound by which a far average moves a model. One honest step undoes that. With 0, honest members
whose models are far apart would never meet again."""


@dataclass(frozen=True, slots=True)
class NormBound:
    """What the charter says of the steps of honest members.

    Attributes:
        step: C, the largest L2 norm by which a member moves its model in a round, with noise and rounding.
        values: how many values at the start of a vector are the model. Others, such as losses, are not limited.
        has_statistics: whether the first average brings statistics of the members' tables, each between -1 and 1.
        local_steps: the steps of a round, if the charter has no C, so that `OwnSteps` measures one; else 0.
        has_tracker: whether the second half of a vector enters the algorithm's corrections, which keep it for ever.
        statistics: where buffers have places of their own, and so a bound of their own; None if none has.
    """

    step: float
    values: int
    has_statistics: bool = False
    local_steps: int = 0
    has_tracker: bool = False
    statistics: Statistics | None = None

    @classmethod
    def of(cls, charter: Charter, step: float, values: int) -> "NormBound | None":
        """Return a charter's bound, given the attributes before noise and rounding; None if the step is 0."""
        return cls._with_errors(charter, step, values) if step else None

    @classmethod
    def by_own_steps(cls, charter: Charter, values: int) -> "NormBound | None":
        """Return the bound of a charter without a C; None under noise, which would not hide the measured length."""
        if noise_of(charter) is not None:
            return None
        training = charter.training
        bound = cls._with_errors(charter, 0.0, values)
        has_tracker = (training.options or {}).get("inner", training.algorithm) in ("k-gt", "gradient-tracking")
        return replace(bound, local_steps=training.local_steps, has_tracker=has_tracker)

    @classmethod
    def _with_errors(cls, charter: Charter, step: float, values: int) -> "NormBound":
        """Return the bound for a step that is longer by what rounding and noise add to an average."""
        averaging = charter.averaging
        noise = noise_of(charter)
        error = 0.0
        if averaging.masks == "on":
            members = min(len(charter.members), MAX_GROUP)
            deviation = 0.0 if noise is None else noise.deviation
            # The value of the lowest bit, in words of 32 bits for models or of 16 bits for changes.
            word = max(averaging.clip / 2**31, (averaging.max_change or 0.0) / 2**15) * members
            error = word * WEIGHT_ONE / min_weight(averaging) + deviation / math.sqrt(min_survivors(charter))
        return cls(step + error * math.sqrt(values), values, has_statistics=charter.task.all_member_rounds > 0)

    def radius(self, rounds: float) -> float:
        """Return k L for so many rounds."""
        return rounds * STEPS * self.step

    @property
    def running(self) -> Statistics | None:
        """The statistics that local steps change, such as those of batch norm. They are no part of a step's length."""
        return None if self.has_statistics else self.statistics

    def length(self, vector: Vector, base: Vector) -> float:
        """Return the L2 norm of the step between two vectors, float32 [parameters], to three digits.

        Running statistics do not count: undoing false ones is a long step, with which a liar would widen the bound.
        """
        weights = vector if self.running is None else self.running.replaced(vector, base)
        return rough_distance(weights[: self.values], base[: self.values])

    def without_tracker(self, limited: Vector) -> Vector:
        """Return an average that was beyond the bound with zeros for its tracker, which the trainer looks for."""
        half = len(limited) // 2
        return np.pad(limited[:half], (0, len(limited) - half)) if self.has_tracker else limited


def step_toward(average: Vector, last: Vector, radius: float, values: int | None = None) -> tuple[Vector, float]:
    """Return what a peer adopts of an average, and how many bounds that was away; see `clipped` for the arguments."""
    adopted, distance = clipped(average, last, radius, values)
    if distance > FAR:
        adopted, _ = clipped(adopted, last, FAR_SHARE * radius, values)
    return adopted, distance


def clipped(vector: Vector, center: Vector, radius: float, values: int | None = None) -> tuple[Vector, float]:
    """Move a vector into a ball. Members with equal arguments get equal bits.

    Args:
        vector: float32 [size].
        center: float32 [size].
        radius: an L2 norm above 0.
        values: how many values at the start count, and are moved; None for all.

    Returns:
        The vector in the ball, which is the same object if it was there; and its distance before, in radii.
    """
    distance = rough_distance(vector[:values], center[:values])
    if distance > 0.99 * radius:
        distance = math.sqrt(squared_distance(vector[:values], center[:values]))
    if distance <= radius:
        return vector, distance / radius
    # Rounded down to 12 bits, because processors may add up the distance in another order.
    digits, exponent = math.frexp(radius / distance)
    share = math.ldexp(math.floor(digits * 4096), exponent - 12)
    moved = weighted_sum([center, vector], [1.0 - share, share])
    if values is not None:
        moved[values:] = vector[values:]
    return moved, distance / radius


# The norm bound for charters that do not say how long an update may be: each peer measures its own.
#
# A peer's own steps are the only ones that it can trust (as in ClippedGossip: He, Karimireddy, Jaggi 2022, arXiv
# 2202.01545). It takes twice its longest update so far as C, rounded up to a power of two. So a clipped average tells
# little about that update, and members with similar data clip alike.

LEAST = 2.0**-7
"""The minimum length of an update, relative to the initial model's norm. If that model fits a member's data already,
its updates are tiny, but it still has to follow the others."""
GROWTH = 1.25
"""The largest factor by which the measured length grows in a round, after an average beyond C. A damaged model has long
steps, and a liar would widen its own bound with them. But honest members with very unequal data need it to grow."""


class OwnSteps:
    """One peer's norm bound as it is now.

    Args:
        bound: from the plan. Unless it has `local_steps`, it never changes.
        initial: the common initial model, float32 [parameters].
    """

    def __init__(self, bound: NormBound | None, initial: Vector) -> None:
        self._planned = bound
        self._longest = 0.0
        """The length of this peer's longest update so far."""
        self._is_provisional = False
        """Whether the next update replaces `_longest`, even if it is shorter."""
        model = initial[: bound.values if bound is not None and bound.local_steps else 0]
        self._least = LEAST * rough_distance(model, np.broadcast_to(np.float32(0), model.shape))
        self._is_wary = False
        """Whether an average was beyond C, so that `_longest` may only grow slowly."""
        self._estimate = 0.0
        """The length of an update, as `resume` estimated it."""
        self._way_back = 0.0
        """How much of that estimate counts again, after training has ended."""

    @property
    def bound(self) -> NormBound | None:
        """The bound; None if there is none, or before this peer has trained."""
        planned = self._planned
        if planned is None or not planned.local_steps:
            return planned
        if not 0 < self._longest < math.inf:
            return None
        step = 2.0 ** math.ceil(math.log2(2 * max(self._longest, self._way_back)))
        return replace(planned, step=planned.step + step, local_steps=0)

    def resume(self, initial: Vector, checkpoint: Checkpoint) -> None:
        """Estimate the updates before a restart, as if they had been a random walk from the initial model.

        A liar can have led the model far away. So the estimate counts only until this peer has made steps, and the
        peer goes on as after an average beyond C. But the return to the best average at the end of training is as long
        as many updates. It counts up to the estimate, until the next steps.
        """
        if (planned := self._planned) is not None and planned.local_steps and checkpoint.round:
            way = planned.length(checkpoint.base, initial)
            self._longest = max(way / math.sqrt(checkpoint.round), self._least) if way else 0.0
            self._estimate = self._longest
            self._is_provisional = True
            self._is_wary = True

    def note_average(self, distance: float) -> None:
        """Count an average that was so many bounds away."""
        self._is_wary |= distance * STEPS > 1

    def note(self, trained: Trained, base: Vector, *, has_statistics: bool = False) -> float:
        """Count the update from `base`, float32 [parameters]. One with a table's statistics counts until the next.

        Returns:
            Its L2 norm over the values that are limited, to three digits; infinity if the bound does not depend on it.
        """
        planned = self._planned
        if planned is None or not planned.local_steps:
            return math.inf
        norm = planned.length(trained.vector, base)
        length = norm
        if trained.steps:  # The others may be faster, and make all steps of a round.
            length *= max(1.0, planned.local_steps / trained.steps)
        if length or trained.steps:
            length = max(length, self._least)
        if trained.steps or has_statistics:
            self._way_back = 0.0
        else:  # A move without steps is the return to the best average; see `resume`.
            self._way_back = max(self._way_back, min(length, self._estimate))
        if length or not self._is_provisional:  # An empty update does not replace a provisional length.
            longest = 0.0 if self._is_provisional else self._longest
            if self._is_wary and longest:
                length = min(length, GROWTH * longest)
            self._longest = max(longest, length)
            self._is_provisional = has_statistics
        return norm


# How far honest members can take a model in so many rounds. An average that is farther away is moved back.
#
# Let C be `training.clip_norm`, N the number of members, x the initial model, and a_r the average of any group in round
# r. In t = r + 1 rounds a member makes at most t steps, each of norm C at most, and each enters one sum, in which it
# has a share of at most f. Later averages of averages do not enlarge that share. So
#
#     |a_r - x| <= t C min((t + 1) / 2, N f) + noise + rounding
#
# The first number in the minimum counts rounds: a member that was late brings the steps of up to t rounds. The second
# counts members. This holds for every group, and whichever average a member had before.
#
# Under `averaging.defense = "group-median"` honest medians are within twice that distance, with noise added up over all
# rounds. Let u_g be what steps and noise add to group g's average in a round, and B_j the farthest that earlier medians
# were from x_j. A value of a median over m of G averages is beyond B_j only if at least m / 2 of the u_g lead as far.
# So what it adds to B has a norm of at most sqrt(2 / m sum |u_g|^2), which is below 2 max |u_g| for m > G / 2.
#
# This bound holds for a whole run, and `NormBound` for each round.

_FLOAT_ERROR = 2.0**-18
"""More than the relative error of one average in float32, of up to 64 members."""
_NOISE_TAIL = 10.0
"""The norm of d standard Gaussians exceeds sqrt(d) + 10 with a probability below e^-50."""


@dataclass(frozen=True)
class TotalBound:
    """The ball around the initial model in which all averages of honest members are.

    Attributes:
        initial: the common initial model, float32 [parameters].
        step: the largest L2 norm of a member's update in a round.
        rounds: how many rounds have local steps.
        shares: N f, the number of members times the largest share that one can have in a sum.
        noise: the standard deviation of the noise in a value of an average.
        rounding: the largest error of a value of an average, from the words in which it is summed.
        clip: the largest value that such a word represents; infinite without masks.
        has_median: whether members take medians over the groups' averages.
    """

    initial: Vector
    step: float
    rounds: int
    shares: float
    noise: float = 0.0
    rounding: float = 0.0
    clip: float = math.inf
    has_median: bool = False

    @cached_property
    def _norm(self) -> float:
        return math.sqrt(squared_distance(self.initial, np.zeros_like(self.initial)))

    @cached_property
    def _cut(self) -> float:
        """How far the initial model moves if its values are clipped."""
        return math.sqrt(squared_distance(self.initial, np.clip(self.initial, -self.clip, self.clip)))

    def radius(self, round: Round) -> float:
        """Return how far from the initial model an honest average of this round can be, as an L2 norm."""
        times = min(round + 1, self.rounds)
        size = math.sqrt(len(self.initial))
        steps = times * self.step * min((times + 1) / 2, self.shares)
        noise = (times if self.has_median else math.sqrt(times)) * self.noise * (size + _NOISE_TAIL)
        exact = (2 if self.has_median else 1) * (steps + noise) + self._cut
        rounding_per_round = size * self.rounding + _FLOAT_ERROR * (self._norm + exact)
        return exact + (round + 1) * rounding_per_round

    def limit(self, average: Vector, round: Round, initial: Vector | None = None) -> Vector:
        """Return the average of a round, float32 [values]; moved towards the initial model if it is too far away.

        An average within the total bound is returned as it is. For one that is not, all members get the same bits.

        Args:
            average: of the whole vector, or of a part of it. Steps and errors are not longer in a part.
            round: its round.
            initial: the same part of the initial model; None for all of it.
        """
        return clipped(average, self.initial if initial is None else initial, self.radius(round))[0]
