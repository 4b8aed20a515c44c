"""Ranges for changes in words of 8 bits, which all members read in the base that they have in common.

In a sum of eight members, a word of 8 bits has room for 31 different values of each. So a range must fit the changes
closely. But changes of one layer are a hundred times as large as those of another, and all get smaller as training goes
on.

Therefore a vector ends with ranges: for each SPAN of its values, the logarithm of the largest change that is
represented, to base 2^32, so that it fits into every sum. They are summed and masked like all other values. Changes are
summed only by members with the same base, so all of them read the same ranges. Each member writes how its own change
compares with them, and the sum follows the mean of all. What a range cuts off stays in the member's update, which is
then larger in the next round.

An alternative is to choose the range from the largest change of any member. Then each would have to reveal its own.
"""

import numpy as np
from numpy.typing import NDArray

from p2pfl.crypto.masking.ring import Floats

SPAN = 256
"""How many values share a range. Each range costs one word more: 0.4%."""
ROOM = 4.0
"""A range is so many times the root mean square of the changes. A guess: few changes are larger."""
FASTEST = 8.0
"""The most factors of 2 by which a range changes in a round."""
UNIT = 32.0
"""A range of 2^x is written as x / UNIT."""
FIRST = -5.0 / UNIT
"""What is written for a range before anybody has trained: 1/32. The first round replaces it."""
_LOW, _HIGH = -30.0, 30.0
"""Ranges are between 2^-30 and 2^30, whatever a member claims."""
_QUARTERS = np.array([1.0, 2.0**0.25, 2.0**0.5, 2.0**0.75], np.float32)
"""A range is rounded to a quarter of a factor of 2, so that all processors compute the same bits."""
_BLOCK = 256
"""The ranges that are computed at a time."""


def ranges_for(values: int) -> int:
    """Return how many ranges follow so many values."""
    return -(-values // SPAN)


def _bounds(values: int, count: int, begin: int, end: int) -> NDArray[np.int64]:
    """Return where the values of the ranges from `begin` to `end` begin, and where the last one ends.

    If only a part of a vector is summed, each range has fewer values, and nearly the same ones.
    """
    bounds: NDArray[np.int64] = np.arange(begin, end + 1, dtype=np.int64) * values // count
    return bounds


def _read(ranges: Floats) -> Floats:
    """Return the logarithms of ranges to base 2, float32 [count]."""
    exponents: Floats = np.clip(np.nan_to_num(ranges), _LOW / UNIT, _HIGH / UNIT) * np.float32(UNIT)
    return exponents


def _largest(ranges: Floats) -> Floats:
    """Return the largest change that each range represents, float32 [count]."""
    quarters = np.rint(_read(ranges) * np.float32(4)).astype(np.int32)
    largest: Floats = np.ldexp(_QUARTERS[quarters & 3], quarters >> 2)
    return largest


def within(average: Floats, count: int, largest: float) -> Floats:
    """Return an average whose last `count` values, its ranges, are possible; the same object if they were.

    A range returns only slowly from a false value, and meanwhile all changes are rounded to zero or cut off.

    Args:
        average: float32 [n].
        count: how many ranges there are, at least 1.
        largest: a change that no honest member exceeds; may be infinite.
    """
    highest_exponent = min(_HIGH, max(FIRST * UNIT, float(np.log2(largest))))
    # One factor of 2 more, for the rounding of honest sums.
    low, high = (_LOW - 1) / UNIT, (highest_exponent + 1) / UNIT
    ranges = np.clip(average[-count:], np.float32(low), np.float32(high))
    return average if np.array_equal(ranges, average[-count:]) else np.concatenate((average[:-count], ranges))


def units(base: Floats, count: int, first: int, last: int) -> Floats:
    """Return the largest change of each value from `first` to `last` of a vector: float32 [last - first].

    Args:
        base: float32 [n], whose last `count` values are ranges.
        count: how many there are.
        first: the index of the first value.
        last: the index after the last value.
    """
    values = len(base) - count
    # The model's values come first. The ranges behind them are summed too, and change by at most FASTEST / UNIT.
    if first >= values:
        return np.full(last - first, FASTEST / UNIT, np.float32)
    inside = min(last, values)
    begin, end = first * count // values, min(count, inside * count // values + 1)
    ends = np.clip(_bounds(values, count, begin, end), first, inside)
    model = np.repeat(_largest(base[values + begin : values + end]), ends[1:] - ends[:-1])
    if last == inside:
        return model
    return np.concatenate((model, np.full(last - inside, FASTEST / UNIT, np.float32)))


def to_units(change: Floats, base: Floats, count: int) -> None:
    """Divide a change by its ranges, in place, so that what is represented is between -1 and 1.

    Args:
        change: float32 [n], from the base.
        base: float32 [n], whose last `count` values are ranges.
        count: how many there are.
    """
    for first in range(0, len(change), _BLOCK * SPAN):
        part = change[first : first + _BLOCK * SPAN]
        part /= units(base, count, first, first + len(part))


def write_ranges(vector: Floats, base: Floats, count: int, *, is_first: bool) -> None:
    """Write into a trained vector which ranges its change from the base needs.

    With r the root mean square of a member's changes and R the present range, a member adds ROOM r / R - 1 to the
    logarithm of R. So R rests where ROOM times the mean r of all members is R. A mean of logarithms would ignore a
    single member whose changes are much larger than the others'.

    Args:
        vector: float32 [n], whose last `count` values are overwritten.
        base: float32 [n], with the present ranges.
        count: how many ranges there are.
        is_first: whether the present ranges are only guessed. Then those that are needed are written as they are.
    """
    values = len(vector) - count
    for begin in range(0, count, _BLOCK):
        end = min(begin + _BLOCK, count)
        ends = _bounds(values, count, begin, end)
        squares = np.square(vector[ends[0] : ends[-1]] - base[ends[0] : ends[-1]], dtype=np.float64)
        needed = ROOM * np.sqrt(np.add.reduceat(squares, ends[:-1] - ends[0]) / np.diff(ends))
        now = _read(base[values + begin : values + end]).astype(np.float64)
        if is_first:
            wanted = np.log2(needed, out=now, where=needed > 0)
        else:
            wanted = now + np.clip(needed / np.exp2(now) - 1.0, -1.0, FASTEST - 1.0)
        vector[values + begin : values + end] = np.clip(wanted, _LOW, _HIGH) / UNIT
