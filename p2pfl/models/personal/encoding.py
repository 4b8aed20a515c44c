"""Scales and encodes columns by a member's own statistics, so that the proposer's table does not decide."""

from collections.abc import Sequence
from typing import Annotated, Literal

import numpy as np
from pydantic import Field, FiniteFloat

from p2pfl.core.settings import Settings
from p2pfl.models.personal.rows import Rows
from p2pfl.models.table_model import Array

FARTHEST = 8.0
"""Standardized numbers are cut off so many deviations from the mean, as in the global model."""
MAX_LEVELS = 500
"""Of all categories together, only the most frequent levels get an input. A guess."""
FENCE = 3.0
"""For the mean and the deviation, a number counts as at most so many spans beyond the span of the middle 90%. Else one
mistyped cell would flatten its column. A guess."""


class Input(Settings):
    """One input of the local models.

    Attributes:
        column: the position of its column.
        kind: `number` is (cell - center) / scale, and 0 if missing. `missing` is 1 if the cell is missing. `level` is 1
            if the cell equals `center`. So a level that the member's rows lack sets no input.
    """

    column: Annotated[int, Field(ge=0)]
    kind: Literal["number", "missing", "level"]
    center: FiniteFloat = 0.0
    scale: Annotated[FiniteFloat, Field(gt=0)] = 1.0


def inputs_for(rows: Rows) -> list[Input]:
    """Return the inputs for at least one row: numbers, flags for missing cells, and levels by falling frequency."""
    numbers, flags, levels = [], [], []
    for column, cells in enumerate(rows.cells.T):
        present = cells[~np.isnan(cells)]
        if len(present) < len(cells):
            flags.append(Input(column=column, kind="missing"))
        if rows.levels[column]:
            codes, counts = np.unique(present, return_counts=True)
            levels += [(-count, column, code) for code, count in zip(codes.tolist(), counts.tolist(), strict=True)]
        elif len(present):
            numbers.append(_number(column, present))
    frequent = [
        Input(column=column, kind="level", center=float(code)) for _, column, code in sorted(levels)[:MAX_LEVELS]
    ]
    return [*numbers, *flags, *frequent]


def _number(column: int, values: Array) -> Input:
    low, high = np.quantile(values, 0.05, method="higher"), np.quantile(values, 0.95, method="lower")
    if low < high:
        values = values.clip(low - FENCE * (high - low), high + FENCE * (high - low))
    return Input(column=column, kind="number", center=float(values.mean()), scale=deviation_of(values))


def deviation_of(values: Array) -> float:
    """Return the standard deviation of numbers [n]; 1 if they are all equal, where rounding may not give 0."""
    return (float(values.std()) or 1.0) if values.min() < values.max() else 1.0


def encoded(inputs: Sequence[Input], cells: Array) -> Array:
    """Return the inputs of `cells` [rows, columns], float64 [rows, inputs]."""
    columns = np.ascontiguousarray(cells.T)
    out = np.empty((len(inputs), len(cells)))
    for place, each in enumerate(inputs):
        values = columns[each.column]
        if each.kind == "number":
            out[place] = np.nan_to_num(((values - each.center) / each.scale).clip(-FARTHEST, FARTHEST))
        elif each.kind == "missing":
            out[place] = np.isnan(values)
        else:
            out[place] = values == each.center
    return out.T
