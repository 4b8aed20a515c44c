"""Formulas and filters as data. They come from another member, so a small parser reads them, and nothing is evaluated.

y ~ a + b * c + log(x) + x^2 + C(stage) + cut(age, 40, 60) + `odd name` + offset(log(years))
year >= 2020 and region != 'north'
"""

import itertools
import math
import operator
import re
from collections.abc import Callable
from functools import lru_cache
from typing import Any, NamedTuple

import numpy as np

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.study import Array
from p2pfl.studies.rows import Rows, numeral

MAX_TEXT, MAX_ORDER, MAX_TERMS = 20_000, 3, 500
_NUMBER = r"-?(?:\d+\.?\d*|\.\d+)(?:[eE][-+]?\d{1,2})?"
_NAME = r"`[^`]{1,200}`|[^\W\d][\w.]*"
_TOKEN = re.compile(rf"""{_NAME}|{_NUMBER}|'[^']*'|"[^"]*"|[<>=!]=|\S""")
FUNCTIONS: dict[str, Callable[[Array], Array]] = {
    "": np.asarray,
    "log": np.log,
    "log1p": np.log1p,
    "sqrt": np.sqrt,
    "^2": np.square,
    "^3": lambda values: values * values * values,
}
_CALLS = ("log", "log1p", "sqrt", "C", "cut")
_INSTEAD = {
    "Surv": "write time + event ~ ... in a Cox model",
    **dict.fromkeys(("factor", "as.factor"), "write C(column)"),
    **dict.fromkeys(("I", "poly"), "write a power as x^2, or add the column to the tables"),
}
"""What to write for the functions that users of R bring along."""
_COMPARISONS = {
    "==": operator.eq, "=": operator.eq, "!=": operator.ne,
    "<": operator.lt, "<=": operator.le, ">": operator.gt, ">=": operator.ge,
}  # fmt: skip


class Factor(NamedTuple):
    """A column, or one function of it. `C` reads numbers as a category, and `cut` divides them at `cuts`."""

    column: str
    function: str = ""
    cuts: tuple[float, ...] = ()

    def __str__(self) -> str:
        """Return the name under which tables show it."""
        if self.function in ("log", "log1p", "sqrt"):
            return f"{self.function}({self.column})"
        return self.column + self.function * self.function.startswith("^")


class Formula(NamedTuple):
    """A formula. The outcome of a survival model has two columns: `time + event ~ ...`."""

    outcome: tuple[Factor, ...]
    terms: tuple[tuple[Factor, ...], ...]
    offset: Factor | None

    def inputs(self) -> tuple[Factor, ...]:
        """Return the factors on the right, each once."""
        return tuple(dict.fromkeys([*itertools.chain(*self.terms), *([self.offset] if self.offset else [])]))


class _Reader:
    def __init__(self, text: str, what: str) -> None:
        if len(text) > MAX_TEXT:
            raise InvalidConfig(f"{what} has more than {MAX_TEXT:,} characters; shorten it")
        self._what = what
        self._tokens: list[str] = ["", "", *reversed(_TOKEN.findall(text))]

    def take(self, *wanted: str) -> bool:
        found = self._tokens[: -len(wanted) - 1 : -1] == list(wanted)
        if found:
            del self._tokens[-len(wanted) :]
        return found

    def expect(self, pattern: str, what: str) -> str:
        if not re.fullmatch(pattern, self._tokens[-1]):
            found = repr(self._tokens[-1][:40]) if self._tokens[-1] else "its end"
            raise InvalidConfig(f"{self._what} needs {what} where it has {found}")
        return self._tokens.pop()

    def column(self) -> str:
        name = self.expect(_NAME, "a column (put unusual names between `backticks`)").strip("`")
        if self.take("("):
            advice = _INSTEAD.get(name, f"formulas know {', '.join(_CALLS)} and offset")
            raise InvalidConfig(f"{self._what} cannot use {name[:40]}(); {advice}")
        return name

    def number(self) -> float:
        if not math.isfinite(value := float(self.expect(_NUMBER, "a number"))):
            raise InvalidConfig(f"{self._what} has a number that is too large")
        return value

    def factor(self) -> Factor:
        function = next((each for each in _CALLS if self.take(each, "(")), "")
        name, cuts = self.column(), set[float]()
        if not function:
            return Factor(name, f"^{self.expect('[23]', 'the power 2 or 3')}" if self.take("^") else "")
        while function == "cut" and (self.take(",") if cuts else self.expect(",", "',' and a cut")):
            cuts.add(self.number())
        self.expect(r"\)", "')'")
        return Factor(name, function, tuple(sorted(cuts)))


@lru_cache(maxsize=16)
def parse_formula(text: str) -> Formula:
    """Read a formula. An interaction always brings its lower terms, so `a:b` is the same as `a * b`.

    Raises:
        InvalidConfig: the text is no formula.
    """
    reader, offset = _Reader(text, "the formula"), None
    outcome = (reader.factor(), *([reader.factor()] if reader.take("+") else []))
    terms: dict[frozenset[Factor], tuple[Factor, ...]] = {}
    reader.expect("~", "'~'")
    while True:
        if offset is None and reader.take("offset", "("):
            offset, _ = reader.factor(), reader.expect(r"\)", "')'")
        elif not reader.take("1"):
            factors = {reader.factor(): None}
            while reader.take("*") or reader.take(":"):
                factors[reader.factor()] = None
            if len(factors) > MAX_ORDER:
                raise InvalidConfig(f"the formula has a term of more than {MAX_ORDER} factors; divide it")
            for size in range(1, len(factors) + 1):
                for term in itertools.combinations(factors, size):
                    terms.setdefault(frozenset(term), term)
        if len(terms) > MAX_TERMS:
            raise InvalidConfig(f"the formula has more than {MAX_TERMS} terms; leave some out")
        if not reader.take("+"):
            reader.expect("", "'+'")
            return Formula(outcome, tuple(sorted(terms.values(), key=len)), offset)


class Comparison(NamedTuple):
    """A part of a filter."""

    column: str
    sign: str
    constant: str


def parse_filter(text: str) -> tuple[Comparison, ...]:
    """Read comparisons of a column and a constant, joined by `and`.

    Raises:
        InvalidConfig: the text is something else.
    """
    reader, found = _Reader(text, "the filter"), []
    while text:
        column, sign = reader.column(), reader.expect("|".join(_COMPARISONS), "one of == != < <= > >=")
        constant = reader.expect(f"{_NUMBER}|{_NAME}|'.*'|\".*\"", "a number, or a value in quotes")
        found.append(Comparison(column, sign, constant[1:-1] if constant[0] in "'\"`" else constant))
        if not reader.take("and"):
            reader.expect("", "'and'")
            break
    return tuple(found)


def matches(comparison: Comparison, rows: Rows) -> Array:
    """Return which rows meet a comparison. Rows without a value never do.

    Raises:
        InvalidConfig: the constant does not fit the column.
    """
    column, constant = rows[comparison.column], comparison.constant
    compare: Callable[[Any, Any], Array] = _COMPARISONS[comparison.sign]
    if column.levels and compare in (operator.eq, operator.ne):
        is_it = [each == constant or numeral(each) == numeral(constant) for each in column.levels]
        if not any(is_it):
            listed = ", ".join(column.levels[:-1][:10])
            raise InvalidConfig(f"the filter: {column.name!r} has no value {constant!r}, but {listed}; see --levels")
        return compare(column.recoded(is_it), 1) & ~np.isnan(column.values)
    if math.isnan(numeral(constant)):
        raise InvalidConfig(f"the filter: compare {column.name!r} by {comparison.sign} with a number, not {constant!r}")
    return compare(column.numbers(), numeral(constant)) & ~np.isnan(column.values)
