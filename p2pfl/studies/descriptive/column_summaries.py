"""Computes the figures of the study "describe" for each column in each group of rows, and hides the revealing ones.

A column with `levels` is a category, and gets the count and share of each level. Any other column is a number, and gets
its mean, deviation and quantiles.

Every member runs this code on its own rows, in step with the others. A function that returns `Sums[T]` is a generator:
each `yield from` adds up or tests something over all members. Names that begin with `local` are this member's part.
All members see every sum. So a hidden figure must not be summed at all: each member gives no rows for it, or zeros.

A figure is hidden for one of two reasons:

* A test finds that few rows stand behind it: `small_cells` for a count, `parts_hidden` for the levels of a category,
  and `few_rows_differ` for a mean. See `disclosure.py`.
* It is *suppressed*: hidden without a test, because even the outcome of that test would reveal something; see `Rare`.
"""

import itertools
import math
from collections.abc import Mapping, Sequence
from typing import NamedTuple

import numpy as np

from p2pfl.mpc.small_cells import small_cells
from p2pfl.mpc.study import Array, StudyMember, Sums
from p2pfl.studies.answer import HIDDEN, Cell, shown
from p2pfl.studies.descriptive.table_one import (
    CategorySummary,
    LevelSummary,
    NumberSummary,
    Summary,
)
from p2pfl.studies.disclosure import HIDDEN_COUNT, counts_shown, few_rows_differ, parts_hidden
from p2pfl.studies.fitting.rules import LEAST_WEIGHT
from p2pfl.studies.pooled import emptied_unless, moments, total_weights
from p2pfl.studies.rows import Column, Rows
from p2pfl.studies.sums import add_up


class Key(NamedTuple):
    """The names of a column and of a group: what one summary is about."""

    column: str
    group: str


class Rare(NamedTuple):
    """What only a few rows have, counted over all groups. It is suppressed in each group.

    Say that two patients have a rare diagnosis, both in group B. Tests by group would show 0 for A and C, and "hidden"
    for B, and so reveal the group of these patients.

    Attributes:
        columns: the columns in which few rows have a value. All their figures are hidden.
        levels: for each category, which of its levels are hidden, bool [levels].
        means: the numeric columns in which all but a few rows are equal. Their means and deviations are hidden.
    """

    columns: set[str]
    levels: dict[str, Array]
    means: set[str]


class _Weights(NamedTuple):
    """The weights for each column in each group.

    Attributes:
        with_value: the weights of this member's rows that have a value in the column.
        suppressed: the summaries whose weighted figures are hidden; see `_weights_of`.
    """

    with_value: dict[Key, Array]
    suppressed: set[Key]


def find_rare(member: StudyMember, rows: Rows, names: Sequence[str], *, has_groups: bool) -> Sums[Rare]:
    """Return what only a few rows of all members have, in the columns with these names."""
    present = np.array([len(rows[name].present()) for name in names], np.int64)
    few_present = yield from small_cells(member, present)
    rare_columns = set(itertools.compress(names, few_present))

    categories = [rows[name] for name in names if rows[name].levels]
    counts = [_level_counts(column, rare_columns) for column in categories]
    suppressed = [np.full(len(column.levels), column.name in rare_columns) for column in categories]
    hidden = yield from parts_hidden(member, counts, suppressed)
    rare_levels = {column.name: is_hidden for column, is_hidden in zip(categories, hidden, strict=True)}

    rare_means: set[str] = set()
    if has_groups:  # Without groups, the test in `moments` is already about all rows.
        numbers = [name for name in names if not rows[name].levels]
        few_differ = yield from few_rows_differ(member, [rows[name].present() for name in numbers])
        rare_means = set(itertools.compress(numbers, few_differ))
    return Rare(rare_columns, rare_levels, rare_means)


def summarize(
    member: StudyMember,
    groups: Mapping[Key, Rows],
    rare: Rare,
    quantile_shares: tuple[float, ...],
    weight_column: str | None,
) -> Sums[dict[Key, Summary]]:
    """Return the summary of each column in each group.

    Args:
        member: this member.
        groups: for each summary, this member's rows in its group.
        rare: the result of `find_rare`.
        quantile_shares: which quantiles to compute, such as 0.5 for the median.
        weight_column: the name of the column with each row's weight; None for no weights.
    """
    columns = {key: rows[key.column] for key, rows in groups.items()}
    numbers = {key: column for key, column in columns.items() if not column.levels}
    categories = {key: column for key, column in columns.items() if column.levels}
    weights = None
    if weight_column:
        weight_columns = {key: rows[weight_column] for key, rows in groups.items()}
        weights = yield from _weights_of(member, columns, weight_columns, rare)
    of_numbers = yield from _number_summaries(member, numbers, quantile_shares, rare, weights)
    of_categories = yield from _category_summaries(member, categories, rare, weights)
    return {**of_numbers, **of_categories}


def _weights_of(
    member: StudyMember, columns: Mapping[Key, Column], weight_columns: Mapping[Key, Column], rare: Rare
) -> Sums[_Weights]:
    """Return the weights for each summary, and find the summaries that the weights would make revealing.

    Weights reveal rows in two ways. If only one row lacks an age, then the group's total weight less that of the rows
    with an age is this row's weight. And if a few rows have nearly all the weight, the figures are about them alone.
    """
    has_value = {key: ~np.isnan(column.values) for key, column in columns.items()}
    local_missing = np.array([(~each).sum() for each in has_value.values()], np.int64)
    few_missing = yield from small_cells(member, local_missing)
    with_value = {key: weight_columns[key].numbers()[has_value[key]] for key in columns}
    few_carry_weight = yield from _few_rows_carry_weight(member, columns, weight_columns, rare)
    suppressed = set(itertools.compress(columns, few_missing | few_carry_weight))
    return _Weights(with_value, suppressed)


def _few_rows_carry_weight(
    member: StudyMember, columns: Mapping[Key, Column], weight_columns: Mapping[Key, Column], rare: Rare
) -> Sums[Array]:
    """Return for each of the `columns` whether its weighted figures would reveal a few rows, bool [columns].

    Tiny weights for all rows but a few would select those few, although the group is large. So this applies
    `few_rows_differ` to the *heavy* rows alone, those whose weight is not negligible.
    """
    local_weights = [weight_columns[key].numbers() for key in columns]
    totals, sizes = yield from add_up("weights", [each.sum() for each in local_weights], [*map(len, local_weights)])
    samples = []
    for column, row_weights, total, size in zip(columns.values(), local_weights, totals, sizes, strict=True):
        # A heavy row has at least the share `LEAST_WEIGHT` of the group's mean weight, which is total / size.
        is_heavy = row_weights * size >= LEAST_WEIGHT * total
        heavy = column.values[is_heavy & ~np.isnan(column.values)]
        if column.name in rare.columns | rare.means:  # These are suppressed, so the test gets no rows.
            heavy = heavy[:0]
        # For a category only the number of heavy rows matters here, so the test gets that many zeros.
        samples.append(np.zeros(len(heavy)) if column.levels else heavy)
    return (yield from few_rows_differ(member, samples))


def _number_summaries(
    member: StudyMember,
    columns: Mapping[Key, Column],
    quantile_shares: tuple[float, ...],
    rare: Rare,
    weights: _Weights | None,
) -> Sums[dict[Key, NumberSummary]]:
    """Return the count, mean, deviation and quantiles of each numeric column. `moments` gives NaN for hidden ones."""
    samples = [np.zeros(0) if column.name in rare.columns else column.present() for column in columns.values()]
    suppressed = np.array([key.column in rare.means for key in columns], bool)
    local_weights = None
    if weights:
        suppressed |= np.array([key in weights.suppressed for key in columns], bool)
        local_weights = [weights.with_value[key] for key in columns]
    pooled = yield from moments(
        member, samples, quantile_shares, suppressed, local_weights, [key.column for key in columns]
    )
    summaries = {}
    for at, key in enumerate(columns):
        present = HIDDEN_COUNT if key.column in rare.columns else pooled.rows[at]
        if present == 0:
            summaries[key] = NumberSummary(0, None, None, [None] * len(quantile_shares))
            continue
        mean = _hidden_if_nan(pooled.mean[at])
        quantiles = [_hidden_if_nan(value) for value in pooled.quantiles[at]]
        deviation = HIDDEN if mean == HIDDEN else pooled.variance[at] ** 0.5
        summaries[key] = NumberSummary(shown(present), mean, deviation, quantiles)
    return summaries


def _hidden_if_nan(value: float) -> Cell:
    return HIDDEN if math.isnan(value) else value


def _category_summaries(
    member: StudyMember, columns: Mapping[Key, Column], rare: Rare, weights: _Weights | None
) -> Sums[dict[Key, CategorySummary]]:
    """Return the count and the share of each level. Lists and arrays here have an entry for each of the `columns`."""
    local_counts = [_level_counts(column, rare.columns) for column in columns.values()]
    # The pooled number of rows that have a value, or `HIDDEN_COUNT`.
    present = yield from counts_shown(member, np.array([counts.sum() for counts in local_counts], np.int64))
    totals, has_shown_total = yield from _denominators(member, list(columns), present, rare, weights)
    hidden = yield from _hidden_levels(member, list(columns.values()), local_counts, has_shown_total, rare)

    local_sums = local_counts
    if weights:
        local_sums = [_level_weights(column, weights.with_value[key]) for key, column in columns.items()]
    local_shown = [np.where(is_hidden, 0, sums) for is_hidden, sums in zip(hidden, local_sums, strict=True)]
    pooled = yield from add_up("counts", *local_shown, kind=float if weights else np.int64)

    summaries = {}
    for at, (key, column) in enumerate(columns.items()):
        total = None if present[at] == 0 else totals[at]
        levels = _level_summaries(column, pooled[at], hidden[at], total)
        summaries[key] = CategorySummary(HIDDEN if column.name in rare.columns else shown(present[at]), levels)
    return summaries


def _denominators(
    member: StudyMember, keys: Sequence[Key], present: Array, rare: Rare, weights: _Weights | None
) -> Sums[tuple[Array, Array]]:
    """Return the totals that the levels' shares are of, and whether each total may be shown; both [keys].

    A total is the pooled number of rows with a value, `present`, or with weights the pooled weight of these rows.
    """
    is_shown = present != HIDDEN_COUNT
    if not weights:
        return present, is_shown
    is_suppressed = [key in weights.suppressed or key.column in rare.columns for key in keys]
    is_shown &= ~np.array(is_suppressed, bool)
    local_weights = emptied_unless(is_shown, [weights.with_value[key] for key in keys])
    totals = yield from total_weights(member, local_weights)  # NaN if a single row has most of the weight
    return totals, is_shown & ~np.isnan(totals)


def _hidden_levels(
    member: StudyMember, columns: list[Column], local_counts: list[Array], has_shown_total: Array, rare: Rare
) -> Sums[list[Array]]:
    """Return for each column which of its levels are hidden, bool [levels].

    If a column's total is shown, its rare levels are suppressed, and the others are tested. If the total is hidden, all
    levels are suppressed: counts such as 0, "hidden" and 0 would show that the group's few rows have the second level.
    """
    tested_counts = []
    suppressed = []
    for column, counts, is_shown in zip(columns, local_counts, has_shown_total, strict=True):
        if is_shown:
            tested_counts.append(counts)
            suppressed.append(rare.levels[column.name])
        else:
            tested_counts.append(np.zeros_like(counts))
            suppressed.append(np.ones(len(column.levels), bool))
    return (yield from parts_hidden(member, tested_counts, suppressed))


def _level_summaries(column: Column, pooled: Array, hidden: Array, total: float | None) -> list[LevelSummary]:
    """Return each level with its pooled rows and their share of `total`, which is None if no row has a value."""
    levels = []
    for level, rows, is_hidden in zip(column.levels, pooled.tolist(), hidden, strict=True):
        if is_hidden:
            levels.append(LevelSummary(level, HIDDEN, HIDDEN))
        else:
            levels.append(LevelSummary(level, rows, None if total is None else rows / total))
    unlisted = levels[-1]  # the last level stands for all values that the study does not list
    return levels[:-1] if unlisted.rows == 0 else levels


def _level_weights(column: Column, weights: Array) -> Array:
    """Return this member's weight in each level, given the weights of its rows that have a value."""
    return np.bincount(column.present().astype(int), weights, len(column.levels))


def _level_counts(column: Column, rare_columns: set[str]) -> Array:
    """Return this member's rows in each level. Those of a rare column enter no sum, and count as 0."""
    if column.name in rare_columns:
        return np.zeros(len(column.levels), np.int64)
    return column.counts()
