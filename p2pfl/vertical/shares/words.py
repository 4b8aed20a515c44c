"""Arithmetic on values that are secret-shared between two members: products, and changes of the integer type.

The two are the label holder and one partner. Both call each function at the same time, each with its own `Party`.

* *Shared words* are unsigned integers, of which each member has a share. The shares add up to the value, modulo the
  size of their type, which is called the *ring*. No operation can notice a value that does not fit its ring.
* *Shared flags* are 0 or 1, as uint8. Their shares xor to the value.
* A member's *own* values are known to it alone. The other member passes any array of the same shape and type.

A function that returns a `Circuit` is a generator; call it with `yield from`. Each takes one round of messages. Every
product is made of the gate `Scale(chooser, offerer, flags, words)`. That multiplies the chooser's own flags with the
offerer's own words, by one oblivious transfer each, and gives shares of the products (Gilboa, Crypto 1999).
"""

import math

import numpy as np
from numpy.typing import DTypeLike

from p2pfl.crypto.draws import Array
from p2pfl.mpc.shares import circuits
from p2pfl.mpc.shares.bits import pack
from p2pfl.mpc.shares.gates import Circuit, Pool, Scale, result_of
from p2pfl.vertical.shares.party import HOLDER, PARTNER, Party


def low_bits(values: Array, width: int) -> Array:
    """Return the lowest `width` bits of integers [...] as flags [..., width], the lowest first."""
    shifted = values[..., None] >> np.arange(width, dtype=values.dtype)
    return np.asarray(shifted.astype(np.uint8) & 1)


def reshare(x: Array) -> Circuit[Array]:
    """Return new shares of the same words, each of them uniformly random. It sends nothing.

    The label holder adds a mask from a keystream that both know, and the partner subtracts it. So this hides nothing
    from either of the two. It has two uses: `shift` rounds at random only if the shares are uniform, and a new share is
    independent of all that a third member has seen.
    """
    shares: Array = yield from result_of(Pool(x))
    return shares


def times(party: Party, owner: int, flags: Array, x: Array) -> Circuit[Array]:
    """Return shared words x times the own flags of one member, the `owner`: `HOLDER` or `PARTNER`.

    The flags have the shape of x's first axes. The product has two terms: the flags times the other member's share,
    which takes `Scale`, and the flags times the owner's share, which the owner computes alone.
    """
    rows = _row_for_each_flag(flags, x)
    is_owner = party.place == owner
    own_flags = flags.ravel().astype(np.uint8) if is_owner else np.zeros(flags.size, np.uint8)
    other = PARTNER if owner == HOLDER else HOLDER
    product: Array = yield from result_of(Scale(owner, other, own_flags, rows))
    if is_owner:
        product += own_flags[:, None] * rows
    return product.reshape(x.shape)


def select(party: Party, flags: Array, x: Array) -> Circuit[Array]:
    """Return shared words x times shared flags, which have the shape of x's first axes. It costs two `times`."""
    product = yield from circuits.select(party.roles, pack(flags.ravel()), _row_for_each_flag(flags, x))
    return product.reshape(x.shape)


def _row_for_each_flag(flags: Array, x: Array) -> Array:
    """Return x as [flags, words of each flag]."""
    if x.shape[: flags.ndim] != flags.shape:
        raise ValueError(f"flags {flags.shape} must have the shape of the first axes of the words {x.shape}")
    return x.reshape(flags.size, math.prod(x.shape[flags.ndim :]))


def scale(party: Party, owner: int, factors: Array, x: Array, width: int) -> Circuit[Array]:
    """Return shared words x [n, ...] times the owner's own factors [n]: one `times` for each of their `width` bits.

    Raises:
        ValueError: a factor is negative, or has more bits.
    """
    if party.place == owner and ((factors < 0) | (factors >= 1 << width)).any():
        raise ValueError(f"factors must be from 0 to below 2^{width}")
    multiples = np.stack([x << bit for bit in range(width)], axis=1)  # [n, bit, ...]
    terms = yield from times(party, owner, low_bits(factors.astype(np.int64), width), multiples)
    return np.asarray(terms.sum(axis=1, dtype=x.dtype))


def by_bits(party: Party, bits: Array, x: Array) -> Circuit[Array]:
    """Return shared words x [n, ...] times signed numbers, whose bits are shared flags [n, width], the lowest first."""
    multiples = np.stack([x << bit for bit in range(bits.shape[1])], axis=1)  # [n, bit, ...]
    multiples[:, -1] = -multiples[:, -1]  # In two's complement, the highest bit counts negative.
    terms = yield from select(party, bits, multiples)
    return np.asarray(terms.sum(axis=1, dtype=x.dtype))


def shift(party: Party, x: Array, count: int, dtype: DTypeLike) -> Array:
    """Return shared words divided by 2^count and rounded, in the smaller ring of `dtype`. It needs no message.

    Each member drops the low bits of its share (Mohassel and Zhang, SecureML, IEEE S&P 2017). If x has w bits, its two
    shares add up to x, or to x + 2^w if they wrap around. The shift turns that excess into 2^(w - count), which would
    spoil a result of w bits. But `dtype` has at most w - count bits, so in it the excess is 0.

    The carry out of the dropped bits is lost, and the label holder adds 1 in its place. So the result is x >> count, or
    1 more. If the shares are uniform, its mean is (x + 1) / 2^count. **The rounding hides nothing**, since each member
    knows its own low bits: never open the result in order to conceal them.

    Raises:
        ValueError: `dtype` has more bits than remain.
    """
    remaining = 8 * x.itemsize - count
    if count < 1 or np.iinfo(dtype).bits > remaining:
        raise ValueError(f"{x.dtype} less {count} bits is no ring for {np.dtype(dtype)}")
    shared_one = party.public(1, dtype)  # 1 at the label holder, and 0 at the partner
    return np.asarray((x >> count).astype(dtype) + shared_one)


def widen(party: Party, x: Array, dtype: DTypeLike, *, is_signed: bool = True) -> Circuit[Array]:
    """Return shared words in the larger ring of `dtype` (Rathee et al., SiRnn, IEEE S&P 2021).

    With a ring of w bits, **signed values must be from -2^(w-2) to below 2^(w-2), and others below 2^(w-1)**. Else the
    result is silently wrong.

    The two shares add up to the value, plus 2^w if they wrap around. If the value's top bit is 0, they wrap exactly if
    the top bit of at least one share is 1. An offset makes the top bit of a signed value 0.
    """
    width = 8 * x.itemsize
    if np.iinfo(dtype).bits <= width:
        raise ValueError(f"{np.dtype(dtype)} is no larger ring than {x.dtype}")
    offset = 1 << (width - 2) if is_signed else 0
    positive = x.ravel() + party.public(offset, x.dtype)
    top = (positive >> (width - 1)).astype(dtype)  # the top bit of this member's share
    both_tops = yield from result_of(Scale(PARTNER, HOLDER, top.astype(np.uint8), top[:, None]))
    # For the two members' top bits t and t', (t or t') = t + t' - t t'. Each adds its own bit to its share of -t t'.
    wraps = top - both_tops[:, 0]
    widened: Array = positive.astype(dtype) - (wraps << width) - party.public(offset, dtype)
    return widened.reshape(x.shape)
