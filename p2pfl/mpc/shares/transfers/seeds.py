"""Extends 127 oblivious transfers on a curve, the *base transfers*, to many. This is step 3 in `__init__.py`.

The method is from Ishai, Kilian, Nissim and Petrank 2003, "Extending oblivious transfers efficiently". There are two
members. The *offerer* has a secret Δ of 128 bits. For each new transfer it gets a block q of 128 bits, and the
*chooser* gets a random bit a, its *flag*, and the block t = q ⊕ aΔ. These blocks are the *seeds* of the later steps.

From base transfer i, the chooser has two keys, `zero` and `one`. The offerer has only the one that bit Δᵢ selects. A
stream cipher G expands a key to a *row* with one bit for each seed. With a as the row of all flags:

    the chooser keeps     tᵢ = G(zero)
    the chooser sends     uᵢ = G(zero) ⊕ G(one) ⊕ a       The key that the offerer lacks hides a.
    the offerer computes  qᵢ = G(its key) ⊕ Δᵢuᵢ          This equals tᵢ ⊕ Δᵢa.

Row 0 needs no transfer: Δ₀ is 1, q₀ is 0, and t₀ is a. The columns of the 128 rows are the seeds. In arrays, a seed is
two uint64, and a row is packed into bytes, with the first seed in the lowest bit of the first byte.
"""

from typing import NamedTuple

import numpy as np

from p2pfl.crypto.draws import Array, expanded
from p2pfl.crypto.suite import Suite
from p2pfl.mpc.shares.bits import bytes_for, pack, unpack
from p2pfl.mpc.shares.streams import Stream
from p2pfl.mpc.shares.transfers.base import KeyPair
from p2pfl.mpc.shares.transfers.blocks import HALF


class ChooserSeeds(NamedTuple):
    """The chooser's secret `seeds` t [count, 2], and its `message` u, uint8 [127, count / 8]."""

    seeds: Array
    message: Array


def chooser_seeds(suite: Suite, key_pairs: list[KeyPair], secrets: Stream, count: int) -> ChooserSeeds:
    """Return the chooser's side of `count` seeds. Their flags come from `secrets`, which only it knows."""
    flags = secrets.draw((bytes_for(count),))
    zero_rows = _rows(suite, [pair.zero for pair in key_pairs], count)
    one_rows = _rows(suite, [pair.one for pair in key_pairs], count)
    return ChooserSeeds(_columns(flags, zero_rows, count), zero_rows ^ one_rows ^ flags)


def offerer_seeds(suite: Suite, keys: list[bytes], delta_bits: Array, message: Array, count: int) -> Array:
    """Return the offerer's seeds q [count, 2], from its keys, the bits Δ₁ to Δ₁₂₇, and the chooser's message."""
    rows = _rows(suite, keys, count) ^ (delta_bits[:, np.newaxis] * message)
    return _columns(np.zeros(bytes_for(count), np.uint8), rows, count)


def _rows(suite: Suite, keys: list[bytes], count: int) -> Array:
    """Return the start of each key's keystream: uint8 [keys, count / 8]."""
    return np.stack([expanded(suite, key, (bytes_for(count),), np.uint8) for key in keys])


def _columns(lowest_row: Array, higher_rows: Array, count: int) -> Array:
    """Return the blocks [count, 2] whose bit 0 is in `lowest_row`, and whose bits 1 to 127 are in `higher_rows`."""
    bits = unpack(np.vstack([lowest_row, higher_rows]), count)  # [128, count]
    return pack(np.ascontiguousarray(bits.T)).view(HALF)
