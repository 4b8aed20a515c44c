"""The study "crosstab": the counts of two categories against each other, with Pearson's test.

A count is *small* if, for some member, the other members together have 1 to `min_rows` - 1 rows in it. The members find
that out without learning the count, and small counts are hidden. That happens in two steps:

1. If a whole level of a column is small, all its cells are hidden, also the empty ones. Otherwise, in a table of jobs
   against defaults, a 0 under "no" beside a hidden "yes" would show that the few judges have all defaulted.
2. Among the cells of the remaining, *large* levels, each small one is hidden.

The levels of the first column go *down* the table, and those of the second go *across*. Every member runs `compute`.
At each `yield from`, the members compute something together, without showing each other their own counts.
"""

import itertools
from collections.abc import Sequence
from typing import Annotated, NamedTuple

import numpy as np
from pydantic import Field

from p2pfl.core.errors import InvalidConfig
from p2pfl.mpc.study import Array, NoAnswer, StudyMember, Sums
from p2pfl.studies.answer import HIDDEN, Answer, Caution, Cell, Table, shown, table_of_figures
from p2pfl.studies.column_names import Names, Needs
from p2pfl.studies.disclosure import HIDDEN_COUNT, LOWER_MIN_ROWS, counts_shown, small_cells_of
from p2pfl.studies.distributions import chi_squared_p
from p2pfl.studies.rows import Column, Rows
from p2pfl.studies.study import Study

MAX_CELLS = 10_000
LEAST_EXPECTED = 5
"""The usual rule of thumb: with fewer expected rows in a cell, the chi-squared distribution fits badly."""


class _Grid(NamedTuple):
    """The levels of both columns, and their counts [down, across], with `HIDDEN_COUNT` for each hidden one."""

    down: Sequence[str]
    across: Sequence[str]
    counts: Array

    @property
    def has_hidden_cells(self) -> bool:
        """Whether any count is hidden."""
        return bool((self.counts == HIDDEN_COUNT).any())

    def only(self, is_kept_down: Array, is_kept_across: Array) -> _Grid:
        """Return the part of the grid with these levels."""
        down = list(itertools.compress(self.down, is_kept_down))
        across = list(itertools.compress(self.across, is_kept_across))
        return _Grid(down, across, self.counts[is_kept_down][:, is_kept_across])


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
                f"{' and '.join(self.columns)} give more than {MAX_CELLS:,} cells; list fewer values with --levels",
                settings=("columns",),
            )

    def compute(self, member: StudyMember, rows: Rows) -> Sums[Answer]:
        """Return the counts, and the test if no cell of it is hidden."""
        down, across = (rows[name] for name in self.columns)
        own_counts = _own_counts(down, across)
        is_small_down, is_small_across = yield from small_cells_of(member, [own_counts.sum(1), own_counts.sum(0)])
        is_in_small_level = is_small_down[:, None] | is_small_across
        # All members' counts added up: 0 throughout a small level, and `HIDDEN_COUNT` in any other small cell.
        pooled = yield from counts_shown(member, np.where(is_in_small_level, 0, own_counts))
        if not (pooled > 0).any():
            raise NoAnswer(f"each cell of {down.name} and {across.name} has too few rows; {LOWER_MIN_ROWS}")

        # The test takes only the large levels. The answer also lists the small ones, hidden. Neither has empty levels.
        # In `pooled`, small and empty levels have only zeros. `HIDDEN_COUNT` is not 0, so `any` finds each large level.
        is_large_down, is_large_across = np.asarray(pooled.any(1)), np.asarray(pooled.any(0))
        tested = _Grid(down.levels, across.levels, pooled).only(is_large_down, is_large_across)
        all_levels = _Grid(down.levels, across.levels, np.where(is_in_small_level, HIDDEN_COUNT, pooled))
        listed = all_levels.only(is_large_down | is_small_down, is_large_across | is_small_across)

        counts_table = _counts_table(f"{down.name} \\ {across.name}", listed)
        notes = []
        if listed.has_hidden_cells:
            notes.append(
                f"Hidden: cells and values with fewer than {member.min_rows} rows of others, and so all totals."
            )
        test_tables, test_notes = _independence_test(tested, listed)
        return Answer([counts_table, *test_tables], [*notes, *test_notes])


def _independence_test(tested: _Grid, listed: _Grid) -> tuple[list[Table], list[str]]:
    """Return the table of the test, if there is one, and the notes about it. `tested` is a part of `listed`."""
    height, width = listed.counts.shape
    if min(height, width) < 2:
        return [], ["There is no test: it needs two values of each column."]
    observed = tested.counts
    if tested.has_hidden_cells or min(observed.shape) < 2:
        hidden_test = _test_table(statistic=HIDDEN, df=(height - 1) * (width - 1), p=HIDDEN)
        return [hidden_test], ["The test is hidden: it would give a hidden cell away."]
    expected = np.multiply.outer(observed.sum(1) / observed.sum(), observed.sum(0))
    notes: list[str] = []
    if observed.shape != listed.counts.shape:
        notes.append(Caution("The test leaves out the values that are hidden."))
    if expected.min() < LEAST_EXPECTED:
        notes.append(Caution(f"The p-value is rough, because some cells expect fewer than {LEAST_EXPECTED} rows."))
    return [_pearson_test(observed, expected)], notes


def _own_counts(down: Column, across: Column) -> Array:
    """Return this member's rows in each cell, int64 [levels of `down`, levels of `across`]."""
    height, width = len(down.levels), len(across.levels)
    cell_of_row = (down.values * width + across.values).astype(int)
    return np.bincount(cell_of_row, minlength=height * width).reshape(height, width)


def _counts_table(corner: str, grid: _Grid) -> Table:
    """Return the counts, with margins only if no cell is hidden: one could subtract the others from a margin."""
    down, across, counts = grid
    if not grid.has_hidden_cells:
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
