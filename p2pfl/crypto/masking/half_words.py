"""Halves the bytes of a masked sum: the changes of large matrices take 16 bits, within ranges that all members know.

Two rounded changes a and b share one word of 32 bits, as a + 2^16 b. The members' a sum to less than 2^15 in absolute
value, and so do their b. So the sum of the words gives both sums exactly, and shows nothing else. All other values get
the word that they have in a sum of whole models. Masks and checksums thus see an ordinary, shorter vector.

Changes are rounded stochastically, so that those far below a step, as of a rare word's embedding, arrive on average.
Nothing is clipped: a member whose change does not suit the ranges asks for a sum of whole models.
Vectors are float32 [parameters], and weights are in units of 1 / WEIGHT_ONE.
"""

import math
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np
from blake3 import blake3
from numpy.typing import NDArray

from p2pfl.core.cores import map_all, parts_for
from p2pfl.core.errors import LocalError
from p2pfl.crypto.loops import magnitude
from p2pfl.crypto.masking.ring import Floats, Ring, decode_words, verify_words
from p2pfl.crypto.masking.sum_header import WEIGHT_ONE

ROOM = 4.0
"""A member's weighted change may be so many times the largest value of the last sum in that matrix. A guess."""
FLOOR = 2.0**-16
"""The smallest range, as a share of the clip. There, 16 bits have the resolution of a sum of whole models."""
MAX_ERROR = 0.3
"""The largest expected L2 norm of a matrix's rounding error, as a share of its change. A guess."""
_BLOCK = 1 << 15
"""Words that are processed at a time, so that temporary arrays stay in a core's cache."""
_CORES = 4
"""Each step on a block takes the interpreter lock, so further threads would mostly wait for it. A guess."""
_LOW_SIGN = np.uint32(1 << 15)


class Ranges(NamedTuple):
    """What the last average says about the next changes.

    Attributes:
        mean_weight: of the members in that average.
        limits: for each matrix, the largest absolute value of weight times change that is represented.
    """

    mean_weight: int
    limits: tuple[float, ...]

    def encode(self) -> bytes:
        """Return the bytes that are hashed, stored and sent."""
        return np.array([self.mean_weight, *self.limits], "<f8").tobytes()

    @classmethod
    def decode(cls, encoded: bytes) -> Ranges:
        """Undo `encode`. The caller has compared the bytes with their hash."""
        mean_weight, *limits = np.frombuffer(encoded, "<f8").tolist()
        return cls(int(mean_weight), tuple(limits))


def name_of(base_digest: bytes, ranges: bytes) -> bytes:
    """Return the hash by which adverts and enrollments name a base together with its encoded ranges."""
    return blake3(base_digest + ranges, derive_key_context="p2pfl 1 base and ranges").digest()


class _Block(NamedTuple):
    """Consecutive values, their words, and the number of their matrix; None outside the matrices."""

    values: slice
    words: slice
    matrix: int | None


@dataclass(frozen=True)
class HalfWords:
    """The encoding of one model's vectors.

    Attributes:
        parameters: the length of a vector.
        matrices: the start and the end of each matrix, ascending. If its size is odd, its last value keeps 32 bits.
        clip: that of sums of whole models.
    """

    parameters: int
    matrices: tuple[tuple[int, int], ...]
    clip: float

    @property
    def words(self) -> int:
        """The length of an encoded vector."""
        return self.parameters - sum((end - start) // 2 for start, end in self.matrices)

    @property
    def ranges_bytes(self) -> int:
        """The length of encoded ranges."""
        return 8 * (1 + len(self.matrices))

    def value_at(self, word: int) -> int:
        """Return the index of a word's first value; `parameters` for the end of the words."""
        return next((block.values.start for block in self._blocks(word, word + 1)), self.parameters)

    def _blocks(self, first: int, end: int) -> Iterator[_Block]:
        """Yield the words from `first` to before `end`, in blocks. Their slices of words count from `first`."""
        borders: list[tuple[int, int | None]] = []
        for number, (start, stop) in enumerate(self.matrices):
            borders += [(start, None), (stop, number)]
        value = word = 0
        for border, matrix in (*borders, (self.parameters, None)):
            width = 1 if matrix is None else 2
            count = (border - value) // width
            for begin in range(max(first, word), min(end, word + count), _BLOCK):
                stop = min(begin + _BLOCK, end, word + count)
                values = slice(value + width * (begin - word), value + width * (stop - word))
                yield _Block(values, slice(begin - first, stop - first), matrix)
            value += width * count
            word += count

    def _ring(self, block: _Block, ranges: Ranges, members: int) -> Ring:
        return Ring(32, members, self.clip) if block.matrix is None else Ring(16, members, ranges.limits[block.matrix])

    def ranges_after(self, average: Floats, base: Floats, total_weight: int, contributors: int) -> Ranges:
        """Return the ranges for changes from `average`, which has replaced `base`. All machines get the same bits."""
        peaks = np.zeros(len(self.matrices))
        blocks = list(self._blocks(0, self.words))
        of_blocks = _of_each(lambda block: float(magnitude(_summed_values(block, average, base))), blocks)
        for block, peak in zip(blocks, of_blocks, strict=True):
            if block.matrix is not None:
                peaks[block.matrix] = max(peaks[block.matrix], peak)
        # Without the upper limit, a liar could widen a range in each round, and send more than whole models allow.
        limits = np.clip(ROOM * total_weight / WEIGHT_ONE * peaks, FLOOR * self.clip, self.clip)
        return Ranges(total_weight // contributors, tuple(limits.tolist()))

    def suits(self, model: Floats, base: Floats, ranges: Ranges, weight: int, members: int) -> bool:
        """Return whether a sum of up to so many members clips nothing of a model, and adds little error to its change.

        Without the second test, a round would be lost when the learning rate falls, and a liar could widen a range
        until errors drown honest changes. It takes the mean weight: a light member's error counts as little as it.
        """

        @np.errstate(over="ignore", invalid="ignore")
        def measure(block: _Block) -> tuple[bool, float, float]:
            """Return whether it fits, its squared change, and the variance of its rounding."""
            ring = self._ring(block, ranges, members)
            values = _summed_values(block, model, base)
            # Go on after a failure. Otherwise the time of the advert would tell the others where the value is.
            fits = float(magnitude(values)) * weight / WEIGHT_ONE <= ring.clip  # NaN fails, too.
            if block.matrix is None or not ring.clip > FLOOR * self.clip:
                return fits, 0.0, 0.0
            values *= ring.factor(ranges.mean_weight)
            fraction = np.abs(values - np.rint(values))
            return fits, float(np.einsum("i,i", values, values)), float(np.einsum("i,i", fraction, 1 - fraction))

        all_fit = True
        squared_change = np.zeros(len(self.matrices))
        squared_error = np.zeros(len(self.matrices))
        blocks = list(self._blocks(0, self.words))
        for block, (fits, change, error) in zip(blocks, _of_each(measure, blocks), strict=True):
            all_fit &= fits
            if block.matrix is not None:
                squared_change[block.matrix] += change
                squared_error[block.matrix] += error
        return all_fit and bool((squared_error <= MAX_ERROR**2 * squared_change).all())

    def encode(
        self, model: Floats, base: Floats, ranges: Ranges, weight: int, members: int, *, seed: bytes
    ) -> NDArray[np.int32]:
        """Return what a member adds to a sum of so many members, int32 [words].

        `seed` decides the rounding, and must be secret and new for each sum. Who knew it could tell whose small change
        has become a whole step.

        Raises:
            LocalError: a value would be clipped, which `suits` rules out.
        """
        words = np.empty(self.words, np.int32)

        def write(block: _Block) -> None:
            ring = self._ring(block, ranges, members)
            values = _summed_values(block, model, base)
            if ring.count_clipped(values, weight):
                raise LocalError("a change is beyond the ranges of a sum in 16 bits; nothing of it was sent")
            steps = values * ring.factor(weight)
            if block.matrix is None:
                words[block.words] = np.rint(steps)
            else:
                stream = blake3(seed, derive_key_context="p2pfl 1 stochastic rounding")
                coins = stream.digest(2 * len(steps), seek=2 * block.values.start)
                # A value at the edge of its range may round beyond it, and would overflow into the other half.
                words[block.words] = _paired(_rounded_at_random(steps, coins).clip(-ring.largest, ring.largest))

        _of_each(write, list(self._blocks(0, self.words)))
        return words

    def decode_into(
        self,
        out: Floats,
        total: NDArray[np.int32],
        first: int,
        base: Floats,
        ranges: Ranges,
        *,
        members: int,
        contributors: int,
        total_weight: int,
        own: Floats | None = None,
        cuts_off: bool = False,
    ) -> float:
        """Write the part of the average that `total` stands for: the sums of the words from `first` on.

        The other arguments, the result and the errors are those of `ring.decode_into`, but `own` is a whole model.
        """
        blocks = list(self._blocks(first, first + len(total)))
        if not cuts_off:
            for block in blocks:
                verify_words(self._ring(block, ranges, members), _sums_of(block, total), contributors)

        def decode(block: _Block) -> float:
            return decode_words(
                self._ring(block, ranges, members),
                _sums_of(block, total),
                contributors,
                divisor=total_weight / WEIGHT_ONE,
                out=out[block.values],
                own=None if own is None else _summed_values(block, own, base),
                base=None if block.matrix is None else base[block.values],
            )

        return math.fsum(_of_each(decode, blocks))


def _of_each[Result](work: Callable[[_Block], Result], blocks: Sequence[_Block]) -> list[Result]:
    size = 4 * sum(block.words.stop - block.words.start for block in blocks)
    return map_all(work, blocks, min(_CORES, parts_for(size)))


def _summed_values(block: _Block, model: Floats, base: Floats) -> Floats:
    """Return a new array with the change of a matrix, or else a view of the model's values."""
    return model[block.values] if block.matrix is None else model[block.values] - base[block.values]


def _rounded_at_random(values: Floats, coins: bytes) -> Floats:
    """Round each value up with the probability of its fraction, to within 2^-17. Each takes two random bytes."""
    rounded: Floats = np.floor(values)
    rounded += np.rint((values - rounded) * np.float32(1 << 16)) > np.frombuffer(coins, "<u2")
    return rounded


def _paired(rounded: Floats) -> NDArray[np.int32]:
    """Return a + 2^16 b for each two values. Side by side in memory, a negative a would lack its borrow from b."""
    side_by_side = rounded.astype("<i2").view("<u4")
    return ((side_by_side ^ _LOW_SIGN) - _LOW_SIGN).view(np.int32)


def _sums_of(block: _Block, total: NDArray[np.int32]) -> NDArray[np.signedinteger]:
    """Return one integer for each value of a block, which undoes `_paired`."""
    words = total[block.words]
    if block.matrix is None:
        return words
    halves: NDArray[np.int16] = ((words.view("<u4") + _LOW_SIGN) ^ _LOW_SIGN).astype("<u4", copy=False).view("<i2")
    return halves
