"""Tests on secret shares whether a tree's split leaves enough rows on each side, so that no leaf exposes a few rows.

Colluding members can subtract their own rows from a leaf. So a side *passes* in only two cases:

1. All its rows belong to one member, and they are at least `floor`.
2. Whichever members collude, the others have at least `floor` rows there.

One secret sum decides both. Each member adds a *mark*: twice its number of rows if that is below the floor, and else
the *full* mark 2 * floor + 1. Only full marks are odd, so the sum equals one full mark exactly in case 1. In case 2 it
is so large that the marks of `floor` rows remain after a full mark is subtracted for each colluder.

A `Circuit` is a generator that all members run together. Its shared bits are packed, eight in a byte.
"""

import numpy as np

from p2pfl.mpc.shares.binary import all_of
from p2pfl.mpc.shares.bits import unpack
from p2pfl.mpc.shares.circuits import negative, open_bits, pool, public
from p2pfl.mpc.shares.gates import Circuit, Roles
from p2pfl.mpc.study import Array
from p2pfl.studies.boosting.splits import UNIT

ROWS_PER_HESSIAN = 8
"""A row predicted at 50 % has the hessian 1/4, and is in every other random sample. So 8 such rows add 1 to a sum."""


def counted_rows(rows: Array, hessians: Array) -> Array:
    """Return how many of a member's `rows` count for the floor, given their `hessians`.

    That is the sum over the sampled rows, in fixed point with `UNIT` for 1. Rows with a small hessian hardly change a
    leaf's value, so they cannot hide a row that does, and count less.
    """
    return np.asarray(np.minimum(rows, 1 + ROWS_PER_HESSIAN * hessians // UNIT))


def passes_floor(roles: Roles, counts: Array, floor: int) -> Circuit[Array]:
    """Return shared bits [counts.size / 8]: whether each side passes. `counts` are this member's, a multiple of 8."""
    colluders = max(roles.holders - 1, 1)
    full = 2 * floor + 1
    enough = colluders * full + 2 * floor - 1  # the smallest sum of marks that proves case 2
    width = (roles.members * full + enough).bit_length() + 1
    marks = np.where(counts < floor, 2 * counts, full)
    total = yield from pool(marks.ravel(), width)  # the shared sum over all members, in `width` bits
    differences = np.stack([total - public(roles, limit, total.dtype) for limit in (full, full + 1, enough)])
    is_below = yield from negative(roles, differences, width)
    below_full, at_most_full, below_enough = is_below.reshape(3, -1)
    is_one_member = below_full ^ at_most_full  # total == full
    has_enough_others = below_enough ^ roles.ones  # negates a shared bit
    return np.asarray(is_one_member ^ has_enough_others)  # At most one of them holds, so xor is or.


def both_pass_floor(roles: Roles, counts: Array, floor: int) -> Circuit[Array]:
    """Return shared bits [splits / 8]: whether both sides pass, for this member's `counts` [2, splits]."""
    passes = yield from passes_floor(roles, counts, floor)
    return (yield from all_of(passes.reshape(2, -1)))


def has_room(roles: Roles, count: int, floor: int) -> Circuit[bool]:
    """Reveal to all whether a tree's root would pass ten times the floor. This member has `count` rows in it."""
    passes = yield from passes_floor(roles, np.full(8, count), 10 * floor)  # 8 copies fill one byte of bits
    opened = yield from open_bits("room above the floor", passes)
    return bool(unpack(opened, 1)[0])
