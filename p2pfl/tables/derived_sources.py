"""Reads the *sources* of derived columns: the columns of a file that their expressions name.

`derived.py` evaluates the expressions, and reads through one of two classes with the same methods:

* `WholeColumns` judges a column by all its cells, and refuses one that does not fit its use.
* `SingleCells` is for studies with differential privacy, where one person's cell must neither cause an error nor
  change how other rows are read.

An error's message here continues the words "the derived column 'name'".
"""

from typing import Any, Protocol

import numpy as np
from numpy.typing import NDArray

from p2pfl.core.errors import InvalidConfig
from p2pfl.tables.derived_numbers import Numbers
from p2pfl.tables.derived_texts import NO_CODE, Texts, for_each_row
from p2pfl.tables.matching import folded
from p2pfl.tables.missing import ALL_MISSING
from p2pfl.tables.notes import Note
from p2pfl.tables.read_options import ReadOptions
from p2pfl.tables.units import Doubt

_WORDS = frozenset({"none", "nil", "无"})
"""Words that mark a missing value among numbers, but are real values in a column of text, as in pain = "none"."""


class File(Protocol):
    """The table on which expressions are evaluated. `Columns` in `columns.py` implements this."""

    @property
    def names(self) -> tuple[str, ...]:
        """The names of all its columns."""

    @property
    def options(self) -> ReadOptions:
        """The member's settings for reading the file, which include the expressions."""

    def __len__(self) -> int:
        """Return the number of rows."""

    def text(self, name: str) -> Any:
        """Return a column as a `TextColumn`: its different `values`, and each row's index into them, `codes`."""

    def numbers(self, name: str) -> Any:
        """Return a column as a `NumberColumn`. Its `values` are nan where a cell is `empty` or holds text."""

    def where(self, rows: NDArray[np.bool_]) -> str:
        """Return the numbers of the rows that a mask selects, as text for a message."""

    def problem_of(self, doubt: Doubt) -> str:
        """Return, for a message, why the numbers of a column cannot be read with certainty."""


class WholeColumns:
    """Reads each column as a whole, and adds to `notes` how it was read."""

    def __init__(self, file: File, notes: list[Note]) -> None:
        self._file = file
        self._notes = notes
        self._numbers_read: dict[str, Numbers] = {}

    def holds_text(self, name: str) -> bool:
        """Return whether some cell of a column holds text."""
        column = self._file.numbers(_verified(self._file, name))
        return bool((np.isnan(column.values) & ~column.empty).any())

    def numbers(self, name: str) -> Numbers:
        """Return a column as numbers. It is refused if it has text, or numbers that can be read in two ways."""
        if name in self._numbers_read:
            return self._numbers_read[name]
        column = self._file.numbers(_verified(self._file, name))
        if column.doubt is not None:
            raise InvalidConfig(f"needs {name!r}: {self._file.problem_of(column.doubt)}; {column.doubt.advice}")
        has_text = np.isnan(column.values) & ~column.empty
        if has_text.any():
            raise InvalidConfig(
                f"needs numbers in {name!r}, which has text in {self._file.where(has_text)}; "
                f"correct that, or write as.character({name}) for a column of text"
            )
        self._notes += [note.about(name) for note in column.notes]
        self._numbers_read[name] = column.values
        return self._numbers_read[name]

    def finite(self, derived: Numbers) -> Numbers:
        """Return the numbers of a derived column, after checking that none is infinite."""
        if np.isinf(derived).any():
            rows = self._file.where(np.isinf(derived))
            raise InvalidConfig(f"is infinite in {rows}; give these rows another value, as ifelse(x > 0, log(x), NA)")
        return derived


class SingleCells:
    """Reads each cell by itself, from a `StrictTable` (`strict.py`)."""

    def __init__(self, table: Any) -> None:
        self._table = table

    def holds_text(self, name: str) -> bool:  # noqa: ARG002
        """Return true: without a look at the other rows, any column may hold text."""
        return True

    def numbers(self, name: str) -> Numbers:
        """Return a column as numbers. A cell with text becomes missing."""
        return np.asarray(self._table.numbers(_verified(self._table, name)))

    def finite(self, derived: Numbers) -> Numbers:
        """Return the numbers of a derived column. An infinite one becomes missing."""
        return np.where(np.isinf(derived), np.nan, derived)


def source_texts(file: File, name: str) -> Texts:
    """Return a column as texts, for either way of reading. Marks such as "n/a" and the member's codes are missing."""
    text = file.text(_verified(file, name))
    options = file.options.of(name)
    usual_marks = {mark for mark in ALL_MISSING if mark.casefold() not in _WORDS}
    marks = usual_marks - set(options.values)  # The member may declare that a mark is a real value.
    missing_codes = {folded(code) for code in options.missing}
    means_missing = [value in marks or folded(value) in missing_codes for value in text.values]
    is_missing = for_each_row(text.codes, means_missing, if_missing=True, dtype=bool)
    return Texts(text.values, np.where(is_missing, NO_CODE, text.codes))


def _verified(file: File, name: str) -> str:
    """Return the name, after checking that the file has exactly one such column."""
    if name not in file.names:
        raise InvalidConfig(f"needs a column {name!r}, which the table lacks; correct it, or put a text in quotes")
    if file.names.count(name) > 1:
        raise InvalidConfig(f"needs the column {name!r}, which occurs twice; rename one")
    return name
