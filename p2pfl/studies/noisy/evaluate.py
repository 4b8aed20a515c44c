"""The study "evaluate" with differential privacy: how well scores, or a model, separate two classes.

Members pool their rows only through the `Gate`, which adds noise to each sum and charges it a *share* of the job's
privacy budget. A function that returns `Sums` is a generator that pauses for each such sum. The steps are:

1. A *survey*, a coarse histogram, finds where the scores lie. It gives the cuts between *bands* of about equal size.
2. The rows are counted by class and band. That gives the AUC, the Kolmogorov-Smirnov statistic (KS) and the ROC curve.
3. If the scores are probabilities, a last sum gives the Brier score and the mean prediction in each decile.

A model's scores are its log odds, because the survey's histogram resolves these better than probabilities.
"""

import math
from typing import NamedTuple

import numpy as np

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.study import Array, Sums
from p2pfl.studies.answer import Answer, Table, table_of_columns, table_of_figures
from p2pfl.studies.boosting.forest import Forest
from p2pfl.studies.fitted import load_fitted
from p2pfl.studies.kinds.evaluate import Evaluate
from p2pfl.studies.levels import Schema
from p2pfl.studies.metrics import DECILES
from p2pfl.studies.noisy.cells import labels_of, numbers_of
from p2pfl.studies.noisy.errors import Estimate, count_note, estimate_of, intervals_table, rising
from p2pfl.studies.noisy.gate import Gate
from p2pfl.studies.noisy.needs import at_least
from p2pfl.studies.noisy.study import NoisyStudy
from p2pfl.studies.noisy.survey import BELOW_ZERO, Cells, Histogram, Survey, noisy_counts, survey
from p2pfl.studies.plots import Plot, Series
from p2pfl.studies.rows import Rows, count

SURVEY_SHARE = 0.08
CALIBRATION_SHARE = 0.06
_USUAL_BANDS_SHARE = 0.8
"""About the share of the budget that the other two steps leave for the bands."""
_FEWEST_BANDS = 8
_MANY_BANDS = 32
"""Beyond so many, the number of bands grows more slowly; see `_band_count`."""
_MOST_BANDS = 200
MANY_TIES = 0.15
"""A note warns if the two rows share a band in more than this share of the pairs of an event and another row."""
LEAST_CLASS = 10
"""The size of the rarer class must be at least so many standard deviations of the noise in its sum over the bands."""


class _Scored(NamedTuple):
    """All rows with their scores. The arrays are [rows], and NaN where a value is missing.

    Attributes:
        labels: 1 for the event, else 0.
        scores: higher where the event is likelier.
        event: the name of the class that counts as the event.
    """

    labels: Array
    scores: Array
    event: str


class _Bands(NamedTuple):
    """The bands of scores, from low to high.

    Attributes:
        cuts: the scores between them, [bands - 1].
        band_of_row: for each of this member's rows.
        counts: the noisy rows of all members, [2, bands]: first those without the event, then the events.
        deviation: of the noise in each count.
    """

    cuts: Array
    band_of_row: Array
    counts: Array
    deviation: float


class _Calibration(NamedTuple):
    """The Brier score, and a table with the predicted and the observed rate of each decile."""

    brier: Estimate
    table: Table


class NoisyEvaluate(NoisyStudy[Evaluate]):
    """AUC, KS, Brier score and calibration of a model or a column of scores."""

    reveals = "a histogram of the scores, the events in each band of them, and sums of the predictions, all with noise"
    offered = ("model", "score", "target", "positive", "higher_is_safer", "all_rows", "columns")

    def verify(self, columns: Schema) -> None:
        """Check that a model has two classes, and is measured on all rows."""
        if not self.terms.model:
            return
        about = load_fitted(self.terms.model).about
        if len(about.classes) != 2:
            raise InvalidConfig(
                "with noise, evaluate takes only two classes, since other errors have no bound; remove --epsilon"
            )
        if about.held_out and not self.terms.all_rows:
            raise InvalidConfig(
                "which rows a model held out depends on other rows, so noise cannot cover it; add --all-rows"
            )
        if missing := [name for name in about.columns if name not in columns]:
            raise InvalidConfig(f"the model reads {missing[0]!r}, which the study does not name; propose it anew")

    def is_usable(self, rows: Rows) -> Array:
        """Return which rows have a class and a score."""
        scored = self._scored(rows)
        return np.asarray(np.isfinite(scored.labels) & np.isfinite(scored.scores))

    def compute(self, gate: Gate, rows: Rows) -> Sums[Answer]:
        """Return the metrics with their intervals, the ROC curve, and for probabilities the calibration."""
        scored = self._scored(rows)
        name = self.terms.score or "the model's scores"
        surveyed = yield from survey(gate, SURVEY_SHARE, {name: scored.scores}, [Cells(scored.labels, 2)])
        noise = gate.multiplier(_USUAL_BANDS_SHARE)  # the expected deviation of the noise in a band's count
        band_count = _band_count(surveyed.rows, noise)
        self._verify_enough_rows(surveyed, noise, band_count)

        histogram = surveyed.histograms[name]
        has_probabilities = bool(self.terms.model) or _are_probabilities(histogram, surveyed.deviation)
        share = gate.left - CALIBRATION_SHARE if has_probabilities else gate.left
        bands = yield from _count_in_bands(gate, share, scored, _cuts_of_bands(histogram, band_count))
        calibration = None
        if has_probabilities:
            edges = self._probabilities(np.r_[-np.inf, bands.cuts, np.inf])
            calibration = yield from _calibration(gate, scored.labels, self._probabilities(scored.scores), bands, edges)
        return self._answer(scored.event, bands, calibration)

    def _verify_enough_rows(self, surveyed: Survey, noise: float, band_count: int) -> None:
        """Refuse if the noise would drown the rarer class. The refusal advises how many rows would be enough."""
        (class_sizes,) = surveyed.counts
        rarer_class = class_sizes.min()
        least = LEAST_CLASS * noise * math.sqrt(band_count)
        need = at_least(least, "rows of the rarer class", rarer_class, surveyed.deviation)
        # With g times the rows there are up to sqrt(g) times the bands, so `least` grows by g^(1/4). To make up for a
        # shortfall s, g must therefore be s^(4/3), and the advice is s^(1/3) times the present `least`.
        shortfall = max(least / max(rarer_class, surveyed.deviation), 1)
        surveyed.verify(self.epsilon, need._replace(enough=least * shortfall ** (1 / 3)))

    def _answer(self, event: str, bands: _Bands, calibration: _Calibration | None) -> Answer:
        """Return the tables, notes and plots. They follow from the noisy sums, and cost no further budget."""
        counts = bands.counts
        auc = estimate_of(_auc, counts, bands.deviation)
        ks, ks_bounds = _ks(counts, bands.deviation)
        figures = {"rows": round(counts.sum()), "events": round(counts[1].sum()), "AUC": _within_0_and_1(auc), "KS": ks}
        intervals = [["AUC", *auc.cells(least=0, most=1)]]
        tables, plots = _roc(counts)
        notes = [
            f"The AUC and KS are those of {len(bands.cuts) + 1} bands of scores. "
            f"{count_note(bands.deviation, 'a band')}",
            f"The event is {self.terms.target} = {event}.",
        ]
        if calibration is None:
            notes.append("The scores are no probabilities of the event, so nothing is calibrated.")
        else:
            figures["Brier score"] = _within_0_and_1(calibration.brier)
            intervals.append(["Brier score", *calibration.brier.cells(least=0, most=1)])
            tables.insert(0, calibration.table)
            points = Series("", calibration.table["predicted"], calibration.table["observed"])
            plots.append(
                Plot("calibration", "Calibration", "lines", "predicted", "observed", [points], has_diagonal=True)
            )
        notes += [*_notes_on_ties(counts), *self._hints(auc)]
        metrics = table_of_figures("metrics", "Quality", figures)
        return Answer([metrics, *tables, ks_bounds, intervals_table(["figure"], intervals)], notes, plots)

    def _scored(self, rows: Rows) -> _Scored:
        """Return the classes of the rows, and their scores: those in the named column, or else the model's."""
        terms = self.terms
        target = rows[terms.target]
        if terms.score:
            scores = numbers_of(rows[terms.score])
            direction = -1 if terms.higher_is_safer else 1
            return _Scored(labels_of(target, terms.positive), direction * scores, target.event(terms.positive))
        model = load_fitted(terms.model)
        numbers = [name for name, column in model.about.columns.items() if not column.values]
        inputs = model.inputs({**rows, **{name: rows[name].without_unlisted() for name in numbers}})
        if isinstance(model.body, Forest):
            # The proposer writes the trees. A long branch that only one person enters would show in the running time.
            margins = model.body.margins(np.array([inputs[name] for name in model.body.names]).T, visits_all=True)
        else:
            margins = model.margins(inputs, count(rows))
        return _Scored(model.truth(target), margins[:, 0], model.about.classes[1])

    def _probabilities(self, scores: Array) -> Array:
        """Return the probabilities for scores: a model's are log odds, and a column's are probabilities already."""
        return np.asarray(1 / (1 + np.exp(-scores))) if self.terms.model else scores.clip(0, 1)

    def _hints(self, auc: Estimate) -> list[str]:
        if self.terms.model:
            return ["Rows that the model was trained on make it look better than it is."]
        if auc.value >= 0.5:
            return []
        change = "remove" if self.terms.higher_is_safer else "add"
        return [f"An AUC below 0.5 means that {self.terms.score} runs the other way; {change} --higher-is-safer."]


def _band_count(rows: float, noise: float) -> int:
    """Return the number of bands, given the deviation of the noise in a band's count.

    Each further band adds noise to the AUC, and fewer bands bias it by about 1 / bands². Once that bias is small beside
    the sampling error, it stays so if the bands grow with the fourth root of the rows.
    """
    bands = math.sqrt(max(rows, 0) / noise)
    if bands > _MANY_BANDS:
        bands = math.sqrt(_MANY_BANDS * bands)
    return int(np.clip(bands, _FEWEST_BANDS, _MOST_BANDS))


def _cuts_of_bands(histogram: Histogram, band_count: int) -> Array:
    """Return the scores between the bands. If many scores are 0, they get a band of their own."""
    cuts = histogram.cuts(band_count)
    lowest, _ = histogram.ends()
    if 0 in cuts and lowest < BELOW_ZERO:  # Else 0 would share its band with -1, as in a count whose sign is reversed.
        return np.union1d(cuts, [BELOW_ZERO])
    return cuts


def _are_probabilities(histogram: Histogram, deviation: float) -> bool:
    """Return whether the survey has found no more scores outside 0 to 1 than its noise explains."""
    is_outside = (histogram.edges[1:] < 0) | (histogram.edges[:-1] >= 1)
    return math.fsum(histogram.rows[is_outside]) < 5 * deviation


def _count_in_bands(gate: Gate, share: float, scored: _Scored, cuts: Array) -> Sums[_Bands]:
    """Count all members' rows by class and band, with this share of the budget."""
    band_count = len(cuts) + 1
    band_of_row = cuts.searchsorted(scored.scores)
    flat_table = Cells(of_row=scored.labels * band_count + band_of_row, size=2 * band_count)
    (flat_counts,), deviation = yield from noisy_counts(gate, "bands", share, [flat_table])
    return _Bands(cuts, band_of_row, flat_counts.reshape(2, band_count), deviation)


def _within_0_and_1(estimate: Estimate) -> float:
    return float(np.clip(estimate.value, 0, 1))


def _shares_up_to(tables: Array) -> Array:
    """Return each class's share in and below each band, for tables [..., 2 classes, bands]."""
    return np.asarray(tables.cumsum(-1) / tables.sum(-1, keepdims=True))


def _auc(tables: Array) -> Array:
    """Return the chance that an event is in a higher band than another row; in the same band it counts half."""
    others, events = tables[..., 0, :], tables[..., 1, :]
    return np.asarray((events * (others.cumsum(-1) - others / 2)).sum(-1) / (others.sum(-1) * events.sum(-1)))


def _notes_on_ties(counts: Array) -> list[str]:
    """Return a warning if so many pairs share a band that their order within it would matter."""
    shares = counts / counts.sum(1, keepdims=True)
    tied = shares[0] @ shares[1]
    if not tied > MANY_TIES:
        return []
    return [
        f"{tied:.0%} of the pairs share a band. Unless their scores are equal, the AUC can be off by {tied / 2:.2f}."
    ]


def _ks(counts: Array, deviation: float) -> tuple[float, Table]:
    """Return the statistic of Kolmogorov and Smirnov, and its bounds, which allow for the noise and for the bands."""

    def largest_distance(tables: Array) -> Array:
        between_classes = np.diff(_shares_up_to(tables), axis=-2)  # [..., 1, bands]
        return np.asarray(np.abs(between_classes).max((-1, -2)))

    estimate = estimate_of(largest_distance, counts, deviation)
    low, high = estimate.interval(0, 1)
    # Within a band, either class may come first. That adds at most the band's share of the rows.
    bounds = [float(low), min(float(high) + 1 / counts.shape[1], 1)]
    table = Table("ks", "Bounds of KS", ["at least", "at most"], [bounds], is_shown=False)
    return _within_0_and_1(estimate), table


def _roc(counts: Array) -> tuple[list[Table], list[Plot]]:
    """Return the ROC curve, from the highest band down."""
    rates = rising(_shares_up_to(counts[:, ::-1])).clip(0, 1)  # [2, bands]; noise must not make the curve fall
    # The curve begins at exactly (0, 0), and its last point is exactly (1, 1).
    false_rates, true_rates = np.c_[[0, 0], rates[:, :-1], [1, 1]].tolist()
    axes = ("false positive rate", "true positive rate")
    table = Table("roc", "ROC", axes, list(zip(false_rates, true_rates, strict=True)), is_shown=False)
    return [table], [Plot("roc", "ROC", "lines", *axes, [Series("", false_rates, true_rates)], has_diagonal=True)]


def _calibration(gate: Gate, labels: Array, probabilities: Array, bands: _Bands, edges: Array) -> Sums[_Calibration]:
    """Return the Brier score, and the predicted and observed rates by decile. A decile consists of whole bands.

    Args:
        gate: this member's. The sum takes the rest of its budget.
        labels: of each row.
        probabilities: of each row.
        bands: with their noisy counts.
        edges: the probabilities at which the bands begin and end, [bands + 1].
    """
    # A band belongs to the decile in which its middle row lies.
    band_sizes = bands.counts.sum(0).clip(1)
    middles = (band_sizes.cumsum() - band_sizes / 2) / math.fsum(band_sizes)
    _, first_bands, decile_of_band = np.unique(np.floor(middles * DECILES), return_index=True, return_inverse=True)
    decile_edges = np.r_[edges[first_bands], edges[-1]]
    lows, highs = decile_edges[:-1], decile_edges[1:]
    centers = (lows + highs) / 2
    half_widths = (highs - lows) / 2

    # Within its decile a probability varies little. Scaled to -1 ... 1 there, it gets hardly any noise.
    decile_of_row = decile_of_band[bands.band_of_row]
    scaled = (probabilities - centers[decile_of_row]) / half_widths[decile_of_row]
    squared_errors = (probabilities - labels) ** 2
    # One sum has two tables: the scaled probabilities by decile, and the squared errors in a single cell.
    total = yield from gate.counts(
        "calibration",
        gate.left,
        cells=[decile_of_row, np.zeros(len(decile_of_row))],
        sizes=[len(centers), 1],
        values=[scaled[:, None], squared_errors[:, None]],
    )
    sums_of_scaled, sum_of_squares = (table[:, 0] for table in total.value)

    rows = np.bincount(decile_of_band, band_sizes)
    events = np.bincount(decile_of_band, bands.counts[1])
    columns = {
        "band": range(1, len(rows) + 1),
        "rows": np.rint(rows).astype(int),
        "events": np.rint(events).astype(int),
        "predicted": centers + half_widths * (sums_of_scaled / rows).clip(-1, 1),
        "observed": (events / rows).clip(0, 1),
    }
    brier = sum_of_squares[0] / rows.sum()
    variance = max(brier * (1 - brier), 0)  # the most that values between 0 and 1 can have
    error = math.sqrt(variance / rows.sum() + (total.deviation / rows.sum()) ** 2)
    return _Calibration(Estimate(brier, np.array(error)), table_of_columns("calibration", "Calibration", columns))
