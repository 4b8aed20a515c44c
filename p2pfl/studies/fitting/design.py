"""The design matrix of a formula: a column for each number, level and cell of an interaction. None may be small."""

import itertools
import math
from collections.abc import Mapping, Sequence
from functools import reduce
from typing import NamedTuple

import numpy as np

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.study import Array, NoAnswer, StudyMember, Sums
from p2pfl.crypto.small_cells import small_cells
from p2pfl.studies.disclosure import filled_cells_of, small_cells_of
from p2pfl.studies.fitted import ENDLESS, Part
from p2pfl.studies.formula import Factor, Formula
from p2pfl.studies.rows import Rows, count, verify_rows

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
        notes: a line for each category, which names its reference.
    """

    columns: Products
    x: Array
    unknown: tuple[Part, ...]
    notes: list[str]


def part_of(factor: Factor) -> Part:
    """Return a factor that is a number as a part of a model.

    Raises:
        InvalidConfig: the factor is a category.
    """
    if factor.function in ("C", "cut"):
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


def design_of(member: StudyMember, formula: Formula, rows: Rows, *, merge_rare: bool) -> Sums[Design]:
    """Return the design of a formula. The first level with enough rows is a category's reference.

    Args:
        member: this member.
        formula: the model's.
        rows: this member's.
        merge_rare: whether small levels join the reference.

    Raises:
        NoAnswer: a level, or a cell of an interaction, is small.
    """
    listed = {factor: indicators for factor in formula.inputs() if (indicators := level_indicators(factor, rows))}
    own_counts = [_rows_in(indicators, rows) for indicators in listed.values()]
    small = yield from small_cells_of(member, own_counts)
    filled = yield from filled_cells_of(member, own_counts)

    levels: dict[Factor, Indicators] = {}
    unknown: list[Part] = []
    notes = []
    for (factor, indicators), is_small, is_filled in zip(listed.items(), small, filled, strict=True):
        rare = list(itertools.compress(indicators, is_small))
        kept = list(itertools.compress(indicators, is_filled & ~is_small))
        # The coefficient of a small level would give the mean outcome of its few rows.
        if rare and not kept:
            raise NoAnswer(f"too few rows have {', '.join(rare)}; leave the column out")
        if rare and not merge_rare:
            advice = "join them with the reference by --merge-rare, or leave them out by --where"
            raise NoAnswer(f"too few rows have {', '.join(rare)}; {advice}")
        reference = kept[0]
        levels[factor] = {name: indicators[name] for name in kept}
        levels[factor][reference] = _union([indicators[name] for name in (reference, *rare)])
        unknown += itertools.compress(indicators.values(), ~is_filled)
        notes.append(_reference_note(reference, rare))

    yield from _verify_interactions(member, formula, levels, rows)
    columns = _products(formula.terms, levels, with_references=False)
    x = np.empty((len(columns), count(rows)))
    for at, parts in enumerate(columns.values()):
        x[at] = _product_values(parts, rows)
    return Design(columns, x, tuple(unknown), notes)


def _rows_in(indicators: Indicators, rows: Rows) -> Array:
    """Return this member's number of rows in each level."""
    return np.array([part.of(rows[part.column].values).sum() for part in indicators.values()], np.int64)


def _union(indicators: Sequence[Part]) -> Part:
    """Return one indicator for several levels of the same column."""
    ranges = tuple(span for indicator in indicators for span in indicator.ranges or ())
    return Part(column=indicators[0].column, ranges=ranges)


def _reference_note(reference: str, rare: Sequence[str]) -> str:
    if rare:
        return f"{reference} is the reference, with the rare {','.join(rare)}."
    return f"{reference} is the reference."


def _verify_interactions(
    member: StudyMember, formula: Formula, levels: Mapping[Factor, Indicators], rows: Rows
) -> Sums[None]:
    """Refuse an interaction with a small cell, whose coefficient would be about its few rows."""
    interactions = [term for term in formula.terms if len(term) > 1]
    # The cells of the references have no column, but their sums follow from those of the other cells.
    cells = _products(interactions, levels, with_references=True)
    counts = np.array([np.count_nonzero(_product_values(parts, rows)) for parts in cells.values()], np.int64)
    is_small = yield from small_cells(member, counts)
    if is_small.any():
        rare = ", ".join(itertools.compress(cells, is_small))
        raise NoAnswer(f"too few rows have {rare}; leave the interaction out, or merge values")


def _products(
    terms: Sequence[tuple[Factor, ...]], levels: Mapping[Factor, Indicators], *, with_references: bool
) -> Products:
    """Return a column for each combination of the levels in each term. A number counts as one level."""

    def choices(factor: Factor) -> list[tuple[str, Part]]:
        if factor not in levels:
            return [(str(factor), part_of(factor))]
        indicators = list(levels[factor].items())
        return indicators if with_references else indicators[1:]

    products = {}
    for term in terms:
        for combination in itertools.product(*map(choices, term)):
            names, parts = zip(*combination, strict=True)
            products[":".join(names)] = parts
    return products


def _product_values(parts: Sequence[Part], rows: Rows) -> Array:
    return reduce(np.multiply, (part.of(rows[part.column].values) for part in parts))
