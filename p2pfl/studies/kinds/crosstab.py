"""The counts of two categories against each other, with Pearson's test."""

from typing import Annotated

import numpy as np
from pydantic import Field

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.study import NoAnswer, StudyMember, Sums
from p2pfl.crypto.small_cells import few
from p2pfl.studies.algebra import special
from p2pfl.studies.answer import Answer, Table, shown
from p2pfl.studies.pooled import counts_shown
from p2pfl.studies.rows import Rows
from p2pfl.studies.study import Names, Needs, Study

MAX_CELLS = 10_000


class Crosstab(Study):
    """Count the rows for each pair of values of two columns, and test whether these are independent."""

    kind = "crosstab"
    reveals = "the count of each cell that is not small. A second study can give the margins, and so hidden cells"

    columns: Annotated[Names, Field(min_length=2, max_length=2, description="The two columns.")]

    def needs(self) -> Needs:
        """See `Study`."""
        return Needs(complete=self.columns, categories=self.columns)

    def subject(self) -> str:
        """See `Study`."""
        return f"Counts of {self.columns[0]} against {self.columns[1]}"

    def check(self, rows: Rows) -> None:
        """See `Study`."""
        if len(rows[self.columns[0]].levels) * len(rows[self.columns[1]].levels) > MAX_CELLS:
            raise InvalidConfig(f"{' and '.join(self.columns)} give more than {MAX_CELLS:,} cells; merge values")

    def compute(self, seat: StudyMember, rows: Rows) -> Sums[Answer]:
        """See `Study`."""
        down, across = (rows[name] for name in self.columns)
        shape = len(down.levels), len(across.levels)
        own = np.bincount((down.values * shape[1] + across.values).astype(int), minlength=shape[0] * shape[1])
        own = own.reshape(shape)
        # All cells of a small level are hidden, untested. "0, hidden" would say that the only judge has defaulted.
        is_small = yield from few(seat, np.r_[own.sum(1), own.sum(0)])
        is_closed = is_small[: shape[0], None] | is_small[shape[0] :]
        counts = yield from counts_shown(seat, own * ~is_closed)
        in_rows, in_columns = counts.any(1) | is_small[: shape[0]], counts.any(0) | is_small[shape[0] :]
        tested, counts = (
            counts[counts.any(1)][:, counts.any(0)],
            np.where(is_closed, -1, counts)[in_rows][:, in_columns],
        )
        if not (counts > 0).any():
            raise NoAnswer(f"each cell of {down.name} and {across.name} has too few rows; merge values")
        head = [f"{down.name} \\ {across.name}", *np.array(across.levels)[in_columns].tolist()]
        labels, notes = np.array(down.levels)[in_rows].tolist(), []
        if (counts >= 0).all():
            counts = np.c_[counts, counts.sum(1)]
            counts, head, labels = np.r_[counts, counts.sum(0)[None]], [*head, "all"], [*labels, "all"]
        else:
            notes.append(f"Hidden cells have fewer than {seat.min_rows} rows of others. They enter no total or test.")
        body = [[label, *map(shown, line)] for label, line in zip(labels, counts, strict=True)]
        tables = [Table("counts", "Rows", head, body)]
        if (tested > 0).any() and (tested >= 0).all() and min(tested.shape) > 1:
            expected = np.multiply.outer(tested.sum(1) / tested.sum(), tested.sum(0))
            statistic, freedom = ((tested - expected) ** 2 / expected).sum(), (len(tested) - 1) * (len(tested.T) - 1)
            line = ["Pearson's chi-squared", statistic, freedom, special().chdtrc(freedom, statistic)]
            tables.append(Table("test", "Independence", ["test", "statistic", "df", "p"], [line]))
            notes += ["The p-value is rough, because some cells expect fewer than 5 rows."] * bool(expected.min() < 5)
        else:
            notes.append("There is no test: it needs two values of each column, and no hidden cell among them.")
        return Answer(tables, notes)
