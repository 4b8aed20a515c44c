"""Checks a formula against a member's own rows, and lists its cuts and knots, before the member approves a study.

`FormulaStudy` in `terms.py` calls this. In `y ~ age + job:log(income)`, the *factors* are `age`, `job` and
`log(income)`; a product of factors is a *term*; and the values of a category such as `job` are its *levels*. A *policy*
is a member's standing rule for what it approves without a person.
"""

import math

import numpy as np

from p2pfl.core.errors import InvalidConfig
from p2pfl.studies.expressions.formula import Factor, Formula, SplineTerms, term_name
from p2pfl.studies.fitting.factor_parts import values_of
from p2pfl.studies.rows import Rows, verify_size

MAX_WIDTH = 500
"""The most columns of a model. Each step of a fit sums a square matrix of them: 16 MB at 64 bytes for a real."""


def verify_one_kind_each(formula: Formula, rows: Rows) -> None:
    """Check that no category is also used as a number, which the saved model could not express."""
    for factor in formula.inputs():
        has_numeric_function = factor.function not in ("", "C")  # "" is a bare column, and C(x) makes a category.
        is_used_as_number = has_numeric_function or factor == formula.offset
        if is_used_as_number and rows[factor.column].levels:
            rows[factor.column].numbers()  # This raises a more helpful error if the levels are not numerals.
            raise InvalidConfig(f"{factor.column!r} is a category here, and so no number; use it in only one way")


def verify_products(formula: Formula, levels: dict[Factor, int], rows: Rows) -> None:
    """Check that no term's values can overflow a sum, given how many levels each factor has; 0 for a number."""
    numbers = [factor for factor in levels if not levels[factor] and not factor.spline]
    largest = {factor: np.abs(values_of(factor, rows)).max(initial=0) for factor in numbers}
    for term in formula.terms:
        largest_product = math.prod(largest.get(factor, 1.0) for factor in term)  # Levels and splines count as 1.
        verify_size(term_name(term), np.array([largest_product]))


def verify_width(formula: Formula, levels: dict[Factor, int]) -> None:
    """Check the number of the model's columns, given how many levels each factor has; 0 for a number."""

    def width_of(factor: Factor) -> int:
        if factor.spline:
            return _spline_width(factor, factor.spline)
        if not levels[factor]:
            return 1
        if factor.function == "cut":
            return levels[factor]  # one for each interval
        return levels[factor] - 1  # A category has an extra level, "(other)", which is not counted.

    widths = {term: math.prod(width_of(factor) for factor in term) for term in formula.terms}
    if sum(widths.values()) > MAX_WIDTH:
        widest_term = max(widths, key=lambda term: widths[term])
        widest = term_name(widest_term)
        raise InvalidConfig(f"the model has more than {MAX_WIDTH} columns, most from {widest}; leave terms out")


def cuts_and_knots(factor: Factor) -> list[str]:
    """Return the points at which a factor divides its column, as expressions for a policy."""
    expressions = []
    if factor.cuts:
        cuts = ", ".join(f"{cut:.15g}" for cut in factor.cuts)
        expressions.append(f"cut({factor.column}, {cuts})")
    spline = factor.spline
    if not spline:
        return expressions
    if given := sorted([*spline.knots, *spline.boundary]):
        knots = ", ".join(f"{knot:.15g}" for knot in given)
        expressions.append(f"knots({factor.column}, {knots})")
    if not spline.knots:
        # Knots at quantiles can single out rows, too. In `ns(age):rare_disease`, a sum can be over the only patient
        # with that disease in a range of ages, and then shows that patient's age.
        expressions.append(_spline_expression(factor, spline))
    return expressions


def _spline_expression(factor: Factor, spline: SplineTerms) -> str:
    """Return a spline whose knots are quantiles as a policy lists it: "ns(age, df = 3)"."""
    degree = "" if spline.degree == 3 else f", degree = {spline.degree}"
    return f"{factor.function}({factor.column}, df = {_spline_width(factor, spline)}{degree})"


def _spline_width(factor: Factor, spline: SplineTerms) -> int:
    return spline.inner_knots + (spline.degree if factor.function == "bs" else 1)
