"""Fits a linear or logistic regression with an L2 penalty, by Newton's method, on one member's machine.

A *row* is a row of the member's table, and an *input* is one of the model's features. A `matrix` is the transposed
design matrix, [inputs, rows], in float32 to save memory. Sums over rows are made block by block in float64. A row's
*margin* is its linear predictor: the sum of its inputs times the coefficients.
"""

from typing import NamedTuple

import numpy as np
from scipy.special import expit

from p2pfl.crypto.draws import Array
from p2pfl.vertical.inputs import Input, Linear, matrix_of

L2 = 1.0
"""The penalty on coefficients: scikit-learn's C = 1."""
INTERCEPT_L2 = 1e-9
"""No real penalty, but it keeps the Hessian invertible if all predictions are 0 or 1."""
BLOCK = 4096
"""Rows that are copied to float64 at once: 66 MB with 2,000 inputs."""
MAX_ITERATIONS = 100
"""Only a bound: the loss is strictly convex, and the tolerance is reached long before."""
TOLERANCE = 1e-11
"""The fit ends when a step would lower the loss by about this share of it, which is near the rounding of the sum."""
LEAST_SHRINKAGE = 10
"""A Hessian is reused for as long as each step divides Newton's decrement by at least this."""
MIN_STEP_SIZE = 1e-6
"""A step is halved until it lowers the loss, but no further than this."""


class Targets(NamedTuple):
    """What a regression is fitted to.

    Attributes:
        y: the targets, [rows].
        is_logistic: whether the loss is the logistic one, or else half the squared error.
        weights: the factor of each row's loss, [rows].
    """

    y: Array
    is_logistic: bool
    weights: Array


def blocks(matrix: Array) -> list[slice]:
    """Return slices that cut a matrix's second axis, the table's rows, into blocks."""
    return [slice(start, start + BLOCK) for start in range(0, matrix.shape[1], BLOCK)]


def with_ones(*matrices: Array) -> Array:
    """Stack several matrices into one, whose first input is all ones, for the intercept."""
    return np.concatenate([np.ones((1, matrices[0].shape[1]), np.float32), *matrices], dtype=np.float32)


def gram(matrix: Array, row_weights: Array | None = None) -> Array:
    """Return the sums of products of the inputs, float64 [inputs, inputs], perhaps with a weight for each row."""
    total = np.zeros((len(matrix), len(matrix)))
    for block in blocks(matrix):
        part = matrix[:, block].astype(np.float64)
        if row_weights is not None:
            part *= np.sqrt(row_weights[block], dtype=np.float64)
        total += part @ part.T
    return total


def weighted_sum(coefficients: Array, matrix: Array) -> Array:
    """Return `coefficients` [inputs] times `matrix`, float64 [rows]."""
    return np.concatenate([coefficients @ matrix[:, block] for block in blocks(matrix)])


def predictions_of(margins: Array, is_logistic: bool) -> Array:
    """Return the probabilities for log-odds; the margins of a linear model are its predictions already."""
    return np.asarray(expit(margins)) if is_logistic else margins


def fit(
    matrix: Array, targets: Targets, start: Array | None = None, *, l2: float = L2, offset: Array | float = 0.0
) -> tuple[Array, Array]:
    """Return the coefficients [inputs] of a penalized regression, and its residuals [rows].

    A residual is the prediction less the target, times the row's sample weight.

    Args:
        matrix: the inputs, of which the first is all ones.
        targets: of the matrix's rows.
        start: initial coefficients for the first `len(start)` inputs. All others begin at 0.
        l2: the penalty on all coefficients but the intercept.
        offset: a fixed part of each row's margin.
    """
    y, is_logistic, row_weights = targets
    penalty = np.full(len(matrix), l2)
    penalty[0] = INTERCEPT_L2
    coefficients = np.zeros(len(matrix))
    if start is not None:
        coefficients[: len(start)] = start

    def loss_at(coefficients: Array, margins: Array) -> float:
        by_row = np.logaddexp(0, margins) - y * margins if is_logistic else (margins - y) ** 2 / 2
        return float(by_row @ row_weights + penalty @ coefficients**2 / 2)

    margins = offset + weighted_sum(coefficients, matrix)
    hessian = None
    decrement = np.inf  # Newton's decrement, squared: twice the fall of the loss that a full step promises.
    for _ in range(MAX_ITERATIONS):
        predictions = predictions_of(margins, is_logistic)
        residuals = row_weights * (predictions - y)
        gradient = sum(matrix[:, block] @ residuals[block] for block in blocks(matrix)) + penalty * coefficients
        # Computing the Hessian is the costliest part, so the previous one is tried first. With it, `gradient @ step`
        # is the new decrement. If that has not shrunk enough, the old Hessian no longer fits.
        step = None if hessian is None else np.linalg.solve(hessian, gradient)
        if step is None or gradient @ step > decrement / LEAST_SHRINKAGE:
            curvature = predictions * (1 - predictions) if is_logistic else 1
            hessian = gram(matrix, row_weights * curvature) + np.diag(penalty)
            step = np.linalg.solve(hessian, gradient)
        decrement = gradient @ step
        loss = loss_at(coefficients, margins)
        if decrement <= TOLERANCE * abs(loss):
            break

        margin_step = weighted_sum(step, matrix)
        size = 1.0
        while loss_at(coefficients - size * step, margins - size * margin_step) > loss and size > MIN_STEP_SIZE:
            size /= 2
        coefficients = coefficients - size * step
        margins = margins - size * margin_step
    return coefficients, row_weights * (predictions_of(margins, is_logistic) - y)


def linear_of(inputs: tuple[Input, ...], coefficients: Array) -> Linear:
    """Return the model of `inputs` from coefficients that begin with the intercept. Surplus ones are ignored."""
    slopes = coefficients[1 : 1 + len(inputs)]
    return Linear(inputs=inputs, weights=tuple(slopes.tolist()), intercept=float(coefficients[0]))


def fitted(inputs: tuple[Input, ...], x: Array, targets: Targets) -> Linear:
    """Return the regression of `targets` on inputs that are computed from a member's columns `x`."""
    coefficients, _ = fit(with_ones(matrix_of(inputs, x)), targets)
    return linear_of(inputs, coefficients)
