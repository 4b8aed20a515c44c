"""The stored models of vertical learning, in which members have different columns about the same people.

The *label holder* has the target column, and keeps a `Model`. Each other member, a *partner*, keeps a `Part`. There are
three kinds of joint model:

    kind                 Model.together   set in Part   a partner's *output* for one person
    linear               Linear           score         a *score*: the weighted sum of the partner's columns
    trees                Trees            questions     an *answer*, left or right, to each split on its columns
    shared-leaf trees    SharedTrees      turn          a score: the sum of the leaves that the person reaches

In shared-leaf trees, the leaves' values are secret shares of the label holder and one partner, and the partner's
answers stay encrypted. A `Turn` is one member's part of the trees that these two have grown (`tree_models.py`).

To predict, the label holder looks people up in a *table for scoring* that each partner publishes. Both sides must know
the size of a person's record in it. That is counted in 64-bit *words*, and with shared leaves also in *entries*, the
encrypted integers into which the answers are packed (`scoring_words.py`).

`x` is always a member's own columns, [columns, rows], and `model.of(x)` applies a model to them. A *margin* is a
prediction before the logistic function, if there is one. *Reasons* are the columns that raise a prediction most.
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
        run: identifies the training run by its random salt, in hexadecimal. Only parts of one run fit together.
        id: the member's columns that identify a person.
        columns: how its other columns are read, in the order in which `x` has them.
    """

    format: Literal[1, 2] = 1
    run: str
    id: tuple[str, ...]
    columns: dict[str, ColumnTerms]


class Part(_Stored):
    """A partner's part of a joint model. Only one of `score`, `questions` and `turn` is used.

    Attributes:
        score: in a linear model, computes the weighted sum of its columns.
        unit: scores are rounded to multiples of this.
        questions: in trees, the splits on its columns.
        turn: in shared-leaf trees, its splits and its shares of the leaves.
        names_reasons: whether it has agreed to give the reasons with each score.
    """

    kind: Literal["part"] = "part"
    score: Linear | None = None
    unit: float = 1.0
    questions: tuple[Question, ...] = ()
    turn: Turn | None = None
    names_reasons: bool = False

    @property
    def own_questions(self) -> list[Question]:
        """The splits on this partner's columns, in both kinds of trees. With shared leaves, a split may repeat."""
        return list(self.questions) if self.turn is None else self.turn.own_questions

    @property
    def entries(self) -> int:
        """The encrypted entries of a person in this partner's table for scoring; 0 unless the leaves stay shared."""
        return 0 if self.turn is None else self.turn.entries(is_partner=True)

    @property
    def words(self) -> int:
        """The words of a person in this partner's table for scoring."""
        if self.turn is not None:
            return words_for_entries(self.entries)
        if self.score is None:
            return words_for(answers=len(self.questions))
        return words_for(answers=None, has_reasons=self.names_reasons)

    def of(self, x: Array) -> Array:
        """Return this partner's output: scores [1, rows], or answers [questions, rows]. Not for shared-leaf trees.

        With `names_reasons` the scores are [2, rows], and the second line has the reasons, encoded as one number.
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
        together: the joint model, which also takes the partners' outputs.
        widths: by partner, how many scores or answers its output has. The joint model takes the outputs in this order.
        named_columns: the columns of each partner that has agreed to give reasons.
        placeholders: ids that stood for "not known" in training. Partners are not asked about them.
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
        """Return the entries of a person in a partner's table for scoring. It equals that partner's `Part.entries`."""
        if isinstance(self.together, SharedTrees):
            label_holders_turn = self.together.turns[partner]
            return label_holders_turn.entries(is_partner=False)
        return 0

    def words_of(self, partner: str) -> int:
        """Return the words of a person in a partner's table for scoring. It equals that partner's `Part.words`."""
        if isinstance(self.together, SharedTrees):
            return words_for_entries(self.entries_of(partner))
        if isinstance(self.together, Trees):
            return words_for(answers=self.widths[partner])
        return words_for(answers=None, has_reasons=partner in self.named_columns)

    def name_of_score(self, partner: str) -> str:
        """Return the label of a partner's score in reports. With shared leaves, it depends on both members' columns."""
        return f"joint trees with {partner}" if isinstance(self.together, SharedTrees) else partner

    def predict(self, x: Array, outputs: Mapping[str, Array] | None = None) -> Array:
        """Return each row's number or probability: by the joint model if the partners' `outputs` are given."""
        if outputs is None or self.together is None:
            return self.from_margins(self.alone.of(x))
        return self.from_margins(joint_margins(self.together, x, [outputs[partner] for partner in self.widths]))

    def additions(self, x: Array, outputs: Mapping[str, Array]) -> dict[str, Array]:
        """Return what each partner adds to the margins of `alone` in shared-leaf trees, float64 [rows].

        That is the partner's score, with one correction. The joint model adds the scores to the label holder's trees
        `together.start`, which may differ from `alone`. The difference between these two is credited to the first
        partner, so that `alone` and all additions sum to the joint margins.
        """
        additions = {partner: outputs[partner][0] for partner in self.widths}
        first = next(iter(additions))
        margins_without_scores = (self.together or self.alone).of(x)
        additions[first] = additions[first] + margins_without_scores - self.alone.of(x)
        return additions

    def from_margins(self, margins: Array) -> Array:
        """Return the predictions for margins."""
        return predictions_of(margins, is_logistic=bool(self.classes))


def joint_margins(model: Linear | Trees | SharedTrees, x: Array, outputs: list[Array]) -> Array:
    """Return a joint model's margins, float64 [rows], from the label holder's columns and the partners' outputs."""
    if isinstance(model, Trees):  # The trees read each answer like a further column.
        return model.of(np.concatenate([x, *outputs], dtype=np.float32))
    margins = model.of(x)
    for output in outputs:
        margins += output[0]  # the scores, without a line of reasons
    return margins
