"""Corrects a linear model that one member has fitted by itself, so that it can be added to other members' models.

In a vertical job, members have different columns about partly the same people. The *label holder* has the target, and
has fitted the model `alone` on all its people. Each *partner* sends it *scores*: for each row, a weighted sum of the
partner's columns. The joint model of `regression.py` is the label holder's *part* plus multiples of these scores.

That can only be fitted on the *common* people, whom the partners know too. They may be few, so that new weights would
be worse than those of `alone`. So two models are fitted on them, without the scores and with them, and the part gets

    weights of `alone` + (weights with partners - weights without partners)

Both fits have the same chance errors, so these mostly cancel. If all people are common, the result is the second fit.
`start_from` makes the first fit, `Start.fit_with` the second, and `Start.own_part` applies the formula.
"""

from dataclasses import dataclass

import numpy as np

from p2pfl.crypto.draws import Array
from p2pfl.vertical.inputs import Linear, matrix_of
from p2pfl.vertical.newton import Targets, fit, linear_of, with_ones
from p2pfl.vertical.rows.sample import Sample

PEOPLE_FOR_A_WEIGHT = 20
"""With so many common people for each input of `alone`, its weights are corrected one by one."""
ENOUGH_SHARE = 0.5
"""They are also corrected one by one if this share of the label holder's people is common."""


@dataclass(frozen=True)
class Start:
    """The first fit, without partners, and the data to repeat it with them. The rows are the common ones in training.

    Attributes:
        alone: the model to correct.
        x: the label holder's columns, [columns, rows].
        targets: the labels and sample weights of these rows.
        matrix: the label holder's regressors in both fits, [regressors, rows]. The first is all ones, for the
            intercept. The others are the inputs (features) of `alone`; or, with few people, only its standardized
            prediction.
        effects: converts weights of the regressors after the first into weights of `alone`, [inputs, regressors - 1].
        weights: the result of the first fit, [regressors].
        residuals: of that fit, [rows].
    """

    alone: Linear
    x: Array
    targets: Targets
    matrix: Array
    effects: Array
    weights: Array
    residuals: Array

    def fit_with(self, scores: Array, first_guess: Array) -> tuple[Array, Array]:
        """Fit on the regressors and the partners' `scores` [scores, rows], beginning the search at `first_guess`.

        Returns:
            The weights [regressors + scores], and the residuals [rows].
        """
        without_ones = self.matrix[1:]
        return fit(with_ones(without_ones, scores), self.targets, first_guess)

    def own_part(self, joint_weights: Array, from_partners: Array) -> Linear:
        """Return the label holder's part of a joint model.

        Args:
            joint_weights: from `fit_with`.
            from_partners: what the scores add to that fit's margins (its log odds or predicted numbers), [rows].
        """
        slopes = slice(1, len(self.weights))  # without the intercept, and without the weights of the partners' scores
        difference = joint_weights[slopes] - self.weights[slopes]
        corrected = np.array(self.alone.weights) + self.effects @ difference
        part = linear_of(self.alone.inputs, np.append(self.alone.intercept, corrected))
        # The joint model applies only to common people, whose mean target may differ from that of the others.
        return with_fitted_constant(part, self.x, self.targets, from_partners)


def start_from(alone: Linear, alone_people: int, sample: Sample) -> Start:
    """Make the first fit on a `sample` of common people. `alone_people` is how many `alone` was trained on."""
    x = sample.x[:, sample.training]
    people = sample.people_in(sample.training)
    has_people_for_each_weight = people >= PEOPLE_FOR_A_WEIGHT * len(alone.inputs)
    is_large_share_common = people >= ENOUGH_SHARE * alone_people
    if has_people_for_each_weight or is_large_share_common:
        matrix = with_ones(matrix_of(alone.inputs, x))
        effects = np.eye(len(alone.inputs))
    else:  # Too few people to correct each weight, so all weights get one common factor.
        margins = alone.of(x)
        deviation = float(margins.std()) or 1.0
        matrix = with_ones((margins - margins.mean())[None] / deviation)
        effects = np.array(alone.weights)[:, None] / deviation
    targets = targets_of(sample)
    weights, residuals = fit(matrix, targets)
    return Start(alone, x, targets, matrix, effects, weights, residuals)


def with_fitted_constant(part: Linear, x: Array, targets: Targets, from_partners: Array | float = 0.0) -> Linear:
    """Return a part with the intercept that fits the rows `x` best, given what partners add to their margins."""
    ones = np.ones((1, x.shape[1]), np.float32)
    (constant,), _ = fit(ones, targets, offset=part.of(x) + from_partners)
    return part.model_copy(update={"intercept": part.intercept + float(constant)})


def targets_of(sample: Sample) -> Targets:
    """Return the targets of the rows in training."""
    return Targets(sample.y[sample.training], sample.is_logistic, sample.weights[sample.training])
