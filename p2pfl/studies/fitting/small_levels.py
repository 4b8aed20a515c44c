"""Refuses a regression in which a level of a category has so few rows that its coefficient would reveal their outcomes.

`design.py` calls this. A *factor* is a variable of the formula, and an *indicator* is 1 in the rows of one of its
levels. The members test all levels together; each `yield from` is such a test, made of masked sums. A level is

    filled   if any member has a row with it. Other levels get no column
    small    if some member would see only 1 to `min_rows` - 1 rows of the others in it. The study is then refused
    rare     if it is small, and no member has many rows with it. With `--merge-rare`, it joins the reference instead

The same test applies to the intervals between a spline's knots, and to the combinations of levels in an interaction.
"""

import itertools
import re
import shlex
from collections.abc import Mapping, Sequence
from typing import NamedTuple

import numpy as np

from p2pfl.mpc.small_cells import small_cells
from p2pfl.mpc.study import Array, NoAnswer, StudyMember, Sums
from p2pfl.studies.disclosure import filled_cells_of, small_cells_of
from p2pfl.studies.expressions.formula import Factor, Formula, term_name
from p2pfl.studies.expressions.tokens import column_text
from p2pfl.studies.fitting.factor_parts import (
    Indicators,
    Products,
    level_indicators,
    part_of_number,
    product_values,
    products_of,
    rows_in,
)
from p2pfl.studies.rows import Rows, first_few

RARE_BELOW = 2
"""A small level is rare if each member has fewer than `RARE_BELOW` * `min_rows` rows with it. Our choice."""


class Category(NamedTuple):
    """A factor with levels. Each array has an entry for each of its indicators."""

    indicators: Indicators
    own_counts: Array
    is_small: Array
    is_filled: Array


def tested_categories(member: StudyMember, formula: Formula, rows: Rows) -> Sums[dict[Factor, Category]]:
    """Return the factors that have levels, and which of these are small or filled."""
    listed = {factor: indicators for factor in formula.inputs() if (indicators := level_indicators(factor, rows))}
    own_counts = [rows_in(indicators, rows) for indicators in listed.values()]
    small = yield from small_cells_of(member, own_counts)
    filled = yield from filled_cells_of(member, own_counts)
    return {factor: Category(listed[factor], own_counts[at], small[at], filled[at]) for at, factor in enumerate(listed)}


def verify_levels(
    member: StudyMember, categories: Mapping[Factor, Category], *, merge_rare: bool, where: str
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
    # reference. So each member flags the small levels in which it has many rows. Given flags in place of counts,
    # `filled_cells_of` tells whether any member has set each.
    many = RARE_BELOW * member.min_rows
    is_large_here = [category.is_small & (category.own_counts >= many) for category in categories.values()]
    is_large_anywhere = yield from filled_cells_of(member, is_large_here)
    if refused := _marked_levels(listed, is_large_anywhere):
        problem = f"one member has many rows with {_listing(refused)}, and the others too few, so it is not rare"
        raise NoAnswer(f"{problem}; {how_to_leave_out(refused, where)}")


def verify_intervals(member: StudyMember, intervals: Mapping[Factor, Indicators], rows: Rows) -> Sums[None]:
    """Refuse a spline with few rows between two knots, or beyond the last."""
    small = yield from small_cells_of(member, [rows_in(indicators, rows) for indicators in intervals.values()])
    if refused := _marked_levels(intervals, small):
        splines = ", ".join(map(str, refused))
        raise NoAnswer(f"too few rows have {_listing(refused)}; give {splines} a lower df, or fewer knots")


def verify_interactions(
    member: StudyMember, formula: Formula, levels: Mapping[Factor, Indicators], rows: Rows
) -> Sums[None]:
    """Refuse an interaction with a small *cell*, a combination of levels. Its coefficient would reveal its few rows."""
    cells: Products = {}
    term_of_cell: dict[str, str] = {}
    for term in formula.terms:
        if len(term) > 1:
            # Cells with a reference are tested too. They may have no column, but their sums follow from the others'.
            parts_by_factor = [levels.get(factor) or part_of_number(factor) for factor in term]
            cells_of_term = products_of(parts_by_factor)
            cells |= cells_of_term
            term_of_cell |= dict.fromkeys(cells_of_term, term_name(term))
    counts = np.array([np.count_nonzero(product_values(parts, rows)) for parts in cells.values()], np.int64)
    is_small = yield from small_cells(member, counts)
    if small := list(itertools.compress(cells, is_small)):
        terms = ", ".join(dict.fromkeys(term_of_cell[name] for name in small))
        raise NoAnswer(f"too few rows have {first_few(small, 5)}; write + in the place of the interaction {terms}")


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
