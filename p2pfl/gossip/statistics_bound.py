"""Limits how far one average may move a model's statistics.

The norm bound does not protect them. Masked sums have a small range, so each statistic is spread over several places of
the vector, like digits, with factors of up to 2^36 (`p2pfl.learning.trainers.sum_encoding`). A step that is tiny as an
L2 norm could thus move a statistic by millions.

Wherever a bound clips the weights, running statistics have one of their own. In a round, each may move by 16 times its
size: the largest of 1, its magnitudes in earlier averages, and the root of the largest statistic. One that moves
farther keeps its last value, and its bound widens sixteenfold. So a single false value is dropped, and a late member
with other data is followed after a few rounds, as is a liar that persists. Honest members' data can differ by any
factor, so the bound begins only when everybody's statistics can have arrived: after one round for each group, or for
each hop of the graph's diameter (two with masks). It ends with the training, and leaves out tasks with their own
`measure`, and the first move of a layer that has just been unfrozen.

Under masks and without `averaging.bounds`, running statistics count neither in an average's distance nor in the length
of a peer's own updates. After k rounds with the norm bound L, each moves by at most k L plus 4 k times its size, which
is the larger of its last value and the peer's own, rounded up to a power of two. One that jumps farther stays as it
was, and for as long as its distance halves in each round.
"""

from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from p2pfl.core.machine import Vector

MAX_RELATIVE_STEP = 4.0
"""How far a statistic may move in a round, as a multiple of its own magnitude. Members whose variances differ by a
factor of a thousand then agree within five rounds."""
FADING = 0.5
"""A distance that falls below this share of what it was a round before is fading; see `Jumps`."""
MAX_GROWTH = 16.0
"""How far a running statistic may move in a round, as a multiple of its largest magnitude so far. A guess."""
_ROUNDING = 2.0**-12
"""A generous limit on the relative error of a value in a masked sum of 32 bits, which keeps about 19 of them."""
_NEARLY_ZERO = 1e-4
"""A variance that is negative by less than this counts as a rounded zero."""
_MAX_FIRST_STEP = 1.001
"""How far an honest first average can move a table's moments, which are scaled to 1, with room for rounding."""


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
            own: the statistics after this peer's own steps, float64 [statistics]. Their magnitudes are rounded up to
                powers of two, so the result tells little about them.
            rounds: how many rounds' worth of movement is allowed.
            floor: a distance that is allowed in any case.
        """
        magnitudes = np.maximum(np.abs(self.of(last)), np.abs(own))
        # frexp gives the e with 2^(e - 1) <= x < 2^e. For 0 it gives e = 0, as if x were near 1, so 0 is raised first.
        _, exponents = np.frexp(np.maximum(magnitudes, 2.0**-60))
        next_power_of_two = np.ldexp(1.0, exponents)
        return np.asarray(floor + rounds * MAX_RELATIVE_STEP * next_power_of_two)

    def distances(self, average: Vector, last: Vector) -> NDArray[np.float64]:
        """Return how far each statistic of one vector is from that of the other, float64 [statistics]."""
        return np.abs(self.of(average) - self.of(last))

    def are_far(self, average: Vector, last: Vector, own: NDArray[np.float64], rounds: float, floor: float) -> bool:
        """Return whether an average moves any statistic by more than 1, and farther than `allowed`."""
        return bool((self.distances(average, last) > self.allowed(last, own, rounds, max(floor, 1.0))).any())

    def are_within(self, average: Vector, center: NDArray[np.float64], radius: float) -> bool:
        """Return whether the values are within an L2 distance of `center`, float64 [statistics], rounding aside."""
        moves = np.maximum(np.abs(self.of(average) - center) - _ROUNDING * np.abs(center), 0.0)
        return bool(np.square(moves).sum() <= radius**2)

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
        """Return the initial model with the statistics of the first average, unless these are implausible.

        A peer calls this when it rejects the first average as false. A table's moments are sent only in that round, so
        it would otherwise never get them.
        """
        if (self.distances(average, initial) > _MAX_FIRST_STEP).any():
            return initial
        return self.replaced(initial, average)


@dataclass(frozen=True, eq=False)
class Variances(Statistics):
    """Running variances. A single negative one makes all outputs of a model NaN.

    Attributes:
        offsets: what was subtracted from each before it was put into the vector, float32 [statistics].
    """

    offsets: Vector

    def rounded_to_zero(self, average: Vector) -> Vector:
        """Return an average with zero for each variance that is barely negative; the same object if none is."""
        barely = self._are_negative(average) & (self.of(average) > -_NEARLY_ZERO) & (self.offsets == 0)
        if not barely.any():
            return average
        rounded = average.copy()
        rounded[self.positions[:, barely]] = 0
        return rounded

    def without_negative(self, average: Vector, last: Vector) -> Vector:
        """Return an average with the last value of each variance that turned negative; the same object if none did."""
        places = self.positions[:, self._are_negative(average) & ~self._are_negative(last)]
        if not places.size:
            return average
        kept = average.copy()
        kept[places] = last[places]
        return kept

    def _are_negative(self, vector: Vector) -> NDArray[np.bool_]:
        terms = self.factors[:, None] * vector[self.positions]
        # If places nearly cancel, the sign depends on the order in which the trainer adds them.
        return np.asarray(terms.sum(0) + self.offsets < 2.0**-48 * np.abs(terms).sum(0))


class Jumps:
    """Decides whether to follow a statistic whose average is beyond the bound.

    In the first such round, this is a *jump*, and the statistic is *frozen*: the peer keeps its old value. A false
    value that another member has adopted is diluted by each further average, so its distance *fades*, and the statistic
    stays frozen. If the average stays far away, as when members' data differ, the peer follows it within the bound.

    Following at once would do harm, because the bound grows with the statistic. After a few rounds the peer would be
    thousands of times its size away, and the momentum of batch norm would need fifty rounds to undo that.
    """

    def __init__(self, statistics: int) -> None:
        self._distances = np.zeros(statistics)
        """By statistic, the last average's distance if it was frozen or beyond the bound then; else 0."""

    def allowed(self, distances: NDArray[np.float64], limits: NDArray[np.float64]) -> NDArray[np.float64]:
        """Note an average, and return `limits` with 0 for each statistic that has just jumped, or whose jump fades.

        Args:
            distances: of the average from what this peer had, float64 [statistics].
            limits: see `Statistics.allowed`.
        """
        is_beyond = distances > limits
        was_far = self._distances > 0
        is_fading = distances < FADING * self._distances
        # A statistic is frozen while an earlier jump fades, and in the round of a new jump.
        is_frozen = np.where(was_far, is_fading, is_beyond)
        remembered = np.where(is_frozen | is_beyond, distances, 0.0)
        is_averaged = distances > 0  # A round may average only a part of the vector.
        self._distances[is_averaged] = remembered[is_averaged]
        return np.where(is_frozen, 0.0, limits)


class RunningBound:
    """Holds back a running statistic that an average moves by more than `MAX_GROWTH` times its largest size so far.

    Statistics have the unit of the data, which may differ by any factor between honest members. So the size comes from
    earlier averages, and not from this peer's data. Members with the same averages thus decide alike.

    Each time that a statistic is held back, its bound widens by `MAX_GROWTH`. Training writes it anew in each round, so
    a member that comes late with other data is followed after a few rounds. So is a liar that keeps its lie up.

    Args:
        statistics: where the vector has them.
        initial: the common initial model, float32 [parameters].
        rounds: those in which the bound holds. Averages before them only set the sizes.
    """

    def __init__(self, statistics: Statistics, initial: Vector, rounds: range) -> None:
        self._statistics = statistics
        self._rounds = rounds
        self._initial = statistics.of(initial)
        self._own = self._initial
        self._sizes = np.maximum(np.abs(self._initial), 1.0)
        self._has_moved = np.zeros(len(self._sizes), bool)
        self._widened = np.zeros(len(self._sizes))

    def note_trained(self, trained: Vector) -> None:
        """Note the result of this peer's local steps, float32 [parameters]."""
        self._own = self._statistics.of(trained)

    def limited(self, average: Vector, last: Vector, round: int, age: int = 1) -> Vector:
        """Return an average with the `last` value of each statistic beyond its bound; the same object if none is.

        `last` is the average that this peer adopted `age` rounds ago. Both are float32 [parameters].
        """
        before = self._statistics.of(last)
        self._sizes = np.maximum(self._sizes, np.abs(before))
        self._has_moved |= ~self._are_initial(before)
        if round not in self._rounds:
            return average
        deviation = np.sqrt(self._sizes.max())  # A mean near zero varies by the root of its variance.
        limits = MAX_GROWTH * np.maximum(np.maximum(self._sizes, deviation), self._widened)
        # A layer that has just been unfrozen has no size yet.
        begins_to_move = ~self._has_moved & ~self._are_initial(self._own)
        is_beyond = (self._statistics.distances(average, last) > age * limits) & ~begins_to_move
        if not is_beyond.any():
            return average
        self._widened[is_beyond] = limits[is_beyond]
        places = self._statistics.positions[:, is_beyond]
        limited = average.copy()
        limited[places] = last[places]
        return limited

    def _are_initial(self, values: NDArray[np.float64]) -> NDArray[np.bool_]:
        return np.isclose(values, self._initial, rtol=_ROUNDING)
