"""The study "crosstab": the counts of two categories against each other, with Pearson's test.

A count is *small* if, for some member, the other members together have 1 to `min_rows` - 1 rows in it. The members find
that out without learning the count, and small counts are hidden. That happens in two steps:

1. If a whole level of a column is small, all its cells are hidden, also the empty ones. Otherwise, in a table of jobs
   against defaults, a 0 under "no" beside a hidden "yes" would show that the few judges have all defaulted.
2. Among the cells of the remaining, *large* levels, each small one is hidden.
"""

import itertools
from collections.abc import Mapping
from typing import Annotated

import numpy as np
from pydantic import Field

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.study import Array, NoAnswer, StudyMember, Sums
from p2pfl.core.table_terms import ColumnTerms
from p2pfl.studies.answer import HIDDEN, Answer, Cell, Table, shown, table_of_figures
from p2pfl.studies.column_names import Names, Needs
from p2pfl.studies.disclosure import HIDDEN_COUNT, LOWER_MIN_ROWS, counts_shown, small_cells_of
from p2pfl.studies.distributions import chi_squared_p
from p2pfl.studies.rows import Column, Rows
from p2pfl.studies.study import Study

MAX_CELLS = 10_000
LEAST_EXPECTED = 5
"""The usual rule of thumb: with fewer expected rows in a cell, the chi-squared distribution fits badly."""


class Crosstab(Study):
    """Count the rows for each pair of values of two columns, and test whether these are independent."""

    kind = "crosstab"
    reveals = "the count of each cell that is not small. A second study can give the margins, and so hidden cells"

    columns: Annotated[Names, Field(min_length=2, max_length=2, description="The two columns.")]

    def needs(self) -> Needs:
        """Return the two columns, as categories. A row needs both."""
        return Needs(complete=self.columns, categories=self.columns)

    def subject(self) -> str:
        """Return the names of the two columns."""
        return f"Counts of {self.columns[0]} against {self.columns[1]}"

    def check(self, rows: Rows) -> None:
        """Check the number of cells."""
        if len(rows[self.columns[0]].levels) * len(rows[self.columns[1]].levels) > MAX_CELLS:
            raise InvalidConfig(
                f"{' and '.join(self.columns)} give more than {MAX_CELLS:,} cells; list fewer values with --levels"
            )

    def has_sums_of_0_2(self, columns: Mapping[str, ColumnTerms]) -> bool:  # noqa: ARG002
        """Return True: p2pfl 0.2 makes the same sums for this study, so members that run it may take part."""
        return True

    def compute(self, member: StudyMember, rows: Rows) -> Sums[Answer]:
        """Return the counts, and the test if no cell of it is hidden."""
        down, across = (rows[name] for name in self.columns)
        own_counts = _own_counts(down, across)
        is_small_down, is_small_across = yield from small_cells_of(member, [own_counts.sum(1), own_counts.sum(0)])
        is_in_small_level = is_small_down[:, None] | is_small_across
        # The pooled counts, without the rows of small levels. A small cell has `HIDDEN_COUNT`, which is negative.
        large_level_counts = yield from counts_shown(member, np.where(is_in_small_level, 0, own_counts))
        if not (large_level_counts > 0).any():
            raise NoAnswer(f"each cell of {down.name} and {across.name} has too few rows; {LOWER_MIN_ROWS}")

        counts = np.where(is_in_small_level, HIDDEN_COUNT, large_level_counts)
        # The answer lists each level that has a count, hidden or not, and leaves out the empty ones.
        is_listed_down = large_level_counts.any(1) | is_small_down
        is_listed_across = large_level_counts.any(0) | is_small_across
        counts = counts[is_listed_down][:, is_listed_across]
        down_levels = list(itertools.compress(down.levels, is_listed_down))
        across_levels = list(itertools.compress(across.levels, is_listed_across))
        tables = [_counts_table(f"{down.name} \\ {across.name}", down_levels, across_levels, counts)]
        notes = []
        if (counts == HIDDEN_COUNT).any():
            notes.append(
                f"Hidden: cells and values with fewer than {member.min_rows} rows of others, and so all totals."
            )
        test_tables, test_notes = _independence_test(counts, large_level_counts)
        return Answer([*tables, *test_tables], [*notes, *test_notes])


def _independence_test(listed_counts: Array, large_level_counts: Array) -> tuple[list[Table], list[str]]:
    """Return the table of the test, if there is one, and the notes about it.

    Args:
        listed_counts: the cells as the answer lists them, with `HIDDEN_COUNT` for each hidden one.
        large_level_counts: the cells of all levels, with 0 throughout a small level, and `HIDDEN_COUNT` for other
            small cells.
    """
    height, width = listed_counts.shape
    if min(height, width) < 2:
        return [], ["There is no test: it needs two values of each column."]
    # The test leaves out small and empty levels. With a hidden cell among the rest, it would give that cell away.
    is_tested_down, is_tested_across = large_level_counts.any(1), large_level_counts.any(0)
    tested = large_level_counts[is_tested_down][:, is_tested_across]
    if (tested == HIDDEN_COUNT).any() or min(tested.shape) < 2:
        hidden_test = _test_table(HIDDEN, (height - 1) * (width - 1), HIDDEN)
        return [hidden_test], ["The test is hidden: it would give a hidden cell away."]
    expected = np.multiply.outer(tested.sum(1) / tested.sum(), tested.sum(0))
    notes = []
    if tested.shape != listed_counts.shape:
        notes.append("The test leaves out the values that are hidden.")
    if expected.min() < LEAST_EXPECTED:
        notes.append(f"The p-value is rough, because some cells expect fewer than {LEAST_EXPECTED} rows.")
    return [_pearson_test(tested, expected)], notes


def _own_counts(down: Column, across: Column) -> Array:
    """Return this member's rows in each cell, int64 [levels of `down`, levels of `across`]."""
    height, width = len(down.levels), len(across.levels)
    cell_of_row = (down.values * width + across.values).astype(int)
    return np.bincount(cell_of_row, minlength=height * width).reshape(height, width)


def _counts_table(corner: str, down: list[str], across: list[str], counts: Array) -> Table:
    """Return the counts, with margins only if no cell is hidden: one could subtract the others from a margin."""
    if (counts != HIDDEN_COUNT).all():
        counts = np.c_[counts, counts.sum(1)]
        counts = np.r_[counts, counts.sum(0)[None]]
        down, across = [*down, "all"], [*across, "all"]
    lines = [[level, *map(shown, line)] for level, line in zip(down, counts, strict=True)]
    return Table("counts", "Rows", [corner, *across], lines)


def _pearson_test(observed: Array, expected: Array) -> Table:
    """Return Pearson's test of independence, without a correction for continuity."""
    statistic = ((observed - expected) ** 2 / expected).sum()
    df = (observed.shape[0] - 1) * (observed.shape[1] - 1)
    return _test_table(statistic, df, chi_squared_p(statistic, df))


def _test_table(statistic: Cell, df: int, p: Cell) -> Table:
    figures = {"test": "Pearson's chi-squared", "statistic": statistic, "df": df, "p": p}
    return table_of_figures("test", "Independence", figures)
