"""The fixed-point arithmetic of secure sums, with which `results.py` checks the sums of a simulated run.

A member multiplies each value by its weight, and rounds it to an integer, a *word*. Weights are integers too, in units
of 2^-16. All of this is written a second time here, independently of `p2pfl.crypto.masking.ring`.
"""

from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from p2pfl.core.machine import Payload, Vector

Words = NDArray[np.int64]
_WEIGHT_SCALE = 2**16
_FLOAT32_SIGNIFICANT_BITS = 24
_HEADER_BYTES = 16
_NOISE_ROOM = {8: 23, 16: 23, 32: 32}
"""By the bits of a word, for how many standard deviations of noise it has room."""


@dataclass(frozen=True)
class FixedPoint:
    """Converts between values and words of one size. `members` is the number of members in the sum.

    Attributes:
        clip: the largest absolute value of weight times parameter that a word represents.
        bits: the size of a word.
        noise: the standard deviation of each member's noise; 0 for none.
    """

    clip: float
    bits: int = 32
    noise: float = 0.0

    def largest(self, members: int) -> int:
        """Return the largest word of one member: exact in float32, and small enough for the sum of all members."""
        largest: int = (2 ** (self.bits - 1) - 1) // members
        largest = int(largest * (self.clip / (self.clip + _NOISE_ROOM[self.bits] * self.noise)))
        excess_bits = max(0, largest.bit_length() - _FLOAT32_SIGNIFICANT_BITS)
        return largest >> excess_bits << excess_bits

    def words(self, values: Vector, weight: int, members: int) -> Words:
        """Return what a member adds to a sum, int64 [k], for its values, float32 [k]."""
        if self.noise:  # The peer has written its noisy words over the values.
            return values.view(np.int32).astype(np.int64)
        largest = self.largest(members)
        exact = weight / _WEIGHT_SCALE * largest / self.clip
        factor = np.float32(exact)
        if float(factor) > exact:  # The factor is always rounded toward zero.
            factor = np.nextafter(factor, np.float32(0))
        words: Words = np.clip(np.rint(values * factor), -largest, largest).astype(np.int64)
        return words

    def average(self, words: Words, weight: int, members: int) -> Vector:
        """Return the average that a sum of words, int64 [k], stands for, float32 [k]."""
        return self.exact(words, weight, members).astype(np.float32)

    def exact(self, words: Words, weight: int, members: int) -> NDArray[np.float64]:
        """Return the same average, float64 [k]."""
        return words.astype(np.float64) * (self.clip / self.largest(members) / (weight / _WEIGHT_SCALE))

    def read(self, result: Payload) -> tuple[int, int, Words]:
        """Return the sum of weights, the number of contributors and the words in the bytes of a finished sum."""
        data = result.tobytes()
        # The header begins with two uint32. The lower half of the second one counts the contributors.
        weight, counters = np.frombuffer(data, "<u4", 2).tolist()
        words = np.frombuffer(data, f"<i{self.bits // 8}", offset=_HEADER_BYTES).astype(np.int64)
        return weight, counters % 2**16, words
