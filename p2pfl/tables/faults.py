"""What is wrong with a member's table, in words."""

from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

QUOTED_VALUES, QUOTED_LENGTH = 3, 40
"""How many unknown values of a column a message quotes, and the most characters of each, so that it stays readable."""
MISSING_ADVICE = ("fill or drop them", "drop these rows")
"""For an input, and for the target."""


@dataclass(frozen=True)
class Fault:
    """What is wrong with a file, as a line, and with each of the marked rows, bool [rows], in a few words."""

    line: str
    rows: NDArray[np.bool_] | None = None
    reason: str = ""


def listed(values: tuple[str, ...]) -> str:
    """Quote values in a message, but not more than fit a line."""
    more = len(values) - 2 * QUOTED_VALUES
    return ", ".join(map(quoted, values[: 2 * QUOTED_VALUES])) + (f" and {more} more" if more > 0 else "")


def quoted(value: str) -> str:
    """Quote a value in a message, shortened if it is long."""
    return repr(value if len(value) <= QUOTED_LENGTH else value[: QUOTED_LENGTH - 1] + "…")


def rows_text(count: int) -> str:
    """Write a number of rows."""
    return f"{count} row{'' if count == 1 else 's'}"
