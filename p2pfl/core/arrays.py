"""Allocating and scanning large arrays, where the speed of memory decides. Knows nothing of what they hold."""

from bisect import bisect_right
from collections.abc import Callable, Sequence
from contextvars import ContextVar
from itertools import accumulate
from typing import Any

import numpy as np
from numpy.typing import NDArray

from p2pfl.core.cores import over_parts, parts_for

HUGE_PAGE = 2 << 20
"""Bytes of a huge page of Linux on x86-64 and on most ARM systems."""
_BLOCK = 1 << 16
"""Values that are scanned at a time: 256 KiB of float32, which stay in a core's cache."""
ALLOCATOR: ContextVar[Callable[[int], NDArray[np.uint8]] | None] = ContextVar("allocator", default=None)
"""Where `empty_bytes` gets large arrays, if an engine reuses their memory."""


def empty_bytes(size: int) -> NDArray[np.uint8]:
    """Return new memory with any content, uint8 [size].

    numpy asks for huge pages, but gets small ones before the first and after the last boundary between two. For 25 MB,
    these took more time than all the rest. So a large array begins at a boundary. Of the spare bytes around it, only
    the rest of its last page can take memory.
    """
    if size < 4 * HUGE_PAGE:
        return np.empty(size, np.uint8)
    if (allocate := ALLOCATOR.get()) is not None:
        return allocate(size)
    whole = np.empty(size + HUGE_PAGE, np.uint8)
    begin = -whole.ctypes.data % HUGE_PAGE
    return whole[begin : begin + size]


def joined(*vectors: NDArray[np.float32]) -> NDArray[np.float32]:
    """Return a copy of some vectors, one after the other, in memory from `empty_bytes`."""
    whole = empty_bytes(4 * sum(map(len, vectors))).view(np.float32)
    start = 0
    for vector in vectors:
        copy_all([(whole[start : start + len(vector)], vector)])
        start += len(vector)
    return whole


def copy_all(pairs: Sequence[tuple[NDArray[Any], NDArray[Any]]]) -> None:
    """Copy into each target [n] its source [n]. Each core takes an equal share, however large single arrays are."""
    ends = list(accumulate(len(target) for target, _ in pairs))

    def copy(part: slice) -> None:
        for index in range(bisect_right(ends, part.start), len(pairs)):
            target, source = pairs[index]
            start = ends[index] - len(target)
            if start >= part.stop:
                break
            own = slice(max(part.start - start, 0), part.stop - start)
            target[own] = source[own]

    over_parts(copy, ends[-1] if ends else 0, parts_for(sum(target.nbytes for target, _ in pairs)))


def extremes(values: NDArray[Any]) -> NDArray[Any]:
    """Return the smallest and the largest of `values` [n] and 0, in their type; NaN if any value is.

    The values are read from memory once, and not twice.
    """
    blocks = (values[begin : begin + _BLOCK] for begin in range(0, values.size, _BLOCK))
    of_blocks = np.array([(block.min(), block.max()) for block in blocks], values.dtype)
    return np.array([of_blocks.min(initial=0), of_blocks.max(initial=0)])
