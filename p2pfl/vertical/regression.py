"""A joint regression or scorecard in a few steps, without an arbiter.

In each step a partner learns its gradient through the encrypted product, and sends one score for each id: its
inputs times a new direction. The label holder refits on its own inputs and all scores so far. In the end, a partner
gets the coefficients of its scores, and its weights are its directions times these. `start.py` says how the label
holder's part follows from the model that it has trained alone.

For monotone bins, each member then moves its weights to the nearest monotone ones (`monotone.py`). A partner's score is
no longer a sum of those that it has sent, so it counts as one more, and the steps are one fewer.
"""

from collections.abc import Callable, Collection
from dataclasses import dataclass, field
from typing import NamedTuple

import numpy as np

from p2pfl.crypto.draws import Array
from p2pfl.gossip.vertical.script import Script, computed
from p2pfl.vertical import label_limits
from p2pfl.vertical.inputs import (
    Input,
    Linear,
    finest_scorecard,
    inputs_of,
    matrix_of,
    most_inputs,
    verify_input_count,
)
from p2pfl.vertical.label_limits import BIN_PEOPLE, OWN_BIN_ROWS
from p2pfl.vertical.models import SharedTrees, Trees, rounded, score_unit
from p2pfl.vertical.monotone import monotone
from p2pfl.vertical.newton import fitted, weighted_sum
from p2pfl.vertical.partner_inputs import agree_on_inputs
from p2pfl.vertical.products import ANSWERERS, ASKERS, scale_for
from p2pfl.vertical.sample import Sample
from p2pfl.vertical.side import Side, receive_array, send_array
from p2pfl.vertical.start import Start, start_from, targets_of, with_fitted_constant

MAX_SCORE = 1e6
"""In a step. A direction has length 1, and 2,000 standardized inputs of a million people stay below 45,000."""
OWN_BIN_DIVISOR = 20
"""A bin of the label holder has one in so many of its rows, but from `OWN_BIN_ROWS` to `BIN_PEOPLE`."""
FITTED_SCORE_FACTOR = 100
"""A fitted score is multiplied by this before it is fitted again, so that the penalty does not shrink it twice."""


@dataclass(frozen=True)
class Joint:
    """What the label holder has after training.

    Attributes:
        model: its part of the joint model.
        given: each partner's `Part.of` for the held-out rows.
        without: for each partner the margins of these rows by a model without it; empty if that model is `alone`.
        sums: how many sums each partner got in each step; None for trees.
        notes: lines for the label holder.
        with_partner: like `without`, by a model with the partner; empty if that is the joint one. Trees compare the
            models before and after a partner's turn.
        kept_trees: how many trees each partner's turn has kept.
        starts_anew: whether these start from a constant, and do not continue those that were grown alone.
    """

    model: Linear | Trees | SharedTrees
    given: dict[str, Array]
    without: dict[str, Array]
    sums: dict[str, int] | None = None
    notes: tuple[str, ...] = ()
    with_partner: dict[str, Array] = field(default_factory=dict)
    kept_trees: dict[str, int] = field(default_factory=dict)
    starts_anew: bool = False


class PartnerResult(NamedTuple):
    """What a partner ends with: its score, the unit to which that is rounded, its number of sums, and notes."""

    score: Linear
    unit: float
    sums: int
    notes: list[str]


def own_inputs(x: Array, levels: list[int], is_scorecard: bool) -> tuple[Input, ...]:
    """Return the label holder's inputs for its training rows. No sum over them leaves, so no label limit applies.

    Raises:
        RoundFailed: they are too many.
    """
    rows = x.shape[1]
    if is_scorecard:
        min_rows = min(max(rows // OWN_BIN_DIVISOR, OWN_BIN_ROWS), BIN_PEOPLE)
        inputs = finest_scorecard(x, levels, min_rows, most_inputs(rows))
    else:
        inputs = inputs_of(x, levels, min_size=1, max_cuts=None)
    verify_input_count(inputs, rows)
    return inputs


def train_alone(side: Side, sample: Sample) -> Script[Linear]:
    """Return the model on the label holder's columns."""
    x = sample.x[:, sample.training]
    inputs = yield from computed(own_inputs, x, sample.levels, side.terms.model == "scorecard", text="training alone")
    return (yield from computed(fitted, inputs, x, targets_of(sample)))


def lead(
    side: Side, sample: Sample, alone: Linear, alone_people: int, free_columns: Collection[int] = ()
) -> Script[Joint]:
    """Train as the label holder.

    `alone` is its own model, which was trained on `alone_people`. `free_columns` are as for `monotone`.
    """
    sums, notes = yield from label_limits.share_out_sums(side, sample)
    start = yield from computed(start_from, alone, alone_people, sample, text="training on the own columns")
    asker = ASKERS[side.terms.scheme](side, sample.training_ids, sums)
    yield from asker.begin()

    id_of_row = sample.id_of_row[sample.training]
    weights, residuals = start.weights, start.residuals
    scores = np.empty((0, len(id_of_row)))
    senders = []  # The partner of each of the scores.
    for step in range(min(_gradient_steps(side), max(sums.values()))):
        partners = [partner for partner in sums if step < sums[partner]]  # k inputs have only k directions.
        # Summed for each id, or the vector's length would tell partners how many rows we have.
        vector = np.bincount(id_of_row, residuals)
        if not side.terms.waive_label_limits:  # This only turns the directions. The fit below uses all rows in full.
            person_of_id = sample.person_of_id[: sample.training_ids]
            vector = label_limits.capped_residuals(vector, person_of_id, sum(sums.values()))
        scale = scale_for(sample.training_ids, float(np.linalg.norm(vector)))
        yield from asker.give(vector * scale, partners, f"step {step + 1} of {_gradient_steps(side)}")
        for partner in partners:
            by_id = yield from receive_array(partner, "<f8", sample.training_ids, most=MAX_SCORE)
            scores = np.vstack([scores, by_id[id_of_row]])
            senders.append(partner)
        weights, residuals = yield from computed(start.fit_with, scores, weights)

    # The steps are over. Each partner gets its coefficients, and gives its total score of the held-out ids.
    coefficients = weights[len(start.weights) :]
    training_totals = {}
    for partner in side.partners:  # Each learns only the coefficients of its own scores.
        is_its = np.array(senders) == partner
        training_totals[partner] = coefficients[is_its] @ scores[is_its]
        yield send_array(partner, coefficients[is_its], "<f8")
    given = {}
    for partner in side.partners:
        if side.terms.monotone:
            by_id = yield from receive_array(partner, "<f8", sample.training_ids)
            training_totals[partner] = by_id[id_of_row]
        by_id = yield from receive_array(partner, "<f8", 1, sample.ids - sample.training_ids)
        given[partner] = by_id[:, sample.id_of_row[sample.held_out] - sample.training_ids]

    def finished(part: Linear, from_partners: Array) -> Linear:
        """Return the label holder's part as it is kept: monotone, if the job says so."""
        if not side.terms.monotone:
            return part
        return with_fitted_constant(monotone(part, start.x, free_columns), start.x, start.targets, from_partners)

    without = {}
    if len(side.partners) > 1:
        for partner in side.partners:
            of_others = {name: totals for name, totals in training_totals.items() if name != partner}
            text = "measuring what each partner adds"
            without[partner] = yield from computed(_margins_with, start, sample, of_others, given, finished, text=text)
    model = yield from computed(start.own_part, weights, coefficients @ scores)
    model = yield from computed(finished, model, sum(training_totals.values()))
    return Joint(model, given, without, sums, tuple(notes))


def _gradient_steps(side: Side) -> int:
    """Return the steps in which partners get sums. With monotone bins, the last of all steps has none."""
    return side.terms.steps - 1 if side.terms.monotone else side.terms.steps


def _margins_with(
    start: Start,
    sample: Sample,
    training_totals: dict[str, Array],
    given: dict[str, Array],
    finished: Callable[[Linear, Array], Linear],
) -> Array:
    """Refit on the total scores of the partners in `training_totals`, and return the margins of the held-out rows.

    The label holder's part is `finished` as that of the joint model is, so that only the missing partner differs.
    """
    factor = FITTED_SCORE_FACTOR if sample.is_logistic else FITTED_SCORE_FACTOR / start.targets.y.std()
    training_scores = factor * np.array(list(training_totals.values()))
    held_out_scores = factor * np.concatenate([given[partner] for partner in training_totals])
    weights, _ = start.fit_with(training_scores, start.weights)
    coefficients = weights[len(start.weights) :]
    from_partners = coefficients @ training_scores
    own_part = finished(start.own_part(weights, from_partners), from_partners)
    return np.asarray(own_part.of(sample.x[:, sample.held_out]) + coefficients @ held_out_scores)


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
    for step in range(min(_gradient_steps(side), sums)):
        gradient = yield from answerer.take(f"step {step + 1} of {_gradient_steps(side)}")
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
