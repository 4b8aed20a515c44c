"""Turns the factors of a formula into `Part`s, from which the columns of a regression's design matrix are computed.

A *factor* is one variable of a formula, such as `job` or `log(age)`. A `Part` computes a factor's value from a row. A
number has one part. A category has one for each of its *levels*, an *indicator*: 1 for the level's rows, and else 0.
A column of the design is a product of parts. Nothing here involves other members.
"""

import itertools
import math
from collections.abc import Mapping, Sequence
from functools import reduce

import numpy as np

from p2pfl.core.errors import InvalidConfig
from p2pfl.mpc.study import Array
from p2pfl.studies.expressions.formula import Factor
from p2pfl.studies.models.additive import ENDLESS, Part
from p2pfl.studies.rows import Rows, verify_rows

Indicators = dict[str, Part]
"""The indicator of each level of a factor, by a name such as "job[baker]"."""
Products = dict[str, tuple[Part, ...]]
"""Columns by name. Each is the product of its parts."""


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


def part_of_number(factor: Factor) -> dict[str, Part]:
    """Return `part_of` under the factor's name, in the form of `Indicators`."""
    return {str(factor): part_of(factor)}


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


def union(indicators: Sequence[Part]) -> Part:
    """Return one indicator for several levels of the same column."""
    ranges = tuple(span for indicator in indicators for span in indicator.ranges or ())
    return Part(column=indicators[0].column, ranges=ranges)


def rows_in(indicators: Indicators, rows: Rows) -> Array:
    """Return this member's number of rows in each level."""
    return np.array([part.of(rows[part.column].values).sum() for part in indicators.values()], np.int64)


def products_of(choices: Sequence[Mapping[str, Part]]) -> Products:
    """Return a column for each way to take one part from each of the choices."""
    return {
        ":".join(names): tuple(choice[name] for choice, name in zip(choices, names, strict=True))
        for names in itertools.product(*choices)
    }


def product_values(parts: Sequence[Part], rows: Rows) -> Array:
    """Return the product of these parts in each row, float64 [rows]."""
    return reduce(np.multiply, (part.of(rows[part.column].values) for part in parts))
