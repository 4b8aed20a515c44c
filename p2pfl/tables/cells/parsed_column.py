"""The input (`ParsedColumn`) and the result (`Numbers`) of parsing a column as numbers."""

from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from p2pfl.tables.cells.numerals import Numerals
from p2pfl.tables.cells.units import Doubt, Span
from p2pfl.tables.notes import Note
from p2pfl.tables.read_options import ColumnOptions

Flags = NDArray[np.bool_]
"""One truth value for each text."""


@dataclass(frozen=True)
class FileHints:
    """Facts about the whole file that help to read one of its columns.

    Attributes:
        declared_mark: the decimal mark that the member gives for the whole file.
        usual_mark: the decimal mark of the file's other columns.
        is_for_scoring: whether the rows are read for scoring.
    """

    declared_mark: str | None = None
    usual_mark: str | None = None
    is_for_scoring: bool = False


@dataclass(frozen=True)
class ParsedColumn:
    """A column's distinct texts, parsed (`numerals`), and the hints that may resolve an ambiguous one such as 1.234."""

    name: str
    numerals: Numerals
    file: FileHints
    span: Span | None
    options: ColumnOptions

    @property
    def span_without_unit(self) -> Span | None:
        """The span, if the rows are read for scoring and the column's notation is unknown; else None.

        The model may then have been trained with 12% as 12 or as 0.12. So a percent sign or a date is accepted only if
        the span shows which unit is meant.
        """
        return self.span if self.file.is_for_scoring and self.options.notation is None else None


@dataclass(frozen=True)
class Numbers:
    """The distinct texts of a column, read as numbers.

    Attributes:
        values: float64 [texts]; nan if a text is no number.
        notes: remarks for the user on how unusual texts were read.
        doubt: the texts that remain ambiguous, such as 1.234, whose point may also separate thousands.
        notation: `date`, `fraction` or `percent`, if texts were read so.
    """

    values: NDArray[np.float64]
    notes: tuple[Note, ...] = ()
    doubt: Doubt | None = None
    notation: str | None = None


def decided_by_others(decision: str, answer: str) -> str:
    """Return a note that other rows have decided how a cell is read, and that the option `answer` would settle it."""
    return f"other cells decide that {decision}, so a row alone may get no prediction; --read {answer} settles it"
