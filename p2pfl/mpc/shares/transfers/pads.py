"""Step 6: pads, which are hashes of outputs (Ishai, Kilian, Nissim and Petrank 2003).

The offerer's pads are H(q) and H(q ⊕ Δ). The chooser's is H(t): the first if its flag is 0, and else the second. The
hash removes the relation between them: without Δ, the other pad looks random.
"""

import math

import numpy as np

from p2pfl.crypto.draws import Array
from p2pfl.crypto.providers import BLOCK_BYTES
from p2pfl.crypto.suite import Suite
from p2pfl.mpc.shares.streams import Stream
from p2pfl.mpc.shares.transfers.blocks import HALF, LOW
from p2pfl.mpc.shares.transfers.hashing import RekeyedHash


class Pads:
    """Makes the pads of a sequence of outputs.

    A direction has three of these, with equal keys: for q, for q ⊕ Δ, and for t. Each sees every transfer once, in the
    same order, so their hashes change keys at the same transfers.

    Args:
        pad_key: of the keystream that gives the keys for hashing outputs.
        growth_key: of the keystream that gives the keys for growing pads.
    """

    def __init__(self, suite: Suite, pad_key: bytes, growth_key: bytes) -> None:
        self._pad_hash = RekeyedHash(suite, Stream(suite, pad_key))
        self._growth_hash = RekeyedHash(suite, Stream(suite, growth_key))

    def of(self, outputs: Array, size: int) -> Array:
        """Return the pads of the next outputs [n, 2], as uint8 [n, size]."""
        pads = self._pad_hash(outputs)
        if size > BLOCK_BYTES:
            pads = self._grown(pads, math.ceil(size / BLOCK_BYTES))
        return pads.view(np.uint8)[:, :size]

    def _grown(self, pads: Array, blocks: int) -> Array:
        """Return H(p ⊕ 0), H(p ⊕ 1), ... for each of the pads p [n, 2], as [n, 2 * blocks]. No p itself is used."""
        inputs = np.repeat(pads, blocks, axis=0)  # numpy is slow at broadcasting over so short an axis.
        inputs[:, LOW] ^= np.tile(np.arange(blocks, dtype=HALF), len(pads))
        return self._growth_hash(inputs).reshape(len(pads), 2 * blocks)
