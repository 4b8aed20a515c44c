"""Blocks of 128 bits, and the relation between those of the offerer and those of the chooser.

A *block* is a little-endian number of 16 bytes. In an array it is the last axis: its low half, then its high half.

The offerer has one secret block Δ, and a block q for each transfer. The chooser has a flag a, and t = q ⊕ aΔ. The
lowest bit is 1 in Δ and 0 in every q. So the lowest bit of t is a, and Δ has 127 secret bits.
"""

import numpy as np

from p2pfl.crypto.draws import Array

HALF = np.dtype("<u8")
"""The type of half a block."""
LOW, HIGH = 0, 1
"""The places of the halves in the last axis."""
BLOCK_BITS = 128
PIECE = 8192
"""Loops over many blocks take so many at a time, which stay in the processor's cache. No result depends on it."""

_LOWEST_BIT = np.uint64(1)


def flags_of(blocks: Array) -> Array:
    """Return the lowest bits of blocks [..., 2], as uint8 [...]. Those of the chooser's blocks are its flags."""
    return blocks[..., LOW].astype(np.uint8) & 1


def clear_lowest_bits(blocks: Array) -> None:
    """Make the lowest bit of each of the blocks [..., 2] 0."""
    blocks[..., LOW] &= ~_LOWEST_BIT


def with_lowest_bits_set(blocks: Array) -> Array:
    """Return a copy of the blocks [..., 2], in which each lowest bit is 1."""
    copy = blocks.copy()
    copy[..., LOW] |= _LOWEST_BIT
    return copy
