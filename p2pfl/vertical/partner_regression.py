"""A partner's side of a joint regression or scorecard; `regression.py` has the side of the label holder.

The *label holder* has the target, and a *partner* has further columns about the same people, from which it makes the
model's *inputs*. In each step the partner learns its gradient through an encrypted product (`products.py`). That is a
few *sums* of residuals times inputs, whose number `label_limits.py` bounds to protect the labels. It chooses a new
direction, and sends one *score* for each id: its inputs times that direction. In the end it gets the coefficients of
its scores, and its weights are its directions times these.

`follow` is a `Script`: a generator that yields what to send, to receive, or to compute in another thread (`computed`).
"""

from collections.abc import Collection
from typing import NamedTuple

import numpy as np

from p2pfl.crypto.draws import Array
from p2pfl.gossip.vertical.script import Script, computed
from p2pfl.vertical import label_limits
from p2pfl.vertical.inputs import (
    Linear,
    matrix_of,
)
from p2pfl.vertical.monotone import monotone
from p2pfl.vertical.newton import weighted_sum
from p2pfl.vertical.partner_inputs import agree_on_inputs
from p2pfl.vertical.partner_scores import rounded, score_unit
from p2pfl.vertical.products import ANSWERERS
from p2pfl.vertical.sample import Sample
from p2pfl.vertical.side import Side, receive_array, send_array


class PartnerResult(NamedTuple):
    """What a partner ends with: its score, the unit to which that is rounded, its number of sums, and notes."""

    score: Linear
    unit: float
    sums: int
    notes: list[str]


def follow(side: Side, sample: Sample, names: list[str], free_columns: Collection[int] = ()) -> Script[PartnerResult]:
    """Train as a partner, whose columns have these `names`. `free_columns` are as for `monotone`."""
    holder = side.terms.holder
    x, person_of_id = sample.x[:, sample.training], sample.persons_in(sample.training)
    inputs, sums, notes = yield from agree_on_inputs(side, sample, names)

    # The matrix has a row for each sum: the inputs, or their principal components if they are more than the sums.
    matrix = yield from computed(matrix_of, inputs, x, text="preparing the columns")
    axes = np.eye(len(inputs))
    if sums < len(inputs):
        axes = yield from computed(label_limits.principal_axes, matrix, sums)
        matrix = yield from computed(np.matmul, axes.T.astype(np.float32), matrix)
    whitening, integers, left_out = yield from computed(label_limits.whitened, matrix, person_of_id, side)
    if left_out:
        notes.append(f"the limits on labels leave out {left_out:,} people whose values stand out from all others")
    answerer = ANSWERERS[side.terms.scheme](side, integers)
    yield from computed(side.before_scores)  # Counts this job's scores against the consent, before any has left.
    yield from answerer.begin()

    # Each score is one linear equation about a person's inputs. So the steps are few, and the scores are rounded.
    directions = np.empty((0, sums))
    for step in range(min(side.terms.gradient_steps, sums)):
        gradient = yield from answerer.take(f"step {step + 1} of {side.terms.gradient_steps}")
        direction = yield from computed(_next_direction, whitening, gradient, directions)
        directions = np.vstack([directions, direction])
        scores = yield from computed(weighted_sum, direction, matrix)
        yield send_array(holder, rounded(scores, score_unit(scores)), "<f8")

    coefficients = yield from receive_array(holder, "<f8", len(directions))
    score = Linear(inputs=inputs, weights=tuple((axes @ (coefficients @ directions)).tolist()))
    if side.terms.monotone:
        score = yield from computed(monotone, score, x, free_columns, text="making the points monotone")
    totals = yield from computed(score.of, sample.x)
    unit = score_unit(totals[sample.training])
    if side.terms.monotone:
        yield send_array(holder, rounded(totals[sample.training], unit), "<f8")
    yield send_array(holder, rounded(totals[sample.held_out], unit), "<f8")
    return PartnerResult(score, unit, sums, notes)


def _next_direction(whitening: Array, whitened_gradient: Array, earlier: Array) -> Array:
    """Return a Newton direction [inputs] that is orthonormal to the `earlier` ones [steps, inputs].

    So the label holder's penalty on the coefficients of scores equals the penalty on this partner's weights.
    """

    def without_earlier(vector: Array) -> Array:
        return np.asarray(vector - earlier.T @ (earlier @ vector))

    gradient = without_earlier(np.linalg.solve(whitening.T, whitened_gradient))
    # W W' is the inverse of the inputs' covariance, which stands in for the Hessian.
    direction = whitening @ (whitening.T @ gradient)
    direction = without_earlier(without_earlier(direction))  # The second pass removes the first one's rounding errors.
    if not direction.any():  # Nothing is left to learn. Take the input that the earlier directions cover least.
        least_covered = (earlier**2).sum(0).argmin()
        direction = without_earlier(np.eye(len(whitening))[least_covered])
    return np.asarray(direction / np.linalg.norm(direction))
