"""The four steps from a member's rows and the global model's outputs to its personalized model.

1. Encode the rows by their own statistics.
2. Fit the local-only model: a linear model with the best penalty, blended with boosted trees.
3. Fit the corrected model, which is pulled towards the global one.
4. Blend 2 and 3.

Out-of-fold loss chooses the penalty and both shares. The global model has seen most of these rows, which favors it.
"""

from collections.abc import Callable
from functools import partial

import numpy as np
from threadpoolctl import threadpool_limits

from p2pfl.models.personal.blend import Blend, Target, forest_margins, local_outputs, mixed
from p2pfl.models.personal.encoding import MAX_LEVELS, deviation_of, encoded, inputs_for
from p2pfl.models.personal.learners import PENALTIES, fit_correction, fit_linear, fit_trees
from p2pfl.models.personal.rows import SEED, Rows
from p2pfl.models.table_model import Array

FOLDS = 4
ENOUGH_ROWS = 5000
"""Once so many rows have an out-of-fold prediction, the further folds are skipped. A guess."""
SHARES = (0.0, 0.25, 0.5, 0.75, 1.0)
TREE_ROWS, TREE_CLASSES = 40, 30
"""Trees need so many rows for a split, and at most so many classes, since each class has its own."""
MAX_ROWS, MAX_WORK, LEAST_SAMPLE = 100_000, 10_000_000, 2000
"""A sample has at most so many rows, and so many rows times inputs times classes; but at least so many rows."""
LOSS_FLOOR = 1e-4
"""In a log loss, a probability counts as at least this, so that one row cannot decide."""

Fold = tuple[Array, Array]
"""The rows to fit, and those to predict, each bool [rows]."""


def fit(rows: Rows) -> Blend:
    """Return the personalized model of at least one row; without `rows.global_outputs`, the local-only one.

    It uses one thread, and at most `sample_size` rows.
    """
    rows = rows.sample(sample_size(rows))
    target = _target_of(rows)
    inputs = inputs_for(rows)
    x = encoded(inputs, rows.cells)
    y = rows.targets.astype(np.int64) if rows.classes else target.standardized(rows.targets)
    validation = _Validation(x, y, rows.classes, _folds(rows))
    with threadpool_limits(1):
        by_penalty = {penalty: validation.crossed(partial(validation.linear, penalty)) for penalty in PENALTIES}
        penalty = min(PENALTIES, key=lambda each: validation.loss(by_penalty[each]))
        local = by_penalty[penalty]
        tree_share = 0.0
        if len(rows) >= TREE_ROWS and rows.classes <= TREE_CLASSES:
            of_trees = validation.crossed(validation.trees)
            tree_share = validation.share(local, of_trees)
            local = mixed(local, of_trees, tree_share)

        correction, corrected_share = None, 0.0
        if rows.global_outputs is not None:
            margins = target.margins_of(rows.global_outputs)
            # In this order, the corrected model wins if no row can be held out.
            corrected_share = 1 - validation.share(validation.crossed(partial(validation.corrected, margins)), local)
            correction = fit_correction(x, y, margins) if corrected_share else None
        return Blend(
            target=target,
            rows=len(rows),
            inputs=inputs,
            linear=fit_linear(x, y, rows.classes, penalty),
            trees=fit_trees(x, y, rows.classes).to_xgboost() if tree_share else None,
            tree_share=tree_share,
            correction=correction,
            corrected_share=corrected_share,
        )


def sample_size(rows: Rows) -> int:
    """Return the most rows of such a table that `fit` uses."""
    width = rows.levels.count(0) + min(sum(rows.levels), MAX_LEVELS)
    return min(MAX_ROWS, max(LEAST_SAMPLE, MAX_WORK // (width * max(rows.classes, 2))))


def log_losses(probabilities: Array) -> Array:
    """Return the loss that each of these probabilities has if its class is the true one."""
    return np.asarray(-np.log(np.maximum(probabilities, LOSS_FLOOR)))


def _target_of(rows: Rows) -> Target:
    if rows.classes:
        return Target(classes=rows.classes)
    numbers = rows.targets.astype(np.float64)
    return Target(classes=0, mean=float(numbers.mean()), deviation=deviation_of(numbers))


def _folds(rows: Rows) -> list[Fold]:
    """Deal the persons to folds in the order of their targets, which spreads a rare class. One person gives none."""
    persons = rows.person_numbers()
    count = int(persons.max()) + 1
    if count < 2:
        return []
    mean_targets = np.bincount(persons, rows.targets) / np.bincount(persons)
    order = np.lexsort([np.random.RandomState(SEED).permutation(count), mean_targets])
    fold_of_row = (np.argsort(order) % FOLDS)[persons]
    folds = []
    for fold in range(min(FOLDS, count)):
        if (fold_of_row < fold).sum() < ENOUGH_ROWS:
            folds.append((fold_of_row != fold, fold_of_row == fold))
    return folds


class _Validation:
    """Out-of-fold outputs of the models, and choices by their loss. Of equal losses, the first is chosen."""

    def __init__(self, x: Array, y: Array, classes: int, folds: list[Fold]) -> None:
        self._x = x
        self._y = y
        self._classes = classes
        self._folds = folds
        self._wanted = np.concatenate([y[:0], *(y[predicted] for _, predicted in folds)])

    def crossed(self, outputs_in: Callable[[Array, Array], Array]) -> Array:
        """Return the outputs of all folds, one after the other."""
        return np.concatenate([np.empty((0, self._classes or 1)), *(outputs_in(*fold) for fold in self._folds)])

    def linear(self, penalty: float, fitted: Array, predicted: Array) -> Array:
        model = fit_linear(self._x[fitted], self._y[fitted], self._classes, penalty)
        return local_outputs(model.margins(self._x[predicted]), int(fitted.sum()))

    def trees(self, fitted: Array, predicted: Array) -> Array:
        forest = fit_trees(self._x[fitted], self._y[fitted], self._classes)
        return local_outputs(forest_margins(forest, self._x[predicted]), int(fitted.sum()))

    def corrected(self, global_margins: Array, fitted: Array, predicted: Array) -> Array:
        correction = fit_correction(self._x[fitted], self._y[fitted], global_margins[fitted])
        return correction.outputs(self._x[predicted], global_margins[predicted])

    def loss(self, outputs: Array) -> float:
        if self._classes:
            return float(log_losses(outputs[np.arange(len(outputs)), self._wanted]).sum())
        return float(((outputs[:, 0] - self._wanted) ** 2).sum())

    def share(self, first: Array, second: Array) -> float:
        """Return the best share of the `second` model."""
        return min(SHARES, key=lambda share: self.loss(mixed(first, second, share)))
