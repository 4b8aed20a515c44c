"""Compares a member's table with the charter: lists everything that is wrong, or returns the inputs of the model.

Checking and encoding are one pass over the columns. Messages quote values of categories and targets, never numbers.
They are shown only to the owner of the file.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextvars import copy_context
from dataclasses import dataclass, replace
from difflib import get_close_matches
from functools import partial
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.table_terms import ColumnTerms, TableTerms, TargetTerms
from p2pfl.tables.categories import read_codes
from p2pfl.tables.columns import Columns, NumberColumn, read_columns
from p2pfl.tables.faults import MISSING_ADVICE, Fault, listed, quoted
from p2pfl.tables.input_layout import InputLayout, inputs_of
from p2pfl.tables.profile import ColumnProfile, profile_category, profile_number
from p2pfl.tables.read_options import remember_file
from p2pfl.tables.summary import MIN_COUNT

__all__ = ["CheckedTable", "InputLayout", "RowsToScore", "check_table", "read_rows", "unit"]

MAX_CLIPPED = 0.01
"""The share of numbers that `outside = "clip"` accepts beyond the range. A guess: more have another cause. In small
tables it accepts as many as a summary leaves out at both ends."""
THREADS = 2
"""Columns that are read at once. Each takes memory for a few copies of itself."""


@dataclass(frozen=True)
class CheckedTable:
    """The result of a check.

    Attributes:
        rows: the number of rows.
        faults: what is wrong with the file, one line each.
        unread: the columns that the charter does not name.
        inputs: float32 [rows, width] as `InputLayout` describes; None if anything is wrong.
        targets: class numbers, int64 [rows], or the target's values, float32 [rows]; None if anything is wrong or no
            target was requested.
        notes: how the file was read, where that is not plain, one line each.
        profiles: what the model learns from each column, the target last.
    """

    rows: int
    faults: tuple[str, ...]
    unread: tuple[str, ...] = ()
    inputs: NDArray[np.float32] | None = None
    targets: NDArray[np.int64] | NDArray[np.float32] | None = None
    notes: tuple[str, ...] = ()
    profiles: tuple[ColumnProfile, ...] = ()


@dataclass(frozen=True)
class RowsToScore:
    """A table whose rows get a score, with or without a target.

    Attributes:
        inputs: float32 [rows, width] as `InputLayout` describes; zeros and other numbers where a row has a problem.
        problems: why the model cannot score a row, by its position from 0.
        kept: the cells of the columns to keep, such as ids, by name.
        notes: how cells were read, where that is not plain, one line each.
    """

    inputs: NDArray[np.float32]
    problems: dict[int, str]
    kept: dict[str, list[str]]
    notes: tuple[str, ...]


def check_table(path: Path, terms: TableTerms, *, with_target: bool = True, with_inputs: bool = True) -> CheckedTable:
    """Read a file and list everything that is wrong with it. The content of the file never raises an error.

    Args:
        path: the table.
        terms: the charter's columns.
        with_target: whether the file needs the target.
        with_inputs: whether to return inputs and targets, which take more memory than the check.
    """
    target = terms.target.column
    try:
        columns = read_columns(path, {*terms.columns, *([target] if with_target else [])})
    except InvalidConfig as error:
        return CheckedTable(0, (str(error),))
    faults = [Fault(line) for line in _shape_faults(columns, sorted([*terms.columns, *([target] * with_target)]))]
    inputs = _new_inputs(columns, terms) if with_inputs else None
    found, targets = _read_inputs(columns, terms, inputs), None
    if with_target and _is_usable(columns, target):
        of_target, targets = _read_target(columns, terms.target)
        found.append(of_target)
    faults += [fault for column in found for fault in column.faults]
    known = {*terms.columns, target}
    unread = tuple(name for name in columns.names if name not in known)
    lines = tuple(f"{path}: {fault.line}" for fault in faults)
    notes = _notes(columns, found)
    remember_file(path.name, notes)
    profiles = tuple(column.profile for column in found if column.profile is not None)
    if lines or inputs is None:
        return CheckedTable(len(columns), lines, unread, notes=notes, profiles=profiles)
    return CheckedTable(len(columns), (), unread, np.ascontiguousarray(inputs), targets, notes, profiles)


def read_rows(path: Path, terms: TableTerms, keep: Sequence[str] = ()) -> RowsToScore:
    """Read the rows of a table that a model is to score. What is wrong with a row concerns only that row.

    `keep` names the columns whose cells are returned; by default those that the charter does not name.

    Raises:
        InvalidConfig: the file cannot be read, or lacks a column.
    """
    file = read_columns(path)
    columns = file.named_as(terms.columns)
    if len(columns):
        columns = replace(columns, ragged=())
    inputs = _new_inputs(columns, terms)
    found = _read_inputs(columns, terms, inputs)
    faults = [Fault(line) for line in _shape_faults(columns, sorted(terms.columns))]
    faults += [fault for column in found for fault in column.faults]
    gaps = np.searchsorted(file.numbers_of_rows, file.ragged)
    places = np.arange(len(file)) + np.searchsorted(file.ragged, file.numbers_of_rows)
    problems = {
        int(gaps[before]) + before: f"row {row} has more or fewer cells than the header; quotes may be missing"
        for before, row in enumerate(file.ragged)
    }
    for fault in faults:
        if fault.rows is None:
            raise InvalidConfig(f"{path}: {fault.line}")
        for row in places[fault.rows].tolist():
            problems[row] = f"{problems[row]}; {fault.reason}" if row in problems else fault.reason
    known = {*terms.columns, terms.target.column, *columns.twice}
    kept = _kept(path, file, keep or [name for name in columns.names if name not in known], gaps)
    inputs = np.insert(inputs, gaps, 0.0, axis=0) if file.ragged else inputs
    return RowsToScore(np.ascontiguousarray(inputs), problems, kept, _notes(columns, found))


def _kept(path: Path, file: Columns, names: Sequence[str], gaps: NDArray[np.intp]) -> dict[str, list[str]]:
    """Return the cells of columns, with an empty one before each of the positions `gaps`."""
    columns, kept = file.named_as(names), {}
    for name in names:
        if name not in columns.names:
            raise InvalidConfig(f"{path}: there is no column {name!r}; the columns are {', '.join(columns.names[:20])}")
        if name in columns.twice:
            raise InvalidConfig(f"{path}: column {name!r} occurs twice; rename one")
        text = columns.text(name)
        kept[name] = [*map((*text.values, "").__getitem__, np.insert(text.codes, gaps, -1).tolist())]
    return kept


@dataclass(frozen=True)
class _Found:
    """What reading a column gave: its faults, and how it was read.

    Attributes:
        name: as in the charter.
        faults: what is wrong.
        notes: how cells were read, where that is not plain.
        profile: what the model learns from it.
    """

    name: str
    faults: tuple[Fault, ...] = ()
    notes: tuple[str, ...] = ()
    profile: ColumnProfile | None = None


def _notes(columns: Columns, found: Iterable[_Found]) -> tuple[str, ...]:
    """Return how a file was read; columns that were read alike share a line."""
    names: dict[str, list[str]] = {}
    for column in found:
        for note in column.notes:
            names.setdefault(note, []).append(column.name)
    return (*columns.notes, *(f"{listed(tuple(alike))}: {note}" for note, alike in names.items()))


def _is_usable(columns: Columns, name: str) -> bool:
    return not columns.ragged and name in columns.names and name not in columns.twice


def _new_inputs(columns: Columns, terms: TableTerms) -> NDArray[np.float32]:
    """Return zeros, float32 [rows, width], column by column in memory, as they are filled."""
    return np.zeros((InputLayout.of(terms).width, len(columns)), np.float32).T


def _read_inputs(columns: Columns, terms: TableTerms, inputs: NDArray[np.float32] | None) -> list[_Found]:
    """Read and check all columns of the charter, and fill the inputs if they are given."""
    layout = InputLayout.of(terms)
    none = np.zeros((len(columns), 0), np.float32)
    jobs: list[Callable[[], _Found]] = []
    for place, name in enumerate(layout.numbers):
        own = [place]
        if place in layout.absent:
            own.append(len(layout.numbers) + layout.absent.index(place))
        views = [] if inputs is None else [inputs[:, each] for each in own]
        jobs.append(partial(_read_number, columns, name, terms.columns[name], views))
    start = len(layout.numbers) + len(layout.absent)
    for name in layout.categories:
        end = start + inputs_of(terms.columns[name])
        view = none if inputs is None else inputs[:, start:end]
        jobs.append(partial(_read_category, columns, name, terms.columns[name], view))
        start = end
    jobs = [
        job for job, name in zip(jobs, (*layout.numbers, *layout.categories), strict=True) if _is_usable(columns, name)
    ]
    # Arrow's functions run outside Python's lock. Each job needs its own copy of the context, which has the answers of
    # `reading`.
    with ThreadPoolExecutor(THREADS) as pool:
        return list(pool.map(lambda job: job[0].run(job[1]), [(copy_context(), job) for job in jobs]))


def _read_number(columns: Columns, name: str, terms: ColumnTerms, views: list[NDArray[np.float32]]) -> _Found:
    """Read a column of numbers into the inputs, and into another one where they are missing."""
    number = columns.numbers(name, (terms.low or 0.0, terms.high or 0.0))
    faults, notes = _number_faults(columns, f"column {name!r}", number, terms)
    for view, fill in zip(views, (_scaled(number, terms), number.empty), strict=False):
        view[:] = fill
    return _Found(name, faults, (*number.notes, *notes), profile_number(name, number, terms))


def _read_category(columns: Columns, name: str, terms: ColumnTerms, view: NDArray[np.float32]) -> _Found:
    """Read a category into the inputs, one for each value."""
    values = terms.values or ()
    slots, faults, notes = read_codes(columns, name, values, terms)
    if view.shape[1]:
        rows = np.flatnonzero(slots >= 0)
        view[rows, slots[rows]] = 1.0
    return _Found(name, faults, notes, profile_category(name, slots, values, terms))


def unit(values: NDArray[np.float64], low: float, high: float) -> NDArray[np.float64]:
    """Scale numbers from the range `low` to `high` to -1 to 1."""
    return (values - low) / (high - low) * 2.0 - 1.0


def _shape_faults(columns: Columns, wanted: list[str]) -> Iterator[str]:
    if columns.ragged:
        first = columns.ragged[0]
        where = f"row {first}" if len(columns.ragged) == 1 else f"{len(columns.ragged)} rows, the first row {first}"
        yield f"more or fewer cells than the header in {where}; correct that first; quotes may be missing around a cell"
    if not len(columns):
        yield "has no rows below the header"
    for name in wanted:
        if name in columns.twice:
            yield f"column {name!r} occurs twice; rename one"
        elif name not in columns.names:
            close = get_close_matches(name.lower(), [each.lower() for each in columns.names], 1)
            near = next((each for each in columns.names if [each.lower()] == close), None)
            hint = "" if near is None else f"; is it {quoted(near)}?"
            yield f"there is no column {name!r}{hint or '; add it'}"


def _scaled(number: NumberColumn, terms: ColumnTerms) -> NDArray[np.float64]:
    low, high = terms.low or 0.0, terms.high or 0.0
    with np.errstate(all="ignore"):  # cells without a number were reported already, and then no inputs are returned
        scaled = np.where(number.empty, 0.0, unit(number.values, low, high))
        return scaled if terms.outside is None else scaled.clip(-1.0, 1.0)


def _number_faults(
    columns: Columns, what: str, column: NumberColumn, terms: ColumnTerms | TargetTerms
) -> tuple[tuple[Fault, ...], tuple[str, ...]]:
    """Return what is wrong with a column of numbers, and what its owner should know."""
    if column.doubt:
        return (Fault(f"{what}: {column.doubt}"),), ()
    faults: list[Fault] = []

    def fault(rows: NDArray[np.bool_], problem: str, advice: str) -> None:
        line = f"{what}: {problem} in {columns.where(rows)}; {advice}"
        faults.append(Fault(line, rows, f"{what}: {problem}"))

    low, high = terms.low or 0.0, terms.high or 0.0
    foreign = np.isnan(column.values) & ~column.empty
    if foreign.any():
        fault(foreign, "not a number", "write numbers with a decimal point, or leave the cell empty")
    refuses = not isinstance(terms, ColumnTerms) or terms.missing == "refuse"
    if refuses and column.empty.any():
        fault(column.empty, "missing", MISSING_ADVICE[isinstance(terms, TargetTerms)])
    with np.errstate(invalid="ignore"):
        outside = (column.values < low) | (column.values > high)
    if not outside.any():
        return tuple(faults), ()
    count = int(outside.sum())
    if terms.outside == "clip" and count <= max(2 * MIN_COUNT, MAX_CLIPPED * len(outside)):
        return tuple(faults), (
            f"outside {low:.15g} to {high:.15g} in {columns.where(outside)}, read as the nearer end",
        )
    present = column.values[~np.isnan(column.values)]
    factor = _other_unit(present, low, high) if 2 * count > len(present) else ""
    advice = (
        f"they would fit if they were {factor}; is the unit the same?"
        if factor
        else "correct them, or widen the charter's range"
    )
    fault(outside, f"outside {low:.15g} to {high:.15g}", advice)
    return tuple(faults), ()


def _other_unit(values: NDArray[np.float64], low: float, high: float) -> str:
    """Return by what all numbers must be multiplied or divided to fit a range, or nothing if that does not help."""
    for factor in (100, 1000):
        for told, scaled in ((f"divided by {factor}", values / factor), (f"multiplied by {factor}", values * factor)):
            if ((low <= scaled) & (scaled <= high)).all():
                return told
    return ""


def _read_target(columns: Columns, terms: TargetTerms) -> tuple[_Found, NDArray[np.int64] | NDArray[np.float32]]:
    """Read the target: class numbers, int64 [rows], or its values, float32 [rows]; of use only if there is no fault."""
    name = terms.column
    if terms.classes is not None:
        slots, faults, notes = read_codes(columns, name, terms.classes, None)
        return _Found(name, faults, notes, profile_category(name, slots, terms.classes, None)), slots
    number = columns.numbers(name, (terms.low or 0.0, terms.high or 0.0))
    faults, notes = _number_faults(columns, f"target {name!r}", number, terms)
    values = number.values if terms.outside is None else number.values.clip(terms.low or 0.0, terms.high or 0.0)
    return _Found(name, faults, (*number.notes, *notes), profile_number(name, number, terms)), values.astype(np.float32)
