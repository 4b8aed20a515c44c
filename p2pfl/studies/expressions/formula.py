"""Formulas as data. They come from another member, so a small parser reads them, and nothing is evaluated.

y ~ a + b * c + b:d + log(x) + x^2 + C(stage) + cut(age, 40, 60) + ns(bmi, df = 3) + `odd name` + offset(log(years))

The signs mean what they do in R (Wilkinson and Rogers 1973), except that the power of a column is a power.
"""

import itertools
from collections.abc import Callable, Iterable, Sequence
from functools import lru_cache
from typing import NamedTuple

import numpy as np

from p2pfl.core.errors import InvalidConfig, about_settings
from p2pfl.mpc.study import Array
from p2pfl.studies.expressions.tokens import CALLS, Tokens

MAX_ORDER = 3
"""The most factors of an interaction."""
MAX_TERMS = 500
MAX_DEPTH = 10
"""The most brackets within each other."""
MAX_KNOTS = 20
FUNCTIONS: dict[str, Callable[[Array], Array]] = {
    "": np.asarray,
    "log": np.log,
    "log1p": np.log1p,
    "sqrt": np.sqrt,
    "^2": np.square,
    "^3": lambda values: values * values * values,
}


class SplineTerms(NamedTuple):
    """The arguments of `ns` or `bs`.

    Attributes:
        degree: of its polynomials.
        inner_knots: how many there are.
        knots: their places, if they are given; otherwise they are quantiles.
        boundary: the two outer knots, if they are given.
    """

    degree: int
    inner_knots: int
    knots: tuple[float, ...]
    boundary: tuple[float, ...]


class Factor(NamedTuple):
    """A column, or one function of it. `C` reads numbers as a category, and `cut` divides them at `cuts`."""

    column: str
    function: str = ""
    cuts: tuple[float, ...] = ()
    spline: SplineTerms | None = None

    def __str__(self) -> str:
        """Return the name under which tables show it."""
        if self.spline or self.function in ("log", "log1p", "sqrt"):
            return f"{self.function}({self.column})"
        if self.function.startswith("^"):
            return self.column + self.function
        return self.column


DOT = Factor("")
"""Stands for all other columns of the table, until a draft has named them."""
Terms = list[tuple[Factor, ...]]


def term_name(term: Sequence[Factor]) -> str:
    """Return the name of a term, such as "age:job"."""
    return ":".join(map(str, term))


class Formula(NamedTuple):
    """A formula.

    Attributes:
        outcome: one factor; or for a survival model `time + event`, or `start + stop + event`.
        terms: main effects first, then the interactions of two factors, and then those of three.
        groups: the column of each `(1 | column)`.
        strata: the columns in `strata()`.
    """

    outcome: tuple[Factor, ...]
    terms: tuple[tuple[Factor, ...], ...]
    offset: Factor | None
    groups: tuple[str, ...] = ()
    strata: tuple[str, ...] = ()

    def inputs(self) -> tuple[Factor, ...]:
        """Return the factors of the terms and the offset, each once."""
        factors = [factor for term in self.terms for factor in term if factor != DOT]
        if self.offset:
            factors.append(self.offset)
        return tuple(dict.fromkeys(factors))

    def curves(self) -> list[list[Factor]]:
        """Return the functions of each column that has three or more, as in a cubic. They act like a spline."""
        by_column: dict[str, list[Factor]] = {}
        for factor in self.inputs():
            if factor.function in FUNCTIONS:
                by_column.setdefault(factor.column, []).append(factor)
        return [factors for factors in by_column.values() if len(factors) > 2]

    def has_dot(self) -> bool:
        """Return whether it has a `.` for all other columns."""
        return any(DOT in term for term in self.terms)


@lru_cache(maxsize=16)
@about_settings("formula")
def parse_formula(text: str) -> Formula:
    """Return the formula of a text.

    Raises:
        InvalidConfig: the text is no formula.
    """
    return _Parser(Tokens(text, "the formula")).formula()


class _Parser:
    """Reads a formula by recursive descent. `^` binds most tightly, then `:`, then `*` and `/`, then `+` and `-`."""

    def __init__(self, tokens: Tokens) -> None:
        self._tokens = tokens
        self._offset: Factor | None = None
        self._groups: list[str] = []
        self._strata: list[str] = []

    def formula(self) -> Formula:
        """Read the whole text."""
        outcome = _read_outcome(self._tokens)
        self._tokens.expect("~", "'~'")
        terms = self._sum(depth=0)
        self._tokens.expect_end("'+'")
        return Formula(outcome, tuple(sorted(terms, key=len)), self._offset, (*self._groups,), (*self._strata,))

    def _sum(self, depth: int) -> Terms:
        tokens = self._tokens
        terms: Terms = []
        while True:
            self._refuse_lost_intercept()
            is_special = depth == 0 and self._take_special()  # These cannot stand within brackets.
            if not is_special:
                terms = _distinct([*terms, *self._product(depth)])
            self._refuse_lost_intercept()
            while tokens.take("-"):
                removed = {frozenset(term) for term in self._product(depth)}
                terms = [term for term in terms if frozenset(term) not in removed]
                self._refuse_lost_intercept()
            if not tokens.take("+"):
                return terms

    def _refuse_lost_intercept(self) -> None:
        if self._tokens.take("0") or self._tokens.take("-1") or self._tokens.take("-", "1"):
            advice = "remove the 0 or -1. For the estimate of one value, use --contrasts 'Intercept + job[clerk]'"
            raise InvalidConfig(f"the formula cannot leave out the intercept; {advice}")

    def _take_special(self) -> bool:
        """Read what is no term, if that comes next: the intercept, an offset, strata, or groups."""
        tokens = self._tokens
        if tokens.take("1"):  # The intercept is always there.
            return True
        if tokens.take("offset", "("):
            if self._offset:
                raise InvalidConfig("the formula has two offsets; add their sum to the tables as one column")
            self._offset = _read_factor(tokens)
        elif tokens.take("strata", "("):
            self._strata.append(tokens.column())
            while tokens.take(","):
                self._strata.append(tokens.column())
        elif tokens.take("(", "1", "|"):
            self._groups.append(tokens.column())
        else:
            return False
        tokens.expect(r"\)", "')'")
        return True

    def _product(self, depth: int) -> Terms:
        terms = self._interaction(depth)
        while True:
            if self._tokens.take("*"):
                terms = _crossed(terms, self._interaction(depth))
            elif self._tokens.take("/"):
                # a / b is b within a: a + a:b.
                outer = tuple(factor for term in terms for factor in term)
                terms = _distinct([*terms, *_interactions([outer], self._interaction(depth))])
            else:
                return terms

    def _interaction(self, depth: int) -> Terms:
        terms = self._operand(depth)
        while self._tokens.take(":"):
            terms = _interactions(terms, self._operand(depth))
        return terms

    def _operand(self, depth: int) -> Terms:
        """Read a factor, a dot, or a sum in brackets. A power of the last two crosses their terms with each other."""
        tokens = self._tokens
        if tokens.take("."):
            terms: Terms = [(DOT,)]
        elif tokens.take("("):
            if depth == MAX_DEPTH:
                raise InvalidConfig(f"the formula has more than {MAX_DEPTH} brackets within each other; remove some")
            tokens.take("1", "+")  # Skips the intercept, so that (1 + x | column) gets the refusal below.
            terms = self._sum(depth + 1)
            if tokens.take("|"):
                raise InvalidConfig("the formula cannot have a random slope; write (1 | column) for a random intercept")
            tokens.expect(r"\)", "')'")
        else:
            return [(_read_factor(tokens),)]
        crossed = terms
        for _ in range(_read_power(tokens) - 1):
            crossed = _crossed(crossed, terms)
        return crossed


def _distinct(terms: Iterable[tuple[Factor, ...]]) -> Terms:
    """Return each term once, with each of its factors once. a:b is b:a."""
    by_factors: dict[frozenset[Factor], tuple[Factor, ...]] = {}
    for term in terms:
        factors = tuple(dict.fromkeys(term))
        if len(factors) > MAX_ORDER:
            raise InvalidConfig(f"the formula has a term of more than {MAX_ORDER} factors; divide it")
        by_factors.setdefault(frozenset(factors), factors)
        if len(by_factors) > MAX_TERMS:
            raise InvalidConfig(f"the formula has more than {MAX_TERMS} terms; leave some out")
    return list(by_factors.values())


def _interactions(left: Terms, right: Terms) -> Terms:
    return _distinct(first + second for first, second in itertools.product(left, right))


def _crossed(left: Terms, right: Terms) -> Terms:
    return _distinct([*left, *right, *_interactions(left, right)])


def _read_outcome(tokens: Tokens) -> tuple[Factor, ...]:
    """Read up to three factors: joined by +, or as the arguments of `Surv`."""
    is_call = tokens.take("Surv", "(")
    separator = "," if is_call else "+"
    outcome = [_read_factor(tokens)]
    while len(outcome) < 3 and tokens.take(separator):
        outcome.append(_read_factor(tokens))
    if is_call:
        tokens.expect(r"\)", "')' (name the event's value with --positive)")
    return tuple(outcome)


def _read_power(tokens: Tokens) -> int:
    """Read ^ or ** with its exponent, if that comes next; otherwise the power is 1."""
    if tokens.take("^") or tokens.take("*", "*"):
        return int(tokens.expect("[23]", "the power 2 or 3"))
    return 1


def _read_factor(tokens: Tokens) -> Factor:
    if tokens.take("factor", "(") or tokens.take("as.factor", "("):
        return _read_arguments(tokens, "C")
    for function in CALLS:
        if tokens.take(function, "("):
            return _read_arguments(tokens, function)
    is_in_call = tokens.take("I", "(")
    column = tokens.column()
    power = _read_power(tokens)
    if is_in_call:
        tokens.expect(r"\)", "')' (I() takes only a power)")
    return Factor(column, f"^{power}" if power > 1 else "")


def _read_arguments(tokens: Tokens, function: str) -> Factor:
    """Read what follows the opening bracket of a function."""
    factor = Factor(tokens.column(), function)
    if function == "cut":
        tokens.expect(",", "',' and a cut")
        factor = factor._replace(cuts=_read_numbers(tokens))
    elif function in ("ns", "bs"):
        factor = factor._replace(spline=_read_spline(tokens, factor))
    tokens.expect(r"\)", "')'")
    return factor


def _read_numbers(tokens: Tokens) -> tuple[float, ...]:
    """Read numbers between commas, and return each once, in ascending order."""
    numbers = {tokens.number()}
    while tokens.take(","):
        numbers.add(tokens.number())
    return tuple(sorted(numbers))


def _read_vector(tokens: Tokens) -> tuple[float, ...]:
    """Read one number, or several as in c(40, 60)."""
    if not tokens.take("c", "("):
        return (tokens.number(),)
    numbers = _read_numbers(tokens)
    tokens.expect(r"\)", "')'")
    return numbers


def _read_spline(tokens: Tokens, factor: Factor) -> SplineTerms:
    """Read the arguments that follow the column in `ns` or `bs`. They have R's names and defaults."""
    df = None
    degree = 3
    knots: tuple[float, ...] = ()
    boundary: tuple[float, ...] = ()
    while tokens.take(","):
        if tokens.take("knots", "="):
            knots = _read_vector(tokens)
        elif tokens.take("Boundary.knots", "="):
            boundary = _read_vector(tokens)
        elif factor.function == "bs" and tokens.take("degree", "="):
            degree = int(tokens.expect("[123]", "the degree 1, 2 or 3"))
        else:
            tokens.take("df", "=")
            df = int(tokens.expect(r"[1-9]\d?", "df = 3, knots = c(40, 60) or Boundary.knots = c(20, 80)"))

    least_df = degree if factor.function == "bs" else 1
    name = f"{factor.function}({factor.column})"
    if df and knots:
        raise InvalidConfig(f"the formula gives {name} both df and knots; remove one")
    inner_knots = df - least_df if df else len(knots)
    if not 0 <= inner_knots <= MAX_KNOTS:
        raise InvalidConfig(f"the formula must give {name} df = {least_df} to {least_df + MAX_KNOTS}, or as many knots")
    if boundary and (len(boundary) != 2 or not all(boundary[0] < knot < boundary[1] for knot in knots)):
        raise InvalidConfig(f"the formula must give {name} two Boundary.knots, below and above all other knots")
    return SplineTerms(degree, inner_knots, knots, boundary)
