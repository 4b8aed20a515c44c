"""Estimates what each member's data is worth to a training. See docs/design/contributions.md.

The usual way compares models that were trained with and without a member, but their difference would reveal that
member's data. Instead each member trains a model alone, and all score theirs on one common, synthetic test set:

1. `pooled_products` sums the products of the columns over all members' held-out rows.
2. `made_up_rows` draws the test set from a normal distribution with the same means and covariances.
3. `above_chance` gives the score of a member's model on it.

`pooled_products` is a generator, like every study: it yields this member's part of a sum, and is sent the total.
"""

import numpy as np

from p2pfl.mpc.small_cells import small_cells
from p2pfl.mpc.study import Array, NoAnswer, StudyMember, SumRequest, Sums

ROWS, SEED = 4000, 0
"""The number of made-up rows, and their random seed. Auditors draw them again, so neither may change."""


def pooled_products(member: StudyMember, inputs: Array, targets: Array, classes: int) -> Sums[Array]:
    """Return X'X, float64 [width, width], where X has the rows of all members.

    A row of X is its one-hot class, followed by its inputs. If the target is a number, it is a 1, the inputs, and the
    target. An entry that rests on so few rows that it could expose them is 0; `small_cells` finds these privately.

    Args:
        member: this member.
        inputs: [rows, inputs].
        targets: [rows]; numbers, or the indices of classes.
        classes: the number of classes; 0 if the target is a number.

    Raises:
        NoAnswer: too few rows are held out.
    """
    if classes:
        one_hot = np.eye(classes)[targets]
        rows = np.column_stack([one_hot, inputs])
    else:
        one_hot = np.ones((len(targets), 1))
        rows = np.column_stack([one_hot, inputs, targets])
    is_rare = yield from small_cells(member, one_hot.sum(0).astype(np.int64))
    # Rows of a rare class are dropped. Otherwise their sums would follow from the total less the other classes' sums.
    rows = rows[~one_hot[:, is_rare].any(1)]

    width = rows.shape[1]
    upper = np.triu_indices(width)
    # A product that is 0 in all but a few rows would expose these rows.
    is_nonzero = (rows != 0).astype(float)
    is_small = yield from small_cells(member, (is_nonzero.T @ is_nonzero)[upper].astype(np.int64))
    totals = yield SumRequest("products", (rows.T @ rows)[upper] * ~is_small)
    products = np.zeros((width, width))
    products[upper] = totals
    products.T[upper] = totals

    filled_classes = np.count_nonzero(products.diagonal()[: one_hot.shape[1]])
    if classes and filled_classes < 2:
        raise NoAnswer("the members hold out too few rows of all classes but one")
    if not filled_classes:
        raise NoAnswer("the members hold out too few rows")
    return products


def made_up_rows(products: Array, classes: int) -> tuple[Array, Array]:
    """Return inputs, float32 [ROWS, inputs], and targets, given the result of `pooled_products`.

    The rows of each class are normal, with that class's mean and a covariance that all classes share.
    """
    # The first columns of X are the one-hot class. If the target is a number, all rows count as a single class.
    class_columns = max(classes, 1)
    counts = products.diagonal()[:class_columns].clip(0)  # [classes]
    sums = products[:class_columns, class_columns:]  # [classes, other columns]
    means = sums / counts.clip(1)[:, None]
    # Within a class, the sum of (x - mean)(x - mean)' is the sum of x x', less (the sum of x) mean'.
    centered_products = products[class_columns:, class_columns:] - sums.T @ means
    covariance = centered_products / counts.sum()
    eigenvalues, eigenvectors = np.linalg.eigh(covariance)
    # The symmetric root is unique. Eigenvectors are not, and differ between processors.
    root = (eigenvectors * np.sqrt(eigenvalues.clip(0))) @ eigenvectors.T
    rows_per_class = np.ceil(ROWS * counts / counts.sum()).astype(int)
    labels = np.repeat(np.arange(class_columns), rows_per_class)
    noise = np.random.RandomState(SEED).standard_normal((len(labels), len(root)))  # frozen for all versions (NEP 19)
    rows = means[labels] + noise @ root
    if classes:
        return rows.astype(np.float32), labels
    inputs, targets = rows[:, :-1], rows[:, -1]
    return inputs.astype(np.float32), targets


def above_chance(outputs: Array, targets: Array) -> float:
    """Return by how much a model beats guessing: in AUC for two classes, in accuracy for more, and else in R².

    Args:
        outputs: [rows, classes], or [rows] for a number.
        targets: [rows].
    """
    if not np.isfinite(outputs).all():
        return 0.0
    if outputs.ndim == 1:
        mean_squared_error = ((outputs - targets) ** 2).mean()
        return 1 - float(mean_squared_error / targets.var()) if targets.var() else 0.0
    if outputs.shape[1] > 2:
        accuracy = (outputs.argmax(1) == targets).mean()
        share_of_largest_class = np.bincount(targets).max() / len(targets)
        return float(accuracy - share_of_largest_class)
    return _auc(outputs[:, 1] - outputs[:, 0], targets) - 0.5


def _auc(scores: Array, labels: Array) -> float:
    """Return the chance that a row with the label 1 has a higher score than one with 0. A tie counts half."""
    _, rank_of_row = np.unique(scores, return_inverse=True)
    # For each distinct score in ascending order, the fraction of the negative rows and of the positive ones with it.
    negatives = np.bincount(rank_of_row, weights=1 - labels) / (1 - labels).sum()
    positives = np.bincount(rank_of_row, weights=labels) / labels.sum()
    negatives_beaten = negatives.cumsum() - negatives / 2  # all with a lower score, and half of those that tie
    return float(positives @ negatives_beaten)
