"""A member's part of a model as a table for people."""

from collections.abc import Sequence

import numpy as np

from p2pfl.core.table_terms import ColumnTerms
from p2pfl.crypto.draws import Array
from p2pfl.vertical.inputs import Linear
from p2pfl.vertical.models import Model, Part


def points_of(kept: Model | Part) -> dict[str, Sequence[str] | Array]:
    """Return what each rule adds to the margin, which is a number or log odds; or a partner's questions."""
    columns = list(kept.columns.items())
    linear = kept.score if isinstance(kept, Part) else kept.together or kept.alone
    if isinstance(linear, Linear):
        rules = [("", "always", linear.intercept)]
        for input, weight in zip(linear.inputs, linear.weights, strict=True):
            (name, terms), points = columns[input.column], weight * input.scale
            rules[0] = ("", "always", rules[0][2] - points * input.center)
            rules.append((name, _rule(input.kind, input.at, terms), points))
            if input.kind in ("value", "from"):  # A missing number counts as the average.
                rules.append((name, "is missing", points * input.center))
        totals: dict[tuple[str, str], float] = {}
        for name, rule, points in rules:
            totals[name, rule] = totals.get((name, rule), 0.0) + points
        ordered = sorted(totals, key=lambda key: (["", *kept.columns].index(key[0]), key[1] == "is missing"))
        names, texts = zip(*ordered, strict=True)
        return {"column": names, "rule": texts, "points": np.array([totals[key] for key in ordered])}
    questions = kept.questions if isinstance(kept, Part) else ()
    return {
        "question": [f"#{number + 1}" for number in range(len(questions))],
        "column": [columns[each.column][0] for each in questions],
        "yes if": [
            _rule("level" if each.is_level else "from", each.at, columns[each.column][1])
            + ", or is missing" * each.if_missing
            for each in questions
        ],
    }


def _rule(kind: str, at: float, terms: ColumnTerms) -> str:
    if kind == "level":
        return f"is {(*(terms.values or ()), '(other)')[int(at)]}"
    return {"value": "for each unit", "from": f"is at least {at!r}", "missing": "is missing"}[kind]
