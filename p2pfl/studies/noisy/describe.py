"""The study "describe" with noise for differential privacy: Table 1, with counts, means, deviations and quantiles.

Each member runs `compute` on its own rows. Each `yield from` pools sums of all members through the `Gate`, which adds
the noise, and charges a *share* of the privacy budget. There are three steps, each with all columns and groups at once:

1. The *survey* counts the rows of each group (`describe_groups.py`), and makes a coarse histogram of each number.
2. Each number is limited to a range, and summed with its square. That gives means and deviations (`moments.py`).
3. Each column is counted in bins, or by its levels. That gives quantiles, shares and missing values.

Rows are summed in *cells*, one for each large group and one for all other rows, and each cell gets its own noise. The
size of the noise is given as its standard deviation, `noise` below. A count *stands out* if it exceeds `STANDS_OUT`
times that; a smaller one may be nothing but noise. Each figure also gets a line in the table "intervals".
"""

import math
from collections.abc import Mapping
from dataclasses import replace
from typing import NamedTuple

import numpy as np

from p2pfl.mpc.study import Array, Sums
from p2pfl.studies.answer import Answer, Caution, Cell, Table, error_of_interval
from p2pfl.studies.descriptive.column_summaries import Key
from p2pfl.studies.descriptive.table_one import (
    ALL,
    CategorySummary,
    LevelSummary,
    Noisy,
    NumberSummary,
    Summary,
    percent,
)
from p2pfl.studies.kinds.describe import Describe
from p2pfl.studies.noisy.cells import groups_of
from p2pfl.studies.noisy.describe_groups import Groups, large_groups
from p2pfl.studies.noisy.errors import STANDS_OUT, Estimate, count_note, estimate_of, intervals_table, quantile_of
from p2pfl.studies.noisy.gate import Gate
from p2pfl.studies.noisy.moments import Limits, Moments, limits_of, noisy_moments
from p2pfl.studies.noisy.study import NoisyStudy
from p2pfl.studies.noisy.survey import (
    BELOW_ZERO,
    Cells,
    Histogram,
    cells_between,
    closer_look,
    noisy_counts,
    rounded,
    survey,
)
from p2pfl.studies.rows import Column, Rows, first_few

SURVEY_SHARE = 0.12
"""The share of the privacy budget for the survey."""
CLOSER_SHARE = 0.06
"""The share for the closer look: a second, finer histogram of each number, which shows whether its tails are short."""
MOMENTS_WEIGHT = 1.5
"""The rest is divided between steps 2 and 3. The sums of a number get so many times the share of a column's counts."""
BIN_DEVIATIONS = 6
"""In a group of average size, a bin for quantiles has about so many times as many rows as its noise's deviation."""
_MIN_BINS, _MAX_BINS = 8, 256
_LEFT_OUT = {
    "mean": "A mean is left out where it does not stand out of the noise, for",
    "deviation": "A standard deviation (SD) is left out where it does not stand out of the noise, for",
    "quantiles": "A quantile is left out where it does not stand out of the noise, for",
}
_NO_ESTIMATE: tuple[Cell, ...] = (None, None, None, None)
"""The estimate, the error and the two ends of the interval, for a figure that the noise hides."""


class _Figure(NamedTuple):
    """A quantile or a standard deviation, and the ends of its 95 % interval. Each is None if it is not known."""

    value: Cell = None
    low: Cell = None
    high: Cell = None


class _Counts(NamedTuple):
    """The noisy counts of one column in one group.

    Attributes:
        bins: for a category, the rows with each level, of which the last is "(other)". For a number, the rows up to
            the first edge of its histogram, those between each two edges, and those above the last.
        present: the rows with any value.
        noise: the standard deviation of the noise in each bin.
    """

    bins: Array
    present: int
    noise: float


class NoisyDescribe(NoisyStudy[Describe]):
    """Counts, means, deviations and quantiles, by groups."""

    reveals = "a histogram of each column in each group, and the sums of its limited values and squares, all with noise"
    offered = ("columns", "quantiles", "by")

    def compute(self, gate: Gate, rows: Rows) -> Sums[Answer]:
        """Return the tables of the exact study, and the intervals of means, quantiles and shares."""
        columns = [rows[name] for name in self.terms.columns]
        numbers = {column.name: column.values for column in columns if not column.levels}
        surveyed = yield from survey(gate, SURVEY_SHARE, numbers, [groups_of(rows, self.terms.by)])
        groups = large_groups(rows, self.terms.by, surveyed, self.epsilon)
        histograms = surveyed.histograms

        limits, moments = yield from self._limited_moments(gate, numbers, histograms, groups)

        # Step 3 takes the rest of the budget. `gate.multiplier` gives the noise of one count for a share of the budget.
        # A row adds 1 to one count of each column. So its vector has the length sqrt(columns), which scales the noise.
        expected_noise = gate.multiplier(gate.left) * math.sqrt(len(columns))
        # A bin's rows are spread over the cells, and each cell should have `BIN_DEVIATIONS` times the noise.
        rows_per_bin = BIN_DEVIATIONS * (expected_noise * groups.cells.size)
        edges = {name: _bin_edges(histograms[name], limits[name], rows_per_bin) for name in numbers}
        to_count = [_cells_to_count(column, edges.get(column.name), groups.cells) for column in columns]
        totals, noise = yield from noisy_counts(gate, "counts", gate.left, to_count)

        summaries: dict[Key, Summary] = {}
        intervals: list[list[Cell]] = []
        beyond_limits = []
        for column, total in zip(columns, totals, strict=True):
            name = column.name
            for group, counts in _counts_by_group(total, noise, groups).items():
                key = Key(name, group)
                if column.levels:
                    summaries[key], lines = _category_summary(column, counts)
                else:
                    quantiles = self._quantiles(edges[name], counts, histograms[name])
                    summaries[key], lines = _number_summary(counts.present, moments[key], limits[name], quantiles)
                    if group == ALL and _has_many_beyond_limits(counts):
                        beyond_limits.append(name)
                intervals += [[name, group, *line] for line in lines]

        table_one, *for_programs = self.terms.tables(summaries, groups.sizes)
        tables = [
            _labelled(table_one, limits),
            *for_programs,
            intervals_table(["column", "group", "figure"], intervals),
        ]
        return Answer(tables, [*self._notes(groups, noise, limits, beyond_limits), *_notes_on_gaps(summaries)])

    def _limited_moments(
        self, gate: Gate, numbers: Mapping[str, Array], histograms: Mapping[str, Histogram], groups: Groups
    ) -> Sums[tuple[dict[str, Limits], dict[Key, Moments]]]:
        """Return the limits of each number, and the moments of its limited values in each group."""
        if not numbers:
            return {}, {}
        closer = yield from closer_look(gate, CLOSER_SHARE / len(numbers), numbers, histograms)
        weight_of_both_steps = MOMENTS_WEIGHT * len(numbers) + len(self.terms.columns)
        budget_share = gate.left * MOMENTS_WEIGHT * len(numbers) / weight_of_both_steps
        # The noise that the sum of a number over all rows will have. Its variance grows with the numbers, which divide
        # the budget among them, and with the cells, each of which adds noise of its own.
        noise = gate.multiplier(budget_share) * math.sqrt(len(numbers) * groups.cells.size)
        limits = {name: limits_of(histograms[name], closer.get(name), noise) for name in numbers}
        moments = yield from noisy_moments(gate, budget_share, numbers, limits, groups)
        return limits, moments

    def _quantiles(self, edges: Array, counts: _Counts, surveyed: Histogram) -> dict[str, _Figure]:
        """Return the study's quantiles of a number in a group, each by its name in the tables."""
        if counts.bins.sum() < 2 * STANDS_OUT * counts.noise * math.sqrt(len(counts.bins)):  # mostly noise
            return {percent(share): _Figure() for share in self.terms.quantiles}
        below = estimate_of(_shares_up_to_edges, counts.bins, counts.noise)
        plain_edges = np.where(edges == BELOW_ZERO, 0, edges)  # That tiny negative edge only sets the zeros apart.
        first, last = surveyed.ends()
        quantiles = {}
        for share in self.terms.quantiles:
            value, low, high = quantile_of(share, plain_edges, below)
            # Beyond the values that the survey has seen, it would be a guess, such as a negative income.
            is_known = isinstance(value, float) and first <= value <= last
            quantiles[percent(share)] = _Figure(value if is_known else None, low, high)
        return quantiles

    def _notes(self, groups: Groups, noise: float, limits: Mapping[str, Limits], beyond_limits: list[str]) -> list[str]:
        notes = [f"{count_note(noise)} So counts do not add up, and none is shown below 0."]
        if groups.left_out:
            notes.append(Caution(f"Too few rows for the noise: {self.terms.by} = {', '.join(groups.left_out)}."))
        if limits:
            notes.append("Means and deviations are those of limited values.")
        if beyond_limits:
            notes.append(
                Caution(f"Many values of {', '.join(beyond_limits)} lie beyond the limits, so rely on the quantiles.")
            )
        if len(groups.sizes) > 2:  # With all rows as one entry, there are at least two groups to compare.
            notes.append("Noise makes SMD larger, and it has no interval. It is the mean over all pairs of groups.")
        return notes


def _notes_on_gaps(summaries: Mapping[Key, Summary]) -> list[str]:
    """Return a note for each kind of figure that is left out of some number's summary."""
    lacking: dict[str, dict[str, None]] = {}
    for (name, _), summary in summaries.items():
        if isinstance(summary, NumberSummary):
            figures = {"mean": [summary.mean], "deviation": [summary.deviation], "quantiles": summary.quantiles}
            for figure in (figure for figure, cells in figures.items() if None in cells):
                lacking.setdefault(figure, {})[name] = None
    return [
        f"{_LEFT_OUT[figure]} {first_few([*names], 10)}; more rows, fewer columns or a higher --epsilon would help."
        for figure, names in lacking.items()
    ]


def _bin_edges(histogram: Histogram, limits: Limits, rows_per_bin: float) -> Array:
    """Return the edges of a number's bins, from one limit to the other. A bin has about so many rows of all groups."""
    bins = int(np.clip(math.fsum(histogram.rows) / rows_per_bin, _MIN_BINS, _MAX_BINS))
    # The survey's ends are edges too, so that a quantile in the outermost bin is not spread out up to a limit.
    precision = limits.reach * 1e-9  # `reach` is half of the distance between the limits.
    ends = [rounded(end, precision) for end in histogram.ends()]
    around_zero = [BELOW_ZERO, 0]  # Zeros get a bin of their own, because many columns have mostly zeros.
    edges = [*histogram.cuts(bins), *ends, *around_zero, limits.low, limits.high]
    return np.unique(np.clip(edges, limits.low, limits.high))


def _cells_to_count(column: Column, edges: Array | None, groups: Cells) -> Cells:
    """Return each row's cell in a flattened table [groups, bins + 1], whose last column is for missing values.

    `edges` is None for a category, whose bins are its levels.
    """
    if edges is None:
        bin_of_row, bins = column.values, len(column.levels)
    else:  # `cells_between` gives -1 up to the first edge, which is bin 0 here.
        bin_of_row, bins = cells_between(edges, column.values) + 1, len(edges) + 1
    width = bins + 1
    place_of_row = np.where(np.isnan(column.values), bins, bin_of_row)
    return Cells(groups.of_row * width + place_of_row, groups.size * width)


def _counts_by_group(total: Array, noise: float, groups: Groups) -> dict[str, _Counts]:
    """Return a column's counts in each group, given the noisy total of the table of `_cells_to_count`."""
    counts = {}
    for group, totals, group_noise in groups.totals(total.reshape(groups.cells.size, -1), noise):
        bins, missing = totals[:-1], totals[-1]
        present = groups.sizes[group]
        if missing > STANDS_OUT * group_noise:
            present = max(present - round(missing), 0)
        counts[group] = _Counts(bins, present, group_noise)
    return counts


def _shares_up_to_edges(bins: Array) -> Array:
    """Return the share of the rows up to each edge, [..., edges], given the rows in each bin, [..., edges + 1]."""
    return np.asarray(bins.cumsum(-1)[..., :-1] / bins.sum(-1, keepdims=True))


def _has_many_beyond_limits(counts: _Counts) -> bool:
    """Return whether a number's rows below its lower limit, or those above its upper limit, stand out."""
    below, above = counts.bins[0], counts.bins[-1]
    return bool(max(below, above) > STANDS_OUT * counts.noise)


def _number_summary(
    present: int, moments: Moments, limits: Limits, quantiles: Mapping[str, _Figure]
) -> tuple[NumberSummary, list[list[Cell]]]:
    """Return the summary of a number in a group, and its lines of the table "intervals"."""
    mean, *error_of_mean = moments.mean.cells(limits.low, limits.high) if moments.mean else _NO_ESTIMATE
    deviation = _standard_deviation(moments.variance)
    lines: list[list[Cell]] = [[f"mean of {limits}", mean, *error_of_mean]]
    for name, figure in {"their deviation": deviation, **quantiles}.items():
        lines.append([name, figure.value, None, figure.low, figure.high])  # These have no standard error.
    error = error_of_mean[0]
    # An interval may lack an end. The mean's error is then the nearest that is known.
    shown = [
        Noisy.of(each.value, error_of_interval(each.low, each.high) or error)
        for each in (deviation, *quantiles.values())
    ]
    return NumberSummary(present, Noisy.of(mean, error), shown[0], shown[1:]), lines


def _standard_deviation(variance: Estimate | None) -> _Figure:
    """Return the square root of a variance, and of the ends of its interval."""
    if variance is None:
        return _Figure()
    low, high = variance.interval(least=0)
    return _Figure(math.sqrt(variance.value), math.sqrt(low), math.sqrt(high))


def _category_summary(column: Column, counts: _Counts) -> tuple[CategorySummary, list[list[Cell]]]:
    """Return the summary of a category in a group, and its lines of the table "intervals"."""
    has_other_level = counts.bins[-1] > STANDS_OUT * counts.noise
    levels = column.levels if has_other_level else column.listed_levels
    rows_by_level = counts.bins[: len(levels)]
    shares = [list(_NO_ESTIMATE)] * len(levels)
    if rows_by_level.sum() > STANDS_OUT * counts.noise * math.sqrt(len(levels)):
        estimates = estimate_of(lambda tables: tables / tables.sum(-1, keepdims=True), rows_by_level, counts.noise)
        shares = [Estimate(value, error).cells(least=0, most=1) for value, error in zip(*estimates, strict=True)]
    summaries = []
    lines = []
    for level, rows, (share, *error_of_share) in zip(levels, rows_by_level.tolist(), shares, strict=True):
        summaries.append(LevelSummary(level, max(round(rows), 0), Noisy.of(share, error_of_share[0])))
        lines.append([f"share of {level}", share, *error_of_share])
    return CategorySummary(counts.present, summaries), lines


def _labelled(table_one: Table, limits: Mapping[str, Limits]) -> Table:
    """Return Table 1 with the limits in the label of each mean, and without the brackets of absent deviations."""
    labels = {f"{name}, mean (SD)": f"{name}, mean (SD) of {each}" for name, each in limits.items()}
    lines = [
        [labels.get(label, label), *(text.removesuffix(" ()") for text in texts)] for label, *texts in table_one.rows
    ]
    return replace(table_one, rows=lines)
