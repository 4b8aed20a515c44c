"""Pearson's correlations, and their principal components."""

import itertools
from typing import Annotated, Self

import numpy as np
from pydantic import Field

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.study import NoAnswer, StudyMember, Sums
from p2pfl.studies.answer import Answer, Table
from p2pfl.studies.design import MAX_WIDTH, center
from p2pfl.studies.pooled import add_up
from p2pfl.studies.rows import Rows
from p2pfl.studies.study import Names, Needs, Study, Usable

MAX_SHOWN = 15


class Correlation(Study):
    """Correlate numbers over the rows that have all of them, and find their principal components."""

    kind = "correlation"
    reveals = "the number of rows, and the means and covariances. Those of two flags give the counts of their pairs"

    columns: Annotated[Names, Field(max_length=MAX_WIDTH, description="The numbers. Default: all.")] = ()

    def needs(self) -> Needs:
        """See `Study`."""
        return Needs(complete=self.columns)

    def completed(self, usable: Usable) -> Self:
        """See `Study`."""
        return super().completed(lambda: {name: terms for name, terms in usable().items() if terms.kind == "number"})

    def subject(self) -> str:
        """See `Study`."""
        return f"Correlations of {len(self.columns)} columns"

    def check(self, rows: Rows) -> None:
        """See `Study`."""
        if len([rows[name].numbers() for name in self.columns]) < 2:
            raise InvalidConfig("a correlation needs at least two numbers; name them with --columns")

    def compute(self, seat: StudyMember, rows: Rows) -> Sums[Answer]:
        """See `Study`."""
        x = np.array([rows[name].numbers() for name in self.columns])
        total, means = yield from center(seat, self.columns, [*x])
        x -= means[:, None]
        (gram,) = yield from add_up("gram", x @ x.T / total)
        varies = np.diag(gram) > (1e-14 * means) ** 2
        names, constant = (
            [*itertools.compress(self.columns, varies)],
            ", ".join(itertools.compress(self.columns, ~varies)),
        )
        if len(names) < 2:
            raise NoAnswer(f"{constant} has the same value in all rows; name other columns")
        deviations = np.sqrt(np.diag(gram)[varies])
        matrix = (gram[varies][:, varies] / np.multiply.outer(deviations, deviations)).clip(-1, 1)
        variances, vectors = (each[..., ::-1] for each in np.linalg.eigh(matrix))
        # Each component's first large entry is positive. The largest would depend on rounding, where two are equal.
        vectors = vectors * np.sign(
            vectors[(np.abs(vectors) > 0.99 * np.abs(vectors).max(0)).argmax(0), range(len(names))]
        )
        shares, labels = variances.clip(0) / len(names), [f"PC{at + 1}" for at in range(len(names))]
        explained, is_small = (
            [*zip(labels, variances.clip(0), shares, shares.cumsum(), strict=True)],
            len(names) <= MAX_SHOWN,
        )
        tables = [
            Table("correlations", "Correlations", ["column", *names], [*zip(names, *matrix.T, strict=True)], is_small),
            Table("variances", "Principal components", ["component", "variance", "share", "cumulative"], explained),
            Table("loadings", "Loadings", ["column", *labels], [*zip(names, *vectors.T, strict=True)], is_small),
        ]
        notes = [f"Of {total:,} rows. The components are those of the standardized columns."]
        notes += [f"Left out, because it is constant: {constant}."] * bool(constant)
        return Answer(
            tables, notes + ["Correlations and loadings are too wide to show; see their files."] * (not is_small)
        )
