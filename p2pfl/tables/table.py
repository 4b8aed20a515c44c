"""Reads a table as numbers and category codes, and validates it against the terms.

A row that does not fit is an error, except in scoring (`every_row`): then the result has a row for each row of the
file, and `Table.problems` names the unusable ones. Messages quote values of categories and targets, never numbers.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.table_terms import ColumnTerms, TargetTerms
from p2pfl.tables.categories import read_codes
from p2pfl.tables.cells.inference import NumberColumn
from p2pfl.tables.cells.units import other_unit
from p2pfl.tables.columns import Columns
from p2pfl.tables.compact_list import CompactList, compact_texts
from p2pfl.tables.faults import Fault, missing_advice, subject
from p2pfl.tables.files.given_rows import Records, arrow_table_of
from p2pfl.tables.files.memory import within_memory
from p2pfl.tables.meanings import MIN_COUNT
from p2pfl.tables.notes import Note, merged
from p2pfl.tables.read_options import NO_OPTIONS, ReadOptions
from p2pfl.tables.reader import given_columns, read_columns, with_derived_columns
from p2pfl.tables.shape_faults import shape_faults

WIDEN = "widen the charter's range"
MAX_CLIPPED = 0.01
"""The share of a column that may be clipped. A guess: more outliers than that suggest an error, such as another unit.
In a small table, `MIN_COUNT` numbers for each end of the range may be clipped, but never half of all."""

THREADS = 2
"""Columns that are read at once. Each takes memory for a few copies of itself."""
ROWS_FOR_THREADS = 1000
"""With fewer rows, starting threads costs more than it saves."""


@dataclass(frozen=True)
class Column:
    """A column of numbers, or a category.

    Attributes:
        terms: what the members agreed on.
        values: numbers as the file has them, not clipped, float64 [rows], nan if missing. For a category, each row's
            position in `levels`, int64 [rows], -1 if missing.
        missing: bool [rows].
    """

    terms: ColumnTerms
    values: NDArray[np.float64] | NDArray[np.int64]
    missing: NDArray[np.bool_]

    @property
    def levels(self) -> tuple[str, ...]:
        """The values of a category, and then "(other)" if the terms allow others. Empty for numbers."""
        values = self.terms.values or ()
        return (*values, "(other)") if self.terms.other else values

    def clipped(self) -> NDArray[np.float64]:
        """Return the numbers with those outside the range at its nearer end, float64 [rows]; nan stays."""
        numbers: NDArray[np.float64] = np.clip(np.asarray(self.values, np.float64), self.terms.low, self.terms.high)
        return numbers


@dataclass(frozen=True)
class Table:
    """The rows of a file. `table["age"]` is a column, and `len(table)` the number of rows.

    Attributes:
        rows: the number of rows.
        columns: by name, in the order of the terms.
        texts: the cells of the columns that were asked for as text, such as ids; "" if empty. Leading zeros stay.
        notes: how the file was read where that is not plain, and which rows were left out; one line each. They may
            quote cells, so they are for the owner only.
        problems: with `every_row`, why a row cannot be used, by its position from 0. Its values mean nothing.
    """

    rows: int
    columns: Mapping[str, Column]
    texts: Mapping[str, Sequence[str]] = field(default_factory=dict)
    notes: tuple[Note, ...] = ()
    problems: Mapping[int, str] = field(default_factory=dict)

    def __len__(self) -> int:
        """Return the number of rows."""
        return self.rows

    def __getitem__(self, name: str) -> Column:
        """Return a column."""
        return self.columns[name]

    def take(self, rows: NDArray[np.int64] | NDArray[np.bool_]) -> Table:
        """Return some rows: by their positions, int64 [n], or where a mask is true, bool [rows]."""
        places = np.arange(self.rows)[rows]
        columns = {name: Column(c.terms, c.values[rows], c.missing[rows]) for name, c in self.columns.items()}
        texts = {name: cells_at(cells, places) for name, cells in self.texts.items()}
        new_places_with_problem = np.flatnonzero(np.isin(places, list(self.problems))).tolist()
        problems = {new_place: self.problems[int(places[new_place])] for new_place in new_places_with_problem}
        return Table(len(places), columns, texts, self.notes, problems)


def cells_at(cells: Sequence[str], rows: NDArray[np.int64]) -> Sequence[str]:
    """Return the cells in some rows of one of `Table.texts`."""
    return cells.take(rows) if isinstance(cells, CompactList) else [cells[row] for row in rows.tolist()]


@within_memory
def read_table(
    path: Path,
    terms: Mapping[str, ColumnTerms],
    options: ReadOptions = NO_OPTIONS,
    *,
    texts: Sequence[str] | None = (),
    every_row: bool = False,
    given: Records | None = None,
    compact: bool = False,
) -> Table:
    """Read the columns that `terms` names.

    Args:
        path: the table.
        terms: what each column holds. `target_column` gives the terms of a target.
        options: the member's answers about its own files; see `options_of`.
        texts: the columns to return as text, such as ids. None stands for all that `terms` does not name.
        every_row: for scoring. Each row of the file gets a row, and what is wrong with it goes into `problems`.
        given: with `every_row`, rows to read in place of the file. Then `path` only names them in messages.
        compact: whether each of the texts is a `CompactList`, which suits millions of ids, and not a Python list.

    Raises:
        InvalidConfig: the file cannot be read or lacks a column; without `every_row`, also if a row does not fit.
    """
    file = _raw_columns(path, terms, options, texts, given, every_row=every_row)
    # In rows to score, a ragged row is no fault of the file. It comes back below, as a row with a problem.
    # Only if no other row is left do the ragged ones stay a fault, since they explain why.
    excuses_ragged_rows = every_row and len(file) > 0
    file_to_check = replace(file, ragged=()) if excuses_ragged_rows else file
    read = read_each(file_to_check, terms, lambda column: column)
    faults = list(shape_faults(file_to_check, sorted(terms)))
    for column in read:
        faults += [replace(fault, column=column.name) for fault in column.faults]
    _refuse_faults(path, faults, every_row=every_row)
    if texts is None:
        texts = [name for name in file.names if name not in terms and name not in file.twice]

    absent = _AbsentRows(file, are_put_back=every_row)
    cells = {name: absent.with_texts(_texts(path, file, name)) for name in texts}
    return Table(
        rows=len(file) + len(absent),
        columns={each.name: _with_absent(each.column, absent) for each in read},
        texts=cells if compact else {name: list(each) for name, each in cells.items()},
        notes=notes_of(file_to_check, read),
        problems=absent.problems(faults),
    )


def _raw_columns(
    path: Path,
    terms: Mapping[str, ColumnTerms],
    options: ReadOptions,
    texts: Sequence[str] | None,
    given: Records | None,
    *,
    every_row: bool,
) -> Columns:
    """Return the unconverted cells that `read_table` needs, from the file or from the `given` rows."""
    wanted = None if texts is None else {*terms, *texts}  # None reads all columns of the file.
    if given is None:
        file = read_columns(path, wanted, options, every_row=every_row)
    else:
        file = given_columns(path, arrow_table_of(given, terms), wanted, options)
    if wanted is None:  # The terms may also name columns that the member computes from others.
        return with_derived_columns(path, file, terms)
    return file


def _refuse_faults(path: Path, faults: Sequence[Fault], *, every_row: bool) -> None:
    """Raise the first fault. For scoring, only a fault of the whole file is an error, and not one of some rows."""
    refused = [fault for fault in faults if fault.rows is None] if every_row else faults
    if refused:
        more = f" (and {len(refused) - 1} more)" if len(refused) > 1 else ""
        raise InvalidConfig(f"{refused[0].line}{more}", column=refused[0].column).at(path)


def _texts(path: Path, file: Columns, name: str) -> CompactList[str]:
    """Return a column's cells as text."""
    columns = file.named_as([name])  # finds the column also in another letter case
    if name not in columns.names:
        raise InvalidConfig(
            f"there is no column {name!r}; the columns are {', '.join(columns.names[:20])}", column=name
        ).at(path)
    if name in columns.twice:
        raise InvalidConfig(f"column {name!r} occurs twice; rename one", column=name).at(path)
    return columns.cell_texts(name)


class _AbsentRows:
    """The rows that reading has left out, such as empty or ragged ones, and where scoring puts them back.

    Args:
        file: the rows that were read.
        are_put_back: if false, no row counts as absent.
    """

    def __init__(self, file: Columns, *, are_put_back: bool) -> None:
        reasons: dict[int, str] = {}
        if are_put_back:
            reasons = dict.fromkeys(file.ragged, "more or fewer cells than the header; quotes may be missing")
            reasons |= file.left_out
        self._reasons = {row: f"the row has {reasons[row]}" for row in sorted(reasons)}
        """By the row's number in the file, in ascending order."""
        self._numbers_of_read_rows = file.numbers_of_rows
        self._gaps = np.searchsorted(file.numbers_of_rows, list(self._reasons))
        """For each absent row, how many read rows are above it. If rows 2, 3 and 5 were read, that is 2 for row 4."""

    def __len__(self) -> int:
        """Return the number of absent rows."""
        return len(self._gaps)

    def with_values(self, values: NDArray[Any], filler: float) -> NDArray[Any]:
        """Return the values of the read rows, with `filler` for each absent row."""
        return np.insert(values, self._gaps, filler) if len(self) else values

    def with_texts(self, cells: CompactList[str]) -> CompactList[str]:
        """Return the texts of the read rows, with an empty one for each absent row."""
        if not len(self):
            return cells
        if not len(cells):
            return compact_texts([""] * len(self))
        rows = self.with_values(np.arange(len(cells)), -1)  # A gap gets the first row's text, and is then emptied.
        return cells.take(np.maximum(rows, 0)).emptied(rows < 0)

    def problems(self, faults: Iterable[Fault]) -> dict[int, str]:
        """Return what is wrong with each row, by its position among all rows. `faults` are those of the read rows."""
        # This merges two sorted lists: a row moves down by the number of rows of the other list that are above it.
        absent_above = np.searchsorted(list(self._reasons), self._numbers_of_read_rows)
        places_of_read = np.arange(len(absent_above)) + absent_above
        places_of_absent = np.arange(len(self)) + self._gaps
        problems = dict(zip(places_of_absent.tolist(), self._reasons.values(), strict=True))
        for fault in faults:
            for row in places_of_read[fault.rows].tolist():
                problems[row] = f"{problems[row]}; {fault.reason}" if row in problems else fault.reason
        return problems


def _with_absent(column: Column, absent: _AbsentRows) -> Column:
    """Return a column with a missing value for each absent row."""
    missing_value = np.nan if column.terms.kind == "number" else -1
    values = absent.with_values(column.values, missing_value)
    return Column(column.terms, values, absent.with_values(column.missing, True))


def target_column(target: TargetTerms) -> ColumnTerms:
    """Return the terms under which `read_table` reads a target like any other column."""
    if target.classes is not None:
        return ColumnTerms(kind="category", values=target.classes, missing_codes=target.missing_codes)
    return ColumnTerms(
        kind="number",
        low=target.low,
        high=target.high,
        outside=target.outside,
        notation=target.notation,
        missing_codes=target.missing_codes,
        currency=target.currency,
    )


def own_terms(name: str, terms: ColumnTerms, options: ReadOptions) -> ColumnTerms:
    """Return a column's terms with what a member says of its own files: their notation, and more missing codes."""
    declared = options.of(name)
    codes = (*(terms.missing_codes or ()), *declared.missing)
    notation = (declared.notation or terms.notation) if terms.kind == "number" else None
    return terms.model_copy(update={"notation": notation, "missing_codes": tuple(dict.fromkeys(codes)) or None})


@dataclass(frozen=True)
class ReadColumn:
    """A column by its name in the terms, with what is wrong with it, and how cells were read."""

    name: str
    column: Column
    faults: tuple[Fault, ...]
    notes: tuple[Note, ...]


def read_column(columns: Columns, name: str, terms: ColumnTerms, *, is_target: bool = False) -> ReadColumn:
    """Read and check one column."""
    declared = own_terms(name, terms, columns.options)
    if terms.kind == "category":
        codes, missing, faults, notes = read_codes(columns, name, declared, is_target=is_target)
        return ReadColumn(name, Column(terms, codes, missing), faults, notes)
    agreed_range = (terms.low or 0.0, terms.high or 0.0)
    number = columns.numbers(name, agreed_range, declared)
    faults, notes = _number_faults(columns, name, number, terms, is_target=is_target)
    return ReadColumn(name, Column(terms, number.values, number.empty), faults, (*number.notes, *notes))


def read_each[Result](
    columns: Columns, terms: Mapping[str, ColumnTerms], use: Callable[[ReadColumn], Result], target: str | None = None
) -> list[Result]:
    """Read each column of `terms` that the file has exactly once, and return what `use` makes of each.

    `use` may be called from several threads. `target` names the column that is read as the target, if any.
    """
    if columns.ragged:  # `shape_faults` reports that first.
        return []
    names = [name for name in terms if name in columns.names and name not in columns.twice]

    def read_and_use(name: str) -> Result:
        return use(read_column(columns, name, terms[name], is_target=name == target))

    if len(columns) < ROWS_FOR_THREADS:
        return list(map(read_and_use, names))
    with ThreadPoolExecutor(THREADS) as pool:  # Arrow's functions run outside Python's lock
        return list(pool.map(read_and_use, names))


def notes_of(columns: Columns, read: Iterable[ReadColumn]) -> tuple[Note, ...]:
    """Return how a file was read; columns that were read alike share a line."""
    return (*columns.notes, *merged(note.about(column.name) for column in read for note in column.notes))


def _number_faults(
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
