"""The label holder's side of a joint regression or scorecard, which takes a few steps and needs no arbiter.

The *label holder* has the target, and each *partner* has further columns about the same people
(`partner_regression.py`). In each step a partner learns its gradient through an encrypted product, and sends one
*score* for each id: its inputs times a new direction. The label holder refits on its own inputs and all scores so far.
In the end, a partner gets the coefficients of its scores. `start.py` says how the label holder's part follows from the
model that it has trained alone. For monotone bins, each member then moves its weights to the nearest monotone ones.

A `Script` is a generator that yields what to send, to receive, or to compute in another thread (`computed`).
"""

from collections.abc import Callable, Collection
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
    most_inputs,
    verify_input_count,
)
from p2pfl.vertical.joint import Joint
from p2pfl.vertical.label_limits import BIN_PEOPLE, OWN_BIN_ROWS
from p2pfl.vertical.monotone import monotone
from p2pfl.vertical.newton import fitted
from p2pfl.vertical.products import ASKERS, scale_for
from p2pfl.vertical.sample import Sample
from p2pfl.vertical.side import Side, receive_array, send_array
from p2pfl.vertical.start import Start, start_from, targets_of, with_fitted_constant

MAX_SCORE = 1e6
"""In a step. A direction has length 1, and 2,000 standardized inputs of a million people stay below 45,000."""
OWN_BIN_DIVISOR = 20
"""A bin of the label holder has one in so many of its rows, but from `OWN_BIN_ROWS` to `BIN_PEOPLE`."""
FITTED_SCORE_FACTOR = 100
"""A fitted score is multiplied by this before it is fitted again, so that the penalty does not shrink it twice."""


class _Fit(NamedTuple):
    """The label holder's fit after the last step.

    Attributes:
        scores: all that partners have sent, [scores, rows in training].
        senders: the partner that has sent each of them.
        weights: first those of the label holder's own part, and then `coefficients`.
        coefficients: of the scores.
    """

    scores: Array
    senders: list[str]
    weights: Array
    coefficients: Array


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

    `alone` is its own model, which was trained on `alone_people`. `free_columns` need not be monotone.
    """
    sums, notes = yield from label_limits.share_out_sums(side, sample)
    start = yield from computed(start_from, alone, alone_people, sample, text="training on the own columns")
    fit = yield from _steps(side, sample, start, sums)
    training_totals, given = yield from _total_scores(side, sample, fit)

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
    model = yield from computed(start.own_part, fit.weights, fit.coefficients @ fit.scores)
    model = yield from computed(finished, model, sum(training_totals.values()))
    return Joint(model, given, without, sums, tuple(notes))


def _steps(side: Side, sample: Sample, start: Start, sums: dict[str, int]) -> Script[_Fit]:
    """Give partners their gradients, and refit on their scores. `sums` is the length of each partner's gradient."""
    asker = ASKERS[side.terms.scheme](side, sample.training_ids, sums)
    yield from asker.begin()
    id_of_row = sample.id_of_row[sample.training]
    weights, residuals = start.weights, start.residuals
    scores = np.empty((0, len(id_of_row)))
    senders = []
    for step in range(min(side.terms.gradient_steps, max(sums.values()))):
        partners = [partner for partner in sums if step < sums[partner]]  # k inputs have only k directions.
        # Summed for each id, or the vector's length would tell partners how many rows we have.
        vector = np.bincount(id_of_row, residuals)
        if not side.terms.waive_label_limits:  # This only turns the directions. The fit below uses all rows in full.
            person_of_id = sample.person_of_id[: sample.training_ids]
            vector = label_limits.capped_residuals(vector, person_of_id, sum(sums.values()))
        scale = scale_for(sample.training_ids, float(np.linalg.norm(vector)))
        yield from asker.give(vector * scale, partners, f"step {step + 1} of {side.terms.gradient_steps}")
        for partner in partners:
            by_id = yield from receive_array(partner, "<f8", sample.training_ids, most=MAX_SCORE)
            scores = np.vstack([scores, by_id[id_of_row]])
            senders.append(partner)
        weights, residuals = yield from computed(start.fit_with, scores, weights)
    return _Fit(scores, senders, weights, coefficients=weights[len(start.weights) :])


def _total_scores(side: Side, sample: Sample, fit: _Fit) -> Script[tuple[dict[str, Array], dict[str, Array]]]:
    """Tell each partner the coefficients of its own scores, and get its total score.

    Returns:
        By partner, the total scores of the rows in training, [rows]; and those of the held-out rows, [1, rows].
    """
    in_training = {}
    for partner in side.partners:
        is_its = np.array(fit.senders) == partner
        in_training[partner] = fit.coefficients[is_its] @ fit.scores[is_its]
        yield send_array(partner, fit.coefficients[is_its], "<f8")
    held_out = {}
    for partner in side.partners:
        if side.terms.monotone:  # The partner has moved its weights, so its total no longer follows from its scores.
            by_id = yield from receive_array(partner, "<f8", sample.training_ids)
            in_training[partner] = by_id[sample.id_of_row[sample.training]]
        # Ids are numbered so that those in training come first.
        by_id = yield from receive_array(partner, "<f8", 1, sample.ids - sample.training_ids)
        held_out[partner] = by_id[:, sample.id_of_row[sample.held_out] - sample.training_ids]
    return in_training, held_out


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
