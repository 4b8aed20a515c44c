"""A member's part of a scorecard as people read it: a line for each bin, with its points.

A person's score is the base, plus the points of the person's bin in each column, plus each partner's points. Points are
relative to the average person in training, so a negative one is a reason against the applicant.

The members have different columns about the same people. The *label holder* has the target, and stores a `Model`. Each
*partner* stores a `Part`. Both contain a `Linear`: log odds as a weighted sum of indicators, its *inputs*. An input of
the kind `from` is 1 if a number is at least `input.at`. One of the kind `level` is 1 if a category has the level at
that position. The card finds a bin's points by applying the column's inputs to one value in the bin.
"""

import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np

from p2pfl.core.table_terms import ColumnTerms
from p2pfl.crypto.draws import Array
from p2pfl.tables.cells.dates import iso_date
from p2pfl.vertical.inputs import Linear
from p2pfl.vertical.models import Model, Part
from p2pfl.vertical.scale import Scale
from p2pfl.vertical.terms import VerticalTerms

BASE = "(base)"
MISSING = "(missing)"
OTHER_LEVELS = "(all others)"
MAX_NAMED_OTHERS = 3
"""Levels without points of their own share a line. It lists their names if there are at most this many."""


class CardLine(NamedTuple):
    """A line of a scorecard."""

    column: str
    bin: str
    points: float


@dataclass(frozen=True)
class Card:
    """A member's lines of a scorecard, its scale, and the partners whose points are added to the label holder's."""

    lines: tuple[CardLine, ...]
    scale: Scale
    partners: tuple[str, ...]

    def table(self) -> dict[str, Sequence[str] | Array]:
        """Return the lines as the columns `column`, `bin` and `points`."""
        return {
            "column": [line.column for line in self.lines],
            "bin": [line.bin for line in self.lines],
            "points": np.array([line.points for line in self.lines]),
        }

    def text(self) -> list[str]:
        """Return the card for a terminal."""
        scale = self.scale
        column_width = max((len(line.column) for line in self.lines), default=0)
        bin_width = max((len(line.bin) for line in self.lines), default=0)
        text = [
            f"{scale.base:g} points mean odds of {scale.odds:g} to 1 against the event; {scale.pdo:g} more double them"
        ]
        for line in self.lines:
            text.append(f"{line.column:{column_width}}  {line.bin:{bin_width}}  {line.points:z7.1f}")
        if self.partners:
            text.append(f"to these come the points from {', '.join(self.partners)}, which are 0 for an average person")
        return text


def card_of(part: Model | Part, terms: VerticalTerms) -> Card | None:
    """Return a member's card, without the columns that have no points; None if its model is no scorecard.

    A model that predicts a number has no odds, and so no card. A partner does not know the target, and gets one anyway.
    """
    if terms.model != "scorecard":
        return None
    return _card_of_label_holder(part, terms) if isinstance(part, Model) else _card_of_partner(part, terms)


def card_alone(model: Model, terms: VerticalTerms) -> Card | None:
    """Return the card of the label holder's own model, which scores people whom a partner does not know.

    None if the joint model has no card.
    """
    if card_of(model, terms) is None:
        return None
    return card_of(model.model_copy(update={"together": model.alone, "widths": {}}), terms)


def _card_of_label_holder(model: Model, terms: VerticalTerms) -> Card | None:
    linear = model.together  # the label holder's sum in the joint model
    if not isinstance(linear, Linear) or not model.classes:
        return None
    scale = Scale.of(terms)
    base = CardLine(BASE, "everybody", scale.offset - scale.factor * linear.intercept)
    partners = tuple(model.widths)  # Its keys are their names.
    return Card((base, *_lines(linear, model.columns, scale)), scale, partners)


def _card_of_partner(part: Part, terms: VerticalTerms) -> Card | None:
    if not isinstance(part.score, Linear):
        return None
    scale = Scale.of(terms)
    return Card(tuple(_lines(part.score, part.columns, scale)), scale, partners=())


def _lines(model: Linear, columns: Mapping[str, ColumnTerms], scale: Scale) -> Iterator[CardLine]:
    """Yield a line for each bin of each column that has points."""
    for place, (name, column) in enumerate(columns.items()):
        of_column = _only_column(model, place)
        if not any(of_column.weights):
            continue
        bins = _levels(of_column, column) if column.values else _ranges(of_column, column)
        for label, value in [*bins, (MISSING, math.nan)]:
            log_odds = of_column.of(np.array([[value]])).item()
            points_lost = scale.lost(log_odds)
            yield CardLine(name, label, 0.0 - points_lost)  # Plain negation could give -0.0.


def _only_column(model: Linear, column: int) -> Linear:
    """Return the part of a model that reads one column, as a model of that column alone, without an intercept."""
    places = [place for place, input in enumerate(model.inputs) if input.column == column]
    inputs = tuple(model.inputs[place].model_copy(update={"column": 0}) for place in places)
    return Linear(inputs=inputs, weights=tuple(model.weights[place] for place in places))


def _levels(model: Linear, terms: ColumnTerms) -> Iterator[tuple[str, float]]:
    """Yield the name and the position of each level that has an input, and one position for all others."""
    names = terms.values or ()
    # The position after the last name stands for all levels that are rare or new.
    with_input = {int(input.at) for input in model.inputs if input.kind == "level"}
    for position in sorted(with_input - {len(names)}):
        yield names[position], position
    if others := set(range(len(names) + 1)) - with_input:
        named = [names[position] for position in sorted(others) if position < len(names)]
        if len(named) > MAX_NAMED_OTHERS:
            named = []
        if len(named) < len(others):
            named.append(OTHER_LEVELS)
        yield ", ".join(named), min(others)
    if len(names) in with_input:
        yield "(rare or new)", len(names)


def _ranges(model: Linear, terms: ColumnTerms) -> Iterator[tuple[str, float]]:
    """Yield the name of each bin of a number, and a value in it. Neighbors with the same points are one bin."""
    steps = zip(model.inputs, model.weights, strict=True)
    cuts = sorted({input.at for input, weight in steps if input.kind == "from" and weight})
    if not cuts:
        yield "any value", 0.0
        return
    texts = [_cut_text(cut, terms) for cut in cuts]
    yield f"below {texts[0]}", -math.inf
    for cut, lower, upper in zip(cuts, texts, texts[1:], strict=False):
        yield f"{lower} to below {upper}", cut
    yield f"{texts[-1]} or more", cuts[-1]


def _cut_text(cut: float, terms: ColumnTerms) -> str:
    """Return a cut with all its digits, so that the card puts each value into the model's bin."""
    return iso_date(cut) if terms.notation == "date" else repr(cut).removesuffix(".0")
