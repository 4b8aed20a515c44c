"""Comparisons of secret-shared integers between two members: the sign, and by it clipping and absolute values.

The two members, the label holder and the partner, both call each function with their own shares (`party.py`). A
`Circuit` is a generator, in which `yield from` waits for an exchange between them.

*Shared words* are unsigned integers whose two shares add up to the value, modulo the size of their type, the *ring*.
*Shared flags* are bits whose two shares xor to the value. `party.public` gives shares of a known value. `select` gives
a word where a flag is 1, and else 0. The gates of `binary` take flags that `pack` has packed, eight to a byte.

Where a function takes a `width`, only so many low bits of the words count, and the values must fit into them.

`mpc/shares` has comparisons for any number of members. With just two, each knows one of the two terms of a sum in
the clear. That makes these take 1.5 oblivious transfers for a bit, in place of 4.
"""

import math

import numpy as np

from p2pfl.crypto.draws import Array
from p2pfl.mpc.shares import binary
from p2pfl.mpc.shares.bits import pack, unpack
from p2pfl.mpc.shares.gates import Circuit
from p2pfl.vertical.shares.choice import choose
from p2pfl.vertical.shares.party import Party
from p2pfl.vertical.shares.words import select

_DIGIT_BITS = 4
"""A longer digit would save few transfers, and each further bit doubles its table."""
_BASE = 1 << _DIGIT_BITS
"""The number of values that a digit can have."""
_GENERATES, _PROPAGATES = 1, 2
"""The two bits that say whether the sum of two digits makes a carry, or hands on one that enters it."""


def both(a: Array, b: Array) -> Circuit[Array]:
    """Return a & b, for shared flags of one shape."""
    packed = yield from binary.both(pack(a.ravel()), pack(b.ravel()))
    return unpack(packed, a.size).reshape(a.shape)


def is_negative(party: Party, x: Array, width: int) -> Circuit[Array]:
    """Return whether shared words are below 0, as shared flags of their shape: log2(width) rounds.

    The `width` includes the sign bit. The value is the sum of two shares, so its sign bit is the xor of their sign bits
    and of the carry out of their lower bits. That carry is found as in a carry-lookahead adder: the lower bits are cut
    into digits, each pair of digits generates or propagates a carry, and a tree of gates combines these (Rathee et al.,
    CrypTFlow2, CCS 2020).
    """
    if not 2 <= width <= 8 * x.itemsize:
        raise ValueError(f"{x.dtype} has no signed numbers of {width} bits")
    shares = x.ravel().astype(np.uint64)
    sign_bits = (shares >> (width - 1)).astype(np.uint8) & 1
    digits = _digits_of(shares, width - 1)  # [digit, word]
    entries = (yield from _carries_of_digits(party, digits.ravel())).reshape(digits.shape)
    generates = pack(entries & _GENERATES)  # `pack` reads every value but 0 as 1.
    propagates = pack(entries & _PROPAGATES)
    carries = yield from binary.carry_of_runs(generates, propagates)  # the tree of gates; one carry for each word
    return np.asarray(sign_bits ^ unpack(carries, x.size)).reshape(x.shape)


def _digits_of(words: Array, bits: int) -> Array:
    """Return the low `bits` bits of uint64 [n] as digits, uint8 [digit, n], the lowest digit first.

    If the bits do not fill whole digits, zeros are added below them. So a carry out of the last digit is one out of
    these bits.
    """
    digit_count = math.ceil(bits / _DIGIT_BITS)
    left_aligned = words << (64 - bits)
    shifts = np.arange(64 - digit_count * _DIGIT_BITS, 64, _DIGIT_BITS, dtype=np.uint64)
    return np.asarray((left_aligned >> shifts[:, None]).astype(np.uint8) % _BASE)


def _carries_of_digits(party: Party, digits: Array) -> Circuit[Array]:
    """Return bytes [n] whose bits `_GENERATES` and `_PROPAGATES` are shared flags, for both members' own digits [n].

    For each of its digits, the label holder makes a table with the outcome for every digit that the partner may have,
    and masks it. By oblivious transfer (`choose`) the partner gets the entry for its digit. That entry and the mask are
    the two shares.
    """
    if not party.is_holder:
        placeholder = np.zeros((len(digits), _BASE, 1), np.uint8)  # for the tables, which the partner does not know
        entries = yield from choose(party, placeholder, digits, width=2)
        return np.asarray(entries)[:, 0]
    sums = np.arange(_BASE)[:, None] + np.arange(_BASE)  # [label holder's digit, partner's digit]
    carries = np.zeros(sums.shape, np.uint8)
    carries[sums >= _BASE] = _GENERATES
    carries[sums == _BASE - 1] = _PROPAGATES
    masks = party.random(digits.shape, np.uint8)
    tables = carries[digits] ^ masks[:, None]
    yield from choose(party, tables[..., None], digits, width=2)
    return masks


def clipped(party: Party, x: Array, limit: int) -> Circuit[Array]:
    """Return shared words [n], brought within ±`limit`. |x| + `limit` must be below half the ring."""
    shared_limit = party.public(limit, x.dtype)
    room_above, room_below = shared_limit - x, x + shared_limit
    rooms = np.stack([room_above, room_below])
    is_beyond = yield from is_negative(party, rooms, 8 * x.itemsize)
    lack_above, lack_below = yield from select(party, is_beyond, rooms)  # Each is 0 or negative.
    return np.asarray(x + lack_above - lack_below)


def absolute(party: Party, x: Array, width: int) -> Circuit[Array]:
    """Return the absolute values of shared words. The `width` includes the sign."""
    signs = yield from is_negative(party, x, width)
    negative_part = yield from select(party, signs, x)
    return np.asarray(x - 2 * negative_part)
