"""Makes a fitted scorecard monotone: the points of each numeric column only rise, or only fall, from bin to bin.

A *scorecard* is a linear model on binned columns. A numeric column has one input of the kind "from" for each bin edge,
such as "age is at least 40". The weight of that input is the *step* by which the points change at the edge. So a column
is monotone if all its steps have one sign.

Each member replaces its steps by the monotone ones that change the scores of its training rows least. That needs no
labels, so the new weights reveal nothing about the labels that the fitted ones did not.
"""

from collections import defaultdict
from collections.abc import Collection

import numpy as np

from p2pfl.crypto.draws import Array
from p2pfl.vertical.inputs import Linear, matrix_of
from p2pfl.vertical.newton import gram

RIDGE = 5
"""The ridge term in the distance between two scorecards. The fit has an L2 penalty of 1, and the logistic loss has a
typical curvature of 0.2. With their ratio, the nearest scorecard is about the one with the lowest penalized loss."""


def monotone(model: Linear, x: Array, free_columns: Collection[int]) -> Linear:
    """Return the nearest scorecard with monotone numeric columns. Categories and missing values keep their points.

    Args:
        model: a fitted scorecard.
        x: the rows in training, [columns, rows].
        free_columns: the indices in `x` of numeric columns whose points may rise and fall.
    """
    places = [
        place for place, input in enumerate(model.inputs) if input.kind == "from" and input.column not in free_columns
    ]
    if not places:
        return model
    inputs = [model.inputs[place] for place in places]
    weights = np.array(model.weights)
    steps = weights[places]
    metric = gram(matrix_of(inputs, x)) + RIDGE * np.eye(len(inputs))

    indices_by_column = defaultdict(list)  # indices in `steps`
    for index, input in enumerate(inputs):
        indices_by_column[input.column].append(index)
    signs = np.empty(len(steps))
    for indices in indices_by_column.values():
        signs[indices] = _better_sign(steps[indices], metric[np.ix_(indices, indices)])

    weights[places], _ = _nearest(steps, metric, signs)
    return model.model_copy(update={"weights": tuple(weights.tolist())})


def _better_sign(steps: Array, metric: Array) -> float:
    """Return 1 if rising points come nearer to the steps of one column than falling ones; else -1."""
    _, if_rising = _nearest(steps, metric, np.ones(len(steps)))
    _, if_falling = _nearest(steps, metric, -np.ones(len(steps)))
    return 1.0 if if_rising <= if_falling else -1.0


def _nearest(steps: Array, metric: Array, signs: Array) -> tuple[Array, float]:
    """Return the nearest steps s that have these `signs` or are 0, and their distance from `steps`.

    The squared distance is (s - steps)' metric (s - steps). With metric = root' root and s = signs * sizes, minimizing
    it is a problem of non-negative least squares.
    """
    from scipy.optimize import nnls  # noqa: PLC0415 - takes a while to load, and few jobs need it

    root = np.linalg.cholesky(metric).T
    sizes, distance = nnls(root * signs, root @ steps, maxiter=30 * len(steps))
    return signs * sizes, float(distance)
