"""The Newton steps and the leaves of a tree's nodes, computed on secret shares by the label holder and a partner.

G and H are the sums of a node's gradients and hessians. Its *step* is G / (H + `PENALTY`), and its leaf is the learning
rate times that step. Division on shares is dear, so the step is instead rounded to one of the public values in `STEPS`,
by comparisons. `scores.py` needs the steps to choose a split, and `tree.py` the leaves.

A *shared* array is split into two random parts, one at each member. A `Circuit` is a generator that both members run,
and that yields where they exchange messages. `party` is this member's side of it.
"""

import numpy as np

from p2pfl.crypto.draws import Array
from p2pfl.mpc.shares.gates import Circuit
from p2pfl.vertical.joint_trees.losses import GRADIENT, HESSIAN, Derivatives
from p2pfl.vertical.shares.party import Party
from p2pfl.vertical.shares.quotients import stair
from p2pfl.vertical.shares.words import by_bits, widen
from p2pfl.vertical.tree_models import LEAF_FRACTION

PENALTY = 5
"""The L2 penalty on leaves, as XGBoost's `lambda`. It is high because nothing else keeps a node from being tiny."""
STEP_FRACTION = 10
"""A step is a fixed-point number with this many bits behind the point."""
STEP_BITS = STEP_FRACTION + 2
"""All bits of a step. Steps lie between -2 and 2, so they need a sign and one bit before the point."""
MAX_STEP = 2
"""The absolute value of every step is below this."""
_MAGNITUDES = np.unique(np.rint(np.geomspace(2, 2 ** (STEP_BITS - 1) - 1, 64))).astype(np.int64)
"""The positive steps. Except among the smallest, each is about 12 % above the one before."""
STEPS = np.concatenate([-_MAGNITUDES[::-1], [0], _MAGNITUDES])
"""All values that a step may have, ascending, as fixed-point numbers."""
EDGES = (STEPS[:-1] + STEPS[1:] + 1) // 2
"""The midpoints between neighboring steps. A quotient that reaches k of them is rounded to `STEPS[k]`."""
GAP_BITS = 44
"""The bits of G - edge * H, whose sign says whether G / H reaches an edge. G and H are below 2^30."""
LEAF_BITS = LEAF_FRACTION + 3
"""All bits of a leaf: a sign, and two before the point, since a leaf may be rounded up to 2."""


def bits_of_steps(party: Party, derivatives: Derivatives, totals: Array) -> Circuit[Array]:
    """Return the steps as shared bits [nodes, `STEP_BITS`], from G and H in `totals`, shared uint64 [nodes, 2]."""
    return _look_up_by_step(party, derivatives, totals, STEPS, STEP_BITS)


def leaves_of(party: Party, derivatives: Derivatives, totals: Array, rate: float) -> Circuit[Array]:
    """Return the shared leaves, uint32 [nodes], from each node's G and H in `totals` [nodes, 2]."""
    possible_leaves = np.rint(rate * STEPS * 2 ** (LEAF_FRACTION - STEP_FRACTION)).astype(np.int64)
    totals = yield from widen(party, totals, np.uint64)
    leaf_bits = yield from _look_up_by_step(party, derivatives, totals, possible_leaves, LEAF_BITS)
    # Multiplying by 1 turns the shared bits of a number into a shared integer.
    ones = party.public(np.ones(len(totals), np.int64), np.uint32)
    return (yield from by_bits(party, leaf_bits, ones))


def _look_up_by_step(
    party: Party, derivatives: Derivatives, totals: Array, values: Array, width: int
) -> Circuit[Array]:
    """Return `values[k]` for each node whose step rounds to `STEPS[k]`, as shared bits [nodes, width].

    `totals` has each node's G and H, shared uint64 [nodes, 2]. `values` is a public table with an entry for each of
    `STEPS`, of `width` bits each.
    """
    # `mean_unit` is the integer that stands for a hessian of 1.
    penalty = party.public(max(round(PENALTY * derivatives.mean_unit), 1), np.uint64)
    numerators = totals[:, GRADIENT] << np.uint64(STEP_FRACTION)
    denominators = totals[:, HESSIAN] + penalty
    return stair(party, numerators, denominators, EDGES, values, width, gap_width=GAP_BITS)
