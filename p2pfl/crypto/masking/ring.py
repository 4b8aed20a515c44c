"""Fixed-point numbers: float32 values as words modulo 2^32, 2^16 or 2^8 whose sum cannot overflow.

**Encoding.** A value x of a peer with a weight alpha of at most 1 becomes the integer

    q = clip(round(alpha * x / step), -largest, largest)    with  largest = floor((2^(b - 1) - 1) / members)

so the sum of up to `members` such integers fits a word of b bits (Bonawitz et al., CCS 2017, section 4). The arithmetic
is float32. So `largest` is rounded down to a float32, because a fully clipped value could overflow otherwise. The
factor alpha / step is rounded down too, so that no value within the clip is clipped.

**Error.** Let S be the exact sum of alpha * x over m peers, where no value was clipped and every |alpha * x| <= a. The
decoded sum differs from S by at most

    m * (step / 2 + 2^-22 * a) + 2^-24 * |S| + 2^-149

The first term is the rounding to whole steps. The second is the float32 arithmetic: 2^-23 for the factor, 2^-24 for the
product, and room for smaller errors. The others come from rounding the decoded sum to float32.
"""

import math
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from p2pfl.core.arrays import extremes
from p2pfl.core.cores import map_all, parts_for
from p2pfl.core.errors import InvalidConfig, LocalError, RemoteError, RoundFailed
from p2pfl.crypto.loops import compiled, magnitude
from p2pfl.crypto.masking.sum_header import HEADER_BYTES, WEIGHT_ONE

MAX_CLIPPED = 0.001
"""The largest share of values that may be clipped. A guess: if more are, the clip does not suit the model."""
NOISE_ROOM = {8: 23, 16: 23, 32: 32}
"""By the bits of a word, how many standard deviations of noise it has room for. `p2pfl.crypto.masking.gaussian` never
draws more than that."""
WORDS = (32, 16, 8)
"""The sizes that a word may have, in bits."""
_MIN_CLIP = 2.0**-64
_MAX_CLIP = 2.0**64
_BLOCK = 1 << 15
"""Values that are processed at a time, so that temporary arrays stay in a core's cache. Measured: half as many are a
tenth slower, and twice as many no faster."""
_PART = 1 << 19
"""Values that one thread decodes at a time. It does not depend on the cores, since it decides how a distance rounds."""

Floats = NDArray[np.float32]


@dataclass(frozen=True, slots=True)
class Ring:
    """The encoding of one sum, the same for every member.

    Attributes:
        bits: the size of a word: 32, 16 or 8.
        members: the most peers that can be in the sum.
        clip: the largest |alpha * x| that is represented, in the values' unit.
        noise: the standard deviation of the noise that each member adds to a value, in the values' unit; 0 for none.
            `largest` leaves room for the largest noise that `p2pfl.crypto.masking.gaussian` can draw.

    Raises:
        InvalidConfig: a number is out of range, or the words have no room for so many members and their noise.
    """

    bits: int
    members: int
    clip: float
    noise: float = 0.0

    def __post_init__(self) -> None:
        if self.bits not in WORDS:
            raise InvalidConfig(f"a ring must have 8, 16 or 32 bits, got {self.bits}")
        largest_sum = (1 << (self.bits - 1)) - 1  # Each member needs room for at least 1 in it.
        most_weights = (2**32 - 1) // WEIGHT_ONE  # The members' weights are summed too, in a word of 32 bits.
        max_members = min(largest_sum, most_weights)
        if not 1 <= self.members <= max_members:
            raise InvalidConfig(f"a ring of {self.bits} bits can sum 1 to {max_members} members, got {self.members}")
        if not _MIN_CLIP <= self.clip <= _MAX_CLIP:
            raise InvalidConfig(f"clip must lie between 2^-64 and 2^64, got {self.clip}")
        if not 0 <= self.noise < math.inf or self.largest == 0:
            raise InvalidConfig(f"noise of {self.noise:g} leaves no room for values in {self.bits} bits")

    @property
    def word(self) -> np.dtype[np.unsignedinteger]:
        """The type of a word: unsigned, little endian."""
        return np.dtype(f"<u{self.bits // 8}")

    @property
    def signed(self) -> np.dtype[np.signedinteger]:
        """The type of a word that is read as a signed integer."""
        return np.dtype(f"<i{self.bits // 8}")

    @property
    def largest(self) -> int:
        """The largest absolute word of one member before noise, rounded down to a float32.

        This is `largest_noisy`, times clip / (clip + NOISE_ROOM * noise) if there is noise.
        """
        exact = self.largest_noisy
        if self.noise:
            exact = int(exact * (self.clip / (self.clip + NOISE_ROOM[self.bits] * self.noise)))
        excess_bits = max(0, exact.bit_length() - 24)  # A float32 holds only the highest 24 bits of an integer.
        return exact - exact % (1 << excess_bits)

    @property
    def largest_noisy(self) -> int:
        """The largest absolute word of one member, including its noise: floor((2^(b - 1) - 1) / members)."""
        return ((1 << (self.bits - 1)) - 1) // self.members

    @property
    def step(self) -> float:
        """The resolution, in the values' unit: clip / largest."""
        return self.clip / self.largest

    def factor(self, weight: int) -> np.float32:
        """Return alpha / step, rounded down to float32, for alpha = weight / WEIGHT_ONE.

        Raises:
            LocalError: the weight is not between 1 and WEIGHT_ONE.
        """
        if not 1 <= weight <= WEIGHT_ONE:
            raise LocalError(f"a weight must lie between 1 and {WEIGHT_ONE}, got {weight}")
        # A weight has 17 bits and `largest` 24, so their product is exact.
        exact = weight * self.largest / (WEIGHT_ONE * self.clip)
        nearest = np.float32(exact)
        return nearest if float(nearest) <= exact else np.nextafter(nearest, np.float32(0))

    def count_clipped(self, values: Floats, weight: int) -> int:
        """Return how many of `values`, float32 [n], `round_into` will clip. Call this before anything is sent.

        Raises:
            RoundFailed: a value is NaN or infinite.
            LocalError: the weight is out of range.
        """
        factor = self.factor(weight)
        blocks = (values[begin : begin + _BLOCK] for begin in range(0, values.size, _BLOCK))
        with np.errstate(over="ignore"):
            if self._fits(values, factor):
                return 0
            return sum(self._clipped(block, factor) for block in blocks)

    def _fits(self, values: Floats, factor: np.float32) -> bool:
        """Return whether all values are finite, and none of them would be clipped."""
        # Rounding keeps the order, so checking the largest absolute value is enough. The comparison is false for NaN.
        return bool(np.rint(magnitude(values) * factor) <= np.float32(self.largest))

    def _clipped(self, block: Floats, factor: np.float32) -> int:
        largest = np.float32(self.largest)
        if self._fits(block, factor):
            return 0
        if not np.isfinite(block).all():
            raise RoundFailed(
                "the vector to be averaged has NaN or infinity: training diverged; nothing of it was sent"
            )
        return int(np.count_nonzero(np.abs(np.rint(block * factor)) > largest))

    def round_into(self, values: Floats, weight: int, out: Floats, clip: bool = True) -> None:
        """Write the signed words of `values` into `out`, as whole numbers in float32.

        Args:
            values: float32 [n]; `count_clipped` must have accepted them.
            weight: alpha in units of 1 / WEIGHT_ONE.
            out: float32 [n], overwritten.
            clip: False only if `count_clipped` returned 0.

        Raises:
            LocalError: the weight is out of range.
        """
        with np.errstate(over="ignore"):
            np.multiply(values, self.factor(weight), out=out)
        np.rint(out, out=out)
        if clip:
            largest = np.float32(self.largest)
            np.clip(out, -largest, largest, out=out)

    def leave_residual(self, values: Floats, weight: int) -> None:
        """Replace `values`, float32 [n], by what rounding and clipping keep out of the sum: x - word * step / alpha.

        This is for error feedback: the residual is added to the next sum, so nothing is lost for good (Seide et al.,
        Interspeech 2014; Karimireddy et al., ICML 2019).

        Args:
            values: the same values that `round_into` got; overwritten.
            weight: the same weight.

        Raises:
            LocalError: the weight is out of range.
        """
        word_value = self.step * WEIGHT_ONE / weight  # step / alpha
        if loops := compiled(values):  # The optional C extension computes the same as the code below, but faster.
            loops.residual(values, float(self.factor(weight)), self.largest, word_value)
            return
        words = np.empty(min(_BLOCK, values.size), np.float32)
        for begin in range(0, values.size, _BLOCK):
            block = values[begin : begin + _BLOCK]
            self.round_into(block, weight, words[: block.size])
            block -= words[: block.size].astype(np.float64) * word_value


def verify_clipped(clipped: int, values: int) -> None:
    """Check that only few values are clipped.

    Raises:
        InvalidConfig: the share of clipped values exceeds MAX_CLIPPED.
    """
    if clipped > MAX_CLIPPED * values:
        raise InvalidConfig(
            f"{clipped} of {values} values exceed the clip, more than {MAX_CLIPPED:.1%}; "
            "raise averaging.clip in the charter, or average changes instead of models"
        )


def decode_into(
    ring: Ring,
    total: bytes | bytearray | memoryview,
    contributors: int,
    divisor: float,
    out: Floats,
    own: Floats | None = None,
    base: Floats | None = None,
    units: Floats | None = None,
    *,
    cuts_off: bool = False,
) -> float:
    """Decode the sum of a chunk, which is a slice of the vector, after its masks have been removed.

    Args:
        ring: the encoding of the sum.
        total: the sum's bytes, including the header.
        contributors: how many members are in the sum.
        divisor: 1 for the weighted sum; the sum of the weights alpha for the average.
        out: float32 [count], overwritten with sum * step / divisor, plus `base` if given.
        own: float32 [count], this peer's values, to measure their distance from the result; may be the same as `out`.
        base: float32 [count], what is added if the members summed changes.
        units: float32 [count], if the members divided each value by a unit before they encoded it. The result is
            multiplied by them again. See `p2pfl.crypto.masking.scales`.
        cuts_off: what happens to a word that is larger than an honest sum can be. If true, it is clipped to that
            limit. If false, the sum is refused.

    Returns:
        The squared L2 distance between `own` and the decoded values without `base`, both multiplied by `units`; 0 if
        `own` is None.

    Raises:
        LocalError: `out` does not have the sum's length.
        RemoteError: a word is larger than the sum of so many members can be. `out` is unchanged.
    """
    if len(total) != HEADER_BYTES + out.size * ring.word.itemsize:
        raise LocalError(f"a sum of {len(total)} bytes does not hold {out.size} values of {ring.bits} bits")
    words = np.frombuffer(total, ring.signed, offset=HEADER_BYTES)
    if not cuts_off:
        verify_words(ring, words, contributors)

    def decode(begin: int) -> float:
        part = slice(begin, begin + _PART)
        others = (None if each is None else each[part] for each in (own, base, units))
        return decode_words(ring, words[part], contributors, divisor, out[part], *others)

    return math.fsum(map_all(decode, range(0, words.size, _PART), parts_for(out.nbytes)))


def _largest_sum(ring: Ring, contributors: int) -> int:
    return contributors * (ring.largest_noisy if ring.noise else ring.largest)


def verify_words(ring: Ring, words: NDArray[np.signedinteger], contributors: int) -> None:
    """Raise `RemoteError` if a word is larger than the sum of so many members can be."""
    if _exceeds(words, _largest_sum(ring, contributors)):
        raise RemoteError(f"a value is larger than the sum of {contributors} members can be")


def decode_words(
    ring: Ring,
    words: NDArray[np.signedinteger],
    contributors: int,
    divisor: float,
    out: Floats,
    own: Floats | None = None,
    base: Floats | None = None,
    units: Floats | None = None,
) -> float:
    """Do `decode_into` with `cuts_off`, for the words of a sum without its header."""
    limit = _largest_sum(ring, contributors)
    step = ring.step / divisor
    loops = compiled(*(each for each in (out, own, base, units) if each is not None))
    # The C loop needs `own`, and a limit that fits an int32. It clips the words to that limit itself.
    if loops is not None and own is not None and limit < 2**31:
        return loops.decode(words.itemsize, out, words, own, limit, step, base, units)
    if _exceeds(words, limit):
        words = np.clip(words, -limit, limit)
    return _decode_with_numpy(words, step, out, own, base, units)


def _decode_with_numpy(
    words: NDArray[np.signedinteger],
    step: float,
    out: Floats,
    own: Floats | None,
    base: Floats | None,
    units: Floats | None,
) -> float:
    """Write words * step * units + base into `out`, and return the distance; see `decode_into`."""
    distance = 0.0
    scratch = np.empty((2, min(_BLOCK, words.size)), np.float64)
    for begin in range(0, words.size, _BLOCK):
        block = slice(begin, begin + _BLOCK)
        decoded, difference = scratch[:, : words[block].size]
        decoded[:] = words[block]  # numpy converts more slowly inside an operation
        decoded *= step
        if own is not None:
            difference[:] = own[block]
            difference -= decoded
            if units is not None:
                difference *= units[block]
            distance += float(np.square(difference, out=difference).sum())
        if units is not None:
            decoded *= units[block]
        if base is not None:
            decoded += base[block]
        out[block] = decoded
    return distance


def _exceeds(words: NDArray[np.signedinteger], limit: int) -> bool:
    return any(abs(word) > limit for word in extremes(words).tolist())
