"""Discrete Gaussian noise from a keystream, with a proven bound on its error.

The discrete Gaussian with parameter s gives the integer x with a probability proportional to exp(-x^2 / (2 s^2))
(Canonne, Kamath and Steinke 2020, arXiv 2004.00010, definition 1). Their algorithm 3 uses rejection. This module uses
tables instead: a value takes 10 bytes of keystream for each table and no loop, so whole vectors are drawn at once.

**One table**, for s up to `_MAX_TABLE`. This is Walker's alias method with 2^k columns. The weights are
integers of 576 bits, and the thresholds have 384 bits. The first 64 bits of a threshold nearly always decide; the
others are compared only if they do not. Each threshold is off by less than 2^-384, and so is the distribution, in total
variation. Values beyond 22 s are left out. Their probability is below 2 exp(-22^2 / 2) < 2^-348. The error must be this
small because privacy multiplies it by e^epsilon.

**Several tables**, for larger s. The value is X + 128 Y, where X has the deviation 1024 and Y the deviation
s_Y = sqrt(s^2 - 1024^2) / 128. Y may again consist of two parts. Write g(x, s) for exp(-x^2 / (2 s^2)). The probability
that X + 128 Y = x is proportional to a sum over all integers y, in which we complete the square:

    sum g(x - 128 y, 1024) g(y, s_Y)  =  g(x, s) sum g(y - c x, t)

Here c = 128 s_Y^2 / s^2, and 1 / t^2 = 128^2 / 1024^2 + 1 / s_Y^2. The factor g(x, s) is the wanted distribution. By
Poisson's summation formula the last sum is the same for every x, up to a factor within 1 +- 3 exp(-2 pi^2 t^2). Because
s_Y >= 8, t^2 >= 32, and the error is below 2^-909. Micciancio and Walter (CRYPTO 2017) combine samples in the same way.

With up to four tables, a value's total variation distance from the discrete Gaussian is below 2^-340, which is
`p2pfl.core.privacy.SAMPLING_ERROR`. That takes the keystream to be uniformly random. Table look-ups depend on the
noise, so this is not constant time.

**Rounding.** Each s_Y is a float. So with several tables, the bound holds for a parameter that differs from s by less
than 2^-50 s. At s = 2^24, the noise of studies, that parameter is above s. Elsewhere it can be below, and a zCDP that
is computed from s is then too low by less than 2^-49 of itself: an error in the last bits of that float.

Skellam noise (Agarwal et al. 2021, arXiv 2110.04995) has exact sums: they are Skellam again. But such large samples of
it need Poisson draws, whose error would have to be bounded, and sums of discrete Gaussians are close enough to one.
"""

from dataclasses import dataclass, field
from decimal import Context, Decimal
from functools import cache
from typing import Any

import numpy as np
from numpy.typing import NDArray

from p2pfl.core.canonical import canonical
from p2pfl.core.errors import InvalidConfig, LocalError
from p2pfl.crypto.loops import compiled
from p2pfl.crypto.masking.session_keys import SEED_BYTES
from p2pfl.crypto.suite import BLOCK_BYTES, Suite

TAIL = 22
"""The largest value in a table, in deviations; see above."""
MAX_DEVIATION = 2.0**26
"""In units of the ring. A larger deviation fits no ring."""
_BASE = 128
_DIGIT = 1024
"""The deviation of X in X + `_BASE` Y; see above."""
_MAX_TABLE = float(np.sqrt(_DIGIT**2 + (8 * _BASE) ** 2))
"""The largest deviation with one table. Above it, Y has a deviation of more than 8."""
_BITS = 576
"""The bits of a weight."""
_DECIMALS = 200
"""The digits with which the exponentials are computed: more than the `_BITS` bits of a weight."""
_REST = 40
"""The bytes of a threshold after its first 64 bits."""
_THRESHOLD_BITS = 64 + 8 * _REST
_BLOCK = 1 << 15
"""Values that are drawn at a time, so that their buffers stay in the second-level cache."""

Integers = NDArray[np.int64]


@dataclass(frozen=True, slots=True, eq=False)
class _Table:
    """Walker's tables for one deviation. Column c gives the value c - tail, or alias[c] - tail.

    Attributes:
        tail: the largest absolute value.
        high: uint64 [columns], the first 64 bits of the thresholds. Below its threshold a column gives its own value.
        low: the rest of the thresholds, `_REST` bytes for each column, big endian.
        alias: uint16 [columns], the columns that give the value otherwise.
    """

    tail: int
    high: NDArray[np.uint64]
    low: bytes
    alias: NDArray[np.uint16]


def _weights(deviation: float, tail: int) -> list[int]:
    """Return exp(-x^2 / (2 deviation^2)) for x = 0 to tail, in units of 2^-_BITS.

    Each weight is computed from the one before. The rounding errors add up to less than tail^2 units.
    """
    context = Context(prec=_DECIMALS)
    square = context.multiply(Decimal(deviation), Decimal(deviation))
    one = 1 << _BITS

    def exponential(numerator: str) -> int:
        """Return exp(numerator / deviation^2), in units of 2^-_BITS."""
        exponent = context.divide(Decimal(numerator), square)
        return int(context.multiply(context.exp(exponent), Decimal(one)))

    # `ratio` is the next weight over the last: exp(-(2 x + 1) / (2 deviation^2)). Each step multiplies it by `change`.
    ratio = exponential("-0.5")
    change = exponential("-1")
    weights = [one]
    for _ in range(tail):
        weights.append(weights[-1] * ratio >> _BITS)
        ratio = ratio * change >> _BITS
    return weights


@cache
def _table(deviation: float) -> _Table:
    """Return the tables for one deviation (Walker 1977; Vose 1991), computed with integers only."""
    tail = int(np.ceil(TAIL * deviation))
    half = _weights(deviation, tail)
    weights = [*reversed(half[1:]), *half]
    thresholds, alias = _alias_method(weights)
    high = np.array([threshold >> (8 * _REST) for threshold in thresholds], np.uint64)
    low = b"".join(threshold.to_bytes(_THRESHOLD_BITS // 8)[-_REST:] for threshold in thresholds)
    return _Table(tail, high, low, np.array(alias, np.uint16))


def _alias_method(weights: list[int]) -> tuple[list[int], list[int]]:
    """Return the threshold and the alias of each column. The columns are the weights, padded to a power of two.

    The weights are scaled so that their mean fills a column. Each column that has less is filled up from one that has
    more, which becomes its alias. Its threshold is the part that it had at first.
    """
    columns = 1 << (len(weights) - 1).bit_length()
    full = sum(weights)
    heights = [weight * columns for weight in weights] + [0] * (columns - len(weights))
    thresholds = [(1 << _THRESHOLD_BITS) - 1] * columns
    alias = list(range(columns))
    short = [column for column, height in enumerate(heights) if height < full]
    tall = [column for column, height in enumerate(heights) if height >= full]
    while short and tall:
        column = short.pop()
        donor = tall[-1]
        thresholds[column] = (heights[column] << _THRESHOLD_BITS) // full
        alias[column] = donor
        heights[donor] -= full - heights[column]
        if heights[donor] < full:
            short.append(tall.pop())
    return thresholds, alias


def _digits(deviation: float) -> list[float]:
    """Return the deviation of each table. Table i gives the *digit* X_i, and a value is the sum of 128^i X_i."""
    digits = []
    while deviation > _MAX_TABLE:
        digits.append(float(_DIGIT))
        deviation = float(np.sqrt(deviation**2 - _DIGIT**2)) / _BASE
    return [*digits, deviation]


@dataclass(slots=True)
class Gaussian:
    """A stream of discrete Gaussian integers. Its `repr` shows no secrets.

    Args:
        suite: the charter's suite.
        seed: 32 unpredictable bytes, used for this stream only.
        context: 32 bytes that identify the purpose.
        deviation: the standard deviation, 1 to `MAX_DEVIATION`.

    Raises:
        LocalError: the seed or the context has the wrong length.
        InvalidConfig: the deviation is out of range.
    """

    suite: Suite = field(repr=False)
    seed: bytes = field(repr=False)
    context: bytes = field(repr=False)
    deviation: float
    _stream: Any = field(init=False, repr=False)
    _position: int = field(init=False, repr=False, default=0)
    _tables: list[_Table] = field(init=False, repr=False)

    def __post_init__(self) -> None:
        if len(self.seed) != SEED_BYTES or len(self.context) != SEED_BYTES:
            raise LocalError(f"the seed and the context of noise must have {SEED_BYTES} bytes each")
        if not 1 <= self.deviation <= MAX_DEVIATION:
            raise InvalidConfig(f"the deviation of noise must lie between 1 and 2^26 units, got {self.deviation:g}")
        info = canonical(["p2pfl/gaussian/1", self.suite.name])
        key = self.suite.hkdf(self.seed, self.context, info, self.suite.key_bytes)
        self._stream = self.suite.keystream(key)
        self._tables = [_table(each) for each in _digits(self.deviation)]

    @property
    def largest(self) -> int:
        """The largest absolute value that can be drawn. It is always below 32 deviations."""
        return sum(table.tail * _BASE**place for place, table in enumerate(self._tables))

    def take(self, count: int) -> Integers:
        """Return the next values, int64 [count]."""
        values: Integers = np.empty(count, np.int64)
        for begin in range(0, count, _BLOCK):
            part = np.zeros(min(_BLOCK, count - begin), np.int64)
            for table in reversed(self._tables):
                part = self._draw(table, part)
            values[begin : begin + _BLOCK] = part
        return values

    def _draw(self, table: _Table, higher: Integers) -> Integers:
        """Return `_BASE` times the higher digits, plus a digit from this table.

        That is a random column's own value if a random number is below its threshold, and otherwise its alias's.
        """
        columns = self._bytes(2 * higher.size).view("<u2")
        uniform = self._bytes(8 * higher.size).view("<u8")
        values = np.empty_like(higher)
        # numpy takes the interpreter lock so often that threads which draw noise would slow down the training.
        loops = compiled()
        if loops is not None and loops.draw(
            values, higher, columns, uniform, table.high, table.alias, _BASE, table.tail
        ):
            return values
        columns &= np.uint16(len(table.alias) - 1)
        indices = columns.astype(np.intp)
        threshold = table.high.take(indices)
        is_below = uniform < threshold
        for place in np.flatnonzero(uniform == threshold):  # A tie in the first 64 bits: the rest decides.
            column = int(columns[place])
            is_below[place] = self._bytes(_REST).tobytes() < table.low[column * _REST : (column + 1) * _REST]
        aliases = table.alias.take(indices)
        # `np.where` would branch on each random decision, which takes several times as long.
        np.multiply(higher, _BASE, out=values)
        values += (aliases ^ ((columns ^ aliases) * is_below)).astype(np.int32) - table.tail
        return values

    def _bytes(self, count: int) -> NDArray[np.uint8]:
        """Return the next bytes of the stream, uint8 [count], and skip to the next cipher block."""
        data = np.empty(count, np.uint8)
        self._stream.expand_into(self._position, data.data)
        blocks = (count + BLOCK_BYTES - 1) // BLOCK_BYTES  # rounded up
        self._position += blocks * BLOCK_BYTES
        return data
