"""The study "balance": how far treatment groups differ in each column, before and after weighting the rows.

It shows whether weights, such as those from propensity scores, make the groups comparable. It runs the study "describe"
twice, without and with the weights, and puts the standardized mean differences of both runs side by side. Each member
runs `compute` on its own rows, and each `yield from` pools figures of all members by masked sums.
"""

from collections import Counter
from dataclasses import replace
from typing import Annotated

from pydantic import Field

from p2pfl.core.errors import InvalidConfig
from p2pfl.mpc.study import NoAnswer, StudyMember, Sums
from p2pfl.studies.answer import Answer, Caution, Table
from p2pfl.studies.column_names import Name, Names, Needs
from p2pfl.studies.disclosure import few_rows_differ
from p2pfl.studies.kinds.describe import Describe
from p2pfl.studies.rows import Rows
from p2pfl.studies.study import Study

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
            raise InvalidConfig("balance compares groups; name the column of the treatment with --by", settings=("by",))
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
        # If only a few rows have unusual weights, the weighted sums minus the plain ones would reveal these rows.
        weights_by_group = [group[self.weights].numbers() for group in groups.values()]
        few_differ = yield from few_rows_differ(member, weights_by_group)
        if few_differ.any():
            raise NoAnswer(f"too few rows of a group differ from the others in {self.weights}; choose other --weights")
        before = yield from Describe(columns=self.columns, by=self.by, quantiles=()).compute(member, rows)
        after = yield from self._weighted().compute(member, rows)

        tables = [
            _side_by_side(before["differences"], after["differences"]),
            replace(before["table1"], name="before", title="Before weighting", is_shown=False),
            replace(after["table1"], name="after", title="After weighting"),
        ]
        notes = list(dict.fromkeys([*before.notes, *after.notes]))
        if unbalanced := _unbalanced_columns(after["differences"]):
            notes.append(
                Caution(f"After weighting, the groups differ by more than {BALANCED} in {', '.join(unbalanced)}.")
            )
        return Answer(tables, notes)

    def _weighted(self) -> Describe:
        """Return the study that describes the groups with the weights."""
        return Describe(columns=self.columns, by=self.by, weights=self.weights)


def _side_by_side(before: Table, after: Table) -> Table:
    """Return one table from the differences before and after weighting.

    Both have a line for each column as a whole, whose level is None, and one more for each level of a category.
    """
    after_weighting = {(column, level): difference for column, level, difference in after.rows}
    level_counts = Counter(column for column, level in after_weighting if level is not None)
    lines = []
    for column, level, difference in before.rows:
        # In a category with two levels, both have the same difference as the whole column, so they are left out.
        if level is None or level_counts[column] > 2:
            lines.append([column, level, difference, after_weighting[column, level]])
    return Table("balance", "Standardized mean differences", ["column", "level", "before", "after"], lines)


def _unbalanced_columns(differences: Table) -> list[str]:
    """Return the columns that differ by more than `BALANCED`, as a whole or in a level; each once."""
    columns = [
        str(column)
        for column, _, difference in differences.rows
        if isinstance(difference, float) and difference > BALANCED
    ]
    return list(dict.fromkeys(columns))
