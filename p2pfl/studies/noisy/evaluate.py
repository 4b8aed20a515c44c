"""The study "evaluate" with differential privacy: how well scores, or a model, separate two classes.

Members pool their rows only through the `Gate`, which adds noise to each sum and charges it a *share* of the job's
privacy budget. A function that returns `Sums` is a generator that pauses for each such sum. The steps are:

1. A *survey*, a coarse histogram, finds where the scores lie. It gives the cuts between *bands* of about equal size.
2. `score_bands.py` counts the rows by class and band. That gives the AUC, the Kolmogorov-Smirnov statistic (KS) and the
   ROC curve.
3. If the scores are probabilities, `calibration.py` makes a last sum, for the Brier score and the calibration.

A model's scores are its log odds, because the survey's histogram resolves these better than probabilities.
"""

import math
from typing import NamedTuple

import numpy as np

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.trees.forest import Forest
from p2pfl.mpc.study import Array, Sums
from p2pfl.studies.answer import Answer, Caution, table_of_figures
from p2pfl.studies.kinds.evaluate import Evaluate
from p2pfl.studies.levels import Schema
from p2pfl.studies.models.fitted import load_fitted
from p2pfl.studies.noisy.calibration import Calibration, calibration_of
from p2pfl.studies.noisy.cells import labels_of, numbers_of
from p2pfl.studies.noisy.errors import Estimate, count_note, estimate_of, intervals_table
from p2pfl.studies.noisy.gate import Gate
from p2pfl.studies.noisy.needs import at_least
from p2pfl.studies.noisy.score_bands import (
    Bands,
    auc_of,
    count_in_bands,
    cuts_of_bands,
    ks_with_bounds,
    notes_on_ties,
    number_of_bands,
    roc_curve,
)
from p2pfl.studies.noisy.study import NoisyStudy
from p2pfl.studies.noisy.survey import Cells, Histogram, Survey, survey
from p2pfl.studies.rows import Rows, count

SURVEY_SHARE = 0.08
CALIBRATION_SHARE = 0.06
_USUAL_BANDS_SHARE = 0.8
"""About the share of the budget that the other two steps leave for the bands."""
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


class NoisyEvaluate(NoisyStudy[Evaluate]):
    """AUC, KS, Brier score and calibration of a model or a column of scores."""

    reveals = "a histogram of the scores, the events in each band of them, and sums of the predictions, all with noise"
    offered = ("model", "score", "target", "positive", "higher_is_safer", "all_rows", "columns")

    def verify(self, columns: Schema) -> None:
        """Check that a model has two classes, is measured on all rows, and reads only the study's columns."""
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
        by_class = Cells(of_row=scored.labels, size=2)  # The survey counts the rows of the two classes, too.
        surveyed = yield from survey(gate, SURVEY_SHARE, {name: scored.scores}, [by_class])
        noise = gate.multiplier(_USUAL_BANDS_SHARE)  # the expected deviation of the noise in a band's count
        band_count = number_of_bands(surveyed.rows, noise)
        self._verify_enough_rows(surveyed, noise, band_count)

        histogram = surveyed.histograms[name]
        has_probabilities = bool(self.terms.model) or _are_probabilities(histogram, surveyed.deviation)
        share = gate.left - CALIBRATION_SHARE if has_probabilities else gate.left
        cuts = cuts_of_bands(histogram, band_count)
        bands = yield from count_in_bands(gate, share, scored.labels, scored.scores, cuts)
        calibration = None
        if has_probabilities:
            edges = self._probabilities(np.r_[-np.inf, bands.cuts, np.inf])
            calibration = yield from calibration_of(
                gate, scored.labels, self._probabilities(scored.scores), bands, edges
            )
        return self._answer(scored.event, bands, calibration)

    def _verify_enough_rows(self, surveyed: Survey, noise: float, band_count: int) -> None:
        """Refuse if the noise would drown the rarer class. The refusal advises how many rows would be enough."""
        (class_sizes,) = surveyed.counts
        rarer_class = class_sizes.min()
        least = LEAST_CLASS * noise * math.sqrt(band_count)
        need = at_least(least, "rows of the rarer class", rarer_class, surveyed.deviation)
        advised = _rows_to_advise(least, present=max(rarer_class, surveyed.deviation))
        surveyed.verify(self.epsilon, need._replace(enough=advised))  # `enough` only affects the refusal's advice.

    def _answer(self, event: str, bands: Bands, calibration: Calibration | None) -> Answer:
        """Return the tables, notes and plots. They follow from the noisy sums, and cost no further budget."""
        counts = bands.counts
        auc = estimate_of(auc_of, counts, bands.deviation)
        ks, ks_bounds = ks_with_bounds(counts, bands.deviation)
        figures = {
            "rows": round(counts.sum()),
            "events": round(bands.events.sum()),
            "AUC": float(np.clip(auc.value, 0, 1)),
            "KS": ks,
        }
        intervals = [["AUC", *auc.cells(least=0, most=1)]]
        roc_table, roc_plot = roc_curve(counts)
        tables = [roc_table]
        plots = [roc_plot]
        notes = [
            f"The AUC and KS are those of {len(bands.cuts) + 1} bands of scores. "
            f"{count_note(bands.deviation, 'a band')}",
            f"The event is {self.terms.target} = {event}.",
        ]
        if calibration is None:
            notes.append("The scores are no probabilities of the event, so nothing is calibrated.")
        else:
            figures["Brier score"] = float(np.clip(calibration.brier.value, 0, 1))
            intervals.append(["Brier score", *calibration.brier.cells(least=0, most=1)])
            tables.insert(0, calibration.table)
            plots.append(calibration.plot())
        notes += [*notes_on_ties(counts, auc), *self._hints(auc)]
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
        # A column for which the model lists no values is a number to it. The study may have read that column as a
        # category; a row whose level is not listed then counts as missing.
        numeric_names = [name for name, column in model.about.columns.items() if not column.values]
        numeric_columns = {name: rows[name].without_unlisted() for name in numeric_names}
        inputs = model.inputs({**rows, **numeric_columns})
        if isinstance(model.body, Forest):
            # Whoever proposed the study could have built a long branch that only one person enters. All branches are
            # visited, so that the running time does not show whether that person is here.
            x = np.array([inputs[name] for name in model.body.names]).T
            margins = model.body.margins(x, visits_all=True)
        else:
            margins = model.margins(inputs, count(rows))
        log_odds = margins[:, 0]  # A model of two classes has one output.
        return _Scored(model.truth(target), log_odds, event=model.about.classes[1])

    def _probabilities(self, scores: Array) -> Array:
        """Return the probabilities for scores: a model's are log odds, and a column's are probabilities already."""
        return np.asarray(1 / (1 + np.exp(-scores))) if self.terms.model else scores.clip(0, 1)

    def _hints(self, auc: Estimate) -> list[str]:
        if self.terms.model:
            return ["If the model was trained on any of these rows, it looks better than it is."]
        if auc.value >= 0.5:
            return []
        change = "remove" if self.terms.higher_is_safer else "add"
        return [
            Caution(f"An AUC below 0.5 means that {self.terms.score} runs the other way; {change} --higher-is-safer.")
        ]


def _rows_to_advise(least: float, present: float) -> float:
    """Return how many rows of the rarer class to ask for. It exceeds `least`, because that grows with the rows.

    The bands grow at most with the square root of the rows, and `least` with the square root of the bands. So n rows
    in place of the `present` ones are enough if n = least * (n / present)^(1/4). Solved for n, that is
    n = least * (least / present)^(1/3).
    """
    shortfall = max(least / present, 1)
    return float(least * shortfall ** (1 / 3))


def _are_probabilities(histogram: Histogram, deviation: float) -> bool:
    """Return whether the survey has found no more scores outside 0 to 1 than its noise explains."""
    is_outside = (histogram.edges[1:] < 0) | (histogram.edges[:-1] >= 1)
    return math.fsum(histogram.rows[is_outside]) < 5 * deviation
