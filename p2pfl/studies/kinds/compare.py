"""The study "compare": tests of whether numbers differ between groups.

The rows are spread over several members, and each runs this code on its own rows. A function that returns `Sums` is a
generator: at each `yield from` it hands in this member's numbers, and gets their *pooled* totals over all members. A
figure that rests on too few rows would expose them, so it is *hidden*: nan in computations, `HIDDEN` in tables.
"""

import math
from collections.abc import Mapping, Sequence
from typing import Annotated, NamedTuple, Self

import numpy as np
from pydantic import Field

from p2pfl.mpc.study import Array, NoAnswer, StudyMember, Sums
from p2pfl.studies.answer import HIDDEN, Answer, Caution, Table, has_hidden, shown
from p2pfl.studies.column_names import Name, Names, Needs, Usable, only_numbers
from p2pfl.studies.disclosure import HIDDEN_COUNT, LOWER_MIN_ROWS, few_rows_differ
from p2pfl.studies.distributions import chi_squared_p, critical_value, f_p, two_sided_p
from p2pfl.studies.pooled import moments, pooled_ranks
from p2pfl.studies.rows import Rows
from p2pfl.studies.study import Study
from p2pfl.studies.sums import add_up

MAX_NAMED_COLUMNS = 3
"""The most columns that a title lists by name. For more, it gives their number."""
TEST_COLUMNS = ("column", "test", "statistic", "df", "df of rows", "p", "difference", "2.5 %", "97.5 %")


class _Group(NamedTuple):
    """One column in one group: this member's values (`sample`), and the pooled count, mean and variance."""

    level: str
    sample: Array
    rows: int
    mean: float
    variance: float

    def is_hidden(self) -> bool:
        """Return whether the group has values, but no mean."""
        return self.rows != 0 and math.isnan(self.mean)


class _Test(NamedTuple):
    """A line of the table "tests", after the column's name."""

    name: str
    statistic: float
    df: float | None
    denominator_df: float | None
    p: float
    difference: float | None = None
    low: float | None = None
    high: float | None = None


class Compare(Study):
    """Compare numbers between the groups of --by: Welch's test, analysis of variance, and a test of ranks."""

    kind = "compare"
    reveals = "each group's count, mean, deviation, median and sum of ranks, and fine quantiles: rows' own values"
    compares_groups = True

    by: Annotated[Name, Field(description="The column whose values are compared.")]
    columns: Annotated[Names, Field(description="The numbers. Default: all.")] = ()

    def needs(self) -> Needs:
        """Return the columns, which may have missing values."""
        return Needs(self.columns)

    def completed(self, usable: Usable) -> Self:
        """Return the terms, by default with all numbers as columns."""
        return super().completed(only_numbers(usable))

    def subject(self) -> str:
        """Return the columns' names, or their number."""
        if len(self.columns) > MAX_NAMED_COLUMNS:
            return f"Comparison of {len(self.columns)} columns"
        return f"Comparison of {', '.join(self.columns)}"

    def check(self, rows: Rows) -> None:
        """Check that the columns hold numbers."""
        for name in self.columns:
            rows[name].numbers()

    def compute(self, member: StudyMember, rows: Rows) -> Sums[Answer]:
        """Return the tests of each column, and each group's count, mean and deviation."""
        group_rows, notes = yield from self.groups(member, rows)
        if len(group_rows) < 2:
            has_small_groups = bool(notes)  # The only note so far names the groups that are left out.
            advice = LOWER_MIN_ROWS if has_small_groups else "name another column with --by"
            raise NoAnswer(f"only one value of {self.by!r} has enough rows; {advice}")
        groups = yield from self._described_groups(member, group_rows)
        tests = yield from _tests_table(member, groups)
        described = self._groups_table(groups)
        hidden_lines = filter(has_hidden, described.rows)
        hidden = [f"{column} for {self.by} = {level}" for column, level, *_ in hidden_lines]
        if hidden:
            notes.append(Caution(f"Hidden groups enter no test: {', '.join(hidden)}."))
        if len(group_rows) == 2:
            notes.append("The difference is the first group's mean less the second's.")
        return Answer([tests, described], notes)

    def _described_groups(self, member: StudyMember, group_rows: Mapping[str, Rows]) -> Sums[dict[str, list[_Group]]]:
        """Return the groups of each column, with their moments."""
        samples = {}
        for name in self.columns:
            for level, rows in group_rows.items():
                values = rows[name].numbers()
                samples[name, level] = values[~np.isnan(values)]
        # A column is rare if only a few of all rows have a value, or an unusual one. Then it is hidden in every group.
        # If each group were judged by itself, the pattern of shown and hidden groups would tell where those rows are.
        whole_columns = [np.concatenate([samples[name, level] for level in group_rows]) for name in self.columns]
        few_differ = yield from few_rows_differ(member, whole_columns)
        is_rare = dict(zip(self.columns, few_differ, strict=True))
        for name, level in samples:
            if is_rare[name]:
                samples[name, level] = np.zeros(0)
        pooled = yield from moments(member, list(samples.values()), names=[name for name, _ in samples])

        groups: dict[str, list[_Group]] = {name: [] for name in self.columns}
        for at, ((name, level), sample) in enumerate(samples.items()):
            size = HIDDEN_COUNT if is_rare[name] else pooled.rows[at]
            groups[name].append(_Group(level, sample, size, pooled.mean[at], pooled.variance[at]))
        return groups

    def _groups_table(self, groups: Mapping[str, Sequence[_Group]]) -> Table:
        lines = []
        for name in self.columns:
            for group in groups[name]:
                if group.is_hidden():
                    lines.append([name, group.level, shown(group.rows), HIDDEN, HIDDEN])
                else:
                    lines.append([name, group.level, shown(group.rows), group.mean, group.variance**0.5])
        return Table("groups", "Groups", ["column", self.by, "count", "mean", "deviation"], lines)


def _tests_table(member: StudyMember, all_groups: Mapping[str, Sequence[_Group]]) -> Sums[Table]:
    """Return the tests of each column that has two or more groups with a variance."""
    tested = {}
    for name, groups in all_groups.items():
        # A hidden group enters no test: the statistic would give its mean away.
        open_groups = [group for group in groups if math.isfinite(group.variance)]
        if len(open_groups) > 1:
            tested[name] = open_groups
    rank_sums = yield from _rank_sums(member, list(tested.values()))

    lines = []
    for (name, groups), (sums, ties) in zip(tested.items(), rank_sums, strict=True):
        n = np.array([group.rows for group in groups], float)
        means = np.array([group.mean for group in groups])
        variances = np.array([group.variance for group in groups])
        with np.errstate(all="ignore"):  # Constant groups give statistics that do not exist.
            if len(groups) == 2:
                welch, of_ranks = _welch_t(n, means, variances), _mann_whitney(n, sums, ties)
            else:
                welch, of_ranks = _welch_f(n, means, variances), _kruskal_wallis(n, sums, ties)
            lines += [[name, *test] for test in (welch, _analysis_of_variance(n, means, variances), of_ranks)]
    for name, groups in all_groups.items():
        if name not in tested and any(group.is_hidden() for group in groups):
            lines.append([name, "all tests", HIDDEN, None, None, HIDDEN, None, None, None])
    return Table("tests", "Tests", TEST_COLUMNS, lines)


def _rank_sums(member: StudyMember, columns: Sequence[Sequence[_Group]]) -> Sums[list[tuple[Array, Array]]]:
    """Return for each column its groups' pooled sums of ranks, and the sizes of its ties."""
    samples = [np.concatenate([group.sample for group in groups]) for groups in columns]
    sizes = np.array([sum(group.rows for group in groups) for groups in columns], int)
    all_ranks = yield from pooled_ranks(member, samples, sizes)
    # Ranks of ties can end in a half, so they are summed doubled, as integers. Each column's ranks are in the order of
    # its groups, and are split by group again here.
    own_sums = []
    for groups, ranks in zip(columns, all_ranks, strict=True):
        ends = np.cumsum([len(group.sample) for group in groups[:-1]])
        own_sums.append([doubled.sum() for doubled in np.split(ranks.doubled, ends)])
    doubled_sums = yield from add_up("ranks", *own_sums, kind=np.int64)
    return [(doubled / 2, ranks.ties) for doubled, ranks in zip(doubled_sums, all_ranks, strict=True)]


def _welch_t(n: Array, means: Array, variances: Array) -> _Test:
    """Return the test of Welch (1947) for two groups of sizes `n`, with the 95 % interval of their difference."""
    difference = means[0] - means[1]
    error = np.sqrt((variances / n).sum())
    df = error**4 / ((variances / n) ** 2 / (n - 1)).sum()
    t = difference / error
    half_width = critical_value(df) * error
    return _Test(
        "Welch's t", t, df, None, two_sided_p(t, df), difference, difference - half_width, difference + half_width
    )


def _welch_f(n: Array, means: Array, variances: Array) -> _Test:
    """Return the test of Welch (1951) for k groups with unequal variances."""
    k = len(n)
    weights = n / variances
    grand_mean = weights @ means / weights.sum()
    correction = ((1 - weights / weights.sum()) ** 2 / (n - 1)).sum() / (k * k - 1)
    f = weights @ (means - grand_mean) ** 2 / (k - 1) / (1 + 2 * (k - 2) * correction)
    denominator_df = 1 / (3 * correction)
    return _Test("Welch's F", f, k - 1, denominator_df, f_p(f, k - 1, denominator_df))


def _analysis_of_variance(n: Array, means: Array, variances: Array) -> _Test:
    """Return the one-way analysis of variance, which assumes equal variances."""
    df = len(n) - 1
    residual_df = int(n.sum()) - len(n)
    grand_mean = n @ means / n.sum()
    between = n @ (means - grand_mean) ** 2 / df
    within = (n - 1) @ variances / residual_df
    f = between / within
    return _Test("analysis of variance", f, df, residual_df, f_p(f, df, residual_df))


def _tie_correction(rows: float, ties: Array) -> float:
    """Return the factor by which ties of these sizes lower the variance of a sum of ranks."""
    correction: float = 1 - (ties.astype(float) ** 3 - ties).sum() / (rows**3 - rows)
    return correction


def _mann_whitney(n: Array, rank_sums: Array, ties: Array) -> _Test:
    """Return the test of Mann and Whitney (1947) by the normal approximation, with the correction for continuity."""
    rows = n.sum()
    pairs = n.prod()
    u = rank_sums[0] - n[0] * (n[0] + 1) / 2
    deviation = np.sqrt(pairs * (rows + 1) / 12 * _tie_correction(rows, ties))
    z = np.maximum(abs(u - pairs / 2) - 0.5, 0) / deviation
    return _Test("Mann-Whitney U", u, None, None, two_sided_p(z))


def _kruskal_wallis(n: Array, rank_sums: Array, ties: Array) -> _Test:
    """Return the test of Kruskal and Wallis (1952)."""
    rows = n.sum()
    squares = (rank_sums / n - (rows + 1) / 2) ** 2  # of each group's mean rank about the mean of all ranks
    h = 12 / (rows * (rows + 1)) * n @ squares / _tie_correction(rows, ties)
    df = len(n) - 1
    return _Test("Kruskal-Wallis H", h, df, None, chi_squared_p(h, df))
