"""What a member's data is worth, without any sum over a subset of the members. See docs/design/contributions.md.

One masked sum gives the means and covariances of all members' held-out rows. From these, all draw the same made-up
rows, and each measures on them the model that it has trained alone.
"""

import numpy as np

from p2pfl.core.study import Array, NoAnswer, StudyMember, SumRequest, Sums
from p2pfl.crypto.small_cells import few

ROWS, SEED = 4000, 0
"""Of the made-up rows. Auditors draw them again, so neither may change."""


def pooled_products(seat: StudyMember, inputs: Array, targets: Array, classes: int) -> Sums[Array]:
    """Return the sums of products over all members' rows, float64 [width, width]; 0 where few rows stand behind one.

    A row is a flag for each class and then its inputs. Without classes it is a 1, its inputs, and its target.

    Args:
        seat: this member's.
        inputs: [rows, inputs].
        targets: [rows]; numbers, or the places of classes.
        classes: how many there are; 0 for a number.

    Raises:
        NoAnswer: too few rows are held out.
    """
    flags = np.eye(classes)[targets] if classes else np.ones((len(targets), 1))
    is_rare = yield from few(seat, flags.sum(0).astype(np.int64))
    # Rows of a rare class enter no sum: the other classes' sums could be taken off the total.
    rows = np.column_stack([flags, inputs, *[targets] * (not classes)])[~flags[:, is_rare].any(1)]
    upper, filled = np.triu_indices(rows.shape[1]), (rows != 0).astype(float)
    is_small = yield from few(seat, (filled.T @ filled)[upper].astype(np.int64))
    products = np.zeros((rows.shape[1],) * 2)
    products[upper] = products.T[upper] = yield SumRequest("products", (rows.T @ rows)[upper] * ~is_small)
    if np.count_nonzero(products.diagonal()[: flags.shape[1]]) < (2 if classes else 1):
        raise NoAnswer("the members hold out too few rows" + " of all classes but one" * bool(classes))
    return products


def made_up_rows(products: Array, classes: int) -> tuple[Array, Array]:
    """Return inputs, float32 [ROWS, inputs], and targets: normal, with the classes' means and common covariance."""
    first = max(classes, 1)
    counts, sums = products.diagonal()[:first].clip(0), products[:first, first:]
    means = sums / counts.clip(1)[:, None]
    values, vectors = np.linalg.eigh((products[first:, first:] - sums.T @ means) / counts.sum())
    # The symmetric root is unique. Eigenvectors are not, and differ between processors.
    root = (vectors * np.sqrt(values.clip(0))) @ vectors.T
    labels = np.repeat(np.arange(first), np.ceil(ROWS * counts / counts.sum()).astype(int))
    noise = np.random.RandomState(SEED).standard_normal((len(labels), len(root)))  # frozen for all versions (NEP 19)
    rows = means[labels] + noise @ root
    return (rows.astype(np.float32), labels) if classes else (rows[:, :-1].astype(np.float32), rows[:, -1])


def above_chance(outputs: Array, targets: Array) -> float:
    """Return by how much a model beats guessing: in AUC for two classes, in accuracy for more, and else in R².

    Args:
        outputs: [rows, classes], or [rows] for a number.
        targets: [rows].
    """
    if not np.isfinite(outputs).all():
        return 0.0
    if outputs.ndim == 1:
        return 1 - float(((outputs - targets) ** 2).mean() / targets.var()) if targets.var() else 0.0
    if outputs.shape[1] > 2:
        return float((outputs.argmax(1) == targets).mean() - np.bincount(targets).max() / len(targets))
    ties = np.unique(outputs[:, 1] - outputs[:, 0], return_inverse=True)[1]
    no, yes = (np.bincount(ties, weights) / weights.sum() for weights in (1 - targets, targets))
    return float(yes @ (no.cumsum() - no / 2)) - 0.5
