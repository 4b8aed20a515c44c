"""Trains gradient-boosted trees on all members' rows, for the study `trees`. Each member runs `train`.

It bins the columns, grows trees round by round until early stopping ends that, and measures the final loss. A *round*
is one tree, or one for each class. A row's *margin* is the sum of the trees' outputs for it.

The members' sums stay in secret shares, and only decisions and rounded figures are revealed. So the functions are
*circuits*: generators in which each `yield from` is a computation with the other members. `roles` says which members
hold the shares. The *floor* is the least number of rows of a leaf, so that it shows no single row (`floor.py`).
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import NamedTuple

import numpy as np

from p2pfl.core.trees.nodes import Node, outputs
from p2pfl.mpc.shares.gates import Circuit, Roles
from p2pfl.mpc.study import Array, StudyMember
from p2pfl.studies.boosting.blocked import blocked_columns
from p2pfl.studies.boosting.candidates import Candidates
from p2pfl.studies.boosting.comparisons import is_below, rough_total
from p2pfl.studies.boosting.floor import has_room
from p2pfl.studies.boosting.growth import Growth, GrowthRules, Round
from p2pfl.studies.boosting.hidden_bins import hidden_bins
from p2pfl.studies.boosting.objective import Objective


class Examples(NamedTuple):
    """A member's rows.

    Attributes:
        columns: float64 [rows] each, NaN where missing. A category holds the positions of its levels.
        levels: each column's number of levels; 0 for a number.
        y: numbers, or positions of classes.
        weights: the rows' sample weights.
        is_held: which rows are held out.
    """

    columns: Sequence[Array]
    levels: Sequence[int]
    y: Array
    weights: Array
    is_held: Array


@dataclass(frozen=True)
class TrainingTerms:
    """The terms of a training.

    Attributes:
        rules: the trees' number, depth, learning rate and limits.
        bins: the largest number of bins of a numeric column.
        monotone: for each column 1 if predictions may only rise with it, -1 if only fall, else 0.
        patience: the training ends after so many rounds without a lower held-out loss; 0 for never.
    """

    rules: GrowthRules
    bins: int
    monotone: Sequence[int]
    patience: int


class Trained(NamedTuple):
    """The result of a training. All members get the same, but for `own_losses` and `blocked`.

    Attributes:
        trees: each as a list of nodes, with values in the units of the target.
        loss: the rounded log loss or RMSE of all held-out rows; without any, of the training rows.
        own_losses: the loss on this member's held-out rows after 0, 1, ... rounds. The entries are None if it has no
            such rows, and the list is empty if no member has any.
        has_room: whether the first tree's root has ten times the rows of the floor. If not, many splits are blocked.
        blocked: see `blocked_columns`.
    """

    trees: list[list[Node]]
    loss: float
    own_losses: list[float | None]
    has_room: bool
    blocked: dict[int, int]


class _HeldOut:
    """A member's held-out rows, and the weighted sum of their losses after 0, 1, ... rounds, in fixed point."""

    def __init__(self, objective: Objective, examples: Examples) -> None:
        is_held = examples.is_held
        self._objective = objective
        self._columns = np.array([values[is_held] for values in examples.columns], np.float32)
        self._categories = tuple(map(bool, examples.levels))
        self._weight = float(examples.weights[is_held].sum())
        self._predictions = objective.first_predictions(examples.y[is_held], examples.weights[is_held])
        self.losses = [self._predictions.loss()]

    def add(self, trees: Round) -> None:
        """Add a round's outputs to the margins, and note the new loss."""
        for margins, tree in zip(self._predictions.margins, trees, strict=True):
            margins[:] += outputs(tree, self._columns, self._categories)
        self.losses.append(self._predictions.loss())

    def mean_losses(self) -> list[float | None]:
        """Return `losses` as log losses or RMSEs."""
        return [self._objective.mean_loss(loss, self._weight) if self._weight else None for loss in self.losses]


def train(
    member: StudyMember, roles: Roles, terms: TrainingTerms, objective: Objective, examples: Examples
) -> Circuit[Trained]:
    """Grow trees on all members' rows."""
    training_rows, held_rows = objective.rows
    training_weight, held_weight = objective.total_weights
    # A row without weight adds nothing to a leaf, so it must not count toward the floor.
    is_used = ~examples.is_held & (examples.weights > 0)

    member.tell("finds the bins", 0, 0)
    columns = examples.columns if is_used.all() else [values[is_used] for values in examples.columns]
    binned, has_missing = yield from hidden_bins(
        roles, columns, examples.levels, bins=terms.bins, rows=training_rows, min_rows=member.min_rows
    )
    candidates = Candidates(binned, has_missing, terms.monotone)
    # `growth` adds the outputs of each tree to these predictions.
    predictions = objective.first_predictions(examples.y[is_used], examples.weights[is_used])
    growth = Growth(member, roles, terms.rules, objective, predictions, binned, candidates)
    root_has_room = yield from has_room(roles, growth.rows_at_first_root(), terms.rules.floor)

    held_out = _HeldOut(objective, examples)
    rounds = yield from _kept_rounds(member, roles, terms, growth, held_out)
    trees = objective.in_target_units([tree for of_round in rounds for tree in of_round])
    blocked = blocked_columns(binned, predictions.slopes(), growth.made_splits, terms.rules.floor, training_rows)
    # Only a rounded total is revealed. The exact one has so many digits that it could give away two dozen rows' labels.
    if held_rows:
        total = yield from rough_total(roles, "last loss", held_out.losses[len(rounds)])
        return Trained(trees, objective.mean_loss(total, held_weight), held_out.mean_losses(), root_has_room, blocked)
    total = yield from rough_total(roles, "last loss", predictions.loss())
    return Trained(trees, objective.mean_loss(total, training_weight), [], root_has_room, blocked)


def _kept_rounds(
    member: StudyMember, roles: Roles, terms: TrainingTerms, growth: Growth, held_out: _HeldOut
) -> Circuit[list[Round]]:
    """Grow the rounds, and return them; with patience, only those up to the lowest held-out loss, and at least one."""
    rounds: list[Round] = []
    best = 0  # the number of rounds with the lowest held-out loss so far
    while len(rounds) < terms.rules.rounds:
        member.tell("grows trees", len(rounds), terms.rules.rounds)
        new_trees = yield from growth.step()
        if new_trees is None:  # A step adds one level to the trees, so the first steps complete none.
            continue
        rounds.append(new_trees)
        held_out.add(new_trees)
        if terms.patience:
            # The members learn only whether their changes sum to less than 0. `width` is in bits.
            change = np.array([held_out.losses[-1] - held_out.losses[best]])
            (is_lowest,) = yield from is_below(roles, "lowest loss so far", change, limit=0, width=64)
            if is_lowest:
                best = len(rounds)
            if len(rounds) - best >= terms.patience:
                break
    member.tell("grows trees", len(rounds), terms.rules.rounds)
    return rounds[: max(best, 1)] if terms.patience else rounds
