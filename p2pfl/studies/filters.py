"""The filter of `--where` as data. It comes from another member, so a small parser reads it, and nothing is evaluated.

year >= 2020 and (region in ('north', 'east') or age > 65)
"""

import math
import operator
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

import numpy as np

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.study import Array
from p2pfl.studies.rows import Rows, count, numeral
from p2pfl.studies.tokens import NAME_PATTERN, NUMBER_PATTERN, Tokens

MAX_DEPTH = 10
"""The most brackets within each other."""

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
    """The smallest part of a filter. The constant is without its quotes."""

    column: str
    sign: str
    constant: str


class AllOf(NamedTuple):
    """Conditions that are joined by `and`. Every row meets an empty one."""

    parts: tuple["Condition", ...]


class AnyOf(NamedTuple):
    """Alternatives: conditions that are joined by `or`, or the values after `in`."""

    parts: tuple["Condition", ...]


Condition = Comparison | AllOf | AnyOf


def parse_filter(text: str) -> Condition:
    """Return the condition that a text states.

    Raises:
        InvalidConfig: the text is no filter.
    """
    if not text:
        return AllOf(())
    tokens = Tokens(text, "the filter")
    condition = _read_alternatives(tokens, 0)
    tokens.expect_end("'and' or 'or'")
    return condition


def _read_alternatives(tokens: Tokens, depth: int) -> Condition:
    parts = [_read_conjunction(tokens, depth)]
    while tokens.take("or") or tokens.take("|"):
        parts.append(_read_conjunction(tokens, depth))
    return AnyOf(tuple(parts)) if len(parts) > 1 else parts[0]


def _read_conjunction(tokens: Tokens, depth: int) -> Condition:
    parts = [_read_condition(tokens, depth)]
    while tokens.take("and") or tokens.take("&"):
        parts.append(_read_condition(tokens, depth))
    return AllOf(tuple(parts))


def _read_condition(tokens: Tokens, depth: int) -> Condition:
    if tokens.take("("):
        if depth == MAX_DEPTH:
            raise InvalidConfig(f"the filter has more than {MAX_DEPTH} brackets within each other; remove some")
        condition = _read_alternatives(tokens, depth + 1)
        tokens.expect(r"\)", "')'")
        return condition
    column = tokens.column()
    if tokens.take("in") or tokens.take("%", "in", "%"):
        return AnyOf(tuple(Comparison(column, "==", constant) for constant in _read_list(tokens)))
    if tokens.take("not", "in"):
        return AllOf(tuple(Comparison(column, "!=", constant) for constant in _read_list(tokens)))
    sign = tokens.expect("|".join(_OPERATORS), "one of == != < <= > >=, 'in' or 'not in'")
    return Comparison(column, sign, _read_constant(tokens))


def _read_list(tokens: Tokens) -> list[str]:
    tokens.take("c")  # Optional, as users of R write `region %in% c('north', 'east')`.
    tokens.expect(r"\(", "a list such as ('a', 'b')")
    constants = [_read_constant(tokens)]
    while tokens.take(","):
        constants.append(_read_constant(tokens))
    tokens.expect(r"\)", "',' or ')'")
    return constants


def _read_constant(tokens: Tokens) -> str:
    constant = tokens.expect(_CONSTANT_PATTERN, "a number, or a value in quotes")
    return constant[1:-1] if constant[0] in "'\"`" else constant


def columns_in(condition: Condition) -> Iterator[str]:
    """Yield the column of each comparison."""
    if isinstance(condition, Comparison):
        yield condition.column
        return
    for part in condition.parts:
        yield from columns_in(part)


def matches(condition: Condition, rows: Rows, *, is_strict: bool = True) -> Array:
    """Return which rows meet a condition, bool [rows]. A row without a value meets no comparison of that column.

    A category whose levels are numbers can be compared by < and >, except for values that the study does not list as
    levels. If `is_strict`, such a value is an error. If not, it counts as missing, and so no row can cause an error.

    Raises:
        InvalidConfig: a constant does not fit its column.
    """
    if isinstance(condition, Comparison):
        return _compared(condition, rows, is_strict=is_strict)
    join = np.logical_and if isinstance(condition, AllOf) else np.logical_or
    is_met = np.full(count(rows), isinstance(condition, AllOf))
    for part in condition.parts:
        is_met = join(is_met, matches(part, rows, is_strict=is_strict))
    return is_met


def rows_by_alternative(condition: Condition, rows: Rows, is_open: Array | bool = True) -> list[int]:
    """Return for each alternative in a filter how many rows it adds to the alternatives before it.

    A study refuses `A or B` if B adds few rows, since subtracting the answer for A alone would reveal them.

    Args:
        condition: the filter, or a part of it.
        rows: rows that meet the filter.
        is_open: which of them meet this part, and no earlier alternative to it.
    """
    if isinstance(condition, Comparison):
        return []
    if isinstance(condition, AllOf):
        return [added for part in condition.parts for added in rows_by_alternative(part, rows, is_open)]
    counts = []
    for part in condition.parts:
        is_added = is_open & matches(part, rows)
        counts += [int(is_added.sum()), *rows_by_alternative(part, rows, is_added)]
        is_open = is_open & ~is_added
    return counts


def _compared(comparison: Comparison, rows: Rows, *, is_strict: bool) -> Array:
    name, sign, constant = comparison
    column = rows[name]
    compare = _OPERATORS[sign]
    has_value = ~np.isnan(column.values)
    if column.levels and sign in ("==", "=", "!="):
        is_named = [level == constant or numeral(level) == numeral(constant) for level in column.levels]
        if not any(is_named):
            listed = ", ".join(column.listed_levels[:10])
            raise InvalidConfig(f"the filter: {column.name!r} has no value {constant!r}, but {listed}; see --levels")
        # `recoded` gives 1 for the rows whose level is the constant, and 0 for the others.
        return np.asarray(compare(column.recoded(is_named), 1) & has_value)
    if math.isnan(numeral(constant)):
        raise InvalidConfig(f"the filter: compare {column.name!r} by {sign} with a number, not {constant!r}")
    if not is_strict:
        column = column.without_unlisted()
    return np.asarray(compare(column.numbers(), numeral(constant)) & has_value)
