"""Compares a column of numbers with its agreed *terms*: its range, and whether cells may be empty.

A `Fault` says what is wrong, in which rows, and what to do about it. A `Note` only informs. If the terms have
`outside = "clip"`, a few numbers beyond the range are no fault, and are read as its nearer end.
"""

from dataclasses import replace

import numpy as np
from numpy.typing import NDArray

from p2pfl.core.table_terms import ColumnTerms
from p2pfl.tables.columns import Columns
from p2pfl.tables.faults import Fault, missing_advice, subject
from p2pfl.tables.notes import Note
from p2pfl.tables.number_reader import NumberColumn
from p2pfl.tables.summary import MIN_COUNT
from p2pfl.tables.units import other_unit

WIDEN = "widen the charter's range"
MAX_CLIPPED = 0.01
"""The share of a column that may be clipped. A guess: more outliers than that suggest an error, such as another unit.
In a small table, `MIN_COUNT` numbers for each end of the range may be clipped, but never half of all."""


def number_faults(
    columns: Columns, name: str, column: NumberColumn, terms: ColumnTerms, *, is_target: bool
) -> tuple[tuple[Fault, ...], tuple[Note, ...]]:
    """Return what is wrong with a column of numbers, and what its owner should know."""
    what = subject(name, is_target=is_target)
    low, high = _range_of(terms)
    values = column.values
    faults: list[Fault] = []
    if (doubt := column.doubt) is not None:
        reason = f"{what}: {doubt.problem}; {doubt.advice}"
        # Some cells can be read in two ways. If the unit of every number is unclear, the whole file is at fault.
        needs_no_unit = np.isnan(values) | (values == 0)  # 0 is the same in all units.
        is_file_at_fault = doubt.is_of_unit and (doubt.cells | needs_no_unit).all()
        rows = None if is_file_at_fault else doubt.cells
        faults.append(Fault(f"{what}: {columns.problem_of(doubt)}", doubt.advice, rows, reason, doubt.setting))
        values = np.where(doubt.cells, low, values)  # so that they have no other fault

    is_no_number = np.isnan(values)
    if terms.outside == "clip":  # Infinity must not be clipped. Without clipping, it fails as outside the range.
        is_no_number |= np.isinf(values)
    is_no_number &= ~column.empty
    if is_no_number.any():
        faults.append(_no_number_fault(columns, what, is_no_number))
    if terms.missing == "refuse" and column.empty.any():
        missing = f"{what}: missing"
        advice = missing_advice(is_target=is_target)
        faults.append(Fault(f"{missing} in {columns.where(column.empty)}", advice, column.empty, missing))

    outside = ((values < low) | (values > high)) & ~is_no_number
    if not outside.any():
        return tuple(faults), ()
    outcome = _judge_outside(columns, what, values, outside, terms)
    if isinstance(outcome, Note):
        return tuple(faults), (outcome,)
    return (*faults, outcome), ()


def _no_number_fault(columns: Columns, what: str, rows: NDArray[np.bool_]) -> Fault:
    """Return the fault of cells that are no numbers. If that is only the first row of many, it may hold the units."""
    reason = f"{what}: not a number"
    advice = "write numbers with a decimal point, or leave the cell empty"
    fault = Fault(f"{reason} in {columns.where(rows)}", advice, rows, reason)
    is_only_first_row = rows[0] and not rows[1:].any()
    is_for_scoring = columns.every_row
    if is_only_first_row and not is_for_scoring and len(rows) > MIN_COUNT:
        return replace(fault, advice=f"{fault.advice}; if that row has units, set reading.skip = [1]", setting="skip")
    return fault


def _judge_outside(
    columns: Columns, what: str, values: NDArray[np.float64], outside: NDArray[np.bool_], terms: ColumnTerms
) -> Note | Fault:
    """Return a note if the values `outside` the range are clipped, and else their fault."""
    low, high = _range_of(terms)
    present = values[~np.isnan(values)]
    are_most = 2 * outside.sum() >= len(present)
    are_few = outside.sum() <= max(2 * MIN_COUNT, MAX_CLIPPED * len(outside)) and not are_most
    problem = f"outside {low:.15g} to {high:.15g}"
    is_for_scoring = columns.every_row  # Rows that only get predictions are clipped however many they are.
    if terms.outside == "clip" and (are_few or is_for_scoring):
        text = f"{problem} in {columns.where(outside)}, read as the nearer end"
        return Note("clipped", text) if are_few else Note("unit", f"{text}; is the unit the same?")
    reason = f"{what}: {problem}"
    in_rows = f"{reason} in {columns.where(outside)}"
    if are_most and (factor := other_unit(present, (low, high))):
        return Fault(in_rows, f"they would fit if they were {factor}; is the unit the same?", outside, reason)
    return Fault(in_rows, f"correct them, or {WIDEN}", outside, reason, needs_wider_range=True)


def _range_of(terms: ColumnTerms) -> tuple[float, float]:
    return terms.low or 0.0, terms.high or 0.0
