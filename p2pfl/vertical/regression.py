"""A joint regression or scorecard in a few steps, without an arbiter.

In each step a partner learns its gradient through the encrypted product, and sends one score for each person: its
inputs times a new direction. The label holder refits on its own inputs and all scores so far. Residuals are summed for
each person before they are encrypted, so a partner does not learn how many rows a person has.
"""

from dataclasses import dataclass

import numpy as np

from p2pfl.core.errors import RoundFailed
from p2pfl.crypto.draws import Array
from p2pfl.gossip.vertical.script import Script, computed
from p2pfl.vertical import label_limits
from p2pfl.vertical.inputs import (
    Input,
    Linear,
    combined,
    fit,
    fitted,
    fitting,
    inputs_of,
    matrix_of,
    most_inputs,
    with_ones,
)
from p2pfl.vertical.label_limits import BIN_PEOPLE, OWN_BIN_ROWS, Count
from p2pfl.vertical.models import Trees, rounded, score_unit
from p2pfl.vertical.products import ANSWERERS, ASKERS, scale_for
from p2pfl.vertical.sample import Sample
from p2pfl.vertical.side import Side, got, put, tell

MAX_SCORE = 1e6
"""In a step. A direction has length 1, and 2,000 standardized inputs of a million people stay below 45,000."""


@dataclass(frozen=True)
class Joint:
    """What the label holder has after training.

    Attributes:
        given: each partner's `Part.of` for the held-out rows.
        without: for each partner the margins of these rows by a model without it; empty if there is only one.
    """

    model: Linear | Trees
    given: dict[str, Array]
    without: dict[str, Array]
    sums: dict[str, int] | None = None


def within_limit(inputs: tuple[Input, ...], rows: int) -> tuple[Input, ...]:
    """Return `inputs` if a member may have so many.

    Raises:
        RoundFailed: it may not.
    """
    if len(inputs) > most_inputs(rows):
        raise RoundFailed(
            f"the columns make {len(inputs):,} inputs, and {rows:,} rows allow {most_inputs(rows):,}; choose fewer"
        )
    return inputs


def own_inputs(x: Array, levels: list[int], is_scorecard: bool) -> tuple[Input, ...]:
    """Return the label holder's inputs for its training rows."""
    rows = x.shape[1]
    if not is_scorecard:
        return within_limit(inputs_of(x, levels, 1, None), rows)
    return within_limit(fitting(x, levels, min(max(rows // 20, OWN_BIN_ROWS), BIN_PEOPLE), most_inputs(rows)), rows)


def train_alone(side: Side, sample: Sample) -> Script[Linear]:
    """Return the model on the label holder's columns."""
    x, y = sample.x[:, sample.training], sample.y[sample.training]
    inputs = yield from computed(own_inputs, x, sample.levels, side.terms.model == "scorecard", text="training alone")
    return (yield from computed(fitted, inputs, x, y, sample.is_logistic))


def lead(side: Side, sample: Sample) -> Script[Joint]:
    """Train as the label holder."""
    x, y, person = sample.x[:, sample.training], sample.y[sample.training], sample.person[sample.training]
    people, is_logistic = sample.training_people, sample.is_logistic
    sums = yield from label_limits.allow(side, person, y, is_logistic)
    inputs = yield from computed(own_inputs, x, sample.levels, side.terms.model == "scorecard")
    own = yield from computed(lambda: with_ones(matrix_of(inputs, x)))
    w, residuals = yield from computed(fit, own, y, is_logistic, text="training on the own columns")
    asker = ASKERS[side.terms.scheme](side, people, sums)
    yield from asker.begin()

    scores, owners = np.empty((0, len(y))), []
    for step in range(min(side.terms.steps, max(sums.values()))):
        partners, vector = [name for name in sums if step < sums[name]], np.bincount(person, residuals)
        scale = scale_for(people, float(np.linalg.norm(vector)))
        yield from asker.give(vector * scale, partners, f"step {step + 1} of {side.terms.steps}")
        for partner in partners:
            scores = np.vstack([scores, (yield from got(partner, "<f8", people, most=MAX_SCORE))[person]])
            owners.append(partner)
        w, residuals = yield from computed(lambda s, w: fit(with_ones(own[1:], s), y, is_logistic, w), scores, w)

    totals, given, held_out = {}, {}, sample.person[sample.held_out] - people
    for partner in side.partners:
        is_its = np.array(owners) == partner
        totals[partner] = w[len(own) :][is_its] @ scores[is_its]
        yield put(partner, w[len(own) :][is_its], "<f8")
    for partner in side.partners:
        given[partner] = (yield from got(partner, "<f8", 1, sample.people - people))[:, held_out]

    def model_of(w: Array) -> Linear:
        return Linear(inputs=inputs, weights=tuple(w[1 : len(own)].tolist()), intercept=float(w[0]))

    def without(partner: str) -> Array:
        others = [name for name in side.partners if name != partner]
        # Scaled up, so that the penalty does not shrink these scores a second time.
        factor = 100 / (1 if is_logistic else y.std())
        v, _ = fit(
            with_ones(own[1:], np.array([totals[name] * factor for name in others])), y, is_logistic, w[: len(own)]
        )
        theirs = factor * v[len(own) :] @ np.concatenate([given[name] for name in others])
        return np.asarray(model_of(v).of(sample.x[:, sample.held_out]) + theirs)

    margins = {}
    for partner in side.partners if len(side.partners) > 1 else ():
        margins[partner] = yield from computed(without, partner, text="measuring what each partner adds")
    return Joint(model_of(w), given, margins, sums)


def follow(side: Side, sample: Sample) -> Script[tuple[Linear, float, int]]:
    """Train as a partner. Return its score, the unit to which that is rounded, and its number of sums."""
    holder, x, least = side.terms.holder, sample.x[:, sample.training], label_limits.bin_people(side)
    is_scorecard, people = side.terms.model == "scorecard", sample.training_people
    inputs = yield from computed(inputs_of, x, sample.levels, least, 1 if is_scorecard else None)
    fewest = len(within_limit(inputs, people))
    if is_scorecard:
        inputs = yield from computed(fitting, x, sample.levels, least, most_inputs(people))
    allowed = yield from label_limits.allowed(side, fewest, len(inputs))
    if allowed < len(inputs):
        inputs = yield from computed(fitting, x, sample.levels, least, allowed)
    yield tell(holder, Count(sums=len(inputs)))
    matrix = yield from computed(matrix_of, inputs, x, text="preparing the columns")
    white, integers = yield from computed(label_limits.whitened, matrix, side)
    answerer = ANSWERERS[side.terms.scheme](side, integers)
    yield from computed(side.before_scores)
    yield from answerer.begin()

    directions = np.empty((0, len(inputs)))
    for step in range(min(side.terms.steps, len(inputs))):
        gradient = yield from answerer.take(f"step {step + 1} of {side.terms.steps}")
        directions = np.vstack([directions, (yield from computed(_direction, white, gradient, directions))])
        scores = yield from computed(combined, directions[-1], matrix)
        yield put(holder, rounded(scores, score_unit(scores)), "<f8")

    weights = (yield from got(holder, "<f8", len(directions))) @ directions
    score = Linear(inputs=inputs, weights=tuple(weights.tolist()))
    scores = yield from computed(score.of, sample.x)
    unit = score_unit(scores[sample.training])
    yield put(holder, rounded(scores[sample.held_out], unit), "<f8")
    return score, unit, len(inputs)


def _direction(white: Array, white_gradient: Array, earlier: Array) -> Array:
    """Return a Newton direction that is orthonormal to the earlier ones.

    So the label holder's penalty on the coefficients of scores equals the penalty on this partner's weights.
    """

    def new(v: Array) -> Array:
        return np.asarray(v - earlier.T @ (earlier @ v))

    gradient = new(np.linalg.solve(white.T, white_gradient))
    direction = new(new(white @ (white.T @ gradient)))
    if not direction.any():  # Nothing is left to learn, and any new direction does.
        direction = new(np.eye(len(white))[(earlier**2).sum(0).argmin()])
    return np.asarray(direction / np.linalg.norm(direction))
