"""Describes a member's part of a vertical model as a table that people can read.

In a vertical model, each member has other columns. The *label holder* has the target and stores a `Model`; each of its
*partners* stores a `Part`. A linear model becomes a table of *points*, which add up to the prediction or its log odds:

    column   rule              points
             always            -1.2
    age      is at least 40     0.3

Of a model of trees, a partner has only the *questions*, the splits on its own columns. Its table lists these.
"""

from collections import defaultdict
from collections.abc import Mapping, Sequence

import numpy as np

from p2pfl.core.table_terms import ColumnTerms
from p2pfl.crypto.draws import Array
from p2pfl.vertical.inputs import Linear
from p2pfl.vertical.models import Model, Part
from p2pfl.vertical.tree_models import Question

Table = dict[str, Sequence[str] | Array]
IS_MISSING = "is missing"


def points_of(part: Model | Part) -> Table:
    """Return the table of points of a linear model, or the table of a partner's questions in trees."""
    if isinstance(part, Model):
        return _holder_table(part)
    return _partner_table(part)


def _holder_table(stored: Model) -> Table:
    """Return the points of the joint model, or without one, of the label holder's own. For trees the table is empty."""
    model = stored.together or stored.alone
    if isinstance(model, Linear):
        return _points(model, stored.columns)
    return _questions((), stored.columns)


def _partner_table(part: Part) -> Table:
    """Return a partner's points or questions. Its `Part` has one of `score`, `questions` and `turn`."""
    if part.score is not None:  # a linear model
        return _points(part.score, part.columns)
    if part.turn is None:  # trees that store each question once
        return _questions(part.questions, part.columns)
    # Trees with secret-shared leaves store a question again wherever they ask it.
    distinct_questions = list(dict.fromkeys(part.own_questions))
    return _questions(distinct_questions, part.columns)


def _points(model: Linear, columns: Mapping[str, ColumnTerms]) -> Table:
    """Return a line for each column and rule.

    Each input of the model adds weight * scale * (f - center), where f is the column's number, or 1 if a rule holds and
    else 0. So the rule gets weight * scale points, and the constant rest goes into the line "always".
    """
    names = list(columns)
    always = ("", "always")
    points: dict[tuple[str, str], float] = defaultdict(float)
    points[always] = model.intercept
    for input, weight in zip(model.inputs, model.weights, strict=True):
        name = names[input.column]
        factor = weight * input.scale
        points[always] -= factor * input.center
        points[name, _rule(input.kind, input.at, columns[name])] += factor
        if input.reads_number:  # A missing number counts as f = center, so it must cancel what "always" has got for it.
            points[name, IS_MISSING] += factor * input.center

    places = {name: place for place, name in enumerate(["", *names])}

    def by_column_with_missing_last(line: tuple[str, str]) -> tuple[int, bool]:
        name, rule = line
        return places[name], rule == IS_MISSING

    lines = sorted(points, key=by_column_with_missing_last)
    return {
        "column": [name for name, _ in lines],
        "rule": [rule for _, rule in lines],
        "points": np.array([points[line] for line in lines]),
    }


def _questions(questions: Sequence[Question], columns: Mapping[str, ColumnTerms]) -> Table:
    """Return a line for each question. Where the label holder's trees refer to questions, they use these numbers."""
    names = list(columns)
    rules = []
    for question in questions:
        rule = _rule("level" if question.is_level else "from", question.at, columns[names[question.column]])
        rules.append(f"{rule}, or {IS_MISSING}" if question.if_missing else rule)
    return {
        "question": [f"#{number + 1}" for number in range(len(questions))],
        "column": [names[question.column] for question in questions],
        "yes if": rules,
    }


def _rule(kind: str, at: float, terms: ColumnTerms) -> str:
    """Return a rule in words. `at` is the index of a level for the kind "level", and the threshold for "from"."""
    if kind == "level":
        levels = (*(terms.values or ()), "(other)")
        return f"is {levels[int(at)]}"
    return {"value": "for each unit", "from": f"is at least {at!r}", "missing": IS_MISSING}[kind]
