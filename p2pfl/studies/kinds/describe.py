"""The study "describe": counts, means and quantiles, and which of them are hidden. `table_one.py` lays them out."""

import itertools
import math
from collections.abc import Mapping
from typing import Annotated, NamedTuple

import numpy as np
from pydantic import Field

from p2pfl.core.study import Array, StudyMember, SumRequest, Sums
from p2pfl.crypto.small_cells import small_cells
from p2pfl.studies.answer import HIDDEN, Answer, Table, shown
from p2pfl.studies.disclosure import HIDDEN_COUNT, counts_shown, few_rows_differ, parts_hidden
from p2pfl.studies.pooled import moments
from p2pfl.studies.rows import Column, Rows, count
from p2pfl.studies.study import Names, Needs, Study
from p2pfl.studies.sums import add_up
from p2pfl.studies.table_one import ALL, QUARTILES, LevelSummary, NumberSummary, Summary, percent, table_one

Share = Annotated[float, Field(gt=0, lt=1)]
Key = tuple[str, str]
"""The names of a column and of a group."""


class _Rare(NamedTuple):
    """What is small among all rows. It is hidden in each group, untested: "0, hidden" would show these rows' group.

    Attributes:
        columns: those in which few rows have a value. All about them is hidden.
        levels: for each category, which of its levels are hidden.
        means: the numbers in which few rows differ from the others. Their means and deviations are hidden.
    """

    columns: set[str]
    levels: dict[str, Array]
    means: set[str]


class Describe(Study):
    """Describe columns: counts, means, deviations and quantiles of numbers, and the shares of values."""

    kind = "describe"
    reveals = "counts, also of missing values, means, deviations and quantiles. A quantile is some row's own value"
    compares_groups = True

    columns: Annotated[Names, Field(description="The columns. Default: all but keys and free text.")] = ()
    quantiles: Annotated[tuple[Share, ...], Field(max_length=99, strict=False, description="Shares.")] = QUARTILES

    def needs(self) -> Needs:
        """Return the columns, which may have missing values."""
        return Needs(self.columns)

    def subject(self) -> str:
        """Return the number of columns."""
        noun = "columns" if len(self.columns) > 1 else "column"
        return f"Description of {len(self.columns)} {noun}"

    def compute(self, member: StudyMember, rows: Rows) -> Sums[Answer]:
        """Return Table 1, and its numbers in two tables for programs."""
        groups: dict[str, Rows] = {}
        left_out_notes: list[str] = []
        if self.by:
            by_level, left_out_notes = yield from self.groups(member, rows)
            groups = {f"{self.by} = {level}": group for level, group in by_level.items()}
        rare = yield from self._rare(member, rows)
        in_groups = {(name, group): groups[group][name] for group in groups for name in self.columns}
        summaries = yield from self._summaries(member, in_groups, rare)

        # The whole less its open parts would be the hidden ones. So there is no whole beside a group that is left out,
        # and none for a column with a hidden part.
        if not left_out_notes:
            closed = {name for (name, _), summary in summaries.items() if _has_hidden_sum(summary)}
            wholes = {(name, ALL): rows[name] for name in self.columns if name not in closed}
            summaries |= yield from self._summaries(member, wholes, rare)
            groups[ALL] = rows
        sizes = yield SumRequest("rows", np.array([count(group) for group in groups.values()]))

        notes = list(left_out_notes)
        if any(_has_hidden_cell(summary) for summary in summaries.values()):
            notes.append(f"Hidden: what fewer than {member.min_rows} rows decide, and what would give that away.")
        has_numbers = any(isinstance(summary, NumberSummary) for summary in summaries.values())
        if has_numbers and member.members > 1 and member.min_rows > 1:
            notes.append(
                f"A quantile among a member's {member.min_rows - 1} outermost values can be off by some ranks."
            )
        return Answer(self._tables(summaries, dict(zip(groups, sizes.tolist(), strict=True))), notes)

    def _rare(self, member: StudyMember, rows: Rows) -> Sums[_Rare]:
        present = np.array([len(rows[name].present()) for name in self.columns], np.int64)
        few_present = yield from small_cells(member, present)
        rare_columns = set(itertools.compress(self.columns, few_present))

        categories = [rows[name] for name in self.columns if rows[name].levels]
        counts = [_level_counts(column, rare_columns) for column in categories]
        closed = [np.full(len(column.levels), column.name in rare_columns) for column in categories]
        hidden = yield from parts_hidden(member, counts, closed)
        rare_levels = {column.name: is_hidden for column, is_hidden in zip(categories, hidden, strict=True)}

        rare_means: set[str] = set()
        if self.by:  # Without groups, the test in `moments` is already about all rows.
            numbers = [name for name in self.columns if not rows[name].levels]
            few_differ = yield from few_rows_differ(member, [rows[name].present() for name in numbers])
            rare_means = set(itertools.compress(numbers, few_differ))
        return _Rare(rare_columns, rare_levels, rare_means)

    def _summaries(self, member: StudyMember, columns: Mapping[Key, Column], rare: _Rare) -> Sums[dict[Key, Summary]]:
        numbers = {key: column for key, column in columns.items() if not column.levels}
        categories = {key: column for key, column in columns.items() if column.levels}
        of_numbers = yield from _number_summaries(member, numbers, self.quantiles, rare)
        of_categories = yield from _category_summaries(member, categories, rare)
        return {**of_numbers, **of_categories}

    def _tables(self, summaries: Mapping[Key, Summary], sizes: Mapping[str, int]) -> list[Table]:
        by_column = {
            name: {group: summaries[name, group] for group in sizes if (name, group) in summaries}
            for name in self.columns
        }
        numbers = []
        levels = []
        for name, by_group in by_column.items():
            for group, summary in by_group.items():
                if isinstance(summary, NumberSummary):
                    present, mean, deviation, quantiles = summary
                    numbers.append([name, group, present, summary.missing(sizes[group]), mean, deviation, *quantiles])
                else:
                    levels += [[name, group, *level] for level in summary]

        tables = [table_one(by_column, sizes, self.quantiles)]
        if numbers:
            head = ["column", "group", "count", "missing", "mean", "deviation", *map(percent, self.quantiles)]
            tables.append(Table("numbers", "Numbers", head, numbers, is_shown=False))
        if levels:
            head = ["column", "group", "level", "count", "share"]
            tables.append(Table("levels", "Categories", head, levels, is_shown=False))
        return tables


def _number_summaries(
    member: StudyMember, columns: Mapping[Key, Column], shares: tuple[float, ...], rare: _Rare
) -> Sums[dict[Key, NumberSummary]]:
    samples = [np.zeros(0) if column.name in rare.columns else column.present() for column in columns.values()]
    pooled = yield from moments(member, samples, shares, closed=[name in rare.means for name, _ in columns])
    summaries = {}
    for at, (name, group) in enumerate(columns):
        present = HIDDEN_COUNT if name in rare.columns else pooled.rows[at]
        if present == 0:
            summaries[name, group] = NumberSummary(0, None, None, [None] * len(shares))
            continue
        values = [pooled.mean[at], pooled.variance[at] ** 0.5, *pooled.quantiles[at]]
        mean, deviation, *quantiles = [HIDDEN if math.isnan(value) else value for value in values]
        summaries[name, group] = NumberSummary(shown(present), mean, deviation, quantiles)
    return summaries


def _category_summaries(
    member: StudyMember, columns: Mapping[Key, Column], rare: _Rare
) -> Sums[dict[Key, list[LevelSummary]]]:
    own = [_level_counts(column, rare.columns) for column in columns.values()]
    totals = yield from counts_shown(member, np.array([counts.sum() for counts in own], np.int64))
    # Below a small total, a hidden level beside empty ones would show the value of its rows. So all levels are closed.
    closed = []
    for at, column in enumerate(columns.values()):
        if totals[at] == HIDDEN_COUNT:
            own[at] = np.zeros_like(own[at])
            closed.append(np.ones(len(column.levels), bool))
        else:
            closed.append(rare.levels[column.name])
    hidden = yield from parts_hidden(member, own, closed)
    own_open = [np.where(is_hidden, 0, counts) for is_hidden, counts in zip(hidden, own, strict=True)]
    pooled = yield from add_up("counts", *own_open, kind=np.int64)

    summaries = {}
    for at, (key, column) in enumerate(columns.items()):
        levels = []
        for level, rows, is_hidden in zip(column.levels, pooled[at], hidden[at], strict=True):
            if is_hidden:
                levels.append(LevelSummary(level, HIDDEN, HIDDEN))
            else:
                levels.append(LevelSummary(level, int(rows), rows / max(totals[at], 1)))
        if levels[-1].rows == 0:  # No row has a value that the study does not list.
            levels.pop()
        summaries[key] = levels
    return summaries


def _level_counts(column: Column, rare_columns: set[str]) -> Array:
    """Return this member's rows in each level. Those of a rare column enter no sum, and count as 0."""
    if column.name in rare_columns:
        return np.zeros(len(column.levels), np.int64)
    return column.counts()


def _has_hidden_sum(summary: Summary) -> bool:
    """Return whether something is hidden that adds up over the groups: a count, a mean or a deviation."""
    if isinstance(summary, NumberSummary):
        return HIDDEN in (summary.present, summary.mean, summary.deviation)
    return any(HIDDEN in level for level in summary)


def _has_hidden_cell(summary: Summary) -> bool:
    return _has_hidden_sum(summary) or (isinstance(summary, NumberSummary) and HIDDEN in summary.quantiles)
