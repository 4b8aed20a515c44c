"""Weights of evidence and information values (Siddiqi 2006, "Credit Risk Scorecards", chapter 6).

`counts` is always int64 [bins, 2]: the pooled rows without and with the event. Nothing here is summed over members.
"""

import math
from typing import NamedTuple

import numpy as np

from p2pfl.mpc.study import Array
from p2pfl.studies.distributions import chi_squared_p
from p2pfl.studies.sums import sums_by

DIGITS = 9
"""Information values are compared to so many decimals, because `log` differs between processors in its last bits."""
KEPT_SHARE = 0.75
"""Joining bins loses information if less than this share of the information value stays."""
CHANCE = 0.01
"""The p-value below which that loss is more than chance."""


def weights_of_evidence(counts: Array) -> Array:
    """Return each bin's ln(share of the others / share of the events)."""
    shares = _class_shares(counts, counts.sum(0))
    return np.asarray(np.log(shares[:, 0] / shares[:, 1]))


def information_value(counts: Array, classes: Array | None = None) -> float:
    """Return the sum over the bins of (share of the others - share of the events) times the weight of evidence.

    `classes` are the sizes of both classes, if the bins do not have all rows.
    """
    others, events = _class_shares(counts, counts.sum(0) if classes is None else classes).T
    return math.fsum((others - events) * np.log(others / events))


def _class_shares(counts: Array, classes: Array) -> Array:
    """Return each bin's share of each class. A bin that lacks a class gets half a row of each, for a finite weight."""
    has_both = counts.all(1, keepdims=True)
    return np.asarray(np.where(has_both, counts, counts + 0.5) / classes)


def loses_information(counts: Array, groups: Array) -> bool:
    """Return whether joining bins in these groups costs a quarter of the information value, and more than chance does.

    Chance is judged by the likelihood-ratio test of one rate for each group against one for each bin.
    """
    joined = sums_by(groups, counts)
    if information_value(joined) >= KEPT_SHARE * information_value(counts):
        return False
    group_rates = joined / joined.sum(1, keepdims=True)  # each class's share of a group's rows, [groups, 2]
    bin_sizes = counts.sum(1, keepdims=True)
    expected = group_rates[groups] * bin_sizes  # the counts if each bin had the rates of its group
    is_filled = counts > 0
    statistic = 2 * math.fsum(counts[is_filled] * np.log(counts[is_filled] / expected[is_filled]))
    return bool(chi_squared_p(statistic, len(counts) - len(joined)) < CHANCE)


def monotone_groups(counts: Array, ordered: int) -> Array:
    """Return each bin's group, such that the rate of events only rises or only falls: whichever keeps more information.

    Only the first `ordered` bins have an order. Each later one, such as that of missing values, stays alone.
    """
    candidates = []
    for direction in (1, -1):
        sizes = [run.bins for run in _monotone_runs(counts[:ordered], direction)]
        sizes += [1] * (len(counts) - ordered)
        candidates.append(np.repeat(np.arange(len(sizes)), sizes))
    return max(candidates, key=lambda groups: round(information_value(sums_by(groups, counts)), DIGITS))


class _Run(NamedTuple):
    """Neighboring bins that have joined."""

    others: int
    events: int
    bins: int


def _monotone_runs(counts: Array, direction: int) -> list[_Run]:
    """Return runs whose rates rise (`direction` 1) or fall (-1), by pooling adjacent violators."""
    runs: list[_Run] = []
    for others, events in counts.tolist():
        run = _Run(others, events, 1)
        while runs and not _may_follow(runs[-1], run, direction):
            before = runs.pop()
            run = _Run(before.others + run.others, before.events + run.events, before.bins + run.bins)
        runs.append(run)
    return runs


def _may_follow(first: _Run, second: _Run, direction: int) -> bool:
    """Return whether both runs have both classes, and their odds are in order. Integers decide, so members agree."""
    has_both_classes = min(first.others, first.events, second.others, second.events) > 0
    # The odds are events / others. This is the second's minus the first's, multiplied by both denominators.
    rise = second.events * first.others - first.events * second.others
    return has_both_classes and direction * rise > 0
