"""The inputs of a regression or scorecard, and the fit of their weights. Each member does this for its own columns."""

from collections.abc import Sequence
from typing import Literal

import numpy as np
from scipy.special import expit

from p2pfl.core.settings import Settings
from p2pfl.crypto.draws import Array

L2 = 1.0
"""The penalty on weights: scikit-learn's C = 1."""
MAX_CUTS = 16
COLUMN_SCALE = 0.6
"""A scorecard's inputs are this over the root of their column's cuts. Small inputs mean a strong penalty, so that
neighboring bins get similar points; 16 cuts of 0.15 did best on public tables of credit and health."""
MAX_INPUTS, MAX_CELLS = 2000, 250_000_000
"""Most inputs of a member, and most inputs times rows: 1 GB."""
BLOCK = 4096


class Input(Settings):
    """One input: (f(column) - center) * scale. A missing number gives 0.

    Attributes:
        kind: f is the `value`, or 1 if it is `from` `at` upward, is the `level` `at`, or is `missing`.
    """

    column: int
    kind: Literal["value", "from", "level", "missing"]
    at: float = 0.0
    center: float = 0.0
    scale: float = 1.0

    def of(self, x: Array) -> Array:
        """Return float64 [rows], for `x` as in `People`."""
        values = x[self.column]
        if self.kind in ("level", "missing"):
            plain = values == self.at if self.kind == "level" else np.isnan(values)
            return np.asarray((plain - self.center) * self.scale)
        plain = values if self.kind == "value" else values >= self.at
        return np.where(np.isnan(values), 0.0, (plain - self.center) * self.scale)


class Linear(Settings):
    """A weighted sum of inputs."""

    inputs: tuple[Input, ...]
    weights: tuple[float, ...]
    intercept: float = 0.0

    def of(self, x: Array) -> Array:
        """Return float64 [rows]. A row's sum has the same bits whatever other rows are scored with it."""
        total = np.full(x.shape[1], self.intercept)
        for input, weight in zip(self.inputs, self.weights, strict=True):
            total += weight * input.of(x)
        return total


def most_inputs(rows: int) -> int:
    """Return how many inputs a member may have."""
    return min(MAX_INPUTS, MAX_CELLS // rows)


def inputs_of(x: Array, levels: Sequence[int], least: int, cuts: int | None) -> tuple[Input, ...]:
    """Return centered inputs for the training rows `x`, such that a bin or level holds at least `least` rows.

    `levels` has each column's number of levels, and 0 for a number. `cuts` is the most inputs of a column in a
    scorecard; None stands for a regression, whose inputs are standardized.
    """
    inputs = []
    for column, (values, count) in enumerate(zip(x, levels, strict=True)):
        if count:
            found = _levels(column, values, count, least, cuts or count)
        else:
            found = _bins(column, values, least, cuts) if cuts else [Input(column=column, kind="value")]
        for input in found:
            plain = input.of(x)
            plain = plain[~np.isnan(values)] if input.kind in ("value", "from") else plain
            if len(plain) and plain.min() < plain.max():
                deviation = plain.std() * np.sqrt(len(plain) / len(values))
                scale = COLUMN_SCALE / np.sqrt(2 if count else len(found)) if cuts else 1 / deviation
                inputs.append(input.model_copy(update={"center": float(plain.mean()), "scale": float(scale)}))
    return tuple(inputs)


def _levels(column: int, values: Array, count: int, least: int, most: int) -> list[Input]:
    sizes = np.bincount(np.nan_to_num(values, nan=count).astype(int), minlength=count + 1)
    chosen = [int(level) for level in np.argsort(-sizes, kind="stable")[:most] if sizes[level] >= least]
    if chosen and len(values) - sizes[chosen].sum() < least:  # The other rows are a bin, too.
        chosen.pop()
    return [
        Input(column=column, kind="level", at=level) if level < count else Input(column=column, kind="missing")
        for level in chosen
    ]


def _bins(column: int, values: Array, least: int, most: int) -> list[Input]:
    known = np.sort(values[~np.isnan(values)])
    edges = np.flatnonzero(np.diff(known)) + 1
    edges = edges[(edges >= least) & (edges <= len(known) - least)]
    has_missing = min(len(values) - len(known), len(known)) >= least and (most > 1 or not len(edges))
    bins, chosen = min(most + 1 - has_missing, len(known) // least), [0]
    if len(edges) >= bins:
        edges = edges[[np.abs(edges - len(known) * part / bins).argmin() for part in range(1, bins)]]
    for edge in edges.tolist():
        if edge - chosen[-1] >= least:
            chosen.append(edge)
    cuts = [Input(column=column, kind="from", at=float(known[edge])) for edge in chosen[1:]]
    return cuts + [Input(column=column, kind="missing")] * bool(has_missing)


def fitting(x: Array, levels: Sequence[int], least: int, most: int) -> tuple[Input, ...]:
    """Return the inputs of the finest scorecard that has at most `most`, or else those of the coarsest."""
    for cuts in range(MAX_CUTS, 0, -1):
        if len(inputs := inputs_of(x, levels, least, cuts)) <= most:
            break
    return inputs


def matrix_of(inputs: Sequence[Input], x: Array) -> Array:
    """Return float32 [inputs, rows]."""
    out = np.empty((len(inputs), x.shape[1]), np.float32)
    for row, input in zip(out, inputs, strict=True):
        row[:] = input.of(x)
    return out


def blocks(matrix: Array) -> list[slice]:
    """Return pieces of a matrix [inputs, rows] that are small enough for a copy in float64."""
    return [slice(at, at + BLOCK) for at in range(0, matrix.shape[1], BLOCK)]


def gram(matrix: Array, weights: Array | None = None) -> Array:
    """Return the sums of products of the inputs, float64 [inputs, inputs], with a weight for each row."""
    total = np.zeros((len(matrix), len(matrix)))
    for block in blocks(matrix):
        part = matrix[:, block] * (np.ones(1) if weights is None else np.sqrt(weights[block], dtype=float))
        total += part @ part.T
    return total


def combined(weights: Array, matrix: Array) -> Array:
    """Return `weights` [inputs] times `matrix` in float64."""
    return np.concatenate([weights @ matrix[:, block] for block in blocks(matrix)])


def fit(matrix: Array, y: Array, is_logistic: bool, start: Array | None = None, l2: float = L2) -> tuple[Array, Array]:
    """Return the weights of a penalized regression, by Newton's method, and its residuals.

    The first input of `matrix` [inputs, rows] is all ones, and has no penalty. `start` may lack the last weights.
    """
    penalty = np.r_[1e-9, np.full(len(matrix) - 1, l2)]
    w = np.zeros(len(matrix)) if start is None else np.r_[start, np.zeros(len(matrix) - len(start))]

    def loss(w: Array, margin: Array) -> float:
        rows = np.logaddexp(0, margin) - y * margin if is_logistic else (margin - y) ** 2 / 2
        return float(rows.sum() + penalty @ w**2 / 2)

    margin, hessian, before = combined(w, matrix), None, np.inf
    for _ in range(100):
        p = expit(margin) if is_logistic else margin
        gradient = sum(matrix[:, block] @ (p - y)[block] for block in blocks(matrix)) + penalty * w
        # The Hessian costs most, so the last one serves for as long as it gains a digit in each step.
        if hessian is None or gradient @ np.linalg.solve(hessian, gradient) > before / 10:
            hessian = gram(matrix, p * (1 - p) if is_logistic else None) + np.diag(penalty)
        step = np.linalg.solve(hessian, gradient)
        now, before = loss(w, margin), gradient @ step
        if before <= 1e-11 * abs(now):
            break
        change, size = combined(step, matrix), 1.0
        while loss(w - size * step, margin - size * change) > now and size > 1e-6:
            size /= 2
        w, margin = w - size * step, margin - size * change
    return w, (expit(margin) if is_logistic else margin) - y


def with_ones(*matrices: Array) -> Array:
    """Return matrices [inputs, rows] below a row of ones."""
    return np.concatenate([np.ones((1, matrices[0].shape[1]), np.float32), *matrices], dtype=np.float32)


def fitted(inputs: tuple[Input, ...], x: Array, y: Array, is_logistic: bool) -> Linear:
    """Return the regression on one member's inputs."""
    w, _ = fit(with_ones(matrix_of(inputs, x)), y, is_logistic)
    return Linear(inputs=inputs, weights=tuple(w[1:].tolist()), intercept=float(w[0]))
