"""Validates a table against a training's terms: lists all faults, or returns the model's inputs."""

from collections.abc import Mapping
from dataclasses import dataclass, replace
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.table_terms import ColumnTerms, TableTerms
from p2pfl.tables.columns import Columns
from p2pfl.tables.faults import Fault
from p2pfl.tables.files.memory import within_memory
from p2pfl.tables.input_layout import InputLayout, encode, places_of
from p2pfl.tables.notes import Note
from p2pfl.tables.profile import ColumnProfile, profile_of
from p2pfl.tables.read_options import ReadOptions
from p2pfl.tables.reader import read_columns
from p2pfl.tables.reading_context import current_options, remember_file
from p2pfl.tables.shape_faults import shape_faults
from p2pfl.tables.table import Column, ReadColumn, notes_of, read_each, target_column

__all__ = ["CheckedTable", "InputLayout", "check_table"]


@dataclass(frozen=True)
class CheckedTable:
    """The result of a check.

    Attributes:
        rows: the number of rows.
        faults: what is wrong with the file, as lines to print.
        unread: the columns that the charter does not name.
        inputs: float32 [rows, width] as `InputLayout` describes; None if anything is wrong.
        targets: class numbers, int64 [rows], or the target's values, float32 [rows]; None if anything is wrong or no
            target was requested.
        notes: remarks on how the file was read, such as that it has decimal commas.
        profiles: what the model learns from each column, the target last.
        problems: the same as `faults`, as objects that have the problem and the advice in separate fields.
    """

    rows: int
    faults: tuple[str, ...]
    unread: tuple[str, ...] = ()
    inputs: NDArray[np.float32] | None = None
    targets: NDArray[np.int64] | NDArray[np.float32] | None = None
    notes: tuple[Note, ...] = ()
    profiles: tuple[ColumnProfile, ...] = ()
    problems: tuple[Fault, ...] = ()


@within_memory
def check_table(
    path: Path,
    terms: TableTerms,
    options: ReadOptions | None = None,
    *,
    with_target: bool = True,
    with_inputs: bool = True,
    clips_target: bool = True,
) -> CheckedTable:
    """Read a file and list everything that is wrong with it. The content of the file never raises an error.

    Each column is encoded into the inputs as soon as it is read, so that not all columns are in memory at once.

    Args:
        path: the table.
        terms: the charter's columns.
        options: the member's settings for reading files. Within `Task.data`, None stands for those in its `[data]`.
        with_target: whether the file needs the target.
        with_inputs: whether to return inputs and targets, which take more memory than the check.
        clips_target: whether a target beyond the charter's range is returned as the nearer end.
    """
    target = terms.target.column
    layout = InputLayout.of(terms)
    wanted = {name: terms.columns[name] for name in (*layout.numbers, *layout.categories)}
    if with_target:
        wanted[target] = target_column(terms.target)
    try:
        table = read_columns(path, wanted, options or current_options())
    except InvalidConfig as error:
        fault = Fault(error.problem, error.advice, setting=getattr(error, "setting", None))
        return CheckedTable(rows=0, faults=(fault.line,), problems=(fault,))
    rows = len(table)
    # Transposed, so that each column is one piece of memory while it is filled.
    inputs = np.zeros((layout.width, rows), np.float32).T if with_inputs else None
    columns, profiles = _read_and_encode(table, wanted, terms, inputs)

    problems = _problems(path, table, sorted(wanted), columns)
    unread = tuple(name for name in table.names if name not in wanted and name != target)
    notes = notes_of(table, columns)
    codes = [warning for profile in profiles for warning in profile.warnings if warning.kind == "code"]
    remember_file(path.name, notes, codes)  # so that whoever called `Task.data` can show them
    checked = CheckedTable(
        rows=rows,
        faults=tuple(problem.line for problem in problems),
        unread=unread,
        notes=notes,
        profiles=profiles,
        problems=problems,
    )
    if problems or inputs is None:
        return checked
    targets = targets_of(columns[-1].column, clips=clips_target) if with_target else None  # The target is read last.
    return replace(checked, inputs=np.ascontiguousarray(inputs), targets=targets)


def _read_and_encode(
    table: Columns, wanted: Mapping[str, ColumnTerms], terms: TableTerms, inputs: NDArray[np.float32] | None
) -> tuple[list[ReadColumn], tuple[ColumnProfile, ...]]:
    """Read and check the wanted columns, and write each into its place in `inputs`, unless that is None.

    Returns:
        The columns with their faults and notes, and their profiles. To save memory, only the target keeps its values.
    """
    target = terms.target.column
    places = places_of(terms)

    def encode_and_release(read: ReadColumn) -> tuple[ReadColumn, ColumnProfile]:
        profile = profile_of(read.name, read.column, table.options.derive, is_target=read.name == target)
        if read.name == target:
            return read, profile
        if inputs is not None:
            encode(read.column, inputs, places[read.name])
        without_values = Column(read.column.terms, np.empty(0), np.empty(0, np.bool_))
        return replace(read, column=without_values), profile

    results = read_each(table, wanted, encode_and_release, target)
    return [column for column, _ in results], tuple(profile for _, profile in results)


def _problems(path: Path, table: Columns, wanted: list[str], columns: list[ReadColumn]) -> tuple[Fault, ...]:
    """Return the faults of the table's shape, such as missing columns, and those of its cells; each names the file."""
    faults = [*shape_faults(table, wanted)]
    for column in columns:
        faults += column.faults
    return tuple(replace(fault, problem=f"{path}: {fault.problem}") for fault in faults)


def targets_of(column: Column, *, clips: bool) -> NDArray[np.int64] | NDArray[np.float32]:
    """Return a target's class numbers, or its values; with `clips`, those beyond its range as the nearer end."""
    if column.terms.kind == "category":
        return column.values.astype(np.int64)
    values = column.clipped() if clips else column.values.clip(-1e30, 1e30)  # Larger ones could overflow in float32.
    return values.astype(np.float32)
