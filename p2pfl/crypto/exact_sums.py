"""Counts and reals as words that can be masked, and that add up without rounding.

A count is a word of 64 bits. A real is an integer of 512 bits with 256 behind the point. That holds every float64 from
1e-61 to 1e74, so no study has to choose a scale. Reals are shifted so that none is negative. Then a whole vector of
them adds up as one long integer, and a mask of that length hides all of it, also its carries.
"""

import math
from collections.abc import Callable, Iterable

import numpy as np

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.study import MAX_SUM_BYTES, Array, NoAnswer

POINT, REAL_BYTES = 256, 64
SHIFT = 1 << 504
LARGEST_REAL, LARGEST_COUNT = 2.0**247, 2**56
"""So that the parts of 64 members cannot overflow."""


def to_words(values: Array, entropy: Callable[[int], bytes]) -> Array:
    """Return a member's part of a sum as uint64: [count, 1] for integers, and [count, 8] for reals.

    Raises:
        NoAnswer: there are too many values.
        InvalidConfig: a value is too large. Only this member knows that.
    """
    is_real = values.dtype.kind == "f"
    if values.size * (REAL_BYTES if is_real else 8) > MAX_SUM_BYTES:
        raise NoAnswer(f"one sum would have {values.size:,} numbers, which is too many; use fewer columns or levels")
    if not is_real:
        if values.dtype.kind == "i" and values.size and max(values.max(), -values.min()) > LARGEST_COUNT:
            raise InvalidConfig("a count is above 2^56; use fewer rows, or smaller weights")
        return values.astype("<u8").reshape(-1, 1)
    if not (np.abs(values) < LARGEST_REAL).all():
        raise InvalidConfig("a sum is not finite, or above 1e74; choose a larger unit for the largest column")
    noise, parts = entropy(REAL_BYTES * values.size), []
    for at, value in enumerate(values.ravel().tolist()):
        whole = int(math.ldexp(value, POINT))
        # Without random bits below the float's last place, the total's zeros would show the smallest member's size.
        spare = 1 << max(0, whole.bit_length() - 53)
        filling = int.from_bytes(noise[REAL_BYTES * at : REAL_BYTES * (at + 1)], "little") & spare - 1
        parts.append((SHIFT + whole + filling - (spare >> 1)).to_bytes(REAL_BYTES, "little"))
    return np.frombuffer(b"".join(parts), "<u8").reshape(-1, REAL_BYTES // 8)


def add_words(first: Array, plus: Iterable[Array], minus: Iterable[Array] = ()) -> Array:
    """Return `first` plus and minus other words of its shape. All are contiguous, and stay as they are."""
    if first.shape[1] == 1:
        total = first.copy()
        for part in plus:
            total += part
        for part in minus:
            total -= part
        return total
    whole = _integer(first) + sum(map(_integer, plus)) - sum(map(_integer, minus))
    wrapped = whole & (1 << 8 * first.nbytes) - 1
    return np.frombuffer(wrapped.to_bytes(first.nbytes, "little"), "<u8").reshape(first.shape)


def _integer(words: Array) -> int:
    return int.from_bytes(words.tobytes(), "little")


def from_words(words: Array, like: Array, members: int) -> Array:
    """Return the sum of so many members' words, in the shape and type of this member's values."""
    if like.dtype.kind != "f":
        return words.view("<u8" if like.dtype.kind == "u" else "<i8").reshape(like.shape).copy()
    data, shift, unit = words.tobytes(), members * SHIFT, 2.0**-POINT
    wholes = [int.from_bytes(data[at : at + REAL_BYTES], "little") - shift for at in range(0, len(data), REAL_BYTES)]
    return (np.array([*map(float, wholes)], float) * unit).reshape(like.shape)
