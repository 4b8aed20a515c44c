"""Chooses and standardizes the columns of a noisy regression, from the noisy counts of its survey (`survey.py`).

A *factor* is one input of the formula. In "y ~ log(income) + job", `log(income)` is a numeric factor, and `job` is a
category. A `Part` computes one column of the model from a row, such as the logarithm, or the indicator of "job[nurse]".

A category's first common level is its *reference*, which has no column. Levels that are too rare to be estimated under
the noise have none either, so they count as the reference.
"""

import itertools
import math
from collections.abc import Mapping, Sequence
from typing import NamedTuple

import numpy as np

from p2pfl.core.errors import InvalidConfig
from p2pfl.mpc.study import Array
from p2pfl.studies.answer import Caution
from p2pfl.studies.expressions.formula import Factor
from p2pfl.studies.fitting.design import reference_note
from p2pfl.studies.fitting.factor_parts import Indicators, level_indicators, part_of
from p2pfl.studies.fitting.splines import LEAST_GAP, basis_at
from p2pfl.studies.models.additive import Additive, Part, Term
from p2pfl.studies.noisy.advice import notes_on_long_tails
from p2pfl.studies.noisy.errors import STANDS_OUT
from p2pfl.studies.noisy.survey import Cells, Survey
from p2pfl.studies.rows import SMALLEST, Rows


class Inputs(NamedTuple):
    """All columns that the model can have. They follow from the formula and the listed levels, and from no row.

    Attributes:
        factors: in the order of the formula.
        numeric: for each numeric factor, its columns by name.
        categories: for each other factor, the indicators of its levels by name. The last level is "(other)", for all
            values that are not listed. Only a factor of ranges, like `cut(age, 40, 60)`, has no such level.
    """

    factors: Sequence[Factor]
    numeric: dict[Factor, dict[str, Part]]
    categories: dict[Factor, Indicators]

    @property
    def untransformed(self) -> list[str]:
        """The names of the numeric factors to which the formula applies no function."""
        return [str(factor) for factor in self.numeric if not factor.function]

    @property
    def listed_width(self) -> int:
        """The number of coefficients, with the intercept, if all listed levels are common."""
        width = 1 + sum(len(parts) for parts in self.numeric.values())
        for factor, indicators in self.categories.items():
            listed_levels = len(indicators) if factor.cuts else len(indicators) - 1  # without "(other)"
            width += listed_levels - 1  # without the reference
        return width

    def numeric_values(self, rows: Rows) -> dict[str, Array]:
        """Return the values [rows] of each numeric column, by its name."""
        return {name: _values(part, rows) for parts in self.numeric.values() for name, part in parts.items()}

    def level_cells(self, rows: Rows) -> list[Cells]:
        """Return for each category the position of each row's level, for the survey to count."""
        cells = []
        for indicators in self.categories.values():
            # Only the indicator of the row's own level is 1.
            positions = sum(position * _values(part, rows) for position, part in enumerate(indicators.values()))
            cells.append(Cells(np.asarray(positions), len(indicators)))
        return cells


def inputs_of(factors: Sequence[Factor], rows: Rows) -> Inputs:
    """Divide the factors of a formula into numeric ones and categories.

    Raises:
        InvalidConfig: the knots of a spline are not given, or two are nearly the same.
    """
    categories = {factor: indicators for factor in factors if (indicators := level_indicators(factor, rows))}
    numeric = {factor: _numeric_parts(factor) for factor in factors if factor not in categories}
    return Inputs(factors, numeric, categories)


def _numeric_parts(factor: Factor) -> dict[str, Part]:
    """Return the columns of a numeric factor by name: one, or the basis of a spline."""
    spline = factor.spline
    if not spline:
        return {str(factor): part_of(factor)}
    if not spline.boundary or len(spline.knots) < spline.inner_knots:
        example = f"{factor.function}({factor.column}, knots = c(40, 60), Boundary.knots = c(20, 80))"
        raise InvalidConfig(
            f"with noise the knots of {factor} cannot come from the rows; give them, as in {example}",
            settings=("formula",),
        )
    low, high = spline.boundary
    knots = (low, *spline.knots, high)
    if np.diff(knots).min() < max(SMALLEST, LEAST_GAP * (high - low)):
        raise InvalidConfig(f"two knots of {factor} are nearly the same; remove one", settings=("formula",))
    return basis_at(factor, knots, spline.degree).columns


class LevelCounts(NamedTuple):
    """The noisy rows of each level of one category [levels], and which have enough for a column, bool [levels]."""

    rows: Array
    is_common: Array


class ModelColumn(NamedTuple):
    """A column of the model. The fit uses (value - center) / spread, where `part` computes the value."""

    factor: Factor
    part: Part
    center: float
    spread: float


class Design(NamedTuple):
    """The columns that were chosen for the model.

    Attributes:
        columns: by name, without the intercept.
        references: the name of each category's reference.
        unknown: the levels for which the model refuses to predict, because perhaps no row had them.
        rarest_share: the fraction of the rows that have the rarest level with a column; 1 if no level has one.
        notes: for the answer.
    """

    columns: dict[str, ModelColumn]
    references: list[str]
    unknown: list[Part]
    rarest_share: float
    notes: list[str]

    def standardized(self, rows: Rows) -> list[Array]:
        """Return the standardized values [rows] of each column."""
        return [(_values(column.part, rows) - column.center) / column.spread for column in self.columns.values()]

    def to_given_units(self) -> Array:
        """Return the matrix that turns an intercept and slopes of standardized columns into those of the given ones."""
        centers = np.array([column.center for column in self.columns.values()])
        spreads = np.array([column.spread for column in self.columns.values()])
        matrix = np.diag(np.r_[1, 1 / spreads])
        matrix[0, 1:] = -centers / spreads
        return matrix

    def names_by_factor(self) -> dict[str, list[str]]:
        """Return the names of each factor's columns."""
        names: dict[str, list[str]] = {}
        for name, column in self.columns.items():
            names.setdefault(str(column.factor), []).append(name)
        return names

    def model(self, estimates: Array, limits: Mapping[str, tuple[float, float]]) -> Additive:
        """Return the model with these estimates in the given units, the intercept first, and its columns' limits."""
        intercept, *slopes = estimates.tolist()
        terms = tuple(
            Term(name=name, coefficient=slope, mean=float(column.center), parts=(column.part,), limits=limits.get(name))
            for (name, column), slope in zip(self.columns.items(), slopes, strict=True)
        )
        return Additive(link="logit", intercept=intercept, terms=terms, unknown=tuple(self.unknown))


def design_of(inputs: Inputs, surveyed: Survey, levels: Sequence[LevelCounts]) -> Design:
    """Choose the model's columns. `levels` has an entry for each of `inputs.categories`."""
    histograms = surveyed.histograms
    by_factor: dict[Factor, dict[str, ModelColumn]] = {}
    for factor, parts in inputs.numeric.items():
        by_factor[factor] = {
            name: ModelColumn(factor, part, histograms[name].center, histograms[name].spread)
            for name, part in parts.items()
        }

    references = []
    unknown = []
    notes = []
    for (factor, indicators), counts in zip(inputs.categories.items(), levels, strict=True):
        names = list(indicators)
        common = list(itertools.compress(names, counts.is_common))
        reference = common[0] if common else names[0]
        by_factor[factor] = _indicator_columns(factor, indicators, counts, reference)
        rare = [name for name in names if name != reference and name not in common]
        # The last level is "(other)". If its count may be mere noise, the model should not predict for it. With so
        # few rows it is not common, so it is the last of `rare`, and moves from there to `unknown`.
        if not factor.cuts and counts.rows[-1] < STANDS_OUT * surveyed.deviation:
            unknown.append(indicators[rare.pop()])
        references.append(reference)
        notes.append(reference_note(reference, rare) if by_factor[factor] else _dropped_note(factor))
    notes += notes_on_long_tails(histograms, inputs.untransformed)

    columns = {name: column for factor in inputs.factors for name, column in by_factor[factor].items()}
    # The center of an indicator is the fraction of the rows that have its level.
    level_shares = [column.center for factor in inputs.categories for column in by_factor[factor].values()]
    return Design(columns, references, unknown, min([1.0, *level_shares]), notes)


def _dropped_note(factor: Factor) -> str:
    """Return the note on a category that has no common level beside its reference."""
    problem = f"{factor} is dropped from the model, because fewer than two of its values have enough rows for the noise"
    return Caution(f"{problem}. A coefficient takes more rows, or a higher epsilon.")


def _indicator_columns(
    factor: Factor, indicators: Indicators, counts: LevelCounts, reference: str
) -> dict[str, ModelColumn]:
    """Return a column for each common level of a category, except for the reference."""
    all_rows = math.fsum(counts.rows[counts.rows > 0])  # Noise can make a count negative.
    columns = {}
    for (name, part), rows, is_common in zip(indicators.items(), counts.rows, counts.is_common, strict=True):
        if is_common and name != reference:
            share = rows / all_rows
            columns[name] = ModelColumn(factor, part, center=share, spread=math.sqrt(share * (1 - share)))
    return columns


def _values(part: Part, rows: Rows) -> Array:
    return part.of(rows[part.column].values)
