"""The inputs of a regression or scorecard. Each member makes them from its own columns.

A regression has an input for each number and each level. A scorecard has, for a number, inputs that say whether it
reaches a cut; the *bins* are the ranges between the cuts.
"""

from collections.abc import Sequence
from typing import Literal

import numpy as np

from p2pfl.core.errors import RoundFailed
from p2pfl.core.settings import Settings
from p2pfl.crypto.draws import Array

MAX_CUTS = 16
"""The most inputs of a column in a scorecard."""
COLUMN_SCALE = 0.6
"""A scorecard's inputs are this over the root of their column's cuts. Small inputs mean a strong penalty, so that
neighboring bins get similar points; 16 cuts of 0.15 did best on public tables of credit and health."""
MAX_INPUTS = 2000
"""The most inputs of a member. A step of Newton's method takes time in proportion to their square, and more."""
MAX_CELLS = 250_000_000
"""The most inputs times rows: 1 GB of float32."""


class Input(Settings):
    """One input: (f(column) - center) * scale.

    Attributes:
        column: the column's place in `x`.
        kind: what f is. `value`: the number itself. `from`: 1 if the number is at least `at`. `level`: 1 for the level
            at the position `at`. `missing`: 1 if the cell is missing.
    """

    column: int
    kind: Literal["value", "from", "level", "missing"]
    at: float = 0.0
    center: float = 0.0
    scale: float = 1.0

    @property
    def reads_number(self) -> bool:
        """Whether the input is a function of a number. If that is missing, the input is 0, which is its mean."""
        return self.kind in ("value", "from")

    def of(self, x: Array) -> Array:
        """Return the input for each row of `x`, float64 [rows]."""
        values = x[self.column]
        if self.reads_number:
            plain = values if self.kind == "value" else values >= self.at
            return np.where(np.isnan(values), 0.0, (plain - self.center) * self.scale)
        plain = values == self.at if self.kind == "level" else np.isnan(values)
        return np.asarray((plain - self.center) * self.scale)


class Linear(Settings):
    """A weighted sum of inputs."""

    inputs: tuple[Input, ...]
    weights: tuple[float, ...]
    intercept: float = 0.0

    def of(self, x: Array) -> Array:
        """Return the sum for each row of `x`, float64 [rows]."""
        # No matrix product: so a row's sum has the same bits whatever other rows are scored with it.
        total = np.full(x.shape[1], self.intercept)
        for input, weight in zip(self.inputs, self.weights, strict=True):
            total += weight * input.of(x)
        return total


def most_inputs(rows: int) -> int:
    """Return how many inputs a member with so many rows may have."""
    return min(MAX_INPUTS, MAX_CELLS // rows)


def verify_input_count(inputs: Sequence[Input], rows: int) -> None:
    """Check that a member may have so many inputs.

    Raises:
        RoundFailed: they are more than `most_inputs`.
    """
    if len(inputs) > most_inputs(rows):
        raise RoundFailed(
            f"the columns make {len(inputs):,} inputs, and {rows:,} rows allow {most_inputs(rows):,}; choose fewer"
        )


def inputs_of(x: Array, levels: Sequence[int], min_rows: int, max_cuts: int | None) -> tuple[Input, ...]:
    """Return centered inputs for the training rows `x`. Those that do not vary are left out.

    Args:
        x: the training rows.
        levels: each column's number of levels, and 0 for a number.
        min_rows: the fewest rows in a bin or level. A partner learns a sum of residuals over each, and one over few
            people would show their labels.
        max_cuts: the most inputs of a column in a scorecard. None stands for a regression, with standardized inputs.
    """
    is_scorecard = bool(max_cuts)
    inputs = []
    for column, (values, level_count) in enumerate(zip(x, levels, strict=True)):
        if level_count:
            candidates = _level_inputs(column, values, level_count, min_rows, max_cuts or level_count)
        elif max_cuts:
            candidates = _cut_inputs(column, values, min_rows, max_cuts)
        else:
            candidates = [Input(column=column, kind="value")]

        for input in candidates:
            plain = input.of(x)
            if input.reads_number:
                plain = plain[~np.isnan(values)]
            if not len(plain) or plain.min() == plain.max():
                continue
            if is_scorecard:
                # Two levels differ in two inputs; the lowest and the highest bin differ in all of their column's.
                scale = COLUMN_SCALE / np.sqrt(2 if level_count else len(candidates))
            else:
                # The deviation over all rows, in which the missing ones stand at the mean.
                scale = 1 / (plain.std() * np.sqrt(len(plain) / len(values)))
            inputs.append(input.model_copy(update={"center": float(plain.mean()), "scale": float(scale)}))
    return tuple(inputs)


def _level_inputs(column: int, values: Array, level_count: int, min_rows: int, max_inputs: int) -> list[Input]:
    """Return an input for each of the most frequent levels of a category. Missing cells count as one more level."""
    missing = level_count
    sizes = np.bincount(np.nan_to_num(values, nan=missing).astype(int), minlength=level_count + 1)
    most_frequent = np.argsort(-sizes, kind="stable")[:max_inputs]
    chosen = [int(level) for level in most_frequent if sizes[level] >= min_rows]
    # The sum over all other rows follows by subtraction, so they must be enough for a level, too.
    if chosen and len(values) - sizes[chosen].sum() < min_rows:
        chosen.pop()
    return [
        Input(column=column, kind="missing") if level == missing else Input(column=column, kind="level", at=level)
        for level in chosen
    ]


def _cut_inputs(column: int, values: Array, min_rows: int, max_inputs: int) -> list[Input]:
    """Return inputs that cut a number into bins of about equal size, and one for missing cells if they are enough."""
    present = np.sort(values[~np.isnan(values)])
    # An edge is a position in `present` at which the value rises, with enough rows on both sides.
    edges = np.flatnonzero(np.diff(present)) + 1
    edges = edges[(edges >= min_rows) & (edges <= len(present) - min_rows)]

    missing_rows = len(values) - len(present)
    has_room = max_inputs > 1 or not len(edges)  # A column's only input is a cut, if there can be one.
    has_missing_bin = has_room and min(missing_rows, len(present)) >= min_rows
    max_cuts = max_inputs - 1 if has_missing_bin else max_inputs
    bins = min(max_cuts + 1, len(present) // min_rows)
    if len(edges) >= bins:  # Take those that are nearest to the quantiles.
        edges = edges[[np.abs(edges - len(present) * part / bins).argmin() for part in range(1, bins)]]

    inputs = []
    last_edge = 0
    for edge in edges.tolist():
        if edge - last_edge >= min_rows:  # Ties can move two edges close together.
            inputs.append(Input(column=column, kind="from", at=float(present[edge])))
            last_edge = edge
    if has_missing_bin:
        inputs.append(Input(column=column, kind="missing"))
    return inputs


def finest_scorecard(x: Array, levels: Sequence[int], min_rows: int, max_inputs: int) -> tuple[Input, ...]:
    """Return the inputs of the finest scorecard that has at most `max_inputs`, or else those of the coarsest."""
    for max_cuts in range(MAX_CUTS, 0, -1):
        inputs = inputs_of(x, levels, min_rows, max_cuts)
        if len(inputs) <= max_inputs:
            break
    return inputs


def matrix_of(inputs: Sequence[Input], x: Array) -> Array:
    """Return all inputs for the rows of `x`, float32 [inputs, rows]."""
    matrix = np.empty((len(inputs), x.shape[1]), np.float32)
    for place, input in enumerate(inputs):
        matrix[place] = input.of(x)
    return matrix
