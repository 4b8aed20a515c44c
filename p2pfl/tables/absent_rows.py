"""Puts the rows that reading has left out back into a table, so that each row of a file gets a line of predictions.

`Columns` lacks some rows of the file, such as empty ones, or *ragged* ones, which have more or fewer cells than the
header. For scoring, `table.py` puts these *absent* rows back, with missing values and the reason.
"""

from collections.abc import Iterable
from typing import Any

import numpy as np
from numpy.typing import NDArray

from p2pfl.tables.columns import Columns
from p2pfl.tables.compact_list import CompactList, compact_texts
from p2pfl.tables.faults import Fault


class AbsentRows:
    """The absent rows of a file, and where they belong.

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
