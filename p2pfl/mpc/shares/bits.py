"""How bits are laid out, so that one operation on a byte computes eight gates.

A *flag* is a uint8 that is 0 or 1. A *lane* is one bit of a byte; lane i is bit i mod 8 of byte i div 8. A *plane*
has one lane for each of many numbers: the same bit of all of them.
"""

import numpy as np

from p2pfl.crypto.draws import Array


def bytes_for(bits: int) -> int:
    """Return how many bytes hold so many bits."""
    return (bits + 7) // 8


def pack(flags: Array) -> Array:
    """Return flags [..., n] as lanes: uint8 [..., n / 8]. Spare lanes are 0."""
    return np.packbits(flags, axis=-1, bitorder="little")


def unpack(lanes: Array, count: int) -> Array:
    """Return the first `count` lanes of uint8 [..., bytes] as flags [..., count]."""
    return np.unpackbits(lanes, axis=-1, count=count, bitorder="little")


def planes(values: Array, width: int) -> Array:
    """Return the lowest `width` bits of integers [n], or of strings [n, k], as planes [width, n / 8], the lowest first.

    Raises:
        ValueError: the values have fewer bits.
    """
    rows = np.ascontiguousarray(values[:, None] if values.ndim == 1 else values).view(np.uint8)
    if width > 8 * rows.shape[1]:
        raise ValueError(f"values of {8 * rows.shape[1]} bits have no {width} planes")
    columns = [rows[:, byte].copy() for byte in range(bytes_for(width))]  # Contiguous, since each is read eight times.
    return np.stack([pack(columns[bit // 8] & (1 << bit % 8)) for bit in range(width)])


def numbers(flags: Array) -> Array:
    """Return the int64 [...] whose bits are the flags [width, ...], the lowest first."""
    return np.tensordot(1 << np.arange(len(flags)), flags.astype(np.int64), 1)
