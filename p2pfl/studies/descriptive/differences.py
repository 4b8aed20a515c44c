"""Standardized mean differences (SMD) between groups, as R's package tableone defines them.

The study "describe" computes them from the means, deviations and shares in its answer. If one of these is `HIDDEN`,
because too few rows are behind it, so is the SMD. An SMD has no sign. For more than two groups it is the mean over all
pairs of groups.
"""

import itertools
import math
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import numpy as np

from p2pfl.mpc.study import Array
from p2pfl.studies.answer import HIDDEN, Cell, Table, has_hidden
from p2pfl.studies.descriptive.table_one import ALL, CategorySummary, NumberSummary, Summary


def differences_table(summaries: Mapping[str, Mapping[str, Summary]]) -> Table:
    """Return the table of SMDs. Each column has a line, and a category also has one for each of its levels.

    Args:
        summaries: by the column's name and then by group. The group `ALL`, of all rows, is not compared.
    """
    lines: list[list[Cell]] = []
    for name, by_group in summaries.items():
        groups = [summary for group, summary in by_group.items() if group != ALL]
        moments = [(each.mean, each.deviation) for each in groups if isinstance(each, NumberSummary)]
        if moments:
            lines.append([name, None, _mean_over_pairs(_smd_of_means, moments)])
        else:
            lines += _category_lines(name, [each for each in groups if isinstance(each, CategorySummary)])
    return Table("differences", "Standardized differences", ["column", "level", "SMD"], lines, is_shown=False)


def _category_lines(name: str, groups: Sequence[CategorySummary]) -> list[list[Cell]]:
    """Return a line for all levels together, and then one for each level against all the others."""
    shares_by_group = [{level: share for level, _, share in group.levels} for group in groups]
    levels = list(dict.fromkeys(itertools.chain(*shares_by_group)))  # A group may lack the level "(other)".

    def difference_in(chosen: Sequence[str]) -> Cell:
        chosen_shares = [[shares.get(level, 0.0) for level in chosen] for shares in shares_by_group]
        return _mean_over_pairs(_smd_of_shares, chosen_shares)

    lines: list[list[Cell]] = [[name, None, difference_in(levels)]]
    lines += [[name, level, difference_in([level])] for level in levels]
    return lines


def _mean_over_pairs(difference: Callable[[Array, Array], float], groups: Sequence[Sequence[Any]]) -> Cell:
    """Return the mean `difference` over all pairs of the groups that have all their numbers; None without a pair."""
    if any(has_hidden(cells) for cells in groups):
        return HIDDEN
    complete = [np.array(cells, float) for cells in groups if None not in cells]
    differences = [difference(first, second) for first, second in itertools.combinations(complete, 2)]
    return math.fsum(differences) / len(differences) if differences else None


def _smd_of_means(first: Array, second: Array) -> float:
    """Return the distance of two means over the root of their mean variance. Each group is its mean and deviation."""
    first_mean, first_deviation = first
    second_mean, second_deviation = second
    distance = abs(first_mean - second_mean)
    deviation = math.sqrt((first_deviation**2 + second_deviation**2) / 2)
    if deviation == 0:
        return math.inf if distance else 0.0
    return float(distance / deviation)


def _smd_of_shares(first: Array, second: Array) -> float:
    """Return the Mahalanobis distance of two groups' shares of levels, by the mean of their multinomial covariances.

    That is Yang and Dalton's (2012) measure. For the shares p and q, it has the closed form 2 sqrt(h / (1 - h)), where
    h is half the sum over the levels of (p - q)^2 / (p + q).
    """
    p = _with_remainder(first)
    q = _with_remainder(second)
    occurs = p + q > 0
    h = float(((p - q)[occurs] ** 2 / (p + q)[occurs]).sum() / 2)
    if math.isclose(h, 1):  # The groups have no level in common.
        return math.inf
    return 2 * math.sqrt(h / (1 - h))


def _with_remainder(shares: Array) -> Array:
    """Return the shares of some levels, followed by the share of all other rows."""
    return np.append(shares, max(1 - shares.sum(), 0))
