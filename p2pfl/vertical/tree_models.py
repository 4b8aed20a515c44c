"""The stored forms of trees in vertical learning, in which members have different columns about the same people.

The *label holder* has the target, and each other member is a *partner*. `models.py` puts these classes together:

- `Trees` are ordinary boosted trees at the label holder. A partner's splits enter them as columns of *answers*, left or
  right, one for each of that partner's `Question`s.
- Under *shared leaves*, the leaves' values stay split into secret shares between the label holder and a partner. Each
  of the two keeps a `Turn`, and the label holder's turns with all partners are its `SharedTrees`.

`x` is always a member's own columns, [columns, rows]. A *margin* is a prediction before the logistic function, if there
is one.
"""

import math
from functools import cached_property
from typing import Annotated, Any, Self

import numpy as np
from pydantic import Field, model_validator

from p2pfl.core.settings import Settings
from p2pfl.crypto.draws import Array
from p2pfl.crypto.homomorphic.entries import ENTRY_BITS
from p2pfl.studies.boosting.forest import Forest

LEAF_FRACTION = 18
"""A shared leaf is a signed number of 32 bits, with so many of them behind the point."""


class Trees(Settings):
    """Boosted trees, as XGBoost stores them."""

    xgboost: dict[str, Any]

    @cached_property
    def _forest(self) -> Forest:
        return Forest.from_xgboost(self.xgboost)

    def of(self, x: Array) -> Array:
        """Return the margins, float64 [rows], for `x` [columns, rows]."""
        return self._forest.margins(x.T)[:, 0]

    def gains(self) -> Array:
        """Return each column's share of the gain of all splits, float64 [columns]."""
        return self._forest.gains()

    def effects(self, x: Array) -> Array:
        """Return how far each column moves each margin from the average, float64 [columns, rows]."""
        return self._forest.effects(x.T)[:, :, 0].T


class Question(Settings):
    """A split of a tree on one member's column. It asks whether a row goes right.

    Attributes:
        column: the column's place in that member's `x`.
        at: a row goes right if its number is at least this; with `is_level`, if it has the level at this position.
        if_missing: the answer for a missing value.
    """

    column: int
    at: float
    is_level: bool
    if_missing: bool

    def of(self, x: Array) -> Array:
        """Return bool [rows]. Numbers count as float32, as they do in the bins."""
        values = x[self.column].astype(np.float32)
        goes_right = values == self.at if self.is_level else values >= self.at
        return np.where(np.isnan(values), self.if_missing, goes_right)


class Turn(Settings):
    """One member's part of the trees that the label holder has grown with one partner. There may be no tree.

    A tree asks one question at each level. A row's leaf has the number whose bit k is its answer at level k.

    Attributes:
        questions: [trees][levels]; None where the question is the other member's.
        leaves: [trees][2 ** levels], this member's shares. The two members' add up to the leaves, modulo 2 ** 32.
    """

    questions: tuple[tuple[Question | None, ...], ...] = ()
    leaves: tuple[tuple[Annotated[int, Field(ge=0, lt=2**32)], ...], ...] = Field(default=(), repr=False)

    @model_validator(mode="after")
    def _check_shapes(self) -> Self:
        depths = {len(of_tree) for of_tree in self.questions}
        needed = [2 ** len(of_tree) for of_tree in self.questions]
        if len(depths) > 1 or [len(of_tree) for of_tree in self.leaves] != needed:
            raise ValueError("the leaves do not fit the questions")
        return self

    @property
    def own_questions(self) -> list[Question]:
        """The questions of this member, tree by tree and level by level."""
        return [question for of_tree in self.questions for question in of_tree if question is not None]

    @property
    def is_own(self) -> Array:
        """Whether each question is this member's, bool [trees, levels]."""
        flags = [[question is not None for question in of_tree] for of_tree in self.questions]
        return np.array(flags, bool) if flags else np.zeros((0, 0), bool)

    @property
    def shares(self) -> Array:
        """The `leaves` as uint32 [trees, 2 ** levels]."""
        return np.array(self.leaves, np.uint32) if self.leaves else np.zeros((0, 1), np.uint32)

    def entries(self, *, is_partner: bool) -> int:
        """Return how many encrypted entries hold the partner's answers about a person; see `shared_scoring.py`."""
        is_partners_question = self.is_own if is_partner else ~self.is_own
        return math.ceil(int(is_partners_question.sum()) / ENTRY_BITS)


class SharedTrees(Settings):
    """The label holder's part of trees whose leaves stay shared.

    A row's margin is that of `start`, plus one *score* for each partner: the sum of the row's leaves in its turn.

    Attributes:
        start: trees on the label holder's columns, which the joint ones continue.
        unit: of the leaves, in margins: 1 for two classes, and for a number in the target's unit.
        turns: by partner, in the order in which they were grown.
    """

    start: Trees
    unit: float
    turns: dict[str, Turn]

    def of(self, x: Array) -> Array:
        """Return the margins without the partners' scores, float64 [rows], for `x` [columns, rows]."""
        return self.start.of(x)

    def scores_of(self, sums: Array) -> Array:
        """Return a partner's scores, float64 [1, rows], for the opened sums of leaves, int32 [rows]."""
        return np.asarray(sums[None] * (self.unit / 2**LEAF_FRACTION))
