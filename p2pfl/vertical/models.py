"""The stored models of vertical learning, in which members have different columns about the same people.

The *label holder* has the target column, and keeps a `Model`. Each other member, a *partner*, keeps a `Part`. There are
three kinds of joint model, which differ in what a partner contributes to the prediction for a person:

- A linear model: the partner gives a *score*, the weighted sum of its own columns.
- Trees whose leaves the label holder has: the partner gives an *answer*, left or right, to each `Question` (a split)
  on its columns.
- Trees with shared leaves: the leaves' values stay split into secret shares between the two members (`Turn`). The
  partner's answers stay encrypted, and the label holder learns only the sum of the person's leaves.

For predictions, a partner publishes a *table for scoring*, in which the label holder looks people up. It has a fixed
number of 64-bit *words* for each person (`scoring_words.py`). Under shared leaves, these hold the answers packed into
encrypted *entries*. The classes of trees are in `tree_models.py`.

`x` is always a member's own columns, [columns, rows]. A *margin* is a prediction before the logistic function, if there
is one. Training measures a model with the same methods that predict later.
"""

from collections.abc import Mapping
from typing import Literal

import numpy as np
from pydantic import Field

from p2pfl.core.settings import Settings
from p2pfl.core.table_terms import ColumnTerms
from p2pfl.crypto.draws import Array
from p2pfl.vertical.inputs import Linear
from p2pfl.vertical.newton import predictions_of
from p2pfl.vertical.partner_scores import code_of_columns, column_effects, rounded
from p2pfl.vertical.scoring_words import words_for, words_for_entries
from p2pfl.vertical.tree_models import Question, SharedTrees, Trees, Turn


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
