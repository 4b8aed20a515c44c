"""Opens single bits about sums over all members, and nothing else of these sums."""

import numpy as np

from p2pfl.mpc.shares.bits import unpack
from p2pfl.mpc.shares.circuits import negative, open_bits, pool
from p2pfl.mpc.shares.gates import Circuit, Roles
from p2pfl.mpc.study import Array

MOST_AT_ONCE = 1 << 16
"""Comparisons that share their rounds. More would need too many transfers in memory."""
FRACTION_BITS = 6
"""The bits after the highest 1 that `rough_total` opens."""


def is_below(roles: Roles, name: str, own: Array, limit: Array | int, width: int) -> Circuit[Array]:
    """Open whether each sum of the members' integers `own` is below a public `limit`, as bools of the same shape.

    Args:
        roles: this member's.
        name: of the opening.
        own: int64.
        limit: one number, or one for each sum.
        width: the bits, with sign, into which each sum less its limit fits.
    """
    differences = (own - limit if roles.place == 0 else own).ravel()
    flags = np.zeros(differences.size, bool)
    for start in range(0, differences.size, MOST_AT_ONCE):
        some = differences[start : start + MOST_AT_ONCE]
        shares = yield from pool(some, width)
        signs = yield from negative(roles, shares, width)
        opened = yield from open_bits(name, signs)
        flags[start : start + MOST_AT_ONCE] = unpack(opened, some.size)
    return flags.reshape(own.shape)


def rough_total(roles: Roles, name: str, own: int) -> Circuit[float]:
    """Open the highest seven bits of the sum of the members' whole numbers, which is from 0 to below 2^63.

    Returns:
        The middle of the range that these bits leave. It is within 0.8 % of the sum.
    """
    powers = 1 << np.arange(63, dtype=np.int64)
    below_power = yield from is_below(roles, name, np.full(len(powers), own), powers, 64)
    if below_power.all():
        return 0.0
    highest_one = int(powers[~below_power][-1])
    step = max(highest_one >> FRACTION_BITS, 1)
    limits = highest_one + step * np.arange(1 << FRACTION_BITS, dtype=np.int64)
    below_limit = yield from is_below(roles, name, np.full(len(limits), own), limits, 64)
    return int(limits[~below_limit][-1]) + (step - 1) / 2
