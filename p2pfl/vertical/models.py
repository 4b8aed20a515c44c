"""The stored models of vertical learning, in which members have different columns about the same people.

The *label holder* has the target column, and keeps a `Model`. Each other member, a *partner*, keeps a `Part`. There are
three kinds of joint model, which differ in what a partner contributes to the prediction for a person:

- A linear model: the partner gives a *score*, the weighted sum of its own columns.
- Trees whose leaves the label holder has: the partner gives an *answer*, left or right, to each `Question` (a split)
  on its columns.
- Trees with shared leaves: the leaves' values stay split into secret shares between the two members (`Turn`). The
  partner's answers stay encrypted, and the label holder learns only the sum of the person's leaves.

For predictions, a partner publishes a *table for scoring* (`scoring.py`), in which the label holder looks people up. It
has a fixed number of 64-bit *words* for each person. Under shared leaves, these hold the answers packed into encrypted
*entries* of `ENTRY_BITS` bits (`shared_scoring.py`).

`x` is always a member's own columns, [columns, rows]. A *margin* is a prediction before the logistic function, if there
is one. Training measures a model with the same methods that predict later.
"""

import math
from collections.abc import Mapping
from functools import cached_property
from typing import Annotated, Any, Literal, Self

import numpy as np
from pydantic import Field, model_validator

from p2pfl.core.settings import Settings
from p2pfl.core.table_terms import ColumnTerms
from p2pfl.crypto.draws import Array
from p2pfl.crypto.homomorphic.entries import ENTRY_BITS
from p2pfl.studies.boosting.forest import Forest
from p2pfl.vertical.inputs import Linear
from p2pfl.vertical.newton import predictions_of

SCORE_STEPS = 32
"""Scores are rounded to their standard deviation in training, divided by this. Exact ones would reveal the columns."""
WORD_BITS = 64
"""The size of a word in a table for scoring. A word holds one score, or 64 answers."""
NAMED_COLUMNS = 3
"""A partner may agree to give *reasons*: up to this many of its columns that raise a person's score most."""
CODE_BASE = 1024
"""These columns travel as the digits of one number in this base: each one's place plus 1, or 0 for none."""
LEAF_FRACTION = 18
"""A shared leaf is a signed number of 32 bits, with so many of them behind the point."""


def score_unit(scores: Array) -> float:
    """Return the unit to which these scores of the people in training are rounded."""
    return float(scores.std()) / SCORE_STEPS or 1.0


def rounded(scores: Array, unit: float) -> Array:
    """Return the nearest multiples of `unit`. Adding 0 turns -0 into 0, whose sign would tell one more bit."""
    return np.asarray(np.rint(scores / unit) * unit + 0.0)


def words_for(answers: int | None, *, has_reasons: bool = False) -> int:
    """Return how many words a person has in a partner's table for scoring.

    `answers` is the number of the partner's answers for trees, and None for a linear model, where it gives a score.

    One extra word comes first and is all zeros. Looking up a person whom the partner lacks gives random words, so this
    word tells the label holder whether the partner has the person.
    """
    if answers is not None:
        return 1 + math.ceil(answers / WORD_BITS)
    return 3 if has_reasons else 2  # The code of the reasons follows the score.


def words_for_entries(entries: int) -> int:
    """Return how many words a person has in a partner's table for scoring, under shared leaves.

    After the word of zeros come the person's position in the encrypted vectors and the entries, half a word each.
    """
    return 1 + math.ceil((1 + entries) / 2)


def column_effects(model: Linear, x: Array) -> Array:
    """Return how far each column moves each row's sum from that of an average row, float64 [columns, rows]."""
    effects = np.zeros(x.shape)
    for input, weight in zip(model.inputs, model.weights, strict=True):
        effects[input.column] += weight * input.of(x)  # Inputs are centered.
    return effects


def code_of_columns(effects: Array) -> Array:
    """Return for each row the code of the columns that raise its sum most, float64 [rows]."""
    strongest = np.argsort(-effects, axis=0, kind="stable")[:NAMED_COLUMNS]
    digits = np.where(np.take_along_axis(effects, strongest, 0) > 0, strongest + 1, 0)
    digit_values = float(CODE_BASE) ** np.arange(len(digits))
    return np.asarray(digit_values @ digits)


def columns_in_code(code: float) -> list[int]:
    """Return the places of the columns in one row's `code_of_columns`, the strongest first."""
    digits = [int(code) // CODE_BASE**rank % CODE_BASE for rank in range(NAMED_COLUMNS)]
    return [digit - 1 for digit in digits if digit]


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
        """Return how many entries hold the partner's answers about a person; see `shared_scoring.py`."""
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


class _Stored(Settings):
    """What a `Part` and a `Model` both store.

    Attributes:
        format: 2 for trees whose leaves stay shared, and else 1.
        run: the salt of the attempt that trained it, in hexadecimal. Only parts of one run fit together.
        id: the member's columns of ids.
        columns: how its other columns are read, in the order of the model's.
    """

    format: Literal[1, 2] = 1
    run: str
    id: tuple[str, ...]
    columns: dict[str, ColumnTerms]


class Part(_Stored):
    """A partner's part of a joint model: a `score` that is rounded to `unit`, or its part of trees.

    Attributes:
        score: its weighted sum of columns, in a linear model; else None.
        unit: scores are rounded to multiples of this.
        questions: the splits on its columns, in trees whose leaves the label holder has; else empty.
        turn: its splits and its shares of the leaves, in trees with shared leaves; else None.
        names_reasons: whether it has agreed to tell with each score which of its columns raise that most.
    """

    kind: Literal["part"] = "part"
    score: Linear | None = None
    unit: float = 1.0
    questions: tuple[Question, ...] = ()
    turn: Turn | None = None
    names_reasons: bool = False

    @property
    def own_questions(self) -> list[Question]:
        """The questions that trees ask this partner. Under shared leaves, one may stand here several times."""
        return list(self.questions) if self.turn is None else self.turn.own_questions

    @property
    def entries(self) -> int:
        """The encrypted entries of a person in this partner's table for scoring; 0 unless the leaves stay shared."""
        return 0 if self.turn is None else self.turn.entries(is_partner=True)

    @property
    def words(self) -> int:
        """The words of a person in that table."""
        if self.turn is not None:
            return words_for_entries(self.entries)
        answers = len(self.questions) if self.score is None else None
        return words_for(answers, has_reasons=self.names_reasons)

    def of(self, x: Array) -> Array:
        """Return all that the label holder gets about these rows: [1, rows] scores, or [questions, rows] answers.

        With `names_reasons`, a second line has each row's `code_of_columns`.
        """
        if self.score is not None:
            scores = rounded(self.score.of(x), self.unit)
            if self.names_reasons:
                return np.array([scores, code_of_columns(column_effects(self.score, x))])
            return scores[None]
        answers = [question.of(x) for question in self.questions]
        return np.array(answers, bool).reshape(len(self.questions), x.shape[1])


class Model(_Stored):
    """The label holder's part of a joint model; or, without `together`, a model that a member uses on its own.

    Attributes:
        target: the name of the column that is predicted.
        classes: the two classes, of which the second is predicted; empty for a number.
        alone: the model on this member's columns.
        together: a sum to which the partners' scores are added; or trees on this member's columns and their answers;
            or trees with shared leaves, to which each partner gives one score.
        widths: how many scores or answers each partner gives, in the order of the trees' columns.
        named_columns: the columns of each partner that has agreed to name them in reasons.
        placeholders: cleaned ids that stood for "not known" in training. Partners are not asked about them.
    """

    kind: Literal["model"] = "model"
    target: str
    classes: tuple[str, ...]
    alone: Linear | Trees
    together: Linear | Trees | SharedTrees | None = None
    widths: dict[str, int] = Field(default_factory=dict)
    named_columns: dict[str, tuple[str, ...]] = Field(default_factory=dict)
    placeholders: tuple[str, ...] = ()

    def entries_of(self, partner: str) -> int:
        """Return `Part.entries` of a partner."""
        if isinstance(self.together, SharedTrees):
            return self.together.turns[partner].entries(is_partner=False)
        return 0

    def words_of(self, partner: str) -> int:
        """Return `Part.words` of a partner."""
        if isinstance(self.together, SharedTrees):
            return words_for_entries(self.entries_of(partner))
        answers = self.widths[partner] if isinstance(self.together, Trees) else None
        return words_for(answers, has_reasons=partner in self.named_columns)

    def name_of_score(self, partner: str) -> str:
        """Return what reasons and importances call a partner's part. Shared leaves mix in the own columns, too."""
        return f"joint trees with {partner}" if isinstance(self.together, SharedTrees) else partner

    def predict(self, x: Array, given: Mapping[str, Array] | None = None) -> Array:
        """Return each row's number or probability; with all partners' `Part.of`, by the joint model."""
        if given is None or self.together is None:
            return self.from_margins(self.alone.of(x))
        return self.from_margins(joint_margins(self.together, x, [given[name] for name in self.widths]))

    def additions(self, x: Array, given: Mapping[str, Array]) -> dict[str, Array]:
        """Return what each partner's turn adds to the margins of `alone` under shared leaves, float64 [rows].

        The joint trees may start from another model than `alone`. The difference between the two is credited to the
        first partner, so that `alone` and all additions sum to the joint margins.
        """
        additions = {partner: given[partner][0] for partner in self.widths}
        first = next(iter(additions))
        additions[first] = additions[first] + (self.together or self.alone).of(x) - self.alone.of(x)
        return additions

    def from_margins(self, margins: Array) -> Array:
        """Return the predictions for margins."""
        return predictions_of(margins, is_logistic=bool(self.classes))


def joint_margins(model: Linear | Trees | SharedTrees, x: Array, given: list[Array]) -> Array:
    """Return float64 [rows], from the label holder's columns and what partners have given."""
    if isinstance(model, Trees):
        return model.of(np.concatenate([x, *given], dtype=np.float32))
    margins = model.of(x)
    for scores in given:
        margins += scores[0]
    return margins
