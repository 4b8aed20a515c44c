"""Opens shared values to their readers. Each opening has a name, by which tests list what a job shows to whom.

Readers are places (`party.py`). A reader gets the other member's share. That is the value less its own share, so it
learns the value and nothing else.
"""

import numpy as np

from p2pfl.crypto.draws import Array
from p2pfl.mpc.shares import circuits
from p2pfl.mpc.shares.bits import numbers, pack, unpack
from p2pfl.mpc.shares.gates import Circuit
from p2pfl.vertical.shares.party import HOLDER


def open_words(name: str, x: Array, readers: tuple[int, ...] = (HOLDER,)) -> Circuit[Array | None]:
    """Return shared words as signed integers of the same size to the readers, and None to the other member."""
    words = yield from circuits.open_words(name, x, readers)
    return None if words is None else words.view(f"i{x.itemsize}")


def open_numbers(name: str, bits: Array, readers: tuple[int, ...] = (HOLDER,)) -> Circuit[Array | None]:
    """Return unsigned numbers as int64 [...] to the readers, and None to the other member.

    `bits` are shared flags [..., width], the lowest first.
    """
    lanes = yield from circuits.open_bits(name, pack(bits.ravel()), readers)
    if lanes is None:
        return None
    flags = unpack(lanes, bits.size).reshape(bits.shape)
    return numbers(np.moveaxis(flags, -1, 0))
