"""Basic circuits on secret-shared integers: sharing and opening them, converting them to bits, and multiplying them.

The first few members of a job are the *holders*, each of whom has one *share* of every secret value. The shares of a
*shared word*, an unsigned integer, add up to it modulo the size of its type. Those of a *shared bit* xor to it. To
*open* a value is to reveal it. `Roles` says how many holders there are, and which place this member has.

Bits are packed eight to a byte, so n bits have the shape [n / 8]. A *number in bits* holds n numbers bit by bit, as
shared bits [width, n / 8]: row i has bit i of all of them. `binary.py` computes with those.

A `Circuit` is a generator that all members run in step; call it with `yield from`. It yields the *gates* (`gates.py`)
that need messages, such as `Scale`: shares of one holder's private 0 or 1 times another holder's private words.

A signed value is stored in two's complement. Where a circuit takes a `width`, only so many low bits of the words count,
and the values must fit into them.
"""

import itertools

import numpy as np
from numpy.typing import ArrayLike, DTypeLike

from p2pfl.crypto.draws import Array
from p2pfl.mpc.shares.binary import add, both, carry
from p2pfl.mpc.shares.bits import planes, unpack
from p2pfl.mpc.shares.gates import WORD_TYPES, Circuit, Open, Pool, Roles, Scale, result_of

TRUNCATED_BITS = 62
"""`truncate` takes values whose magnitude is below 2 to this power."""


def word_type(width: int) -> type[np.unsignedinteger]:
    """Return the narrowest type of word with at least `width` bits."""
    for dtype in WORD_TYPES:
        if width <= np.iinfo(dtype).bits:
            return dtype
    raise ValueError(f"a word has at most 64 bits, not {width}")


def pool(values: ArrayLike, width: int = 64) -> Circuit[Array]:
    """Return shares of the sum of all members' whole numbers, in `word_type(width)`: one round."""
    shares: Array = yield from result_of(Pool(_words(values, word_type(width))))
    return shares


def public(roles: Roles, values: ArrayLike, dtype: DTypeLike = np.uint64) -> Array:
    """Return shares of whole numbers that all members know: the first holder has them, and the others 0."""
    words = _words(values, dtype)
    return words if roles.place == 0 else np.zeros_like(words)


def _words(values: ArrayLike, dtype: DTypeLike) -> Array:
    """Return whole numbers, also negative ones, modulo the size of the type."""
    return np.asarray(values).astype(np.int64).astype(dtype)


def open_bits(name: str, shares: Array, readers: tuple[int, ...] | None = None) -> Circuit[Array]:
    """Reveal shared bits, still packed, to all members: one round. If `readers` are given, the others get None."""
    return result_of(Open(name, shares, are_bits=True, readers=readers))


def open_words(name: str, shares: Array, readers: tuple[int, ...] | None = None) -> Circuit[Array]:
    """Reveal shared words, with all bits of their type: one round. See `open_bits` for `readers`."""
    return result_of(Open(name, shares, are_bits=False, readers=readers))


def bits_of(roles: Roles, words: Array, width: int) -> Circuit[Array]:
    """Return shared words as a number in bits [width, words.size / 8], by adding the holders' shares in a circuit."""
    x, y = yield from _two_terms(roles, words, width)
    return (yield from add(x, y))


def negative(roles: Roles, words: Array, width: int = 64) -> Circuit[Array]:
    """Return whether shared words are below 0, as shared bits [words.size / 8]. The `width` is at least 2."""
    x, y = yield from _two_terms(roles, words, width)
    carry_into_sign = yield from carry(x[:-1], y[:-1])
    return np.asarray(x[-1] ^ y[-1] ^ carry_into_sign)


def _two_terms(roles: Roles, words: Array, width: int) -> Circuit[tuple[Array, Array]]:
    """Return two numbers in bits whose sum is the shared words.

    The words are the sum of the holders' shares, so each share is one term. Turning a term into a number in bits needs
    no message: its holder takes its bits, and all others take zeros. Each term beyond the second takes one round of
    full adders, which make two terms of three (carry-save addition).
    """
    own_term = planes(words.ravel(), width)
    zeros = np.zeros_like(own_term)
    terms = [own_term if holder == roles.place else zeros for holder in range(roles.holders)]
    if len(terms) == 1:
        return terms[0], zeros
    x, y, *further = terms
    for z in further:
        # A carry is the majority of three bits: z, unless both others differ from it. The top row's carry is dropped.
        both_differ = yield from both(x[:-1] ^ z[:-1], y[:-1] ^ z[:-1])
        carries = both_differ ^ z[:-1]
        x = x ^ y ^ z
        y = np.concatenate([zeros[:1], carries])  # Each carry moves up by one bit.
    return x, y


def multiply(roles: Roles, x: Array, y: Array) -> Circuit[Array]:
    """Return x * y for shared words x [n] and y [n, k] of one type: one round (Gilboa, Crypto 1999).

    For the product of one holder's share of x with another's share of y, each bit of the first scales the second,
    shifted to that bit's place.
    """
    if x.dtype != y.dtype:
        raise ValueError(f"factors must have one type, not {x.dtype} and {y.dtype}")
    shifts = np.arange(8 * x.itemsize, dtype=x.dtype)
    flags = ((x[:, None] >> shifts) & 1).astype(np.uint8)  # [n, bit]
    shifted = y[:, None, :] << shifts[:, None]  # [n, bit, k]
    mixed_terms = yield from _scaled_by_all_pairs(roles, flags.ravel(), shifted.reshape(flags.size, y.shape[1]))
    product: Array = x[:, None] * y
    for term in mixed_terms:
        product += term.reshape(shifted.shape).sum(axis=1, dtype=y.dtype)
    return product


def select(roles: Roles, bits: Array, words: Array) -> Circuit[Array]:
    """Return bit * word for shared bits [n / 8] and shared words [n, k]: one round.

    With shares f and f' of the bit, a holder's share y of the word gives (f ^ f') y = f y + f' (1 - 2f) y.

    Raises:
        ValueError: there are more than two holders, for whom that formula is wrong.
    """
    _verify_two_holders(roles, "select")
    flags = unpack(bits, len(words))
    mixed_terms = yield from _scaled_by_all_pairs(roles, flags, np.where(flags[:, None], -words, words))
    product: Array = flags[:, None] * words
    for term in mixed_terms:
        product += term
    return product


def truncate(roles: Roles, x: Array, shift: int) -> Circuit[Array]:
    """Return x >> shift, or 1 more, for shared signed uint64 [n] whose magnitude is below 2^62: one round.

    Each holder shifts its own share. That is too large by 2^(64 - shift) if the shares wrap around when they are added.
    An offset makes the value positive, with a top bit of 0. Its two shares then wrap around exactly if at least one of
    them has its top bit set (Rathee et al., SiRnn, IEEE S&P 2021).

    The result is rounded at random, so opening several truncations of one value shows its dropped bits. To open a
    rounded value, open its high bits instead.

    Raises:
        ValueError: there are more than two holders, whose shares could wrap around several times.
    """
    _verify_two_holders(roles, "truncate")
    if x.dtype != np.uint64 or not 1 <= shift <= TRUNCATED_BITS:
        raise ValueError(f"truncate drops 1 to {TRUNCATED_BITS} bits of uint64, not {shift} of {x.dtype}")
    offset = 1 << TRUNCATED_BITS
    positive = x + public(roles, offset)
    top = positive >> np.uint64(63)  # the top bit of this member's share
    wraps = top
    if roles.holders == 2:
        both_tops = yield from result_of(Scale(0, 1, top.astype(np.uint8), top[:, None]))
        # For the holders' top bits t and t', (t or t') = t + t' - t t'. Each adds its own bit to its share of -t t'.
        wraps = top - both_tops[:, 0]
    shifted = (positive >> np.uint64(shift)) - (wraps << np.uint64(64 - shift))
    # The carry out of the shares' dropped bits is lost. Adding 1 instead errs upward rather than downward.
    lost_carry = 1
    shifted_offset = offset >> shift
    return np.asarray(shifted + public(roles, lost_carry - shifted_offset))


def _scaled_by_all_pairs(roles: Roles, flags: Array, words: Array) -> Circuit[list[Array]]:
    """Return shares of each holder's own flags times each other holder's own words."""
    pairs = itertools.permutations(range(roles.holders), 2)
    products: list[Array] = yield [Scale(chooser, offerer, flags, words) for chooser, offerer in pairs]
    return products


def _verify_two_holders(roles: Roles, circuit: str) -> None:
    if roles.holders > 2:
        raise ValueError(f"{circuit} works for at most two holders, not {roles.holders}")
