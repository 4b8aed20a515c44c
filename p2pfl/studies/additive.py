"""The model of a regression or a scorecard: a sum of coefficients times products of simple parts."""

import math
from collections.abc import Mapping
from typing import Annotated, Literal

import numpy as np
from pydantic import Field

from p2pfl.core.settings import Settings
from p2pfl.core.study import Array
from p2pfl.studies.formula import FUNCTIONS, MAX_ORDER

ENDLESS = 1e300
"""Stands for an open end of a range, because JSON has no infinity."""
Finite = Annotated[float, Field(allow_inf_nan=False)]
Range = Annotated[tuple[Finite, Finite], Field(strict=False)]


class Part(Settings):
    """A function of one column. A category's values are the positions of its levels.

    Attributes:
        ranges: if given, the part is 1 for values in one of them, and else 0. A range includes only its lower end.
        missing: whether such a part is also 1 for a missing value.
    """

    column: str
    function: Literal["", "log", "log1p", "sqrt", "^2", "^3"] = ""
    ranges: Annotated[tuple[Range, ...], Field(strict=False, max_length=256)] | None = None
    missing: bool = False

    def of(self, values: Array) -> Array:
        """Return the part for each value. It is not finite where the function is not defined."""
        if self.ranges is None:
            with np.errstate(all="ignore"):
                return FUNCTIONS[self.function](values)
        found = np.isnan(values) & self.missing
        for low, high in self.ranges:
            found |= (values >= low) & (values < high)
        return np.asarray(found, float)


class Term(Settings):
    """`coefficient` times the product of `parts`. `mean` is the product's pooled mean; `points` are a scorecard's."""

    name: str
    coefficient: Finite
    mean: Finite
    parts: Annotated[tuple[Part, ...], Field(strict=False, min_length=1, max_length=MAX_ORDER)]
    points: int | None = None


class Additive(Settings):
    """A model whose margin is `intercept` plus its `terms`.

    Attributes:
        link: the function that leads from a prediction to the margin.
        takes_missing: whether rows with missing values have a prediction.
        unknown: rows for which one of these is 1 have none: the model has never seen their level.
    """

    link: Literal["identity", "logit", "log"]
    intercept: Finite
    terms: Annotated[tuple[Term, ...], Field(strict=False, max_length=100_000)]
    takes_missing: bool = False
    unknown: Annotated[tuple[Part, ...], Field(strict=False, max_length=100_000)] = ()

    def problems(self, x: Mapping[str, Array]) -> dict[str, Array]:
        """Return which rows have no prediction, by the reason. `x` has the model's columns."""
        found = {} if self.takes_missing else {f"column {name!r}: missing": np.isnan(x[name]) for name in x}
        for part in self.unknown:
            why = f"column {part.column!r}: a value that the model has not seen"
            found[why] = found.get(why, False) | (part.of(x[part.column]) > 0)
        for part in {part for term in self.terms for part in term.parts if part.function}:
            is_wrong = ~np.isfinite(part.of(x[part.column])) & ~np.isnan(x[part.column])
            found[f"column {part.column!r}: {part.function} is not defined"] = is_wrong
        return dict(sorted(found.items()))

    def product(self, term: Term, x: Mapping[str, Array]) -> Array:
        """Return a term without its coefficient."""
        return np.asarray(math.prod(part.of(x[part.column]) for part in term.parts))

    def margins(self, x: Mapping[str, Array], rows: int) -> Array:
        """Return each row's margin; NaN for rows with `problems`."""
        with np.errstate(all="ignore"):
            out = sum((each.coefficient * self.product(each, x) for each in self.terms), np.full(rows, self.intercept))
        return np.where(np.any([np.zeros(rows, bool), *self.problems(x).values()], 0), np.nan, out)

    def effects(self, x: Mapping[str, Array], rows: int) -> dict[str, Array]:
        """Return by how much each column moves the margin from its mean. The columns of an interaction share it."""
        found = {name: np.zeros(rows) for name in x}
        for term in self.terms:
            effect = term.coefficient * (self.product(term, x) - term.mean) / len(term.parts)
            for part in term.parts:
                found[part.column] += effect
        return found
