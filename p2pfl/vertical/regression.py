"""A joint regression or scorecard in a few steps, without an arbiter.

In each step a partner learns its gradient through the encrypted product, and sends one score for each person: its
inputs times a new direction. The label holder refits on its own inputs and all scores so far. In the end, a partner
gets the coefficients of its scores, and its weights are its directions times these.
"""

from dataclasses import dataclass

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
from p2pfl.vertical.label_limits import BIN_PEOPLE, OWN_BIN_ROWS, SumCount
from p2pfl.vertical.models import Trees, rounded, score_unit
from p2pfl.vertical.newton import fit, fitted, linear_of, weighted_sum, with_ones
from p2pfl.vertical.products import ANSWERERS, ASKERS, scale_for
from p2pfl.vertical.sample import Sample
from p2pfl.vertical.side import Side, receive_array, send_array, send_message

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
        without: for each partner the margins of these rows by a model without it; empty if there is only one partner.
        sums: how many sums each partner got in each step; None for trees.
    """

    model: Linear | Trees
    given: dict[str, Array]
    without: dict[str, Array]
    sums: dict[str, int] | None = None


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
        inputs = inputs_of(x, levels, min_rows=1, max_cuts=None)
    verify_input_count(inputs, rows)
    return inputs


def train_alone(side: Side, sample: Sample) -> Script[Linear]:
    """Return the model on the label holder's columns."""
    x, y = sample.x[:, sample.training], sample.y[sample.training]
    inputs = yield from computed(own_inputs, x, sample.levels, side.terms.model == "scorecard", text="training alone")
    return (yield from computed(fitted, inputs, x, y, sample.is_logistic))


def lead(side: Side, sample: Sample) -> Script[Joint]:
    """Train as the label holder."""
    x, y = sample.x[:, sample.training], sample.y[sample.training]
    person = sample.person[sample.training]
    people = sample.training_people
    sums = yield from label_limits.share_out_sums(side, person, y, sample.is_logistic)
    inputs = yield from computed(own_inputs, x, sample.levels, side.terms.model == "scorecard")
    own_matrix = yield from computed(lambda: with_ones(matrix_of(inputs, x)))
    weights, residuals = yield from computed(fit, own_matrix, y, sample.is_logistic, text="training on the own columns")
    asker = ASKERS[side.terms.scheme](side, people, sums)
    yield from asker.begin()

    def refit(scores: Array, start: Array) -> tuple[Array, Array]:
        """Fit on the own inputs and further scores [scores, rows]. The weights are in that order."""
        return fit(with_ones(own_matrix[1:], scores), y, sample.is_logistic, start)

    scores = np.empty((0, len(y)))
    senders = []  # The partner of each of the scores.
    for step in range(min(side.terms.steps, max(sums.values()))):
        partners = [partner for partner in sums if step < sums[partner]]  # k inputs have only k directions.
        # Summed for each person, or the vector's length would tell partners how many rows we have.
        vector = np.bincount(person, residuals)
        scale = scale_for(people, float(np.linalg.norm(vector)))
        yield from asker.give(vector * scale, partners, f"step {step + 1} of {side.terms.steps}")
        for partner in partners:
            by_person = yield from receive_array(partner, "<f8", people, most=MAX_SCORE)
            scores = np.vstack([scores, by_person[person]])
            senders.append(partner)
        weights, residuals = yield from computed(refit, scores, weights)

    # The steps are over. Each partner gets its coefficients, and gives its total score of the held-out people.
    own_weights, coefficients = weights[: len(own_matrix)], weights[len(own_matrix) :]
    training_totals = {}
    for partner in side.partners:  # Each learns only the coefficients of its own scores.
        is_its = np.array(senders) == partner
        training_totals[partner] = coefficients[is_its] @ scores[is_its]
        yield send_array(partner, coefficients[is_its], "<f8")
    given = {}
    for partner in side.partners:
        by_person = yield from receive_array(partner, "<f8", 1, sample.people - people)
        given[partner] = by_person[:, sample.person[sample.held_out] - people]

    def margins_without(partner: str) -> Array:
        """Refit on the other partners' total scores, and return the margins of the held-out rows."""
        others = [name for name in side.partners if name != partner]
        factor = FITTED_SCORE_FACTOR if sample.is_logistic else FITTED_SCORE_FACTOR / y.std()
        refitted, _ = refit(np.array([training_totals[name] * factor for name in others]), own_weights)
        from_others = factor * refitted[len(own_matrix) :] @ np.concatenate([given[name] for name in others])
        return np.asarray(linear_of(inputs, refitted).of(sample.x[:, sample.held_out]) + from_others)

    without = {}
    if len(side.partners) > 1:
        for partner in side.partners:
            without[partner] = yield from computed(margins_without, partner, text="measuring what each partner adds")
    return Joint(linear_of(inputs, own_weights), given, without, sums)


def follow(side: Side, sample: Sample) -> Script[tuple[Linear, float, int]]:
    """Train as a partner. Return its score, the unit to which that is rounded, and its number of sums."""
    holder = side.terms.holder
    x = sample.x[:, sample.training]
    inputs = yield from _agree_on_inputs(side, x, sample.levels)
    matrix = yield from computed(matrix_of, inputs, x, text="preparing the columns")
    whitening, integers = yield from computed(label_limits.whitened, matrix, side)
    answerer = ANSWERERS[side.terms.scheme](side, integers)
    yield from computed(side.before_scores)  # Counts this job's scores against the consent, before any has left.
    yield from answerer.begin()

    # Each score is one linear equation about a person's inputs. So the steps are few, and the scores are rounded.
    directions = np.empty((0, len(inputs)))
    for step in range(min(side.terms.steps, len(inputs))):
        gradient = yield from answerer.take(f"step {step + 1} of {side.terms.steps}")
        direction = yield from computed(_next_direction, whitening, gradient, directions)
        directions = np.vstack([directions, direction])
        scores = yield from computed(weighted_sum, direction, matrix)
        yield send_array(holder, rounded(scores, score_unit(scores)), "<f8")

    coefficients = yield from receive_array(holder, "<f8", len(directions))
    score = Linear(inputs=inputs, weights=tuple((coefficients @ directions).tolist()))
    totals = yield from computed(score.of, sample.x)
    unit = score_unit(totals[sample.training])
    yield send_array(holder, rounded(totals[sample.held_out], unit), "<f8")
    return score, unit, len(inputs)


def _agree_on_inputs(side: Side, x: Array, levels: list[int]) -> Script[tuple[Input, ...]]:
    """Return a partner's inputs for its training rows: the finest for which the label holder allows a sum each."""
    people = x.shape[1]
    min_people = label_limits.min_bin_people(side)
    is_scorecard = side.terms.model == "scorecard"
    coarsest = yield from computed(inputs_of, x, levels, min_people, 1 if is_scorecard else None)
    verify_input_count(coarsest, people)
    inputs = coarsest  # A regression has no choice.
    if is_scorecard:
        inputs = yield from computed(finest_scorecard, x, levels, min_people, most_inputs(people))
    allowed = yield from label_limits.request_sums(side, len(coarsest), len(inputs))
    if allowed < len(inputs):
        inputs = yield from computed(finest_scorecard, x, levels, min_people, allowed)
    yield send_message(side.terms.holder, SumCount(sums=len(inputs)))
    return inputs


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
