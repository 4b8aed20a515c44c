"""The study "describe": counts, means and quantiles of columns over all members' rows, for each group of `--by`.

Every member runs this code on its own rows. Each `yield from` adds up or tests something over all members, without
showing any member's part. A figure is *hidden* if few rows stand behind it, or if it would give such a figure away:

1. `find_rare` finds what only a few rows have, over all groups together. That is hidden in every group.
2. `summarize` computes the figures of each column in each group, and hides those with few rows.
3. The same is done for all rows together, except where subtracting the groups from them would reveal a hidden figure.

These two functions are in `descriptive/column_summaries.py`. `descriptive/table_one.py` lays the result out as the
"Table 1" of a paper.
"""

from collections.abc import Mapping
from typing import Annotated

import numpy as np
from pydantic import Field

from p2pfl.core.errors import InvalidConfig
from p2pfl.mpc.study import StudyMember, SumRequest, Sums
from p2pfl.studies.answer import HIDDEN, Answer, Table, has_hidden
from p2pfl.studies.column_names import Name, Names, Needs
from p2pfl.studies.descriptive.column_summaries import Key, Rare, find_rare, summarize
from p2pfl.studies.descriptive.differences import differences_table
from p2pfl.studies.descriptive.table_one import (
    ALL,
    QUARTILES,
    NumberSummary,
    Summary,
    missing,
    percent,
    table_one,
)
from p2pfl.studies.disclosure import LOWER_MIN_ROWS
from p2pfl.studies.fitting.rules import verify_weights
from p2pfl.studies.fitting.terms import verify_own_weights
from p2pfl.studies.rows import Rows, count
from p2pfl.studies.study import Study

Share = Annotated[float, Field(gt=0, lt=1)]


class Describe(Study):
    """Describe columns: counts, means, deviations and quantiles of numbers, and the shares of values."""

    kind = "describe"
    reveals = "counts, also of missing values, means, deviations and quantiles. A quantile is some row's own value"
    compares_groups = True

    columns: Annotated[Names, Field(description="The columns. Default: all but keys and free text.")] = ()
    quantiles: Annotated[tuple[Share, ...], Field(max_length=99, strict=False, description="Shares.")] = QUARTILES
    weights: Annotated[Name | None, Field(description="The column with the weight of each row.")] = None

    def needs(self) -> Needs:
        """Return the columns, which may have missing values, and the weights."""
        if self.weights in self.columns:
            raise InvalidConfig(f"{self.weights!r} has the weights; remove it from --columns", settings=("columns",))
        if self.weights and self.quantiles != QUARTILES:
            raise InvalidConfig("weighted quantiles would show the weights of single rows; remove --quantiles")
        return Needs(self.columns, complete=(self.weights,) if self.weights else ())

    def expressions(self) -> tuple[str, ...]:
        """Return the expressions by which the study selects rows. Weights count as one, since they can select, too."""
        return (*super().expressions(), f"weights({self.weights})") if self.weights else super().expressions()

    def check(self, rows: Rows) -> None:
        """Check the weights."""
        if self.weights:
            verify_own_weights(rows[self.weights])

    def subject(self) -> str:
        """Return the number of columns."""
        noun = "columns" if len(self.columns) > 1 else "column"
        subject = f"Description of {len(self.columns)} {noun}"
        return f"{subject}, weighted by {self.weights}" if self.weights else subject

    def compute(self, member: StudyMember, rows: Rows) -> Sums[Answer]:
        """Return Table 1, and its numbers in two tables for programs."""
        groups: dict[str, Rows] = {}
        left_out_notes: list[str] = []
        if self.by:
            by_level, left_out_notes = yield from self.groups(member, rows)
            groups = {f"{self.by} = {level}": group for level, group in by_level.items()}
        rare = yield from find_rare(member, rows, self.columns, has_groups=bool(self.by))
        if self.weights:
            yield from verify_weights(member, self.weights, rows[self.weights].numbers())
        in_groups = {Key(name, group): groups[group] for group in groups for name in self.columns}
        summaries = yield from self._summaries(member, in_groups, rare)

        # A total minus the groups that are shown would reveal the hidden ones. So there are no totals at all if a small
        # group was left out, and none for a column that has a hidden figure in some group.
        has_all_groups = not left_out_notes
        if has_all_groups:
            with_hidden_part = {key.column for key, summary in summaries.items() if _has_hidden_sum(summary)}
            totals = {Key(name, ALL): rows for name in self.columns if name not in with_hidden_part}
            summaries |= yield from self._summaries(member, totals, rare)
            groups[ALL] = rows
        # Each group's number of rows, over all members.
        sizes = yield SumRequest("rows", np.array([count(group) for group in groups.values()]))

        notes = [*left_out_notes, *self._notes(member, summaries, groups)]
        return Answer(self.tables(summaries, dict(zip(groups, sizes.tolist(), strict=True))), notes)

    def _notes(self, member: StudyMember, summaries: Mapping[Key, Summary], groups: Mapping[str, Rows]) -> list[str]:
        """Return what a reader must know about the tables."""
        notes = []
        if any(_has_hidden_cell(summary) for summary in summaries.values()):
            notes.append(
                f"Hidden: figures that rest on fewer than {member.min_rows} rows once a member subtracts its own, as "
                "with a value that is rare in a group, and figures that would give these away. "
                f"To see more, join rare values or small groups, or {LOWER_MIN_ROWS}."
            )
        if self.weights:
            notes.append("Means, deviations and the counts and shares of values are weighted; other counts are not.")
        if len(groups.keys() - {ALL}) > 2:
            notes.append("SMD is the mean of the standardized differences of all pairs of groups.")
        return notes

    def _summaries(self, member: StudyMember, groups: Mapping[Key, Rows], rare: Rare) -> Sums[dict[Key, Summary]]:
        return summarize(member, groups, rare, self._quantile_shares(), self.weights)

    def _quantile_shares(self) -> tuple[float, ...]:
        return () if self.weights else self.quantiles

    def tables(self, summaries: Mapping[Key, Summary], sizes: Mapping[str, int]) -> list[Table]:
        """Return Table 1 and the tables for programs, given the summaries and the rows of each group."""
        by_column: dict[str, dict[str, Summary]] = {}
        for name in self.columns:
            by_column[name] = {group: summaries[Key(name, group)] for group in sizes if Key(name, group) in summaries}
        numbers = []
        levels = []
        for name, by_group in by_column.items():
            for group, summary in by_group.items():
                if isinstance(summary, NumberSummary):
                    present, mean, deviation, quantiles = summary
                    numbers.append([name, group, present, missing(summary, sizes[group]), mean, deviation, *quantiles])
                else:
                    levels += [[name, group, *level] for level in summary.levels]

        has_pairs = len(sizes.keys() - {ALL}) > 1
        differences = differences_table(by_column) if has_pairs else None
        tables = [table_one(by_column, sizes, self._quantile_shares(), differences)]
        if numbers:
            head = ["column", "group", "count", "missing", "mean", "deviation", *map(percent, self._quantile_shares())]
            tables.append(Table("numbers", "Numbers", head, numbers, is_shown=False))
        if levels:
            head = ["column", "group", "level", "count", "share"]
            tables.append(Table("levels", "Categories", head, levels, is_shown=False))
        if differences:
            tables.append(differences)
        return tables


def _has_hidden_sum(summary: Summary) -> bool:
    """Return whether something is hidden that adds up over the groups: a count, a mean or a deviation."""
    if isinstance(summary, NumberSummary):
        return HIDDEN in (summary.present, summary.mean, summary.deviation)
    return any(has_hidden(level) for level in summary.levels)


def _has_hidden_cell(summary: Summary) -> bool:
    return _has_hidden_sum(summary) or (isinstance(summary, NumberSummary) and HIDDEN in summary.quantiles)
