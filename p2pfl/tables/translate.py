"""Translates a member's table into a network's inputs, each row by itself."""

from dataclasses import dataclass
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.table_terms import TableTerms
from p2pfl.tables.check import check_table
from p2pfl.tables.columns import read_columns
from p2pfl.tables.notes import Note
from p2pfl.tables.read_options import ReadOptions, current_options


@dataclass(frozen=True)
class TranslatedTable:
    """The rows that have a usable target, in the order of the file; perhaps none.

    Attributes:
        inputs: float32 [rows, width] as `InputLayout` describes; all finite.
        targets: class numbers, int64 [rows], or the target's values, float32 [rows].
        notes: for the member's own operator only.
    """

    inputs: NDArray[np.float32]
    targets: NDArray[np.int64] | NDArray[np.float32]
    notes: tuple[Note, ...]


def translate_table(
    path: Path, terms: TableTerms, options: ReadOptions | None = None, *, clips_target: bool = True
) -> TranslatedTable:
    """Read the rows of a file.

    Raises:
        InvalidConfig: the file cannot be read.
    """
    table = check_table(path, terms, options, clips_target=clips_target)
    if table.inputs is None or table.targets is None:
        raise InvalidConfig(table.faults[0])
    return TranslatedTable(table.inputs, table.targets, tuple(Note("layout", note) for note in table.notes))


def absent_columns(path: Path, terms: TableTerms, options: ReadOptions | None = None) -> tuple[str, ...]:
    """Return the columns of the terms, with the target, that a file does not have exactly once.

    Raises:
        InvalidConfig: the file cannot be opened.
    """
    wanted = [*terms.columns, terms.target.column]
    names = read_columns(path, wanted, options or current_options()).names
    return tuple(name for name in wanted if names.count(name) != 1)
