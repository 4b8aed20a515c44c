"""Gradients, hessians and the held-out loss on shares: the log loss for two classes, the squared error for a number.

Two members grow boosted trees together: the *label holder*, which has the targets, and a *partner*. A *shared* array
exists only as two random shares, one at each member, which add up to it modulo 2^32 or 2^64, the *ring*. Both members
run each function here. A `Circuit` is such a function as a generator, which yields where they exchange messages.
`party.public` turns numbers that the label holder knows into shares, and `widen` moves shares to a larger ring.

The trees continue the *start*, a model on the label holder's own columns. A *margin* is a model's raw output: the log
odds for two classes, or the predicted number.

A row's *joint sum* is the sum of its leaves in all trees so far, shared as uint32 with `LEAF_FRACTION` bits behind the
point. Only the label holder knows the `Targets`: for two classes, the labels `y` and the start's margins; for a number,
`y` is the target less the start's prediction. A gradient here is the target less the prediction, so it points downhill.

The *reach* is a public bound on the absolute value of the joint sums, and grows with each tree. Clipping on shares is
expensive, so values are clipped only when the reach says that they could overflow.
"""

from typing import NamedTuple

import numpy as np

from p2pfl.crypto.draws import Array
from p2pfl.mpc.shares import circuits
from p2pfl.mpc.shares.gates import Circuit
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
MAX_RESIDUAL_TO_SQUARE = 512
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
    # With derivatives up to 1, a weighted sum is below training_rows * 2^WEIGHT_BITS. The bits that this leaves free
    # below `MAX_SUM_BITS` are used for precision.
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
    weighted = yield from scale(party, HOLDER, whole_weights, residuals, WEIGHT_BITS)  # their product
    gradients = shift(party, weighted, LEAF_FRACTION - extra_bits, np.uint32)  # keeps `extra_bits` behind the point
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
        if MAX_RESIDUAL + reach > MAX_RESIDUAL_TO_SQUARE:
            residuals = yield from clipped(party, residuals, MAX_RESIDUAL_TO_SQUARE << LEAF_FRACTION)
        residuals = yield from circuits.truncate(party.roles, residuals, LEAF_FRACTION - LOSS_FRACTION)
        squares = yield from circuits.multiply(party.roles, residuals, residuals[:, None])
        # Losses after different trees are compared, so the weights are not rounded at random here, and never to 0.
        whole_weights = np.maximum(np.rint(LARGEST_WEIGHT * weights), 1).astype(np.int64)
        losses = yield from scale(party, HOLDER, whole_weights, squares[:, 0], WEIGHT_BITS)
    return np.asarray(losses.sum(dtype=np.uint64, keepdims=True))


def _margins(party: Party, targets: Targets, joint_sums: Array, rows: slice, reach: float) -> Circuit[Array]:
    """Return the log odds as shared uint32, below `MAX_MARGIN` in size. Beyond that they would wrap around."""
    margins = joint_sums[rows] + _fixed(party, targets.start[rows])
    if MAX_START + reach < MAX_MARGIN:  # The start's margins are within `MAX_START`.
        return np.asarray(margins)
    # Clipping hardly changes a probability, because the sigmoid is flat long before `MAX_START`.
    return (yield from clipped(party, margins, MAX_START << LEAF_FRACTION))


def _residuals(party: Party, targets: Targets, joint_sums: Array, rows: slice) -> Circuit[Array]:
    """Return a number's targets less the joint sums, as shared uint64."""
    return widen(party, _fixed(party, targets.y[rows]) - joint_sums[rows], np.uint64)


def _fixed(party: Party, values: Array) -> Array:
    """Return shares of the label holder's reals, with `LEAF_FRACTION` bits behind the point."""
    return party.public(np.rint(values * 2**LEAF_FRACTION).astype(np.int64), np.uint32)
