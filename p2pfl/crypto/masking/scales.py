"""Scales the changes of a model so that they fit into words of 8 bits, in the same way at all members.

If eight members sum words of 8 bits, each has room for only 31 different values. So changes must be scaled closely. But
those of one layer are a hundred times as large as those of another, and all get smaller as training goes on.

Therefore a model's values are cut into runs of `SPAN`, and each run has a *range*: the largest change that can be
represented there. The ranges are appended to the model, and 2^x is stored as x / `EXPONENT_DIVISOR`:

    vector = | the model's values | `range_count` stored ranges |

So the ranges are masked and averaged like all other values. A change is scaled by the base's ranges, which all members
have. In a round, each member

1. overwrites the ranges of its trained vector with those that its own change needs (`write_ranges`);
2. divides each value of its change by that value's *unit*, which is its range in the base (`to_units`);
3. after the sum, multiplies the average change by the same units (`units`). The new base has the averaged ranges.

A change beyond its range is clipped. The member keeps the part that was cut off, and sends it in the next round.

An alternative is to choose the range from the largest change of any member. Then each would have to reveal its own.
"""

import numpy as np
from numpy.typing import NDArray

from p2pfl.crypto.masking.ring import Floats

SPAN = 256
"""How many values share a range. Each range costs one word more: 0.4%."""
HEADROOM = 4.0
"""A range is so many times the root mean square of the changes. A guess: few changes are larger."""
MAX_EXPONENT_STEP = 8.0
"""The most by which the exponent of a range changes in a round."""
EXPONENT_DIVISOR = 32.0
"""Stored exponents are divided by this, so that they are small enough for every sum."""
INITIAL_STORED_RANGE = -5.0 / EXPONENT_DIVISOR
"""The stored form of the initial range, 2^-5. It is a guess, which the first round replaces."""
_MIN_EXPONENT, _MAX_EXPONENT = -30.0, 30.0
"""Ranges are between 2^-30 and 2^30, whatever a member claims."""
_QUARTERS = np.array([1.0, 2.0**0.25, 2.0**0.5, 2.0**0.75], np.float32)
"""2^x for x = 0, 1/4, 1/2 and 3/4. Exponents are rounded to quarters, so that all processors compute the same bits."""
_RANGES_AT_A_TIME = 256
"""Large vectors are handled in blocks of so many ranges, which keeps temporary arrays small."""


def ranges_for(values: int) -> int:
    """Return how many ranges a model with so many values has: values / SPAN, rounded up."""
    return -(-values // SPAN)


def write_ranges(vector: Floats, base: Floats, range_count: int, *, is_first: bool) -> None:
    """Overwrite the ranges of a trained vector with those that this member asks for, given its change from the base.

    Args:
        vector: float32 [n], whose last `range_count` values are overwritten.
        base: float32 [n], with the present ranges.
        range_count: how many ranges there are.
        is_first: whether the present ranges are only the initial guess. Then the needed ones replace them at once.
    """
    model_size = len(vector) - range_count
    for begin in range(0, range_count, _RANGES_AT_A_TIME):
        end = min(begin + _RANGES_AT_A_TIME, range_count)
        stored = slice(model_size + begin, model_size + end)
        needed = HEADROOM * _root_mean_squares(vector, base, _span_bounds(model_size, range_count, begin, end))
        exponents = _exponents(base[stored]).astype(np.float64)
        if is_first:
            np.log2(needed, out=exponents, where=needed > 0)  # Where nothing has changed, the guess stays.
        else:
            exponents += _exponent_steps(needed, present=np.exp2(exponents))
        vector[stored] = np.clip(exponents, _MIN_EXPONENT, _MAX_EXPONENT) / EXPONENT_DIVISOR


def _exponent_steps(needed: NDArray[np.float64], present: NDArray[np.float64]) -> NDArray[np.float64]:
    """Return what a member adds to the exponents of the `present` ranges, to move them toward those that it needs.

        step = min(needed / present, MAX_EXPONENT_STEP) - 1

    That is 0 if the present range is the needed one, and -1, which halves the range, if nothing has changed. The step
    is linear in the needed range. So the members' steps cancel when the present range is the mean of their needs. A
    mean of logarithms would ignore a single member whose changes are much larger than the others'.
    """
    return np.clip(needed / present - 1.0, -1.0, MAX_EXPONENT_STEP - 1.0)


def _root_mean_squares(vector: Floats, base: Floats, bounds: NDArray[np.int64]) -> NDArray[np.float64]:
    """Return the root mean square of vector - base from each of `bounds` to the next."""
    first, last = bounds[0], bounds[-1]
    squares = np.square(vector[first:last] - base[first:last], dtype=np.float64)
    sums = np.add.reduceat(squares, bounds[:-1] - first)
    return np.asarray(np.sqrt(sums / np.diff(bounds)))


def to_units(change: Floats, base: Floats, range_count: int) -> None:
    """Divide a change by its units, in place, so that what can be represented is between -1 and 1.

    Args:
        change: float32 [n], from the base.
        base: float32 [n], whose last `range_count` values are ranges.
        range_count: how many ranges there are.
    """
    block_size = _RANGES_AT_A_TIME * SPAN
    for first in range(0, len(change), block_size):
        block = change[first : first + block_size]
        block /= units(base, range_count, first, first + len(block))


def units(base: Floats, range_count: int, first: int, last: int) -> Floats:
    """Return the unit of each value in `vector[first:last]`, float32 [last - first].

    Args:
        base: float32 [n], whose last `range_count` values are ranges.
        range_count: how many ranges there are.
        first: the index of the first value.
        last: the index after the last value.
    """
    model_size = len(base) - range_count
    if first >= model_size:  # only stored ranges
        return _range_units(last - first)
    if last <= model_size:  # only values of the model
        return _model_units(base, range_count, first, last)
    return np.concatenate((_model_units(base, range_count, first, model_size), _range_units(last - model_size)))


def _range_units(count: int) -> Floats:
    """Return `units` for stored ranges, which are summed too. Their unit is a constant: their largest change."""
    return np.full(count, MAX_EXPONENT_STEP / EXPONENT_DIVISOR, np.float32)


def _model_units(base: Floats, range_count: int, first: int, last: int) -> Floats:
    """Return `units` for values of the model: each range, repeated for its values from `first` to `last`."""
    model_size = len(base) - range_count
    stored_ranges = base[model_size:]
    # Range r begins at the value r * model_size // range_count. Solving that for r gives the ranges that these values
    # may belong to. Because of the rounding, one at the edge may have none of them, and is repeated 0 times.
    first_range = first * range_count // model_size
    end_range = min(range_count, last * range_count // model_size + 1)
    bounds = np.clip(_span_bounds(model_size, range_count, first_range, end_range), first, last)
    values_per_range = bounds[1:] - bounds[:-1]
    return np.repeat(_decoded(stored_ranges[first_range:end_range]), values_per_range)


def within(average: Floats, range_count: int, largest: float, exempt: NDArray[np.int64] | None = None) -> Floats:
    """Return an average with its ranges clipped to those that honest members can cause; the same object if they are.

    A range that a liar has moved far returns only slowly, and meanwhile all changes are rounded to zero or cut off.

    Args:
        average: float32 [n], whose last `range_count` values are ranges.
        range_count: how many ranges there are, at least 1.
        largest: a change that no honest member exceeds; may be infinite.
        exempt: the positions of values that may change by any amount. `largest` does not apply to their spans.
    """
    initial_exponent = INITIAL_STORED_RANGE * EXPONENT_DIVISOR
    highest_exponent = min(_MAX_EXPONENT, max(initial_exponent, float(np.log2(largest))))
    # Both limits allow one factor of 2 more, for the rounding of honest sums.
    low = (_MIN_EXPONENT - 1) / EXPONENT_DIVISOR
    high = np.full(range_count, (highest_exponent + 1) / EXPONENT_DIVISOR, np.float32)
    model, stored_ranges = average[:-range_count], average[-range_count:]
    if exempt is not None:
        starts = _span_bounds(len(model), range_count, 0, range_count)
        high[np.searchsorted(starts, exempt, side="right") - 1] = (_MAX_EXPONENT + 1) / EXPONENT_DIVISOR
    clipped = np.clip(stored_ranges, np.float32(low), high)
    return average if np.array_equal(clipped, stored_ranges) else np.concatenate((model, clipped))


def _span_bounds(model_size: int, range_count: int, begin: int, end: int) -> NDArray[np.int64]:
    """Return the index of the first value of each range from `begin` to `end`, int64 [end - begin + 1].

    The model's values are divided evenly among the ranges. If a round sums only a part of the model, that part has all
    the ranges, so each has fewer than `SPAN` values.
    """
    bounds: NDArray[np.int64] = np.arange(begin, end + 1, dtype=np.int64) * model_size // range_count
    return bounds


def _exponents(stored_ranges: Floats) -> Floats:
    """Return x for each stored range 2^x, within the allowed exponents, as float32."""
    low, high = _MIN_EXPONENT / EXPONENT_DIVISOR, _MAX_EXPONENT / EXPONENT_DIVISOR
    exponents: Floats = np.clip(np.nan_to_num(stored_ranges), low, high) * np.float32(EXPONENT_DIVISOR)
    return exponents


def _decoded(stored_ranges: Floats) -> Floats:
    """Return 2^x for each stored range, with x rounded to a quarter, as float32."""
    quarters = np.rint(_exponents(stored_ranges) * np.float32(4)).astype(np.int32)
    exponent, quarter = quarters >> 2, quarters & 3  # divided by 4, with the remainder
    ranges: Floats = np.ldexp(_QUARTERS[quarter], exponent)
    return ranges
