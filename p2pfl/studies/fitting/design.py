"""Builds the design matrix of a regression formula, with the same columns at every member.

A *factor* is one variable of a formula, such as `job` or `log(age)`, and a *term* a product of factors. A number gets
one column, a category one for each level but its *reference*, and an interaction one for each combination. A `Part`
computes one factor's value from a row; that of a level is an *indicator*, 1 for the level's rows and else 0.

The coefficient of a level with few rows would reveal their outcomes. So the members first test all levels together;
each `yield from` is such a step, made of masked sums. A level is

    filled   if any member has a row with it. Other levels get no column
    small    if some member would see only 1 to `min_rows` - 1 rows of the others in it. The study is then refused
    rare     if it is small, and no member has many rows with it. With `--merge-rare`, it joins the reference instead
"""

import itertools
import math
import re
import shlex
from collections.abc import Mapping, Sequence
from functools import reduce
from typing import Literal, NamedTuple

import numpy as np

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.study import Array, NoAnswer, StudyMember, Sums
from p2pfl.crypto.small_cells import small_cells
from p2pfl.studies.additive import ENDLESS, Additive, Part, Term
from p2pfl.studies.disclosure import filled_cells_of, small_cells_of
from p2pfl.studies.fitting.splines import Basis, basis_of
from p2pfl.studies.formula import Factor, Formula, term_name
from p2pfl.studies.rows import Rows, count, first_few, verify_rows
from p2pfl.studies.tokens import column_text

RARE_BELOW = 2
"""A small level is rare if each member has fewer than `RARE_BELOW` * `min_rows` rows with it. Our choice."""
Indicators = dict[str, Part]
"""The indicator of each level of a factor, by a name such as "job[baker]"."""
Products = dict[str, tuple[Part, ...]]
"""Columns by name. Each is the product of its parts."""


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


class _Category(NamedTuple):
    """A factor with levels. Each array has an entry for each of its indicators."""

    indicators: Indicators
    own_counts: Array
    is_small: Array
    is_filled: Array


def part_of(factor: Factor) -> Part:
    """Return a factor that is a number as a part of a model.

    Raises:
        InvalidConfig: the factor is a category.
    """
    if factor.function in ("C", "cut") or factor.spline:
        raise InvalidConfig(f"the formula needs a number where it has {factor.function}({factor.column})")
    return Part.model_validate({"column": factor.column, "function": factor.function})


def values_of(factor: Factor, rows: Rows) -> Array:
    """Return the values of a factor that is a number, float64 [rows].

    Raises:
        InvalidConfig: the factor is a category, or its function is not defined for some row.
    """
    values = part_of(factor).of(rows[factor.column].numbers())
    advice = "for a column with zeros use log1p, or leave these rows out with --where"
    verify_rows(~np.isfinite(values), f"{factor} is not defined, because {factor.column!r} is too low", advice)
    return values


def level_indicators(factor: Factor, rows: Rows) -> Indicators:
    """Return the indicators of a factor's levels; none for a number."""
    labels: Sequence[str]
    if factor.function == "cut":
        # A range of a `Part` includes its lower end. As in R, a value at a cut belongs to the level below.
        edges = [-ENDLESS, *(math.nextafter(cut, math.inf) for cut in factor.cuts), ENDLESS]
        cuts = [f"{cut:.15g}" for cut in factor.cuts]  # 15 digits give back any decimal that a person has typed.
        labels = [f"<={cuts[0]}", *(f">{low} to {high}" for low, high in itertools.pairwise(cuts)), f">{cuts[-1]}"]
    elif factor.function in ("", "C"):
        labels = rows[factor.column].levels
        edges = [float(position) for position in range(len(labels) + 1)]
    else:
        return {}
    return {
        f"{factor.column}[{label}]": Part(column=factor.column, ranges=(span,))
        for label, span in zip(labels, itertools.pairwise(edges), strict=True)
    }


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
    categories = yield from _tested_categories(member, formula, rows)
    yield from _verify_levels(member, categories, merge_rare=merge_rare, where=where)

    levels: dict[Factor, Indicators] = {}
    unknown: list[Part] = []
    notes = []
    for factor, category in categories.items():
        levels[factor], note = _kept_levels(category)
        unknown += itertools.compress(category.indicators.values(), ~category.is_filled)
        notes.append(note)

    splines = {}
    for factor in formula.inputs():
        if factor.spline:
            splines[factor] = yield from basis_of(member, factor, factor.spline, rows[factor.column].numbers())
            notes.append(f"{factor} is {splines[factor].call}.")
    intervals = {factor: basis.intervals for factor, basis in splines.items()}
    yield from _verify_intervals(member, intervals, rows)
    yield from _verify_interactions(member, formula, levels | intervals, rows)

    columns: Products = {}
    columns_of_term = {}
    for at, term in enumerate(formula.terms):
        earlier_terms = formula.terms[:at]
        products = _products([_parts_in_term(factor, term, earlier_terms, levels, splines) for factor in term])
        columns_of_term[term_name(term)] = list(products)
        columns |= products
    x = np.empty((len(columns), count(rows)))
    for at, parts in enumerate(columns.values()):
        x[at] = _product_values(parts, rows)
    level_names = {factor: list(indicators) for factor, indicators in levels.items()}
    return Design(columns, x, tuple(unknown), notes, columns_of_term, level_names)


def _kept_levels(category: _Category) -> tuple[Indicators, str]:
    """Return the levels with enough rows, and a note. The first is the reference, and takes in the rare ones."""
    indicators = category.indicators
    rare = list(itertools.compress(indicators, category.is_small))
    large = list(itertools.compress(indicators, category.is_filled & ~category.is_small))
    reference = large[0]
    kept = {name: indicators[name] for name in large}
    kept[reference] = union([indicators[name] for name in (reference, *rare)])
    return kept, reference_note(reference, rare)


def _tested_categories(member: StudyMember, formula: Formula, rows: Rows) -> Sums[dict[Factor, _Category]]:
    """Return the factors that have levels, and which of these are small or filled."""
    listed = {factor: indicators for factor in formula.inputs() if (indicators := level_indicators(factor, rows))}
    own_counts = [_rows_in(indicators, rows) for indicators in listed.values()]
    small = yield from small_cells_of(member, own_counts)
    filled = yield from filled_cells_of(member, own_counts)
    return {
        factor: _Category(listed[factor], own_counts[at], small[at], filled[at]) for at, factor in enumerate(listed)
    }


def _verify_levels(
    member: StudyMember, categories: Mapping[Factor, _Category], *, merge_rare: bool, where: str
) -> Sums[None]:
    """Refuse small levels, unless they are rare and `merge_rare` lets them join the reference."""
    for factor, category in categories.items():
        if not (category.is_filled & ~category.is_small).any():
            raise NoAnswer(f"too few rows have each value of {factor.column}; leave the column out of the formula")
    listed = {factor: category.indicators for factor, category in categories.items()}
    refused = _marked_levels(listed, [category.is_small for category in categories.values()])
    if not refused:
        return
    if not merge_rare:
        merging = "or if no member has many, join them with the reference by --merge-rare"
        raise NoAnswer(f"too few rows have {_listing(refused)}; {how_to_leave_out(refused, where)}, {merging}")
    # A level is also small if one member has hundreds of rows, and the others two. Merging it would distort the
    # reference. So each member counts 1 for such a level, and the level is filled if any member has done so.
    many = RARE_BELOW * member.min_rows
    is_large_here = [category.is_small & (category.own_counts >= many) for category in categories.values()]
    large = yield from filled_cells_of(member, is_large_here)
    if refused := _marked_levels(listed, large):
        problem = f"one member has many rows with {_listing(refused)}, and the others too few, so it is not rare"
        raise NoAnswer(f"{problem}; {how_to_leave_out(refused, where)}")


def _marked_levels(listed: Mapping[Factor, Indicators], marks: Sequence[Array]) -> dict[Factor, list[str]]:
    """Return the names of the marked levels, for the factors that have any. `marks` has bool [levels] for each."""
    pairs = zip(listed.items(), marks, strict=True)
    return {
        factor: list(itertools.compress(names, is_marked)) for (factor, names), is_marked in pairs if is_marked.any()
    }


def _listing(levels: Mapping[Factor, Sequence[str]]) -> str:
    return ", ".join(name for names in levels.values() for name in names)


def how_to_leave_out(levels: Mapping[Factor, Sequence[str]], where: str) -> str:
    """Return advice for a model without these levels, named as in `Indicators`. `where` is the study's filter."""
    conditions = []
    if where:
        conditions.append(f"({where})" if re.search(r"\bor\b", where) else where)
    for factor, names in levels.items():
        if factor.cuts:
            return f"remove a cut beside {names[0]}"
        for name in names:
            level = name.removeprefix(f"{factor.column}[").removesuffix("]")
            quoted = f"`{level}`" if "'" in level else f"'{level}'"
            conditions.append(f"{column_text(factor.column)} != {quoted}")
    return f"leave these rows out with --where {_quoted_for_shell(' and '.join(conditions))}"


def _quoted_for_shell(text: str) -> str:
    """Return a text in double quotes, which read best, unless a shell would expand or run a part of it there."""
    is_unsafe = re.search(r'[`"$\\]|!(?!=)', text)
    return shlex.quote(text) if is_unsafe else f'"{text}"'


def _rows_in(indicators: Indicators, rows: Rows) -> Array:
    """Return this member's number of rows in each level."""
    return np.array([part.of(rows[part.column].values).sum() for part in indicators.values()], np.int64)


def union(indicators: Sequence[Part]) -> Part:
    """Return one indicator for several levels of the same column."""
    ranges = tuple(span for indicator in indicators for span in indicator.ranges or ())
    return Part(column=indicators[0].column, ranges=ranges)


def reference_note(reference: str, rare: Sequence[str]) -> str:
    """Return a note that names a category's reference, and the rare levels that have joined it."""
    if rare:
        return f"{reference} is the reference, with the rare {','.join(rare)}."
    return f"{reference} is the reference."


def _verify_intervals(member: StudyMember, intervals: Mapping[Factor, Indicators], rows: Rows) -> Sums[None]:
    """Refuse a spline with few rows between two knots, or beyond the last."""
    small = yield from small_cells_of(member, [_rows_in(indicators, rows) for indicators in intervals.values()])
    if refused := _marked_levels(intervals, small):
        splines = ", ".join(map(str, refused))
        raise NoAnswer(f"too few rows have {_listing(refused)}; give {splines} a lower df, or fewer knots")


def _verify_interactions(
    member: StudyMember, formula: Formula, levels: Mapping[Factor, Indicators], rows: Rows
) -> Sums[None]:
    """Refuse an interaction with a small *cell*, a combination of levels. Its coefficient would reveal its few rows."""
    cells: Products = {}
    term_of_cell: dict[str, str] = {}
    for term in formula.terms:
        if len(term) > 1:
            # Cells with a reference are tested too. They may have no column, but their sums follow from the others'.
            parts_by_factor = [levels.get(factor) or _part_of_number(factor) for factor in term]
            cells_of_term = _products(parts_by_factor)
            cells |= cells_of_term
            term_of_cell |= dict.fromkeys(cells_of_term, term_name(term))
    counts = np.array([np.count_nonzero(_product_values(parts, rows)) for parts in cells.values()], np.int64)
    is_small = yield from small_cells(member, counts)
    if small := list(itertools.compress(cells, is_small)):
        terms = ", ".join(dict.fromkeys(term_of_cell[name] for name in small))
        raise NoAnswer(f"too few rows have {first_few(small, 5)}; write + in the place of the interaction {terms}")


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
        return _part_of_number(factor)
    # As in R, the reference gets no column if the model already has the term without this factor. So in `age + age:job`
    # the first job gets none, but in `age:job` alone it does. For a main effect, that term is the intercept.
    other_factors = set(term) - {factor}
    if not other_factors or any(other_factors <= set(earlier) for earlier in earlier_terms):
        _reference, *other_levels = levels[factor].items()
        return dict(other_levels)
    return levels[factor]


def _part_of_number(factor: Factor) -> dict[str, Part]:
    return {str(factor): part_of(factor)}


def _products(choices: Sequence[Mapping[str, Part]]) -> Products:
    """Return a column for each way to take one part from each of the choices."""
    return {
        ":".join(names): tuple(choice[name] for choice, name in zip(choices, names, strict=True))
        for names in itertools.product(*choices)
    }


def _product_values(parts: Sequence[Part], rows: Rows) -> Array:
    return reduce(np.multiply, (part.of(rows[part.column].values) for part in parts))
