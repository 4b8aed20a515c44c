"""Compares a column of numbers with its terms: its range, and whether cells may be empty."""

import re

import numpy as np
from numpy.typing import NDArray

from p2pfl.core.table_terms import ColumnTerms
from p2pfl.tables.columns import Columns, NumberColumn
from p2pfl.tables.faults import MISSING_ADVICE, Fault
from p2pfl.tables.summary import MIN_COUNT

WIDEN = "widen the charter's range"
MAX_CLIPPED = 0.01
"""The share of numbers that `outside = "clip"` accepts beyond the range. A guess: more have another cause. In small
tables it accepts as many as a summary leaves out at both ends, but never half."""


def number_faults(
    columns: Columns, name: str, column: NumberColumn, terms: ColumnTerms, *, is_target: bool
) -> tuple[tuple[Fault, ...], tuple[str, ...]]:
    """Return what is wrong with a column of numbers, and what its owner should know."""
    what = f"{'target' if is_target else 'column'} {name!r}"
    faults: list[Fault] = []
    if column.doubt and column.doubtful is not None:
        reason = re.sub(r"^row \d+ has ", "", column.doubt)
        faults.append(Fault(f"{what}: {column.doubt}", column.doubtful, f"{what}: {reason}"))
        column = NumberColumn(np.where(column.doubtful, terms.low or 0.0, column.values), column.empty)

    def fault(rows: NDArray[np.bool_], problem: str, advice: str) -> None:
        line = f"{what}: {problem} in {columns.where(rows)}; {advice}"
        faults.append(Fault(line, rows, f"{what}: {problem}"))

    low, high = terms.low or 0.0, terms.high or 0.0
    foreign = (np.isinf(column.values) & bool(terms.outside) | np.isnan(column.values)) & ~column.empty
    if foreign.any():
        advice = "write numbers with a decimal point, or leave the cell empty"
        is_first = foreign[0] and not foreign[1:].any() and not columns.every_row and len(foreign) > MIN_COUNT
        fault(
            foreign, "not a number", f"{advice}; if that row has units, set reading.skip = [1]" if is_first else advice
        )
    if terms.missing == "refuse" and column.empty.any():
        fault(column.empty, "missing", MISSING_ADVICE[is_target])
    with np.errstate(invalid="ignore"):
        outside = ((column.values < low) | (column.values > high)) & ~foreign
    if not outside.any():
        return tuple(faults), ()
    count, present = int(outside.sum()), column.values[~np.isnan(column.values)]
    factor = _other_unit(present, low, high) if 2 * count >= len(present) else ""
    are_few = count <= max(2 * MIN_COUNT, MAX_CLIPPED * len(outside)) and 2 * count < len(present)
    if terms.outside == "clip" and (are_few or columns.every_row):
        doubt = "" if are_few else "; is the unit the same?"
        return tuple(faults), (
            f"outside {low:.15g} to {high:.15g} in {columns.where(outside)}, read as the nearer end{doubt}",
        )
    advice = f"they would fit if they were {factor}; is the unit the same?" if factor else f"correct them, or {WIDEN}"
    fault(outside, f"outside {low:.15g} to {high:.15g}", advice)
    return tuple(faults), ()


def _other_unit(values: NDArray[np.float64], low: float, high: float) -> str:
    """Return by what all numbers must be multiplied or divided to fit a range, or nothing if that does not help."""
    for factor in (100, 1000):
        for told, scaled in ((f"divided by {factor}", values / factor), (f"multiplied by {factor}", values * factor)):
            if ((low <= scaled) & (scaled <= high)).all():
                return told
    return ""
