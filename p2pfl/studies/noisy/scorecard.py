"""The study "scorecard" with differential privacy: a logistic regression on binned columns, written as points.

Each row has one of two *classes*: without or with the *event*. The study spends its privacy budget in three steps:

1. A *survey* counts the classes, and finds the range of each numeric column.
2. Each column is divided into *cells*: its levels or ranges, and a last cell for missing values. The members count the
   classes in each cell. `scorecard_bins.py` joins the cells into *bins*, each with its weight of evidence (WoE).
3. Five Newton steps fit the regression, in which each column's value is the weight of the row's bin.

Every member runs this code on its own rows. Each `yield from` waits for sums over all members, which go through the
`Gate`: it adds the noise, and charges a *share* of the budget. A *deviation* is the standard deviation of that noise.

Weights of evidence and slopes are drawn toward a prior as far as they are noisy. That helps predictions, but leaves no
honest interval, so the answer has none.
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import replace

import numpy as np

from p2pfl.mpc.study import Array, Sums
from p2pfl.studies.answer import MODEL_FILE, Answer, Caution, Table
from p2pfl.studies.fitting.coefficients import INTERCEPT, Coefficients
from p2pfl.studies.kinds.scorecard import Scorecard
from p2pfl.studies.levels import Schema
from p2pfl.studies.models.additive import ENDLESS, Additive, Part
from p2pfl.studies.models.fitted import Fitted, about
from p2pfl.studies.noisy.cells import labels_of, no_rows
from p2pfl.studies.noisy.errors import count_note
from p2pfl.studies.noisy.gate import Gate
from p2pfl.studies.noisy.needs import LIST_TEXT, at_least, too_noisy, verify_needs
from p2pfl.studies.noisy.scorecard_bins import CountedColumn, binning_of, cell_of_row
from p2pfl.studies.noisy.slope import Bounds, Sample, Shares, slope_at
from p2pfl.studies.noisy.study import NoisyStudy
from p2pfl.studies.noisy.survey import Cells, Histogram, Survey, noisy_counts, survey
from p2pfl.studies.plots import Plot, Series
from p2pfl.studies.rows import Column, Rows
from p2pfl.studies.scorecards.binning import WEAK, Binning

SURVEY_SHARE = 0.1
"""The share of the budget for the survey's first count."""
BINS_SHARE = 0.6
"""The share for counting the cells, of the budget that is left after the survey."""
STEPS = 5
STEP = Shares(information=0.06, score=0.1399)
"""The shares for the two sums of each Newton step, of the budget that is left after the cells."""
LEAST_CLASS = 10
"""The rarer class must have at least this many times as many rows as the deviation of a cell's count."""
_DEVIATIONS_PER_BIN = 5
"""Limits the bins of a numeric column: on average, a bin's rows of the rarer class must be this many times the
deviation of its count."""
_FEWEST_BINS = 3
_ADVISED_FACTOR = 4
"""If no column stands out of the noise, the error advises to bring this many times as many rows."""
MAX_WIDTH = 100
"""The most columns of the model."""
PRIOR_SLOPE = -0.7
"""The prior mean of a slope. A column alone has the slope -1. Beside correlated columns, it is usually nearer to 0."""
PRIOR_DEVIATION = 0.3
"""The prior standard deviation of a slope."""


class NoisyScorecard(NoisyStudy[Scorecard]):
    """Bins, their weights of evidence, and points."""

    reveals = "a histogram of each column, the events in each bin, and weighted sums in five steps, all with noise"
    offered = ("target", "positive", "columns", "bins", "cuts", "not_monotone", "min_iv", "points", "odds", "pdo")

    def verify(self, columns: Schema) -> None:
        """Check the coding of the target, and that only numbers have cuts."""
        self.terms.check(no_rows(columns))

    def compute(self, gate: Gate, rows: Rows) -> Sums[Answer]:
        """Return the points of each bin, the slopes and the bins behind them, and the model."""
        terms = self.terms
        labels = labels_of(rows[terms.target], terms.positive)
        columns = [rows[name] for name in terms.columns]
        # Numeric columns need a histogram, unless the user has given their cuts.
        to_cut = {each.name: each.values for each in columns if not each.levels and each.name not in terms.cuts}
        class_table = Cells(of_row=labels, size=2)  # It asks for the number of rows with each label.
        surveyed = yield from survey(gate, SURVEY_SHARE, to_cut, [class_table])
        (class_rows,) = surveyed.counts  # [2], without and with the event

        binnings, deviation = yield from self._binnings(gate, columns, labels, surveyed)
        ranked = dict(sorted(binnings.items(), key=lambda pair: -pair[1].information_value))
        used = self._informative(ranked, surveyed.rows)
        estimates = yield from _fit(gate, used, labels, class_rows)

        answer = self._answer_of(rows, ranked, used, estimates, round(surveyed.rows), deviation)
        if without_range := [name for name, histogram in surveyed.histograms.items() if not histogram.rows.any()]:
            note = Caution(f"Too few values to find the bins of {', '.join(without_range)}; give them with --cuts.")
            return replace(answer, notes=[*answer.notes, note])
        return answer

    def _binnings(
        self, gate: Gate, columns: Sequence[Column], labels: Array, surveyed: Survey
    ) -> Sums[tuple[dict[str, Binning], float]]:
        """Count the classes in all cells. Return each column's bins by its name, and the deviation of a count."""
        (class_rows,) = surveyed.counts
        share = gate.left * BINS_SHARE
        expected_deviation = gate.multiplier(share) * math.sqrt(len(columns))  # A row counts once in each column.
        rarer_rows = class_rows.min()
        # Refuse the study if noise would drown the rarer class. A column whose range is unknown only gets a note.
        need = at_least(LEAST_CLASS * expected_deviation, "rows of the rarer class", rarer_rows, surveyed.deviation)
        verify_needs([need], surveyed.rows, self.epsilon)

        affordable_bins = int(rarer_rows / (_DEVIATIONS_PER_BIN * expected_deviation))
        most_bins = min(max(affordable_bins, _FEWEST_BINS), self.terms.bins)
        all_edges = [self._edges(column, surveyed.histograms.get(column.name), most_bins) for column in columns]
        tables = []
        for column, edges in zip(columns, all_edges, strict=True):
            cell_count = len(edges)  # one between each two edges, and one for missing values
            flat_index = 2 * cell_of_row(column, edges) + labels  # into the table [cells, 2 classes]
            tables.append(Cells(of_row=flat_index, size=2 * cell_count))
        all_counts, deviation = yield from noisy_counts(gate, "bins", share, tables)

        binnings = {}
        for column, edges, counts in zip(columns, all_edges, all_counts, strict=True):
            is_cut_by_survey = column.name in surveyed.histograms
            is_monotone = is_cut_by_survey and column.name not in (self.terms.not_monotone or ())
            counted = CountedColumn(column, edges, counts.reshape(-1, 2), deviation)
            binnings[column.name] = binning_of(counted, class_rows, is_monotone=is_monotone)
        return binnings, deviation

    def _edges(self, column: Column, histogram: Histogram | None, most_bins: int) -> Array:
        """Return the edges of a column's cells. Cell i holds the values from edges[i] to below edges[i + 1]."""
        if column.levels:
            return np.arange(len(column.levels) + 1.0)
        cuts = np.unique(self.terms.cuts.get(column.name, ()))
        if histogram and histogram.rows.any():
            cuts = np.nextafter(histogram.cuts(most_bins), np.inf)  # A value at the survey's cut belongs below it.
        return np.array([-ENDLESS, *cuts, ENDLESS])

    def _informative(self, ranked: Mapping[str, Binning], all_rows: float) -> dict[str, Binning]:
        """Return the best columns, of those whose information value reaches the study's `min_iv`."""
        least = max(self.terms.min_iv, 1e-9)
        names = [name for name, binning in ranked.items() if binning.information_value >= least]
        if not names:
            problem = f"no column has an information value of {self.terms.min_iv:g} that stands out of the noise"
            other_advice = f"{LIST_TEXT}. Or name others with --columns"
            raise too_noisy(problem, _ADVISED_FACTOR, all_rows, self.epsilon, other_advice)
        return {name: ranked[name] for name in names[:MAX_WIDTH]}

    def _answer_of(
        self,
        rows: Rows,
        ranked: Mapping[str, Binning],
        used: Mapping[str, Binning],
        estimates: Array,
        all_rows: int,
        deviation: float,
    ) -> Answer:
        """Return the tables, the plot and the model. `ranked` has all columns, and `used` those of the model."""
        terms = self.terms
        intercept, slopes = float(estimates[0]), estimates[1:]
        card, model_terms = terms.card_and_terms(used, intercept, slopes, all_rows)
        classes = rows[terms.target].classes(terms.positive)
        body = Additive(link="logit", intercept=intercept, terms=tuple(model_terms), takes_missing=True)
        model = Fitted(about("scorecard", rows, list(used), Part(column=terms.target), classes=classes), body)

        no_covariance = np.full((len(estimates), len(estimates)), np.nan)
        names = [INTERCEPT, *used]
        coefficients = Coefficients(names, np.ones(len(names), bool), estimates, no_covariance, ratio="odds ratio")
        value_lines = []
        bin_lines = []
        series = []
        for name, binning in ranked.items():
            bins = binning.filled_bins()
            value_lines.append([name, binning.information_value, len(bins)])
            bin_lines += [
                [name, each.label, each.rows, each.events, each.events / each.rows, each.weight] for each in bins
            ]
            series.append(Series(name, [each.weight for each in bins], names=[each.label for each in bins]))
        for_programs = [
            coefficients.table(),
            Table("values", "Information values", ["column", "IV", "bins"], value_lines),
            Table("bins", "Bins", ["column", "bin", "rows", "events", "rate", "WoE"], bin_lines),
        ]
        notes = [
            terms.scale_note(),
            f"The event is {terms.target} = {classes[1]}; WoE is ln(share of the others / share of the events).",
            f"{count_note(deviation, 'a cell')} "
            "Weights and slopes are cautious where it matters, and have no standard errors.",
        ]
        if weak := ", ".join(name for name in ranked if name not in used):
            notes.append(f"Left out for a low information value: {weak}.")
        if turned := ", ".join(name for name, slope in zip(used, slopes, strict=True) if slope > 0):
            notes.append(
                Caution(f"Beside the other columns, the points of {turned} run against its own evidence; review it.")
            )
        tables = [card, *(replace(table, is_shown=False) for table in for_programs)]
        plot = Plot("evidence", "Weights of evidence", "bars", "WoE", "", series)
        return Answer(tables, notes, [plot], {MODEL_FILE: model.to_json()})


def _fit(gate: Gate, binnings: Mapping[str, Binning], labels: Array, class_rows: Array) -> Sums[Array]:
    """Return the intercept, and the slope of each column's weights of evidence. It spends the rest of the budget."""
    x = np.array([np.ones(len(labels)), *(binning.row_weights() for binning in binnings.values())])  # [width, rows]
    width = len(x)
    others, events = class_rows
    sample = Sample(x, labels, rows=float(class_rows.sum()), rate=events / class_rows.sum())
    label_variance = sample.rate * (1 - sample.rate)
    # Noise is the same in every direction, so the columns are scaled to about equal variance. The variance of a
    # column's weights is about its information value.
    column_variances = np.array([1, *(max(binning.information_value, WEAK) for binning in binnings.values())])
    scales = 1 / np.sqrt(column_variances * label_variance)
    scaled = x * scales[:, None]
    # The bounds limit what one row z of `scaled` adds to each of the two sums.
    # Information: the row adds about label_variance * z z^T, and the bound is on label_variance * |z|^2. After
    # scaling, each of the `width` columns adds about 1 to that. So a typical row has the value `width`.
    # Score: the row adds z * residual, and a row at the first bound has |z| = sqrt(information_bound / label_variance).
    information_bound = 1.5 * width
    largest_residual = max(sample.rate, 1 - sample.rate)
    bounds = Bounds(information_bound, score=math.sqrt(information_bound / label_variance) * largest_residual)
    shares = STEP.of(gate.left)

    prior = np.r_[math.log(events / others), np.full(width - 1, PRIOR_SLOPE)]
    estimates = prior
    for step in range(STEPS):
        # The gradient (score) and the curvature (information) of the log likelihood, both with noise.
        derivatives = yield from slope_at(gate, sample, estimates, scaled, shares, bounds)
        inverse_information = derivatives.power(-1)  # a matrix power of the information
        newton_target = estimates + scales * (inverse_information @ derivatives.score)
        # Coefficient i moves by scales[i] * sum_j inverse_information[i, j] * score[j], and each score[j] has noise of
        # its own. So the variance of that move is (scales[i] * score_noise)^2 * sum_j inverse_information[i, j]^2.
        # It is divided by the number of steps so far, over which the noise averages out.
        amplification = (inverse_information * inverse_information).sum(1)
        noise_variances = (scales * derivatives.score_noise) ** 2 * amplification / (step + 1)
        shrunk_target = _posterior_mean(prior, newton_target, noise_variances)
        # Steps 0 and 1 go all the way. From step 1 on, `estimates` is the running mean of the targets.
        estimates = estimates + (shrunk_target - estimates) / max(step, 1)
    return np.asarray(estimates)


def _posterior_mean(prior: Array, measured: Array, noise_variances: Array) -> Array:
    """Return coefficients that are drawn toward their prior means, the further the noisier they are."""
    trust = PRIOR_DEVIATION**2 / (PRIOR_DEVIATION**2 + noise_variances)
    return np.asarray(prior + trust * (measured - prior))
