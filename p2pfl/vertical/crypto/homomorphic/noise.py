"""The secret random numbers of the ring-LWE encryption of `ring_lwe.py` and `entries.py`.

There are three kinds: *ternary* secrets, small *errors*, and *floods*. A flood is large noise that is added to a result
before another member gets it, and hides what the small errors in it would show of secrets.

Numbers are taken modulo 2^96, and stored as three *limbs* of 32 bits, the lowest first, on the first axis of an array.
docs/design/encrypted-product.md has the argument for the parameters.
"""

from functools import partial

import numpy as np

from p2pfl.crypto.draws import Array, Entropy, drawn
from p2pfl.crypto.suite import Suite
from p2pfl.vertical.crypto.homomorphic.polynomials import WORD, carried

FLOOD_TERMS, FLOOD_UNITS = 4, 16
"""A flood is the sum of `FLOOD_TERMS` uniform numbers, each below `FLOOD_UNITS` * 2^64."""


class Noise:
    """The secret distributions. Each call draws new entropy."""

    def __init__(self, suite: Suite, entropy: Entropy) -> None:
        self.words = partial(drawn, suite, entropy)

    def ternary(self, *shape: int) -> Array:
        """Return -1, 0 or 1; each chance is within 2^-64 of a third."""
        return (self.words(shape, "<u8") % 3).astype(np.int8) - 1

    def error(self, *shape: int) -> Array:
        """Return the number of heads among 42 coins, less 21: the deviation is 3.24."""
        return np.asarray(np.bitwise_count(self.words(shape, "<u8") & (2**42 - 1)).view(np.int8) - 21)

    def flooded(self, limbs: Array) -> Array:
        """Return the top limb of int64 [3, ...] after adding a flood, which drowns the noise that depends on secrets.

        A flood is the sum of four uniform numbers. Its density has no edges, so what many results show grows with the
        root of their number; under one uniform number it would grow with their number.
        """
        uniforms = self.words((FLOOD_TERMS, *limbs.shape), "<u4").astype(np.int64)
        uniforms[:, 2] &= FLOOD_UNITS - 1  # The top limb counts units of 2^64.
        limbs += uniforms.sum(0)
        limbs[2] -= FLOOD_TERMS * FLOOD_UNITS // 2  # the flood's mean
        limbs[1] += WORD // 2  # Half a unit of the top limb, so that cutting off the lower limbs rounds.
        return np.asarray(carried(limbs)[2])
