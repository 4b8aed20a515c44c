"""Two compressors for simulated training, which send every value of a vector in a few bits.

Both implement `Codec`, and work on `rows` [n, P]: the vectors of n peers, each with P values (the argument `values`).

    _parts    turns the rows into the arrays that are sent, the *parts*
    _expand   turns parts into the rows that a receiver decodes
    _pack     writes the parts of a single vector (n = 1) as bytes
    _unpack   reads these bytes, and returns parts with n = 1

`keeps` returns the quality of a compressor C in the worst case: the largest *delta* such that
E|x - C(x)|^2 <= (1 - delta) |x|^2 for all x. It is 1 if nothing is lost, and below 0 if the error may exceed x.
"""

import math
from dataclasses import dataclass
from typing import cast

import numpy as np

from p2pfl.core.errors import InvalidConfig, Malformed
from p2pfl.lab.theory.compressors.codec import FLOAT, Codec, Floats, Parts
from p2pfl.lab.theory.compressors.packing import bytes_for, pack, unpack


@dataclass(frozen=True)
class Quantize(Codec):
    """Sends integer multiples of a step. Rounding up or down is random, so that the expected value is exact.

    The values are divided into buckets. The step of a bucket is its largest magnitude / (2^(bits - 1) - 1). The
    parts are the steps [n, buckets] and the multiples [n, P].

    Attributes:
        bits: the bits per value, from 2 to 8.
        bucket: the number of values that share a step. The default is a guess: with 8 bits the steps add 1/64 to the
            size, and with 4 bits delta is above 0 only for buckets of up to 391 values.
    """

    bits: int = 8
    bucket: int = 256

    name = "quantize"
    source = "Alistarh et al. 2017, arXiv 1610.02132 (QSGD), with the largest magnitude in place of the norm"
    unbiased = True

    def __post_init__(self) -> None:
        if not 2 <= self.bits <= 8:
            raise InvalidConfig(f"bits is {self.bits}; it must be from 2 to 8")
        if self.bucket < 1:
            raise InvalidConfig(f"bucket is {self.bucket}; it must be at least 1")

    @property
    def levels(self) -> int:
        """The largest multiple."""
        return (1 << (self.bits - 1)) - 1

    def size(self, values: int) -> int:
        """Return the bytes of the steps and the multiples."""
        return FLOAT.itemsize * self._buckets(values) + bytes_for(self.bits * values)

    def keeps(self, values: int) -> float:
        """Return delta. In the worst bucket, all values but the largest are the same fraction f of a step.

        With L levels and step u, a value f u has the expected squared error f (1 - f) u^2 and adds f^2 u^2 to the
        squared norm. The largest value adds L^2 u^2. In a bucket of B values, the error divided by the squared norm is
        thus at most B f (1 - f) / (L^2 + B f^2). Its maximum over f is (sqrt(1 + B / L^2) - 1) / 2, which is 1 - delta.
        """
        return 1.0 - (math.sqrt(1.0 + min(self.bucket, values) / self.levels**2) - 1.0) / 2.0

    def _buckets(self, values: int) -> int:
        return -(-values // self.bucket)  # rounded up

    def _parts(self, rows: Floats, random: np.random.Generator) -> Parts:
        n, values = rows.shape
        count = self._buckets(values)
        padded = np.zeros((n, count * self.bucket), np.float32)
        padded[:, :values] = rows
        bucketed = padded.reshape(n, count, self.bucket)
        steps = np.abs(bucketed).max(2) / np.float32(self.levels)
        # In float64, so that rounding cannot lift the largest value above the largest multiple.
        scaled = bucketed / np.where(steps > 0, steps, 1.0).astype(np.float64)[:, :, None]
        drawn = random.random((n, values), np.float32)
        unpadded = scaled.reshape(n, -1)[:, :values]
        multiples = np.floor(unpadded + drawn)  # This rounds up with a probability equal to the fraction.
        return steps, np.clip(multiples, -self.levels, self.levels).astype(np.int64)

    def _expand(self, parts: Parts, values: int) -> Floats:
        steps, multiples = parts
        step_of_value = np.repeat(steps, self.bucket, axis=1)[:, :values]
        return cast(Floats, multiples.astype(np.float32) * step_of_value)

    def _pack(self, parts: Parts, values: int) -> bytes:
        del values
        steps, multiples = parts
        unsigned = multiples[0] + self.levels  # of the only row
        return steps.astype(FLOAT).tobytes() + pack(unsigned, self.bits)

    def _unpack(self, payload: bytes, values: int, random: np.random.Generator) -> Parts:
        del random
        split = FLOAT.itemsize * self._buckets(values)
        steps = np.frombuffer(payload[:split], FLOAT)
        multiples = unpack(payload[split:], values, self.bits) - self.levels
        if not (steps >= 0).all() or multiples.max() > self.levels:
            raise Malformed(f"{self.name}: steps below 0, or multiples above {self.levels}")
        return steps[None], multiples[None]


@dataclass(frozen=True)
class SignNorm(Codec):
    """Sends the sign of each value, and the mean magnitude of all.

    The parts are the mean magnitudes [n, 1], and which values are positive, bool [n, P].
    """

    name = "sign"
    source = "Karimireddy et al. 2019, arXiv 1901.09847; Bernstein et al. 2018, arXiv 1802.04434 (signs alone)"

    def size(self, values: int) -> int:
        """Return the bytes of the signs and of one float32."""
        return FLOAT.itemsize + bytes_for(values)

    def keeps(self, values: int) -> float:
        """Return delta: |x|_1^2 / (P |x|^2), which is smallest if only one value is not 0."""
        return 1.0 / values

    def _parts(self, rows: Floats, random: np.random.Generator) -> Parts:
        del random
        magnitudes = np.abs(rows).mean(1, dtype=np.float64, keepdims=True)
        return magnitudes.astype(np.float32), rows >= 0

    def _expand(self, parts: Parts, values: int) -> Floats:
        del values
        magnitudes, is_positive = parts
        return np.where(is_positive, magnitudes, -magnitudes)

    def _pack(self, parts: Parts, values: int) -> bytes:
        del values
        magnitude, (is_positive,) = parts  # of a single row
        return magnitude.astype(FLOAT).tobytes() + pack(is_positive.astype(np.int64), 1)

    def _unpack(self, payload: bytes, values: int, random: np.random.Generator) -> Parts:
        del random
        magnitude = np.frombuffer(payload[: FLOAT.itemsize], FLOAT)
        if not magnitude[0] >= 0:
            raise Malformed(f"{self.name}: a mean magnitude below 0")
        is_positive = unpack(payload[FLOAT.itemsize :], values, 1) == 1
        return magnitude[None], is_positive[None]
