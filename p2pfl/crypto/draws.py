"""Arrays of random words, from a suite's keystream."""

from collections.abc import Callable
from typing import Any

import numpy as np
from numpy.typing import DTypeLike, NDArray

from p2pfl.crypto.suite import Suite

Array = NDArray[Any]
Entropy = Callable[[int], bytes]
"""Returns so many secret random bytes. Threads may call it at the same time."""


def expanded(suite: Suite, seed: bytes, shape: tuple[int, ...], dtype: DTypeLike) -> Array:
    """Return the words that follow from `seed`, which has at least the length of a key and serves nothing else."""
    out = np.empty(shape, dtype)
    if out.size:
        suite.keystream(seed[: suite.key_bytes]).expand_into(0, out.data.cast("B"))
    return out


def drawn(suite: Suite, entropy: Entropy, shape: tuple[int, ...], dtype: DTypeLike) -> Array:
    """Return secret words, which no other call returns."""
    return expanded(suite, entropy(suite.key_bytes), shape, dtype)
