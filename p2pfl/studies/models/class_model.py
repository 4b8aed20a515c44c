"""The model of a multinomial or ordinal regression, which predicts one of three or more classes.

It is made of *scores*, each a weighted sum of functions of the columns (`Additive`). From these it computes a *margin*
for each class: the logarithm of its probability, up to a constant. The input `x` has each column by name as float64
[rows]. `fitted.py` adds the description of the columns, and writes and reads the model's file.
"""

import math
from collections.abc import Mapping
from typing import Annotated, Self

import numpy as np
from pydantic import Field, model_validator

from p2pfl.core.settings import Settings
from p2pfl.mpc.study import Array
from p2pfl.studies.models.additive import Additive, Finite


class ClassModel(Settings):
    """A regression for three or more classes. It has a margin for each, whose softmax is their probabilities.

    Attributes:
        scores: a multinomial model has one for each class but the first: its log-odds against the first class. An
            ordinal model has a single score.
        thresholds: None in a multinomial model. In an ordinal one, logit P(class <= k) = thresholds[k] - score.
    """

    scores: Annotated[tuple[Additive, ...], Field(strict=False, min_length=1, max_length=256)]
    thresholds: Annotated[tuple[Finite, ...], Field(strict=False, min_length=2, max_length=256)] | None = None

    @model_validator(mode="after")
    def _check_thresholds(self) -> Self:
        if self.thresholds and (len(self.scores) > 1 or (np.diff(self.thresholds) <= 0).any()):
            raise ValueError("an ordinal model needs one score, and ascending thresholds")
        if self.classes < 3:
            raise ValueError("a multinomial model needs at least two scores")
        return self

    @property
    def classes(self) -> int:
        """The number of classes."""
        return 1 + len(self.thresholds or self.scores)

    def problems(self, x: Mapping[str, Array]) -> dict[str, Array]:
        """Return `Additive.problems`. All scores have the same parts."""
        return self.scores[0].problems(x)

    def margins(self, x: Mapping[str, Array], row_count: int) -> Array:
        """Return [rows, classes]; NaN for rows with `problems`."""
        return self._margins_of(np.stack([score.margins(x, row_count) for score in self.scores], -1))

    def effects(self, x: Mapping[str, Array], row_count: int) -> Array:
        """Return by how much each column moves each margin from its mean, as [rows, columns, classes]."""
        # A margin need not be linear in the scores. So compare it with and without each column's effect on the scores.
        scores = np.stack([score.margins(x, row_count) for score in self.scores], -1)[:, None]  # [rows, 1, scores]
        by_score = np.array([list(score.effects(x, row_count).values()) for score in self.scores])
        effects_on_scores = by_score.reshape(len(self.scores), len(x), row_count).T  # [rows, columns, scores]
        without_column = self._margins_of(scores - effects_on_scores)
        return np.asarray(self._margins_of(scores) - without_column)

    def _margins_of(self, scores: Array) -> Array:
        """Return the margins [..., classes] for the values of the scores [..., scores]."""
        if self.thresholds is None:
            of_first_class = scores[..., :1] * 0  # 0, or NaN for a row without a prediction
            return np.concatenate([of_first_class, scores], -1)
        # A class's margin is log(sigmoid(upper - score) - sigmoid(lower - score)). That difference would lose digits,
        # so it is computed as sigmoid(upper - score) * sigmoid(score - lower) * (1 - exp(lower - upper)).
        lower = np.array([-math.inf, *self.thresholds])
        upper = np.array([*self.thresholds, math.inf])
        with np.errstate(all="ignore"):
            inside = -np.logaddexp(0, scores - upper) - np.logaddexp(0, lower - scores)
            return np.asarray(inside + np.log(-np.expm1(lower - upper)))
