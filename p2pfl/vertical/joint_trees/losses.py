"""Gradients, hessians and the held-out loss on shares: the log loss for two classes, the squared error for a number.

Two members grow boosted trees together: the *label holder*, which has the targets, and a *partner*. A *shared* array
exists only as two random shares, one at each member, which add up to it modulo 2^32 or 2^64, the *ring*. Both members
run each function here. A `Circuit` is such a function as a generator, which yields where they exchange messages.
`party.public` turns numbers that the label holder knows into shares, and `widen` moves shares to a larger ring.

The trees continue the *start*, a model on the label holder's own columns. A *margin* is a model's raw output: the log
odds for two classes, or the predicted number.

What is shared for each row is the sum of its leaves so far, its *joint sum*: uint32 with `LEAF_FRACTION` bits behind
the point. The label holder adds what only it knows (`Targets`). A gradient here points downhill, so it is the target
less the prediction.

The *reach* is the largest size that a joint sum can have after so many trees. Both members compute it from the terms.
Once it could take a value out of the range of an operation, that value is clipped in shares first.
"""

from typing import NamedTuple

import numpy as np

from p2pfl.crypto.draws import Array
from p2pfl.crypto.shares import circuits
from p2pfl.crypto.shares.gates import Circuit
from p2pfl.vertical.joint_trees.targets import MAX_RESIDUAL, MAX_START, Targets
from p2pfl.vertical.shares.comparisons import clipped
from p2pfl.vertical.shares.curves import MAX_MARGIN, log_loss, relative_weights, sigmoid
from p2pfl.vertical.shares.party import HOLDER, Party
from p2pfl.vertical.shares.words import scale, shift, widen
from p2pfl.vertical.tree_models import LEAF_FRACTION

GRADIENT, HESSIAN = 0, 1
"""Places on the last axis of derivatives, and of their sums."""
WEIGHT_BITS = 7
LARGEST_WEIGHT = 2**WEIGHT_BITS - 1
"""Sample weights are scaled so that the largest is this, and rounded at random."""
MAX_SUM_BITS = 30
"""A sum of gradients or hessians is below 2 to this power: a quarter of the ring, as `widen` needs."""
MAX_EXTRA_BITS = 4
"""Derivatives are scaled up by at most this many bits, as far as their sums have room. Errors in the lowest bits then
matter less."""
MAX_ROWS = 2_000_000
"""The most rows of the label holder. With so many, derivatives still have the two extra bits that the sigmoid's
hessians need."""
MAX_SQUARED_RESIDUAL = 512
"""The largest residual that is squared. The weighted squares of `MAX_ROWS` of them fit into their ring."""
LOSS_FRACTION = 8
"""Bits behind the point of a residual that is squared."""


class Derivatives(NamedTuple):
    """The gradients and hessians of the rows in training, times their sample weights.

    Attributes:
        pairs: shared uint32 [rows in training, 2].
        sum_bits: the size of every sum of them is below 2 to this power.
        mean_unit: the number in `pairs` that stands for a derivative of 1 at the mean sample weight. A partner does not
            know the weights, so its value has no meaning.
    """

    pairs: Array
    sum_bits: int
    mean_unit: float


def derivatives_at(party: Party, targets: Targets, joint_sums: Array, reach: float) -> Circuit[Derivatives]:
    """Return the derivatives of the loss, for the shared `joint_sums` [rows]. The largest weight counts as 1."""
    rows = slice(0, targets.training_rows)
    weights = relative_weights(targets.weights[rows])
    plain_sum_bits = targets.training_rows.bit_length() + WEIGHT_BITS
    extra_bits = min(MAX_EXTRA_BITS, MAX_SUM_BITS - plain_sum_bits)

    if targets.is_logistic:
        margins = yield from _margins(party, targets, joint_sums, rows, reach)
        pairs = yield from _pairs_of_classes(party, margins, targets.y[rows], weights, extra_bits)
    else:
        whole_weights = party.rounded_at_random(LARGEST_WEIGHT * weights)
        residuals = yield from _residuals(party, targets, joint_sums, rows)
        pairs = yield from _pairs_of_number(party, residuals, whole_weights, extra_bits)

    mean_unit = LARGEST_WEIGHT * 2**extra_bits * float(weights.mean())
    return Derivatives(pairs, plain_sum_bits + extra_bits, mean_unit)


def _pairs_of_classes(party: Party, margins: Array, y: Array, weights: Array, extra_bits: int) -> Circuit[Array]:
    """Return `Derivatives.pairs` of the log loss: w (y - p) and w p (1 - p), for the weight w and the probability p."""
    # `sigmoid` gives 127 w p, and 4 * 127 w p (1 - p). So the hessians already have two of the extra bits.
    probabilities, hessians = (yield from sigmoid(party, margins, LEAF_FRACTION, weights)).T
    labels = party.public(party.rounded_at_random(LARGEST_WEIGHT * weights * y), np.uint32)
    gradients = (labels - probabilities) << np.uint32(extra_bits)
    return np.stack([gradients, hessians << np.uint32(extra_bits - 2)], axis=1)


def _pairs_of_number(party: Party, residuals: Array, whole_weights: Array, extra_bits: int) -> Circuit[Array]:
    """Return `Derivatives.pairs` of the squared error: the weight times the residual, and the weight."""
    weighted = yield from scale(party, HOLDER, whole_weights, residuals, WEIGHT_BITS)
    gradients = shift(party, weighted, LEAF_FRACTION - extra_bits, np.uint32)
    hessians = party.public(whole_weights, np.uint32) << np.uint32(extra_bits)
    return np.stack([gradients, hessians], axis=1)


def held_out_loss(party: Party, targets: Targets, joint_sums: Array, reach: float) -> Circuit[Array]:
    """Return the weighted sum of the held-out rows' losses, as shared uint64 [1], in an arbitrary fixed unit."""
    rows = slice(targets.training_rows, None)
    weights = relative_weights(targets.weights[rows])
    if targets.is_logistic:
        margins = yield from _margins(party, targets, joint_sums, rows, reach)
        narrow_losses = yield from log_loss(party, margins, LEAF_FRACTION, targets.y[rows], weights)
        losses = yield from widen(party, narrow_losses, np.uint64)
    else:
        residuals = yield from _residuals(party, targets, joint_sums, rows)
        if MAX_RESIDUAL + reach > MAX_SQUARED_RESIDUAL:
            residuals = yield from clipped(party, residuals, MAX_SQUARED_RESIDUAL << LEAF_FRACTION)
        residuals = yield from circuits.truncate(party.roles, residuals, LEAF_FRACTION - LOSS_FRACTION)
        squares = yield from circuits.multiply(party.roles, residuals, residuals[:, None])
        # Each loss is compared with others, so all must round the weights alike. No row is left out.
        whole_weights = np.maximum(np.rint(LARGEST_WEIGHT * weights), 1).astype(np.int64)
        losses = yield from scale(party, HOLDER, whole_weights, squares[:, 0], WEIGHT_BITS)
    return np.asarray(losses.sum(dtype=np.uint64, keepdims=True))


def _margins(party: Party, targets: Targets, joint_sums: Array, rows: slice, reach: float) -> Circuit[Array]:
    """Return the log odds as shared uint32, below `MAX_MARGIN` in size. Beyond that they would wrap around."""
    margins = joint_sums[rows] + _fixed(party, targets.start[rows])
    if MAX_START + reach < MAX_MARGIN:
        return np.asarray(margins)
    return (yield from clipped(party, margins, MAX_START << LEAF_FRACTION))  # The sigmoid is flat long before.


def _residuals(party: Party, targets: Targets, joint_sums: Array, rows: slice) -> Circuit[Array]:
    """Return a number's targets less the joint sums, as shared uint64."""
    return widen(party, _fixed(party, targets.y[rows]) - joint_sums[rows], np.uint64)


def _fixed(party: Party, values: Array) -> Array:
    """Return shares of the label holder's reals, with `LEAF_FRACTION` bits behind the point."""
    return party.public(np.rint(values * 2**LEAF_FRACTION).astype(np.int64), np.uint32)
