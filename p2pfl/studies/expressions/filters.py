"""Parses the filter with which `--where` selects the rows of a study, and applies it to a table.

An example is `year >= 2020 and (region in ('north', 'east') or age > 65)`.

The text comes from another member, so a small parser turns it into a tree of `Condition`s, and no code is evaluated.
A column is a number or a category. A category's *levels* are the values that the study lists for it.
"""

import math
import operator
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

import numpy as np

from p2pfl.core.errors import InvalidConfig, about_settings
from p2pfl.mpc.study import Array
from p2pfl.studies.expressions.tokens import NAME_PATTERN, NUMBER_PATTERN, Tokens
from p2pfl.studies.rows import Rows, count, numeral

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

    parts: tuple[Condition, ...]


class AnyOf(NamedTuple):
    """Alternatives: conditions that are joined by `or`, or the values after `in`."""

    parts: tuple[Condition, ...]


Condition = Comparison | AllOf | AnyOf


@about_settings("where")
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

    A category whose levels are numbers, such as grades, can be compared by < and >. A row may have a value that is not
    among the levels, and so has no number. With `is_strict` that is an error; without, the value counts as missing.

    Raises:
        InvalidConfig: a constant does not fit its column.
    """
    if isinstance(condition, Comparison):
        return _compared(condition, rows, is_strict=is_strict)
    if isinstance(condition, AllOf):
        meets_all = np.ones(count(rows), bool)
        for part in condition.parts:
            meets_all &= matches(part, rows, is_strict=is_strict)
        return meets_all
    meets_any = np.zeros(count(rows), bool)
    for part in condition.parts:
        meets_any |= matches(part, rows, is_strict=is_strict)
    return meets_any


def rows_by_alternative(condition: Condition, rows: Rows, is_candidate: Array | bool = True) -> list[int]:
    """Return for each alternative in a filter, at any depth, how many rows it adds to the alternatives before it.

    For `A or B` that is [rows with A, rows with B and not A]. A study refuses the filter if B adds few rows, since
    subtracting the answer for A alone would reveal them.

    Args:
        condition: the filter, or in a recursive call a part of it.
        rows: rows that meet the whole filter.
        is_candidate: which rows to count, bool [rows]. In a recursive call, those that the enclosing alternative adds.
    """
    if isinstance(condition, Comparison):
        return []
    counts = []
    if isinstance(condition, AllOf):
        for part in condition.parts:
            counts += rows_by_alternative(part, rows, is_candidate)
        return counts
    for alternative in condition.parts:
        is_added = is_candidate & matches(alternative, rows)
        counts.append(int(is_added.sum()))
        counts += rows_by_alternative(alternative, rows, is_added)  # It may have alternatives of its own.
        is_candidate = is_candidate & ~is_added
    return counts


@about_settings("where")
def _compared(comparison: Comparison, rows: Rows, *, is_strict: bool) -> Array:
    name, sign, constant = comparison
    column = rows[name]
    compare = _OPERATORS[sign]
    has_value = ~np.isnan(column.values)
    if column.levels and sign in ("==", "=", "!="):
        is_constant = [level == constant or numeral(level) == numeral(constant) for level in column.levels]
        if not any(is_constant):
            problem = f"{column.name!r} has no value {constant!r}, but {', '.join(column.listed_levels[:10])}"
            raise InvalidConfig(f"{problem}; write one of these, or list it with --levels").at("the filter")
        # `recoded` gives 1 for the rows whose level is the constant, and 0 for the others.
        return np.asarray(compare(column.recoded(is_constant), 1) & has_value)
    if math.isnan(numeral(constant)):
        raise InvalidConfig(f"compare {column.name!r} by {sign} with a number, not {constant!r}").at("the filter")
    if not is_strict:
        column = column.without_unlisted()
    return np.asarray(compare(column.numbers(), numeral(constant)) & has_value)
