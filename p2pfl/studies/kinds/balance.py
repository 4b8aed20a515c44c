"""The study "balance": how far groups differ in each column, before and after weighting."""

from collections import Counter
from dataclasses import replace
from typing import Annotated

from pydantic import Field

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.study import NoAnswer, StudyMember, Sums
from p2pfl.studies.answer import Answer, Table
from p2pfl.studies.disclosure import few_rows_differ
from p2pfl.studies.kinds.describe import Describe
from p2pfl.studies.rows import Rows
from p2pfl.studies.study import Name, Names, Needs, Study

BALANCED = 0.1
"""The usual limit for a standardized difference."""


class Balance(Study):
    """Compare the groups of a treatment before and after weighting, by standardized mean differences."""

    kind = "balance"
    reveals = "each group's counts, means and deviations, with the weights and without them"
    compares_groups = True

    weights: Annotated[Name, Field(description="The column with each row's weight; with --propensity, such as ATE.")]
    columns: Annotated[Names, Field(description="The columns. Default: those of the propensity model, or all.")] = ()

    def needs(self) -> Needs:
        """Return the columns, which may have missing values, and the weights."""
        if not self.by:
            raise InvalidConfig("balance compares groups; name the column of the treatment with --by")
        return self._weighted().needs()

    def expressions(self) -> tuple[str, ...]:
        """Return the expressions of any study, and the weights."""
        return (*super().expressions(), f"weights({self.weights})")

    def subject(self) -> str:
        """Return the number of columns, and the weights."""
        noun = "columns" if len(self.columns) > 1 else "column"
        return f"Balance of {len(self.columns)} {noun}, weighted by {self.weights}"

    def check(self, rows: Rows) -> None:
        """Check the weights."""
        self._weighted().check(rows)

    def compute(self, member: StudyMember, rows: Rows) -> Sums[Answer]:
        """Return the differences, and Table 1 before and after weighting."""
        groups, _ = yield from self.groups(member, rows)
        if len(groups) < 2:
            raise NoAnswer(f"fewer than two values of {self.by} have enough rows; choose another --by, or other rows")
        # The weighted sums less the plain ones are about the rows whose weights are unusual.
        few_differ = yield from few_rows_differ(member, [group[self.weights].numbers() for group in groups.values()])
        if few_differ.any():
            raise NoAnswer(f"too few rows of a group differ from the others in {self.weights}; choose other --weights")
        before = yield from Describe(columns=self.columns, by=self.by, quantiles=()).compute(member, rows)
        after = yield from self._weighted().compute(member, rows)

        weighted = {(column, level): difference for column, level, difference in after["differences"].rows}
        levels = Counter(column for column, level in weighted if level is not None)
        lines = [
            [column, level, plain, weighted[column, level]]
            for column, level, plain in before["differences"].rows
            if level is None or levels[column] > 2  # Each of two levels has the difference of the whole column.
        ]
        tables = [
            Table("balance", "Standardized mean differences", ["column", "level", "before", "after"], lines),
            replace(before["table1"], name="before", title="Before weighting", is_shown=False),
            replace(after["table1"], name="after", title="After weighting"),
        ]
        notes = list(dict.fromkeys([*before.notes, *after.notes]))
        unbalanced = [column for (column, _), each in weighted.items() if isinstance(each, float) and each > BALANCED]
        if unbalanced:
            columns = ", ".join(map(str, dict.fromkeys(unbalanced)))
            notes.append(f"After weighting, the groups differ by more than {BALANCED} in {columns}.")
        return Answer(tables, notes)

    def _weighted(self) -> Describe:
        return Describe(columns=self.columns, by=self.by, weights=self.weights)
