"""Formulas as data. They come from another member, so a small parser reads them, and nothing is evaluated.

y ~ a + b * c + log(x) + x^2 + C(stage) + cut(age, 40, 60) + `odd name` + offset(log(years))
"""

import itertools
from collections.abc import Callable, Iterator, Sequence
from functools import lru_cache
from typing import NamedTuple

import numpy as np

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.study import Array
from p2pfl.studies.tokens import CALLS, Tokens

MAX_ORDER = 3
"""The most factors of an interaction."""
MAX_TERMS = 500
FUNCTIONS: dict[str, Callable[[Array], Array]] = {
    "": np.asarray,
    "log": np.log,
    "log1p": np.log1p,
    "sqrt": np.sqrt,
    "^2": np.square,
    "^3": lambda values: values * values * values,
}


class Factor(NamedTuple):
    """A column, or one function of it. `C` reads numbers as a category, and `cut` divides them at `cuts`."""

    column: str
    function: str = ""
    cuts: tuple[float, ...] = ()

    def __str__(self) -> str:
        """Return the name under which tables show it."""
        if self.function in ("log", "log1p", "sqrt"):
            return f"{self.function}({self.column})"
        if self.function.startswith("^"):
            return self.column + self.function
        return self.column


def term_name(term: Sequence[Factor]) -> str:
    """Return the name of a term, such as "age:job"."""
    return ":".join(map(str, term))


class Formula(NamedTuple):
    """A formula. The outcome of a survival model has two columns: `time + event ~ ...`."""

    outcome: tuple[Factor, ...]
    terms: tuple[tuple[Factor, ...], ...]
    offset: Factor | None

    def inputs(self) -> tuple[Factor, ...]:
        """Return the factors on the right, each once."""
        factors = [factor for term in self.terms for factor in term]
        if self.offset:
            factors.append(self.offset)
        return tuple(dict.fromkeys(factors))


@lru_cache(maxsize=16)
def parse_formula(text: str) -> Formula:
    """Return the formula of a text. An interaction always brings its lower terms, so `a:b` is the same as `a * b`.

    Raises:
        InvalidConfig: the text is no formula.
    """
    tokens = Tokens(text, "the formula")
    outcome = [_read_factor(tokens)]
    if tokens.take("+"):
        outcome.append(_read_factor(tokens))
    tokens.expect("~", "'~'")

    offset = None
    terms: dict[frozenset[Factor], tuple[Factor, ...]] = {}  # By their sets of factors, because a:b is b:a.
    while True:
        if offset is None and tokens.take("offset", "("):
            offset = _read_factor(tokens)
            tokens.expect(r"\)", "')'")
        elif not tokens.take("1"):  # The intercept is always there.
            for term in _with_lower_terms(_read_interaction(tokens)):
                terms.setdefault(frozenset(term), term)
        if len(terms) > MAX_TERMS:
            raise InvalidConfig(f"the formula has more than {MAX_TERMS} terms; leave some out")
        if not tokens.take("+"):
            break
    tokens.expect_end("'+'")
    return Formula(tuple(outcome), tuple(sorted(terms.values(), key=len)), offset)


def _read_interaction(tokens: Tokens) -> list[Factor]:
    """Read one factor, or several that are joined by * or :, and return each once."""
    factors = [_read_factor(tokens)]
    while tokens.take("*") or tokens.take(":"):
        factors.append(_read_factor(tokens))
    distinct = list(dict.fromkeys(factors))
    if len(distinct) > MAX_ORDER:
        raise InvalidConfig(f"the formula has a term of more than {MAX_ORDER} factors; divide it")
    return distinct


def _with_lower_terms(factors: Sequence[Factor]) -> Iterator[tuple[Factor, ...]]:
    for order in range(1, len(factors) + 1):
        yield from itertools.combinations(factors, order)


def _read_factor(tokens: Tokens) -> Factor:
    for function in CALLS:
        if tokens.take(function, "("):
            return _read_arguments(tokens, function)
    column = tokens.column()
    if tokens.take("^"):
        power = tokens.expect("[23]", "the power 2 or 3")
        return Factor(column, f"^{power}")
    return Factor(column)


def _read_arguments(tokens: Tokens, function: str) -> Factor:
    """Read what follows the opening bracket of a function."""
    column = tokens.column()
    cuts = set()
    if function == "cut":
        tokens.expect(",", "',' and a cut")
        cuts.add(tokens.number())
        while tokens.take(","):
            cuts.add(tokens.number())
    tokens.expect(r"\)", "')'")
    return Factor(column, function, tuple(sorted(cuts)))
