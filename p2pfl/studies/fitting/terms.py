"""The base classes of all studies with a formula: their settings, and the check of a member's own rows.

A *study* is a statistical analysis over the rows of all members, who show each other only sums. One member proposes
its settings (its *terms*), and each of the others checks them against its own rows before it approves.

`FormulaStudy` has a formula as in R, and `WeightedStudy` adds weights and clusters. In `y ~ age + job:log(income)`, the
*factors* are `age`, `job` and `log(income)`; a product of factors is a *term* of the formula; and the values of a
category such as `job` are its *levels*. The *design* is the matrix of the model's columns (`design.py`).

A function that returns `Sums[X]` is a generator. It yields this member's parts of sums, gets their totals over all
members, and returns an X. `study.py` explains the methods that these classes override.
"""

from typing import Annotated, ClassVar, Self

import numpy as np
from pydantic import Field

from p2pfl.core.errors import InvalidConfig, about_settings
from p2pfl.mpc.study import Array, NoAnswer, StudyMember, Sums
from p2pfl.studies.column_names import Name, Needs, Positive, Usable
from p2pfl.studies.expressions.formula import Formula, parse_formula, term_name
from p2pfl.studies.expressions.tokens import column_text, with_token_replaced
from p2pfl.studies.fitting import rules
from p2pfl.studies.fitting.design import Design, design_of
from p2pfl.studies.fitting.factor_parts import level_indicators, values_of
from p2pfl.studies.fitting.formula_checks import cuts_and_knots, verify_one_kind_each, verify_products, verify_width
from p2pfl.studies.fitting.newton import Separation
from p2pfl.studies.fitting.separation import separating_levels
from p2pfl.studies.fitting.small_levels import how_to_leave_out
from p2pfl.studies.fitting.whitening import Weights
from p2pfl.studies.rows import Column, Rows, count, verify_rows
from p2pfl.studies.study import Study
from p2pfl.studies.sums import add_up

MAX_OFFSET = 50
"""The largest offset in an exponent. exp(50) is 5e21, and so within the sizes that a sum takes; see `verify_size`."""
Contrasts = Annotated[
    tuple[Annotated[str, Field(min_length=1, max_length=1000)], ...], Field(max_length=100, strict=False)
]


class FormulaStudy(Study):
    """A study with a formula.

    Attributes:
        takes: which of `Formula.groups` and `Formula.strata` it can fit.
    """

    takes: ClassVar[tuple[str, ...]] = ()

    formula: Annotated[str, Field(description="The outcome, ~, and the terms: y ~ age + job * region + log(income).")]
    positive: Positive = ""
    merge_rare: Annotated[bool, Field(description="Join values with too few rows with the reference.")] = False
    contrasts: Annotated[
        Contrasts | None, Field(description="Sums of coefficients to estimate, such as '10 * age - debt'.")
    ] = None

    def parsed(self) -> Formula:
        """Return the formula as data."""
        return parse_formula(self.formula)

    def needs_with(self, *outcomes: str) -> Needs:
        """Return the columns that the study reads, and how. A subclass names the `outcomes` that are categories."""
        formula = self.parsed()
        self._verify_form(formula)
        factors = (*formula.outcome, *formula.inputs())
        categories = tuple(factor.column for factor in factors if factor.function == "C")
        values = (*(factor.column for factor in factors), *self.further_numbers())
        keys = tuple(name for name in self.key_columns() if name not in values)
        return Needs(complete=(*values, *keys), categories=categories, outcomes=outcomes, keys=keys)

    @about_settings("formula")
    def _verify_form(self, formula: Formula) -> None:
        """Check that this kind of study can fit the formula, whatever the rows are."""
        left = {factor.column for factor in formula.outcome}
        right = {factor.column for factor in formula.inputs()}
        if left & right:
            raise InvalidConfig(f"the formula has {min(left & right)!r} on both sides; remove it from one")
        if formula.groups and "groups" not in self.takes:
            raise InvalidConfig(
                "the formula cannot have (1 | column) here; use the study mixed, --cluster, or --member-intercepts"
            )
        if formula.strata and "strata" not in self.takes:
            raise InvalidConfig(
                "the formula can have strata() only in a Cox model; write C(column) for an intercept for each value"
            )
        splines = [str(factor) for factor in formula.inputs() if factor.spline]
        if len(set(splines)) < len(splines):
            raise InvalidConfig("the formula has two splines of one column; give it the same arguments each time")

    def further_numbers(self) -> tuple[str, ...]:
        """Return the columns of numbers that the study reads beside those of its formula."""
        return ()

    def key_columns(self) -> tuple[str, ...]:
        """Return the columns that say which of a member's rows belong together."""
        return (*self.parsed().groups, *self.parsed().strata)

    def completed(self, usable: Usable) -> Self:
        """Return the study with a `.` in its formula replaced by all columns of `usable()` that have no other role."""
        formula = self.parsed()
        if not formula.has_dot():
            return self
        taken = {*(factor.column for factor in formula.outcome), *self.further_numbers(), *self.key_columns(), self.by}
        if formula.offset:
            taken.add(formula.offset.column)
        others = " + ".join(column_text(name) for name in usable() if name not in taken)
        if not others:
            raise InvalidConfig("the table has no further column for the '.' of the formula; name the columns")
        needs_brackets = any(sign in self.formula for sign in "*:/^-")
        return self.changed(formula=with_token_replaced(self.formula, ".", f"({others})" if needs_brackets else others))

    def expressions(self) -> tuple[str, ...]:
        """Return, as text, each part of the study that a proposer could use to single out a few rows.

        `cut(age, 89.5)`, for example, may isolate the oldest person. A member's policy approves a study by itself only
        if it lists all of these.
        """
        formula = self.parsed()
        expressions = list(super().expressions())
        for factor in formula.inputs():
            expressions += cuts_and_knots(factor)
        # Three or more functions of one column, as in a cubic, act like a spline.
        expressions += [" + ".join(map(str, curve)) for curve in formula.curves()]
        # An interaction has up to three factors, and a fit sums the product of each two terms. So one sum can be about
        # a combination of six values, which only a few rows may have.
        expressions += [term_name(term) for term in formula.terms if len(term) > 1]
        if formula.offset:
            expressions.append(f"offset({formula.offset})")
        expressions += [f"(1 | {name})" for name in formula.groups]
        expressions += [f"strata({name})" for name in formula.strata]
        return tuple(expressions)

    def design(self, member: StudyMember, rows: Rows) -> Sums[Design]:
        """Return the design of the formula. See `design_of`."""
        return design_of(member, self.parsed(), rows, merge_rare=self.merge_rare, where=self.where)

    def advised(self, separation: Separation, design: Design) -> NoAnswer:
        """Return the error to raise when a fit diverges, because some rows' outcomes are predicted perfectly.

        If levels of categories are the cause, the error names them, with a filter that leaves their rows out.
        Otherwise it is `separation` itself.
        """
        levels = separating_levels(separation.changes, design)
        if not levels:
            return separation
        listed = ", ".join(name for names in levels.values() for name in names)
        problem = f"{listed} separates the outcome, which is the same in all its rows"
        return NoAnswer(f"there is no finite estimate: {problem}; {how_to_leave_out(levels, self.where)}")

    def offset_of(self, rows: Rows) -> Array:
        """Return each row's offset; 0 if the formula has none."""
        offset = self.parsed().offset
        return values_of(offset, rows) if offset else np.zeros(count(rows))

    @about_settings("formula")
    def check(self, rows: Rows) -> None:
        """Check the arguments of the formula's functions, and the size of the model."""
        formula = self.parsed()
        if formula.has_dot():
            raise InvalidConfig("the formula has a '.' in the place of its columns; propose the study anew")
        verify_one_kind_each(formula, rows)
        for name in self.key_columns():
            if rows[name].levels:  # In a category, all values that the study does not list would be one group.
                rows[name].verify_listed()
        levels = {factor: len(level_indicators(factor, rows)) for factor in formula.inputs()}
        verify_products(formula, levels, rows)
        self.offset_of(rows)  # It raises where the offset is not defined.
        verify_width(formula, levels)

    def check_exponent(self, rows: Rows) -> None:
        """Check that exp(offset) does not overflow a sum, for models with a log link."""
        if offset := self.parsed().offset:
            is_too_large = np.abs(values_of(offset, rows)) > MAX_OFFSET
            advice = "for an exposure, write offset(log(...))"
            verify_rows(is_too_large, f"the offset {offset} is beyond {MAX_OFFSET}", advice)


class WeightedStudy(FormulaStudy):
    """A study with a formula, whose rows may have weights, and belong to clusters."""

    weights: Annotated[Name | None, Field(description="The column with each row's weight, which is above 0.")] = None
    cluster: Annotated[
        Name | None, Field(description="The column that says which of a member's rows belong together, for the errors.")
    ] = None

    def further_numbers(self) -> tuple[str, ...]:
        """Return the column of the weights."""
        return (self.weights,) if self.weights else ()

    def key_columns(self) -> tuple[str, ...]:
        """Return those of the formula, and that of the clusters."""
        return (*super().key_columns(), self.cluster) if self.cluster else super().key_columns()

    def expressions(self) -> tuple[str, ...]:
        """Return those of the formula, the weights and the clusters."""
        chosen = {"weights": self.weights, "cluster": self.cluster}
        return (*super().expressions(), *(f"{key}({name})" for key, name in chosen.items() if name))

    def check(self, rows: Rows) -> None:
        """Check the formula and the weights."""
        super().check(rows)
        if self.weights:
            verify_own_weights(rows[self.weights])

    def checked_weights(self, member: StudyMember, rows: Rows) -> Sums[Weights | None]:
        """Return the rows' weights, if the study has any. See `pooled_weights`."""
        if not self.weights:
            return None
        return (yield from pooled_weights(member, rows[self.weights]))

    def clusters_of(self, rows: Rows) -> Array | None:
        """Return each row's cluster, numbered from 0, if the study has clusters."""
        if not self.cluster:
            return None
        _, cluster_of_row = np.unique(rows[self.cluster].values, return_inverse=True)
        return cluster_of_row


@about_settings("weights")
def verify_own_weights(column: Column) -> None:
    """Check that all weights are above 0. Weights of 0 would hide from the privacy rules how few rows really count."""
    advice = f'leave them out with --where "{column_text(column.name)} > 0"'
    verify_rows(column.numbers() <= 0, f"the weight {column.name!r} is 0 or negative", advice)


def pooled_weights(member: StudyMember, column: Column) -> Sums[Weights]:
    """Return a column as weights, scaled to a mean of 1 over all members. It has passed `verify_own_weights`.

    Raises:
        NoAnswer: the weights single out rows.
    """
    weights = column.numbers()
    yield from rules.verify_weights(member, column.name, weights)
    total, rows = yield from add_up("weights", weights.sum(), len(weights))
    if round(float(rows)) == 0:
        raise NoAnswer("no member has any rows; choose other rows")
    mean = float(total) / round(float(rows))
    # No weight may underflow to 0, because `whitened` divides by the square root of each.
    return Weights((weights / mean).clip(min=1e-200), mean)
