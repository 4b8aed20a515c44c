"""Tests of whether numbers differ between groups."""

import math
from collections.abc import Iterator
from typing import Annotated, Any, Self

import numpy as np
from pydantic import Field

from p2pfl.core.study import Array, NoAnswer, StudyMember, Sums
from p2pfl.studies.algebra import margin, special, two_sided
from p2pfl.studies.answer import HIDDEN, Answer, Table, shown
from p2pfl.studies.pooled import add_up, few_differ, moments, twice_ranks
from p2pfl.studies.rows import Rows
from p2pfl.studies.study import Name, Names, Needs, Study, Usable


class Compare(Study):
    """Compare numbers between the groups of --by: Welch's test, analysis of variance, and a test of ranks."""

    kind = "compare"
    reveals = "each group's count, mean, deviation, median and sum of ranks, and fine quantiles: rows' own values"
    compares_groups = True

    by: Annotated[Name, Field(description="The column whose values are compared.")]
    columns: Annotated[Names, Field(description="The numbers. Default: all.")] = ()

    def needs(self) -> Needs:
        """See `Study`."""
        return Needs(self.columns)

    def completed(self, usable: Usable) -> Self:
        """See `Study`."""
        return super().completed(lambda: {name: terms for name, terms in usable().items() if terms.kind == "number"})

    def subject(self) -> str:
        """See `Study`."""
        return f"Comparison of {', '.join(self.columns) if len(self.columns) < 4 else f'{len(self.columns)} columns'}"

    def check(self, rows: Rows) -> None:
        """See `Study`."""
        for name in self.columns:
            rows[name].numbers()

    def compute(self, seat: StudyMember, rows: Rows) -> Sums[Answer]:
        """See `Study`."""
        groups, notes = yield from self.groups(seat, rows)
        if len(groups) < 2:
            raise NoAnswer(f"only one value of {self.by!r} has enough rows; compare by another column")
        keys = [(name, level) for name in self.columns for level in groups]
        samples = [(each := groups[level][name].numbers())[~np.isnan(each)] for name, level in keys]
        places = np.arange(len(keys)).reshape(len(self.columns), -1)
        # What is small among all rows is hidden in each group, untested. "0, hidden" would show these rows' group.
        wholes = [np.concatenate([samples[at] for at in own]) for own in places]
        is_rare = (yield from few_differ(seat, wholes)).repeat(len(groups))
        samples = [each[: len(each) * (not rare)] for each, rare in zip(samples, is_rare, strict=True)]
        found = yield from moments(seat, samples)
        found.rows[is_rare] = -1
        tested = {name: own[np.isfinite(found.variance[own])] for name, own in zip(self.columns, places, strict=True)}
        tested = {name: own for name, own in tested.items() if len(own) > 1}
        pooled = [np.concatenate([samples[at] for at in own]) for own in tested.values()]
        ranks = yield from twice_ranks(seat, pooled, np.array([found.rows[own].sum() for own in tested.values()], int))
        own_sums = [
            [part.sum() for part in np.split(twice, np.cumsum([len(samples[at]) for at in own[:-1]]))]
            for own, (twice, _) in zip(tested.values(), ranks, strict=True)
        ]
        sums = yield from add_up("ranks", *own_sums, kind=np.int64)
        tests = []
        with np.errstate(all="ignore"):
            for (name, own), twice, (_, ties) in zip(tested.items(), sums, ranks, strict=True):
                n = found.rows[own].astype(float)
                lines = (*_of_means(n, found.mean[own], found.variance[own]), _of_ranks(n, twice / 2, ties))
                tests += [[name, *line, *[None] * (8 - len(line))] for line in lines]
        body = [
            [*key, shown(n), *([HIDDEN] * 2 if n and math.isnan(mean) else [mean, variance**0.5])]
            for key, n, mean, variance in zip(keys, *found[:3], strict=True)
        ]
        notes += ["Hidden groups enter no test."] * any(HIDDEN in line for line in body)
        notes.append(f"Tests of ranks are approximate: about {2 * seat.min_rows} neighboring rows count as tied.")
        notes += ["The difference is the first group's mean less the second's."] * (len(groups) == 2)
        head = ["column", "test", "statistic", "df", "df of rows", "p", "difference", "2.5 %", "97.5 %"]
        described = Table("groups", "Groups", ["column", self.by, "count", "mean", "deviation"], body)
        return Answer([Table("tests", "Tests", head, tests), described], notes)


def _of_means(n: Array, mean: Array, variance: Array) -> Iterator[list[Any]]:
    """Yield the tests of Welch (1947, 1951), and the analysis of variance."""
    k, weights = len(n), n / variance
    if k == 2:
        error, difference = np.sqrt((variance / n).sum()), mean[0] - mean[1]
        freedom = error**4 / ((variance / n) ** 2 / (n - 1)).sum()
        interval = difference - margin(freedom) * error, difference + margin(freedom) * error
        t = difference / error
        yield ["Welch's t", t, freedom, None, two_sided(t, freedom), difference, *interval]
    else:
        spread = ((1 - weights / weights.sum()) ** 2 / (n - 1)).sum() / (k * k - 1)
        f = weights @ (mean - weights @ mean / weights.sum()) ** 2 / (k - 1) / (1 + 2 * (k - 2) * spread)
        yield ["Welch's F", f, k - 1, 1 / (3 * spread), special().fdtrc(k - 1, 1 / (3 * spread), f)]
    rest = int(n.sum()) - k
    f = n @ (mean - n @ mean / n.sum()) ** 2 / (k - 1) / ((n - 1) @ variance / rest)
    yield ["analysis of variance", f, k - 1, rest, special().fdtrc(k - 1, rest, f)]


def _of_ranks(n: Array, sums: Array, ties: Array) -> list[Any]:
    """Return the test of Mann and Whitney, with the correction for continuity, or that of Kruskal and Wallis."""
    rows = n.sum()
    untied = 1 - (ties.astype(float) ** 3 - ties).sum() / (rows**3 - rows)
    if len(n) == 2:
        u = sums[0] - n[0] * (n[0] + 1) / 2
        z = np.maximum(abs(u - n.prod() / 2) - 0.5, 0) / np.sqrt(n.prod() * (rows + 1) / 12 * untied)
        return ["Mann-Whitney U", u, None, None, two_sided(z)]
    h = 12 / (rows * (rows + 1)) * n @ (sums / n - (rows + 1) / 2) ** 2 / untied
    return ["Kruskal-Wallis H", h, len(n) - 1, None, special().chdtrc(len(n) - 1, h)]
