"""Brings a model's values into the range of masked sums, which are in fixed point, up to `averaging.clip`.

`Conversion` converts a trainer's vector into what is sent, and an average back. `ranges.py` calls it in each round. Two
kinds of values need it.

**Parameters** that start with large values are sent as the difference from the initial model.

**Statistics** in buffers, such as the running variance of batch norm, may have any size: 10^5 for one column of raw
data, and 10^-5 for the next. So a statistic v has several *places* in what is sent, each with its own factor s_k. A
member writes v / s_k into the one place that suits the size of v, and 0 into the others. For example:

    factors s_k      1/4096    1       4096
    v = 3            0         3       0
    v = 8192         0         0       2
    their average    0         1.5     1        which stands for 1.5 * 1 + 1 * 4096 = (3 + 8192) / 2

So the average of v is the sum of s_k times the average of place k, whichever places the members used.
"""

import math
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from p2pfl.core.terms import AveragingTerms
from p2pfl.learning.vector import Vector

_SMALLEST, _LARGEST = 2.0**-16, 2.0**40
"""The range of absolute values of statistics that the places must cover."""
ROOM = 0.25
"""The share of the range that a value takes at its place. The rest is for members whose values are larger."""


def _largest_at_a_place(averaging: AveragingTerms) -> float:
    """Return how large v / s_k may be."""
    if averaging.max_change is None:  # Sums hold whole values.
        return ROOM * averaging.clip
    return ROOM * averaging.max_change  # Sums hold the changes since the last average.


def places_for(averaging: AveragingTerms) -> NDArray[np.float64]:
    """Return the factors s_k of the places for statistics, the smallest first; one of them is 1.

    Neighboring factors differ by 2^bits, so a value may be that much smaller than its place allows, and lose so many
    bits of precision. Sums of whole values have words of 32 bits, and keep 19 if they lose 12. Sums of changes have
    16 bits, and keep 9 if they lose 6. That is enough there, because what rounding leaves out is sent in later rounds.
    """
    bits = 12 if averaging.max_change is None else 6
    top = _largest_at_a_place(averaging)
    # Place k has the factor 2^(bits * k). These are the places that `_SMALLEST` and `_LARGEST` fit into.
    lowest = math.ceil(math.log2(_SMALLEST / top) / bits)
    highest = math.ceil(math.log2(_LARGEST / top) / bits)
    ks = np.arange(min(lowest, 0), max(highest, 0) + 1, dtype=np.float64)
    factors: NDArray[np.float64] = np.exp2(bits * ks)
    return factors


class Places(NamedTuple):
    """Where the statistics are in what is sent.

    Attributes:
        positions: the index of each place of each statistic, int64 [places, statistics].
        factors: s_k, float64 [places].
    """

    positions: NDArray[np.int64]
    factors: NDArray[np.float64]


class Conversion:
    """Converts vectors of a trainer into what is sent, and back.

    A statistic's place with the factor 1 is its usual position in the model. Its other places are inserted after the
    model, as an array [other places, statistics]. The tail is what an algorithm averages beside the model.

        the trainer's vector    | model | tail |
        what is sent            | model | other places | tail |

    Args:
        averaging: the agreed settings of the sums.
        tail_length: how many values the tail has.
        statistics: the positions of statistics in a vector, int64 [statistics].
        center: what is subtracted from a vector, float32 [size]; None for nothing.
    """

    def __init__(
        self, averaging: AveragingTerms, tail_length: int, statistics: NDArray[np.int64], center: Vector | None
    ) -> None:
        self._factors = places_for(averaging)
        self._place_of_factor_one = int(np.flatnonzero(self._factors == 1.0)[0])
        self._largest_at_a_place = _largest_at_a_place(averaging)
        self._tail_length = tail_length
        self._statistics = statistics
        self._center = center

    @property
    def added_values(self) -> int:
        """How many more values are sent than a vector has."""
        return (len(self._factors) - 1) * len(self._statistics)

    def places(self, length: int) -> Places:
        """Return the places of the statistics in a sent vector of this length."""
        tail_start = length - self._tail_length
        model_end = tail_start - self.added_values
        other_places = np.arange(model_end, tail_start).reshape(len(self._factors) - 1, len(self._statistics))
        # The positions in the model are the row of the factor 1.
        positions = np.insert(other_places, self._place_of_factor_one, self._statistics, axis=0)
        return Places(positions, self._factors)

    def sent(self, vector: Vector) -> Vector:
        """Return what is sent of a trainer's vector, float32 [size + added_values]; the vector itself if unchanged."""
        if self._center is not None:
            vector = vector - self._center
        if not len(self._statistics):
            return vector
        at_places = self._spread(vector[self._statistics])
        model_end = len(vector) - self._tail_length
        other_places = np.delete(at_places, self._place_of_factor_one, axis=0).reshape(-1)
        sent = np.concatenate((vector[:model_end], other_places, vector[model_end:]))
        sent[self._statistics] = at_places[self._place_of_factor_one]
        return sent

    def _spread(self, values: Vector) -> NDArray[np.float32]:
        """Return [places, statistics], with v / s_k at the first place that each value v fits into, and 0 elsewhere."""
        size = np.abs(values).astype(np.float64)
        capacities = self._largest_at_a_place * self._factors  # ascending
        first_that_fits = (size[:, None] > capacities).sum(1)  # Its index is the number of places that are too small.
        place = np.minimum(first_that_fits, len(self._factors) - 1)  # the last one, if none fits
        at_places = np.zeros((len(self._factors), len(values)), np.float32)
        at_places[place, np.arange(len(values))] = values / self._factors[place]
        return at_places

    def received(self, sent: Vector) -> Vector:
        """Return the trainer's vector for an average of sent vectors; `sent` itself if nothing is converted."""
        vector = sent
        if len(self._statistics):
            tail_start = len(sent) - self._tail_length
            model_end = tail_start - self.added_values
            other_factors = np.delete(self._factors, self._place_of_factor_one)
            other_places = sent[model_end:tail_start].reshape(len(other_factors), -1).astype(np.float64)
            vector = np.concatenate((sent[:model_end], sent[tail_start:]))
            vector[self._statistics] = vector[self._statistics].astype(np.float64) + other_factors @ other_places
        return vector if self._center is None else vector + self._center
