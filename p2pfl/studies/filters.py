"""The filter of `--where` as data. It comes from another member, so a small parser reads it, and nothing is evaluated.

year >= 2020 and region != 'north'
"""

import math
import operator
from collections.abc import Callable
from typing import Any, NamedTuple

import numpy as np

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.study import Array
from p2pfl.studies.rows import Rows, numeral
from p2pfl.studies.tokens import NAME_PATTERN, NUMBER_PATTERN, Tokens

_OPERATORS: dict[str, Callable[[Any, Any], Array]] = {
    "==": operator.eq,
    "=": operator.eq,
    "!=": operator.ne,
    "<": operator.lt,
    "<=": operator.le,
    ">": operator.gt,
    ">=": operator.ge,
}
_CONSTANT_PATTERN = f"{NUMBER_PATTERN}|{NAME_PATTERN}|'.*'|\".*\""


class Comparison(NamedTuple):
    """A part of a filter. The constant is without its quotes."""

    column: str
    sign: str
    constant: str


def parse_filter(text: str) -> tuple[Comparison, ...]:
    """Return the comparisons of a column and a constant that a text joins by `and`; none for an empty text.

    Raises:
        InvalidConfig: the text is no filter.
    """
    if not text:
        return ()
    tokens = Tokens(text, "the filter")
    comparisons = [_read_comparison(tokens)]
    while tokens.take("and"):
        comparisons.append(_read_comparison(tokens))
    tokens.expect_end("'and'")
    return tuple(comparisons)


def _read_comparison(tokens: Tokens) -> Comparison:
    column = tokens.column()
    sign = tokens.expect("|".join(_OPERATORS), "one of == != < <= > >=")
    constant = tokens.expect(_CONSTANT_PATTERN, "a number, or a value in quotes")
    if constant[0] in "'\"`":
        constant = constant[1:-1]
    return Comparison(column, sign, constant)


def matches(comparison: Comparison, rows: Rows) -> Array:
    """Return which rows meet a comparison, bool [rows]. Rows without a value never do.

    Raises:
        InvalidConfig: the constant does not fit the column.
    """
    name, sign, constant = comparison
    column = rows[name]
    compare = _OPERATORS[sign]
    has_value = ~np.isnan(column.values)
    if column.levels and sign in ("==", "=", "!="):
        is_named = [level == constant or numeral(level) == numeral(constant) for level in column.levels]
        if not any(is_named):
            listed = ", ".join(column.levels[:-1][:10])
            raise InvalidConfig(f"the filter: {column.name!r} has no value {constant!r}, but {listed}; see --levels")
        return np.asarray(compare(column.recoded(is_named), 1) & has_value)
    if math.isnan(numeral(constant)):
        raise InvalidConfig(f"the filter: compare {column.name!r} by {sign} with a number, not {constant!r}")
    return np.asarray(compare(column.numbers(), numeral(constant)) & has_value)
