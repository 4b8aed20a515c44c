"""Chooses the groups that the noisy study "describe" reports, among the levels of its column `by`.

Rows are summed in *cells*, and the sum of each cell gets noise of its own. A level with enough rows has its own cell,
and is a group of the answer. The other levels would drown in the noise, so they share one further cell. The last group
of the answer, `ALL`, is the total of all cells. For the levels A, B, C and D, of which only A and B are large:

    cells    A | B | C and D
    groups   A | B | ALL
"""

import itertools
from typing import NamedTuple

import numpy as np

from p2pfl.mpc.study import Array
from p2pfl.studies.descriptive.table_one import ALL
from p2pfl.studies.noisy.cells import groups_of
from p2pfl.studies.noisy.needs import at_least
from p2pfl.studies.noisy.survey import Cells, Survey
from p2pfl.studies.rows import Rows

LEAST_GROUP = 10
"""A group must have so many times as many rows as the standard deviation of the noise in its count."""


class Groups(NamedTuple):
    """The groups of an answer.

    Attributes:
        sizes: the noisy number of rows of each group, by its name.
        cells: the cell of each of this member's rows.
        has_cell: [groups, cells], 1 where a cell belongs to a group.
        left_out: the listed levels of `by` that are too small to be a group.
    """

    sizes: dict[str, int]
    cells: Cells
    has_cell: Array
    left_out: list[str]

    def totals(self, by_cell: Array, deviation: float) -> list[tuple[str, Array, float]]:
        """Return each group's name, its total, and the standard deviation of the noise in that total.

        Args:
            by_cell: the noisy totals [cells, ...].
            deviation: the standard deviation of the noise in each of them.
        """
        deviations = deviation * np.sqrt(self.has_cell.sum(1))
        return list(zip(self.sizes, self.has_cell @ by_cell, deviations.tolist(), strict=True))


def large_groups(rows: Rows, by: str, surveyed: Survey, epsilon: float) -> Groups:
    """Return the groups that are large enough.

    Args:
        rows: this member's rows.
        by: the column whose levels are compared; empty if there is only the group of all rows.
        surveyed: the study's first noisy sums, with the rows of each level over all members.
        epsilon: the study's privacy budget, for the advice in a refusal.

    Raises:
        TooNoisy: no group is large enough, or the survey has not found a number's range.
    """
    (sizes,) = surveyed.counts
    least = LEAST_GROUP * surveyed.deviation
    what = f"rows with any value of {by}" if by else "rows"
    surveyed.verify(epsilon, at_least(least, what, sizes.max(), surveyed.deviation))
    size_of_all = {ALL: max(round(surveyed.rows), 0)}
    if not by:
        return Groups(size_of_all, groups_of(rows, by), has_cell=np.ones((1, 1)), left_out=[])

    column = rows[by]
    is_large = sizes >= least
    size_of_large = {
        f"{by} = {level}": round(size) for level, size in zip(column.levels, sizes, strict=True) if size >= least
    }
    # The large levels have the cells 0, 1 and so on. The shared cell comes after them.
    large_count = int(is_large.sum())
    cell_count = large_count + 1
    cell_of_level = np.where(is_large, is_large.cumsum() - 1, large_count)
    cells = Cells(column.recoded(cell_of_level.tolist()), cell_count)
    has_cell = np.vstack([np.eye(large_count, cell_count), np.ones(cell_count)])
    left_out = list(itertools.compress(column.listed_levels, ~is_large))
    return Groups(size_of_large | size_of_all, cells, has_cell, left_out)
