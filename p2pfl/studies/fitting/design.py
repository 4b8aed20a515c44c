"""Builds the design matrix of a regression formula, with the same columns at every member.

A *factor* is one variable of a formula, such as `job` or `log(age)`, and a *term* a product of factors. A number gets
one column, a category one for each level but its *reference*, and an interaction one for each combination. A `Part`
computes one factor's value from a row; that of a level is an *indicator*, 1 for the level's rows and else 0.

The coefficient of a level with few rows would reveal their outcomes. So the members first test all levels together, in
each `yield from` (`small_levels.py`). A level is *filled* if any member has a row with it, and *small* if it has too
few. A small level ends the study, unless it is *rare* at all members and `--merge-rare` lets it join the reference.
"""

import itertools
from collections.abc import Mapping, Sequence
from typing import Literal, NamedTuple

import numpy as np

from p2pfl.mpc.study import Array, StudyMember, Sums
from p2pfl.studies.expressions.formula import Factor, Formula, term_name
from p2pfl.studies.fitting.factor_parts import (
    Indicators,
    Products,
    part_of_number,
    product_values,
    products_of,
    union,
)
from p2pfl.studies.fitting.small_levels import (
    Category,
    tested_categories,
    verify_interactions,
    verify_intervals,
    verify_levels,
)
from p2pfl.studies.fitting.splines import Basis, basis_of
from p2pfl.studies.models.additive import Additive, Part, Term
from p2pfl.studies.rows import Rows, count


class Design(NamedTuple):
    """The columns of a model, without the intercept.

    Attributes:
        columns: how each is computed from a row.
        x: this member's values, float64 [columns, rows].
        unknown: the indicators of the levels that no member has.
        notes: a line for each category, which names its reference, and for each spline.
        terms: the names of the columns of each term.
        levels: the names of each category's levels that have rows, the reference first.
    """

    columns: Products
    x: Array
    unknown: tuple[Part, ...]
    notes: list[str]
    terms: dict[str, list[str]]
    levels: dict[Factor, list[str]]

    @property
    def references(self) -> list[str]:
        """The names of the references."""
        return [names[0] for names in self.levels.values()]

    def additive(self, link: Literal["identity", "logit", "log"], estimates: Array, means: Array) -> Additive:
        """Return the model, given the estimates of the intercept and of each column, and the mean of each column."""
        terms = tuple(
            Term(name=name, coefficient=float(estimate), mean=float(mean), parts=parts)
            for (name, parts), estimate, mean in zip(self.columns.items(), estimates[1:], means, strict=True)
        )
        return Additive(link=link, intercept=float(estimates[0]), terms=terms, unknown=self.unknown)


def design_of(member: StudyMember, formula: Formula, rows: Rows, *, merge_rare: bool, where: str = "") -> Sums[Design]:
    """Return the design of a formula. The first level with enough rows is a category's reference.

    Args:
        member: this member.
        formula: the model's formula.
        rows: this member's rows.
        merge_rare: whether rare levels join the reference.
        where: the study's `--where`. A refusal suggests a longer one, which leaves the small levels out.

    Raises:
        NoAnswer: a level, an interval between knots, or a cell of an interaction, is small.
    """
    categories = yield from tested_categories(member, formula, rows)
    yield from verify_levels(member, categories, merge_rare=merge_rare, where=where)

    levels: dict[Factor, Indicators] = {}
    unknown: list[Part] = []
    notes = []
    for factor, category in categories.items():
        levels[factor], note = _kept_levels(category)
        unknown += itertools.compress(category.indicators.values(), ~category.is_filled)
        if note not in notes:  # A formula can have one category twice, as x and as factor(x).
            notes.append(note)

    splines = {}
    for factor in formula.inputs():
        if factor.spline:
            splines[factor] = yield from basis_of(member, factor, factor.spline, rows[factor.column].numbers())
            notes.append(f"{factor} is {splines[factor].call}.")
    intervals = {factor: basis.intervals for factor, basis in splines.items()}
    yield from verify_intervals(member, intervals, rows)
    yield from verify_interactions(member, formula, levels | intervals, rows)

    columns: Products = {}
    columns_of_term = {}
    for at, term in enumerate(formula.terms):
        earlier_terms = formula.terms[:at]
        products = products_of([_parts_in_term(factor, term, earlier_terms, levels, splines) for factor in term])
        columns_of_term[term_name(term)] = list(products)
        columns |= products
    x = np.empty((len(columns), count(rows)))
    for at, parts in enumerate(columns.values()):
        x[at] = product_values(parts, rows)
    level_names = {factor: list(indicators) for factor, indicators in levels.items()}
    return Design(columns, x, tuple(unknown), notes, columns_of_term, level_names)


def _kept_levels(category: Category) -> tuple[Indicators, str]:
    """Return the levels with enough rows, and a note. The first is the reference, and takes in the rare ones."""
    indicators = category.indicators
    rare = list(itertools.compress(indicators, category.is_small))
    large = list(itertools.compress(indicators, category.is_filled & ~category.is_small))
    reference = large[0]
    kept = {name: indicators[name] for name in large}
    kept[reference] = union([indicators[name] for name in (reference, *rare)])
    return kept, reference_note(reference, rare)


def reference_note(reference: str, rare: Sequence[str]) -> str:
    """Return a note that names a category's reference, and the rare levels that have joined it."""
    if rare:
        return f"{reference} is the reference, with the rare {','.join(rare)}."
    return f"{reference} is the reference."


def _parts_in_term(
    factor: Factor,
    term: Sequence[Factor],
    earlier_terms: Sequence[Sequence[Factor]],
    levels: Mapping[Factor, Indicators],
    splines: Mapping[Factor, Basis],
) -> dict[str, Part]:
    """Return the parts that a factor contributes to a term, by name: a spline's basis, a number, or levels."""
    if factor in splines:
        return splines[factor].columns
    if factor not in levels:
        return part_of_number(factor)
    # As in R, the reference gets no column if the model already has the term without this factor. So in `age + age:job`
    # the first job gets none, but in `age:job` alone it does. For a main effect, that term is the intercept.
    other_factors = set(term) - {factor}
    if not other_factors or any(other_factors <= set(earlier) for earlier in earlier_terms):
        _reference, *other_levels = levels[factor].items()
        return dict(other_levels)
    return levels[factor]
