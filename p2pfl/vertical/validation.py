"""Measures the label holder's model on rows with known targets: its predictions, and how much it needs each column.

The rows are the job's held-out ones, or those of a later file. Each comes with the partners' scores or answers for
its person, so nothing here asks a partner. `models.py` explains these, margins, and the three kinds of joint model.

A column's importance is measured by permutation: shuffle its cells among the rows, predict again, and see how far the
metric falls. `shuffled_columns` gives the function for that, for each column.
"""

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial

import numpy as np

from p2pfl.crypto.draws import Array
from p2pfl.vertical.models import Model, joint_margins
from p2pfl.vertical.partner_scores import column_effects
from p2pfl.vertical.report import Metrics, metrics_of
from p2pfl.vertical.tree_models import SharedTrees, Trees

MAX_KEPT_CELLS = 20_000_000
"""Of the held-out rows that a label holder keeps: 160 MB. Of more rows, it keeps a sample."""


@dataclass(frozen=True)
class KnownRows:
    """Rows with known targets, of people whom all partners know.

    Attributes:
        x: the label holder's columns, [columns, rows].
        given: by partner, its scores or its answers to the trees' splits, [scores or splits, rows]; empty if none.
        y: the targets, [rows]: numbers, or 1 for the predicted class and else 0.
        weights: the sample weights, [rows].
    """

    x: Array
    given: dict[str, Array]
    y: Array
    weights: Array

    def at_most(self, rows: int) -> "KnownRows":
        """Return these rows, or so many of them at random. The same rows always give the same sample."""
        if len(self.y) <= rows:
            return self
        chosen = np.sort(np.random.default_rng(0).choice(len(self.y), rows, replace=False))
        given = {partner: values[:, chosen] for partner, values in self.given.items()}
        return KnownRows(self.x[:, chosen], given, self.y[chosen], self.weights[chosen])

    def to_keep(self) -> "KnownRows":
        """Return as many of these rows as `MAX_KEPT_CELLS` allows."""
        cells_of_a_row = len(self.x) + sum(map(len, self.given.values())) + 2  # With the target and the weight.
        return self.at_most(MAX_KEPT_CELLS // cells_of_a_row)

    def metrics(self, model: Model, predicted: Array) -> Metrics:
        """Return the metrics of a model's predictions for these rows."""
        return metrics_of(self.y, predicted, bool(model.classes), self.weights)


Shuffled = Callable[[Array], Array]
"""Returns a model's predictions after one column's cells are reordered by the given permutation, int [rows]."""


def shuffled_columns(model: Model, rows: KnownRows) -> Iterator[tuple[str, Shuffled]]:
    """Yield the name of each column of the label holder, then of each partner, with its `Shuffled` function."""
    part = model.together or model.alone
    if isinstance(part, SharedTrees):
        yield from _shuffled_under_shared_leaves(model, rows)
        return
    if isinstance(part, Trees):
        for place, name in enumerate(model.columns):
            yield name, partial(_with_shuffled_column, model, rows, place)
    else:  # A linear model needs no new pass over all columns: only the shuffled term of its sum changes.
        margins = joint_margins(part, rows.x, list(rows.given.values()))
        for name, effects in zip(model.columns, column_effects(part, rows.x), strict=True):
            yield name, partial(_with_shuffled_effects, model, margins, effects)
    for partner in rows.given:
        yield f"{partner} (all its columns)", partial(_with_shuffled_partner, model, rows, partner)


def _shuffled_under_shared_leaves(model: Model, rows: KnownRows) -> Iterator[tuple[str, Shuffled]]:
    """Shuffle a column only in the trees that were grown alone: the joint ones would need the partners."""
    additions = model.additions(rows.x, rows.given)
    of_joint_trees = np.sum(list(additions.values()), axis=0)

    def with_shuffled_column(place: int, order: Array) -> Array:
        return model.from_margins(model.alone.of(_shuffled(rows.x, place, order)) + of_joint_trees)

    for place, name in enumerate(model.columns):
        yield name, partial(with_shuffled_column, place)
    margins = model.alone.of(rows.x) + of_joint_trees
    for partner, addition in additions.items():
        yield model.name_of_score(partner), partial(_with_shuffled_effects, model, margins, addition)


def _shuffled(x: Array, place: int, order: Array) -> Array:
    shuffled = x.copy()
    shuffled[place] = x[place, order]
    return shuffled


def _with_shuffled_column(model: Model, rows: KnownRows, place: int, order: Array) -> Array:
    return model.predict(_shuffled(rows.x, place, order), rows.given)


def _with_shuffled_effects(model: Model, margins: Array, effects: Array, order: Array) -> Array:
    return model.from_margins(margins + (effects[order] - effects))


def _with_shuffled_partner(model: Model, rows: KnownRows, partner: str, order: Array) -> Array:
    return model.predict(rows.x, rows.given | {partner: rows.given[partner][:, order]})
