"""The faults of a table, and the phrases of which their messages are made."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

from p2pfl.core.errors import InvalidConfig

if TYPE_CHECKING:  # Commands that must start quickly import this module, so it does not load numpy.
    import numpy as np
    from numpy.typing import NDArray

QUOTED_VALUES, QUOTED_LENGTH = 3, 40
"""How many unknown values of a column a message quotes, and the most characters of each, so that it stays readable."""
LISTED_VALUES = 2 * QUOTED_VALUES
"""How many values a plain list in a message has at most."""


@dataclass(frozen=True)
class Fault:
    """What is wrong with a file.

    Attributes:
        problem: what it is, and where.
        advice: what to do; may be empty.
        rows: the rows that it concerns, bool [rows]; None for the whole file.
        reason: what is wrong with each of these rows, in a few words.
        setting: the key of `reading` that the advice names, if any.
        needs_wider_range: whether the advice is to correct the numbers or to widen the range.
        column: the column that it is about, if known.
    """

    problem: str
    advice: str = ""
    rows: NDArray[np.bool_] | None = None
    reason: str = ""
    setting: str | None = None
    needs_wider_range: bool = False
    column: str = ""

    @property
    def line(self) -> str:
        """The problem and the advice."""
        return f"{self.problem}; {self.advice}" if self.advice else self.problem


class UnclearReading(InvalidConfig):
    """A file can be read in two ways. `setting` is the key of `reading` that chooses one."""

    def __init__(
        self, problem: str, *, advice: str = "", setting: str | None = None, column: str = "", brief: str = ""
    ) -> None:
        super().__init__(problem, advice=advice, column=column, brief=brief)
        self.setting = setting


def listed(values: tuple[str, ...]) -> str:
    """Quote values in a message, but not more than fit a line."""
    more = len(values) - LISTED_VALUES
    return ", ".join(map(quoted, values[:LISTED_VALUES])) + (f" and {more} more" if more > 0 else "")


def quoted(value: str) -> str:
    """Quote a value in a message, shortened if it is long."""
    return repr(value if len(value) <= QUOTED_LENGTH else value[: QUOTED_LENGTH - 1] + "…")


def rows_text(numbers: Sequence[int] | NDArray[np.int64]) -> str:
    """Name the rows with these numbers in a message: "row 7", or "3 rows, the first row 7"."""
    return rows_from(int(numbers[0]), len(numbers))


def rows_from(first: int, count: int) -> str:
    """Do `rows_text` for so many rows, given the number of the first."""
    return f"row {first}" if count == 1 else f"{count} rows, the first row {first}"


def subject(name: str, *, is_target: bool) -> str:
    """Name a column at the start of a message."""
    return f"target {name!r}" if is_target else f"column {name!r}"


def missing_advice(*, is_target: bool) -> str:
    """Return what to do about empty cells that the terms refuse."""
    return "drop these rows" if is_target else "fill or drop them"
