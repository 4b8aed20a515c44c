"""The study "correlation": Pearson's correlations over the rows of all members, and their principal components.

Each member runs `compute` on its own rows. At each `yield from`, the members add up their arrays, and each gets only
the total: first for the means, then for the covariances. `studies/study.py` explains the methods that are overridden.
"""

import itertools
from typing import Annotated, Self

import numpy as np
from pydantic import Field

from p2pfl.core.errors import InvalidConfig
from p2pfl.mpc.study import Array, NoAnswer, Spread, StudyMember, Sums
from p2pfl.studies.answer import Answer, Caution, Table, table_of_columns
from p2pfl.studies.column_names import Names, Needs, Usable, only_numbers
from p2pfl.studies.fitting.formula_checks import MAX_WIDTH
from p2pfl.studies.fitting.whitening import is_constant, rows_and_means
from p2pfl.studies.rows import Rows
from p2pfl.studies.study import Study
from p2pfl.studies.sums import total_of
from p2pfl.studies.units import spread_of

MAX_COLUMNS_SHOWN = 15
"""A wider matrix is only in its file."""


class Correlation(Study):
    """Correlate numbers over the rows that have all of them, and find their principal components."""

    kind = "correlation"
    reveals = "the number of rows, and the means and covariances. Those of two flags give the counts of their pairs"

    columns: Annotated[Names, Field(max_length=MAX_WIDTH, description="The numbers. Default: all.")] = ()

    def needs(self) -> Needs:
        """Return the columns. A row needs all of them."""
        return Needs(complete=self.columns)

    def completed(self, usable: Usable) -> Self:
        """Return the study with `columns` filled in, if it names none: all usable columns that hold numbers."""
        return super().completed(only_numbers(usable))

    def subject(self) -> str:
        """Return what the study is about, for its title."""
        return f"Correlations of {len(self.columns)} columns"

    def check(self, rows: Rows) -> None:
        """Check that there are at least two columns, and that they hold numbers."""
        for name in self.columns:
            rows[name].numbers()  # raises for a column of text
        if len(self.columns) < 2:
            raise InvalidConfig(
                "a correlation needs at least two numbers; name them with --columns", settings=("columns",)
            )

    def compute(self, member: StudyMember, rows: Rows) -> Sums[Answer]:
        """Return the correlations, and the variances and loadings of the principal components."""
        x = np.array([rows[name].numbers() for name in self.columns])  # [columns, own rows]
        pooled_rows, means = yield from rows_and_means(member, self.columns, list(x))
        own_spreads = [spread_of(column) for column in x]
        x -= means[:, None]
        covariances = yield from total_of("gram", x @ x.T / pooled_rows)
        for at, name in enumerate(self.columns):
            member.observer.see_spread(name, own_spreads[at], Spread(pooled_rows, means[at], covariances[at, at]))
        varies = ~is_constant(covariances, means)
        names = list(itertools.compress(self.columns, varies))
        constants = ", ".join(itertools.compress(self.columns, ~varies))
        if len(names) < 2:
            raise NoAnswer(f"{constants} has the same value in all rows; name other columns")

        notes = [f"Of {pooled_rows:,} rows."]
        if constants:
            notes.append(Caution(f"Left out, because it is constant: {constants}."))
        if len(names) > MAX_COLUMNS_SHOWN:
            notes.append("Correlations and loadings are too wide to show; see their files.")
        return Answer(_tables(names, covariances[varies][:, varies]), notes)


def _tables(names: list[str], covariances: Array) -> list[Table]:
    """Return the tables of the correlations, of the components' variances, and of their loadings."""
    deviations = np.sqrt(np.diag(covariances))
    correlations = (covariances / np.multiply.outer(deviations, deviations)).clip(-1, 1)
    variances, loadings = _principal_components(correlations)
    components = [f"PC{at + 1}" for at in range(len(names))]
    shares = variances / len(names)
    explained = {"component": components, "variance": variances, "share": shares, "cumulative": shares.cumsum()}

    def by_column(matrix: Array) -> list[list[object]]:
        return [[name, *line] for name, line in zip(names, matrix, strict=True)]

    is_shown = len(names) <= MAX_COLUMNS_SHOWN
    return [
        Table("correlations", "Correlations", ["column", *names], by_column(correlations), is_shown),
        table_of_columns("variances", "Principal components", explained),
        Table("loadings", "Loadings", ["column", *components], by_column(loadings), is_shown),
    ]


def _principal_components(correlations: Array) -> tuple[Array, Array]:
    """Return the components' variances in descending order, and their loadings [columns, components]."""
    eigenvalues, eigenvectors = np.linalg.eigh(correlations)
    loadings = eigenvectors[:, ::-1]
    # An eigenvector's sign is arbitrary. To get the same on every machine, make its first entry of nearly the largest
    # size positive. Which entry is the very largest would depend on rounding, where two are equal.
    is_large = np.abs(loadings) > 0.99 * np.abs(loadings).max(axis=0)
    first_large = is_large.argmax(axis=0)  # [components]
    signs = np.sign(loadings[first_large, np.arange(len(first_large))])
    return eigenvalues[::-1].clip(0), loadings * signs
