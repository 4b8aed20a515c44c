"""Columns of text in the expressions of derived columns, and the function `cut`, which turns numbers into texts.

A *derived* column is computed from other columns by an expression in the syntax of R; `derived.py` evaluates it with
these functions. A column of text is kept as `Texts`: a list of values, and for each row a *code*, its index into that
list. So work on the texts is done once for each value, and not once for each row.

An error's message here continues the words "the derived column 'name'".
"""

from collections.abc import Iterable, Sequence
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from p2pfl.core.errors import InvalidConfig
from p2pfl.tables.derived_numbers import Numbers
from p2pfl.tables.expressions import Call, Constant, Expression
from p2pfl.tables.matching import folded
from p2pfl.tables.missing import ALL_MISSING

NO_CODE = -1
"""The code of a missing text in `Texts`."""
_FALSE, _TRUE = Constant(0.0), Constant(1.0)


class Texts(NamedTuple):
    """A column of text. Row i holds `values[codes[i]]`, or is missing if its code is `NO_CODE`."""

    values: tuple[str, ...]
    codes: NDArray[np.int64]


def for_each_row(codes: NDArray[Any], by_value: Iterable[Any], if_missing: Any, dtype: type) -> NDArray[Any]:
    """Spread one result for each different text over the rows with that text. Missing rows get `if_missing`."""
    table: NDArray[Any] = np.array([*by_value, if_missing], dtype)
    return np.asarray(table[codes])  # `NO_CODE` is -1, and so selects the last entry.


def text_of(value: float | str) -> str:
    """Return a constant as text; a number with up to 15 digits, as in R."""
    return value if isinstance(value, str) else f"{value:.15g}".replace("inf", "Inf")


def as_texts(numbers: Numbers) -> Texts:
    """Return numbers as texts, as R's `as.character` does."""
    distinct, codes = np.unique(numbers + 0.0, return_inverse=True)  # Adding 0 turns -0 into 0.
    return Texts(tuple(map(text_of, distinct.tolist())), np.where(np.isnan(numbers), NO_CODE, codes))


def folded_texts(texts: Texts) -> Texts:
    """Return texts in the normal form in which they are compared."""
    return Texts(tuple(map(folded, texts.values)), texts.codes)


def with_common_codes(columns: Sequence[Texts]) -> tuple[tuple[str, ...], list[NDArray[np.int64]]]:
    """Return the values of all columns, each once, and each column's codes into that list.

    Equal texts then have equal codes in all columns.
    """
    values = tuple(dict.fromkeys(value for column in columns for value in column.values))
    common_code = {value: code for code, value in enumerate(values)}
    recoded = []
    for column in columns:
        new_codes = [common_code[value] for value in column.values]
        recoded.append(for_each_row(column.codes, new_codes, if_missing=NO_CODE, dtype=np.int64))
    return values, recoded


def constants_in(expression: Expression, description: str) -> list[float | str | None]:
    """Return the values in `c(...)`, or that of a single constant. Else the error says "needs `description`"."""
    items = expression.arguments if isinstance(expression, Call) and expression.function == "c" else (expression,)
    constants = [item.value for item in items if isinstance(item, Constant)]
    if len(constants) < len(items):
        raise InvalidConfig(f"needs {description}")
    return constants


def verify_no_marks(results: Iterable[float | str | None]) -> None:
    """Refuse a resulting text such as "n/a", which would later be read as a missing value."""
    if marks := [result for result in results if result in ALL_MISSING]:
        raise InvalidConfig(f"gives {marks[0]!r}, which tables have for a missing value; write NA, or another word")


def cut(numbers: Numbers, breaks: Expression, labels: Expression, lowest: Expression, right: Expression) -> Texts:
    """Return the interval of each number, as R's `cut` does. A number outside all intervals becomes missing.

    With `right`, intervals are (a,b], and else [a,b). With `lowest`, the one open outer end is closed, too.
    """
    ends = _ends_of(breaks)
    if not {lowest, right} <= {_FALSE, _TRUE}:
        raise InvalidConfig("needs TRUE or FALSE for right and include.lowest in cut()")
    is_right_closed = right == _TRUE
    intervals = len(ends) - 1
    codes = np.searchsorted(ends, numbers, "left" if is_right_closed else "right") - 1
    openings = ["(" if is_right_closed else "["] * intervals
    closings = ["]" if is_right_closed else ")"] * intervals
    if lowest == _TRUE and is_right_closed:
        codes[numbers == ends[0]] = 0
        openings[0] = "["
    elif lowest == _TRUE:
        codes[numbers == ends[-1]] = intervals - 1
        closings[-1] = "]"
    codes[codes >= intervals] = NO_CODE  # Above the last break, or nan. Below the first, it is -1 already.

    if labels != Constant(None):
        return Texts(_names_of(labels, intervals), codes)
    spans = [f"{openings[at]}{text_of(ends[at])},{text_of(ends[at + 1])}{closings[at]}" for at in range(intervals)]
    return Texts(tuple(spans), codes)


def _ends_of(breaks: Expression) -> list[float]:
    description = "two or more ascending breaks in cut(), such as cut(age, c(0, 40, 60, Inf))"
    given = constants_in(breaks, description)
    ends = [end for end in given if isinstance(end, float)]
    are_ascending_numbers = given == sorted(set(ends))  # false also with a text, NA or a repeated number
    if len(ends) < 2 or not are_ascending_numbers:
        raise InvalidConfig(f"needs {description}")
    return ends


def _names_of(labels: Expression, intervals: int) -> tuple[str, ...]:
    description = f"{intervals} labels in cut(), one for each interval"
    names = tuple(text_of(label) for label in constants_in(labels, description) if label is not None)
    if len(names) != intervals:
        raise InvalidConfig(f"needs {description}")
    verify_no_marks(names)
    return names
