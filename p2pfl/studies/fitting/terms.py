"""The terms that all studies with a formula share, and the check of a member's own rows against the formula."""

import math
from typing import Annotated

import numpy as np
from pydantic import Field

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.study import Array
from p2pfl.studies.fitting.design import level_indicators, values_of
from p2pfl.studies.formula import Factor, Formula, parse_formula, term_name
from p2pfl.studies.rows import Rows, count, verify_rows, verify_size
from p2pfl.studies.study import Needs, Positive, Study

MAX_WIDTH = 500
"""The most columns of a model. Each step of a fit sums a square matrix of them: 16 MB at 64 bytes for a real."""
MAX_OFFSET = 50
"""The largest offset in an exponent. exp(50) is 5e21, and so within the sizes that a sum takes; see `verify_size`."""


class FormulaStudy(Study):
    """A study with a formula."""

    formula: Annotated[str, Field(description="The outcome, ~, and the terms: y ~ age + job * region + log(income).")]
    positive: Positive = ""
    merge_rare: Annotated[bool, Field(description="Join values with too few rows with the reference.")] = False

    def parsed(self) -> Formula:
        """Return the formula as data."""
        return parse_formula(self.formula)

    def needs_with(self, *outcomes: str) -> Needs:
        """Return the formula's columns, given those that are binary outcomes."""
        formula = self.parsed()
        left = {factor.column for factor in formula.outcome}
        right = {factor.column for factor in formula.inputs()}
        if left & right:
            raise InvalidConfig(f"the formula has {min(left & right)!r} on both sides; remove it from one")
        factors = (*formula.outcome, *formula.inputs())
        categories = tuple(factor.column for factor in factors if factor.function == "C")
        return Needs(complete=tuple(factor.column for factor in factors), categories=categories, outcomes=outcomes)

    def expressions(self) -> tuple[str, ...]:
        """Return the expressions of any study, the cuts, and the offset. A proposer could aim these at single rows."""
        formula = self.parsed()
        expressions = list(super().expressions())
        for factor in formula.inputs():
            if factor.cuts:
                cuts = ", ".join(f"{cut:.15g}" for cut in factor.cuts)
                expressions.append(f"cut({factor.column}, {cuts})")
        if formula.offset:
            expressions.append(f"offset({formula.offset})")
        return tuple(expressions)

    def offset_of(self, rows: Rows) -> Array:
        """Return each row's offset; 0 if the formula has none."""
        offset = self.parsed().offset
        return values_of(offset, rows) if offset else np.zeros(count(rows))

    def check(self, rows: Rows) -> None:
        """Check the arguments of the formula's functions, and the size of the model."""
        formula = self.parsed()
        _verify_one_reading(formula, rows)
        levels = {factor: len(level_indicators(factor, rows)) for factor in formula.inputs()}
        largest = {factor: np.abs(values_of(factor, rows)).max() for factor in levels if not levels[factor]}
        for term in formula.terms:
            largest_product = math.prod(largest.get(factor, 1.0) for factor in term)
            verify_size(term_name(term), np.array([largest_product]))
        self.offset_of(rows)
        _verify_width(formula, levels)

    def check_exponent(self, rows: Rows) -> None:
        """Check that the offset, if any, can be an exponent."""
        if offset := self.parsed().offset:
            is_too_large = np.abs(values_of(offset, rows)) > MAX_OFFSET
            advice = "for an exposure, write offset(log(...))"
            verify_rows(is_too_large, f"the offset {offset} is beyond {MAX_OFFSET}", advice)


def _verify_one_reading(formula: Formula, rows: Rows) -> None:
    """Check that no category is also used as a number. A model's file has one reading of each column."""
    for factor in formula.inputs():
        is_used_as_number = factor.function not in ("", "C") or factor == formula.offset
        if is_used_as_number and rows[factor.column].levels:
            rows[factor.column].numbers()  # For a column of text, its error says more.
            raise InvalidConfig(f"{factor.column!r} is a category here, and so no number; use it in only one way")


def _verify_width(formula: Formula, levels: dict[Factor, int]) -> None:
    """Check the number of the model's columns, given how many levels each factor has; 0 for a number."""

    def width_of(factor: Factor) -> int:
        if not levels[factor]:
            return 1
        if factor.function == "cut":
            return levels[factor]
        return levels[factor] - 1  # The level "(other)" is not counted.

    widths = {term: math.prod(width_of(factor) for factor in term) for term in formula.terms}
    if sum(widths.values()) > MAX_WIDTH:
        widest_term = max(widths, key=lambda term: widths[term])
        widest = term_name(widest_term)
        raise InvalidConfig(f"the model has more than {MAX_WIDTH} columns, most from {widest}; leave terms out")
