"""Closes a binned ROC or precision-recall curve, and finds the curves between which the exact one lies.

A curve is given by its *counts* [thresholds, ..., truth, prediction]: a confusion matrix for each threshold and class,
in which a score at or above the threshold predicts 1.
"""

from typing import Any

import numpy as np
from numpy.typing import NDArray

Array = NDArray[Any]
_MAX_STEPS = 1000
"""An extreme curve has a point for each example, or for each thousandth of the positives and of the negatives."""


def closed(thresholds: Array, counts: Array) -> tuple[Array, Array]:
    """Return ascending thresholds and their counts, with one more at each end that scores lie beyond.

    torchmetrics leaves out the area there. As in its exact ROC, the point without predictions gets the threshold 1.
    """
    order = np.argsort(thresholds, kind="stable")
    thresholds, counts = thresholds[order], counts[order]
    examples = counts[:1].sum(-1, keepdims=True)
    if counts[0, ..., 0].any():
        thresholds = np.insert(thresholds, 0, 0)
        counts = np.concatenate([examples * np.array([0, 1]), counts])
    if counts[-1, ..., 1].any():
        thresholds = np.insert(thresholds, len(thresholds), 1)
        counts = np.concatenate([counts, examples * np.array([1, 0])])
    return thresholds, counts


def extreme(counts: Array, higher: int, *, is_tied: bool) -> Array:
    """Return a closed curve's counts at finer thresholds, had the truth `higher` the higher scores within each bin.

    That gives the best curve for 1, and the worst for 0. With `is_tied`, a bin's examples of one truth have equal
    scores. All of its positives then get the precision of the last, so the average precision is higher still.
    """
    predicted = counts[::-1, ..., 1].reshape(len(counts), -1, 2)
    paths = [_staircase(of_class, higher, is_tied=is_tied) for of_class in predicted.swapaxes(0, 1)]
    points = np.arange(max(map(len, paths)))[::-1]
    finer = np.stack([path.take(points, axis=0, mode="clip") for path in paths], axis=1)
    return np.stack([finer[:1] - finer, finer], axis=-1).reshape(-1, *counts.shape[1:])


def _staircase(predicted: Array, first: int, *, is_tied: bool) -> Array:
    """Return a path through ascending points [points, truth], which always goes along the axis `first` first."""
    corners = predicted.repeat(2, axis=0)[:-1]
    corners[1::2, first] = predicted[1:, first]
    if is_tied:
        return corners
    ranks = corners.sum(1)
    # Precision also changes between the corners.
    between = [np.interp(np.linspace(0, axis[-1], _MAX_STEPS + 1).round(), axis, ranks) for axis in corners.T]
    finer_ranks = np.unique(np.concatenate([ranks, *between]))
    return np.stack([np.interp(finer_ranks, ranks, axis) for axis in corners.T], axis=1).round().astype(np.int64)
