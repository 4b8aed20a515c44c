"""The study "regression" under differential privacy. The model is always logistic.

Each sum over the members' rows goes through the `Gate`, which adds noise and charges a *share* of the privacy budget.
`gate.left` is the share that remains, and `gate.multiplier(share)` is the standard deviation of the noise in a count
that gets this share. `NoisyRegression.compute` spends the budget in three steps:

1. The *survey* (`survey.py`) counts the two classes and the levels of each category, and makes a histogram of each
   numeric column. From these, `regression_design.py` chooses the model's columns and standardizes them.
2. `newton.py` fits the model. One outlier can decide an exact fit, and that is what the noise must hide. So each
   numeric column gets limits, and rows beyond them are left out (`regression_limits.py`). A far row within the limits
   may still get a lower weight.
3. A last sum counts how much weight far rows have lost. If that is clearly more than noise, the estimates may be
   biased, and the answer has no standard errors.
"""

from collections.abc import Mapping
from dataclasses import replace

import numpy as np

from p2pfl.core.errors import InvalidConfig
from p2pfl.mpc.study import Array, Sums
from p2pfl.studies.answer import MODEL_FILE, Answer, Caution, table_of_figures
from p2pfl.studies.fitting.coefficients import INTERCEPT, Coefficients
from p2pfl.studies.kinds.regression import Regression
from p2pfl.studies.levels import Schema
from p2pfl.studies.models.additive import Part
from p2pfl.studies.models.fitted import Fitted, about
from p2pfl.studies.noisy.advice import advice_on_failed_fit, advice_on_lost_rows
from p2pfl.studies.noisy.cells import labels_of, no_rows
from p2pfl.studies.noisy.errors import STANDS_OUT
from p2pfl.studies.noisy.gate import Gate, Noisy
from p2pfl.studies.noisy.needs import Need, TooNoisy, at_least, rows_to_bring, too_noisy
from p2pfl.studies.noisy.newton import FINE, Fit, fit_logistic
from p2pfl.studies.noisy.regression_design import Design, Inputs, LevelCounts, design_of, inputs_of
from p2pfl.studies.noisy.regression_limits import Limits, is_beyond_limits, limits_of_columns, with_limits_named
from p2pfl.studies.noisy.slope import Sample
from p2pfl.studies.noisy.study import NoisyStudy
from p2pfl.studies.noisy.survey import Cells, Histogram, Survey, survey
from p2pfl.studies.rows import Rows, count

SURVEY_SHARE = 0.08
FAR_SHARE = 0.03
"""The share of the budget for the last sum, which counts the weight that far rows lose."""
FAR = 3
"""A row is far if one of its values lies more than this many standard deviations from its column's mean."""
MAX_WIDTH = 100
"""The largest number of coefficients. That many need 8,000 rows of the rarer class at epsilon 1."""
LEAST_CLASS = 16
"""The rows of the rarer class that each coefficient needs, in units of the least possible noise in a count."""
LEAST_CLASS_ROWS = 10
"""The rows of the rarer class that each coefficient needs, however small the noise is."""
RARE_CLASS = 0.1
RARE_CLASS_MARGIN = 1.3
"""A class with less than the fraction `RARE_CLASS` of the rows needs this many times its least rows for standard
errors. With just enough for a fit, 95 % intervals covered only 0.91 to 0.93 with 3 % and 7 % made-up events."""
COMMON = 0.03
"""A level with this fraction of the rows gets a coefficient, unless its count may be mere noise."""
MAX_LOG_ODDS_DEVIATION = 1.7
"""If the fitted log odds have a higher standard deviation, the confidence intervals are too narrow."""


class NoisyRegression(NoisyStudy[Regression]):
    """A logistic regression. Its standard errors are always robust, and rare levels count as the reference level.

    `terms` has the user's options. `offered` names those that work with noise, and `reveals` what members learn.
    """

    reveals = "a histogram of each column, and the model's weighted sums in seven steps, all with noise"
    offered = ("formula", "family", "positive", "robust", "merge_rare", "contrasts")

    def __init__(self, terms: Regression) -> None:
        if terms.family != "logistic":
            problem = "with noise a regression must be logistic, because limiting another outcome biases the fit unseen"
            raise InvalidConfig(f"{problem}; add --family logistic, or use describe --by", settings=("family",))
        super().__init__(terms)
        formula = terms.parsed()
        if formula.has_dot():
            raise InvalidConfig(
                "a study with noise cannot choose its columns by the rows; name them in place of the '.'",
                settings=("formula",),
            )
        if formula.offset:
            raise InvalidConfig(
                "with noise a formula has no offset, because it has no bound; make it a term", settings=("formula",)
            )
        if any(len(term) > 1 for term in formula.terms):
            problem = "with noise a formula has no interactions, because their small cells drown in it"
            raise InvalidConfig(
                f"{problem}; write + in their place, or fit each group with --where", settings=("formula",)
            )

    def why_not(self, term: str) -> str:
        """Return why an option is refused with noise, as a clause for the error."""
        reasons = {
            "cluster": ", because a cluster's part rests on several rows (the data set's `person` takes one of each)",
            "member_intercepts": ", because a member's intercept rests on all its rows",
        }
        return reasons.get(term) or super().why_not(term)

    def verify(self, columns: Schema) -> None:
        """Check the formula against the columns' types, and that the model has at most `MAX_WIDTH` coefficients."""
        rows = no_rows(columns)
        self.terms.check(rows)
        if self._inputs(rows).listed_width > MAX_WIDTH:
            raise InvalidConfig(
                f"with noise a model has at most {MAX_WIDTH} columns; leave terms or levels out", settings=("formula",)
            )

    def is_usable(self, rows: Rows) -> Array:
        """Return the rows for which each function of the formula is defined."""
        is_usable = np.ones(count(rows), bool)
        for values in self._inputs(rows).numeric_values(rows).values():
            is_usable &= np.isfinite(values)
        return is_usable

    def compute(self, gate: Gate, rows: Rows) -> Sums[Answer]:
        """Return the coefficients with their tests, and the model."""
        (outcome,) = self.terms.parsed().outcome
        labels = labels_of(rows[outcome.column], self.terms.positive)
        inputs = self._inputs(rows)
        numeric = inputs.numeric_values(rows)

        surveyed = yield from survey(gate, SURVEY_SHARE, numeric, [Cells(labels, 2), *inputs.level_cells(rows)])
        class_counts, *counts_by_category = surveyed.counts
        least_level_rows = _least_rows_of_level(gate, surveyed)
        levels = [LevelCounts(counts, is_common=counts >= least_level_rows) for counts in counts_by_category]
        rarer_class = _need_of_rarer_class(gate, surveyed, class_counts.min(), levels)
        # Advice says how many rows to bring. More rows make more levels common, so that number counts all levels.
        rows_for_all_levels = _rows_per_coefficient(gate) * inputs.listed_width
        surveyed.verify(self.epsilon, rarer_class._replace(enough=rows_for_all_levels))
        design = design_of(inputs, surveyed, levels)

        limits = limits_of_columns(gate, surveyed)
        is_left_out = is_beyond_limits(numeric, limits, len(labels))
        x = np.where(is_left_out, np.nan, [np.ones(len(labels)), *design.standardized(rows)])  # The gate drops NaN.
        _, events = class_counts
        sample = Sample(x, labels, surveyed.rows, rate=events / class_counts.sum())
        kurtosis = max((histogram.kurtosis for histogram in surveyed.histograms.values()), default=0)
        fit = yield from fit_logistic(gate, gate.left - FAR_SHARE, sample, design.rarest_share, kurtosis)
        if fit is None:
            raise self._refusal_of_fit(surveyed, inputs)

        is_far = _is_far(numeric, surveyed.histograms, len(labels))
        weights = np.where(is_left_out, 0, fit.weights)
        lost_by_row = np.where(is_far, 1 - weights, 0)  # A row's full weight is 1.
        lost = yield from gate.vectors("far", gate.left, lost_by_row[:, None], bound=1)
        why_too_rare = _why_too_rare(rarer_class, rows_for_all_levels, surveyed.rows)
        why_no_errors = _why_no_errors(fit, lost, surveyed, inputs) or why_too_rare
        answer = self._answer_of(rows, design, limits, fit, round(surveyed.rows), why_no_errors)
        return with_limits_named(answer, limits)

    def _inputs(self, rows: Rows) -> Inputs:
        return inputs_of(self.terms.parsed().inputs(), rows)

    def _refusal_of_fit(self, surveyed: Survey, inputs: Inputs) -> TooNoisy:
        """Return the error for a fit that has failed. It advises six times the rows, or other columns."""
        problem = f"the noise of epsilon {self.epsilon:g} hides how the columns differ, or they separate the outcome"
        advice = advice_on_failed_fit(surveyed.histograms, inputs.untransformed)
        return too_noisy(problem, factor=6, all_rows=surveyed.rows, epsilon=self.epsilon, other_advice=advice)

    def _answer_of(
        self, rows: Rows, design: Design, limits: Mapping[str, Limits], fit: Fit, all_rows: int, why_no_errors: str
    ) -> Answer:
        """Return the answer. Unless `why_no_errors` is empty, it has no standard errors, intervals or p-values."""
        names = list(design.columns)
        to_given_units = design.to_given_units()
        estimates = to_given_units @ fit.estimates
        covariance = to_given_units @ fit.covariance @ to_given_units.T
        note = "The standard errors are robust, and include the noise."
        if why_no_errors:
            covariance = np.full_like(covariance, np.nan)
            note = Caution(f"This fit has no standard errors or intervals, and can be far off: {why_no_errors}.")
        coefficients = Coefficients(
            [INTERCEPT, *names], np.ones(len(estimates), bool), estimates, covariance, ratio="odds ratio"
        )

        answer = coefficients.answer(design.names_by_factor(), self.terms.contrasts, design.references)
        wald, df, p = coefficients.joint_test(names)
        empty_figures = dict.fromkeys(["deviance", "null deviance", "log likelihood", "AIC"])  # Noise would hide these.
        figures = {"rows": all_rows, "residual df": all_rows - len(estimates), **empty_figures}
        fit_table = table_of_figures("fit", "Fit", figures | {"Wald": wald, "df": df, "p": p})
        coefficients_table, *other_tables = answer.tables
        tables = [coefficients_table, fit_table, *other_tables]

        (outcome,) = self.terms.parsed().outcome
        classes = rows[outcome.column].classes(self.terms.positive)
        inputs = [factor.column for factor in self.terms.parsed().inputs()]
        described = about("regression", rows, inputs, Part(column=outcome.column), classes=classes)
        model = Fitted(described, design.model(estimates, limits))
        notes = [*answer.notes, note, *design.notes, f"The model predicts {outcome} = {classes[1]}."]
        return replace(answer, tables=tables, notes=notes, models={MODEL_FILE: model.to_json()})


def _rows_per_coefficient(gate: Gate) -> float:
    """Return how many rows of the rarer class each coefficient needs."""
    least_noise = gate.multiplier(share=1)
    return max(LEAST_CLASS * least_noise, LEAST_CLASS_ROWS)


def _need_of_rarer_class(gate: Gate, surveyed: Survey, rarer_class_rows: float, levels: list[LevelCounts]) -> Need:
    """Return how many rows of the rarer class the model's coefficients need, and whether there are so many."""
    indicators = sum(max(int(each.is_common.sum()) - 1, 0) for each in levels)  # A reference level has none.
    coefficients = 1 + len(surveyed.histograms) + indicators
    least = _rows_per_coefficient(gate) * coefficients
    return at_least(least, "rows of the rarer class", rarer_class_rows, surveyed.deviation)


def _least_rows_of_level(gate: Gate, surveyed: Survey) -> float:
    """Return how many rows a level needs to get a coefficient. In a large table, that is less than `COMMON` of all."""
    # The fit sees a level through its information matrix, which gets the share `FINE.information` in a precise step.
    noise_in_fit = gate.multiplier(gate.left * FINE.information)
    enough_for_fit = 50 * noise_in_fit
    more_than_noise = 4 * surveyed.deviation
    return max(min(COMMON * surveyed.rows, enough_for_fit), more_than_noise)


def _is_far(numeric: Mapping[str, Array], histograms: Mapping[str, Histogram], rows: int) -> Array:
    """Return which rows are far, bool [rows]; see `FAR`."""
    is_far = np.zeros(rows, bool)
    for name, histogram in histograms.items():
        is_far |= np.abs(numeric[name] - histogram.center) > FAR * histogram.spread
    return is_far


def _why_no_errors(fit: Fit, lost: Noisy, surveyed: Survey, inputs: Inputs) -> str:
    """Return why standard errors would mislead; empty if they would not. `lost` is the weight that far rows lose."""
    (lost_rows,) = lost.value
    # Without a numeric column no row is far, and the sum is nothing but noise.
    if surveyed.histograms and lost_rows >= STANDS_OUT * lost.deviation:
        advice = advice_on_lost_rows(surveyed.histograms, inputs.untransformed)
        return f"the fit loses about {lost_rows:,.0f} rows that lie far out, and these may change it. {advice}"
    if fit.log_odds_deviation > MAX_LOG_ODDS_DEVIATION:
        problem = "the columns predict so well that with noise the intervals would be too narrow"
        return f"{problem}. Keep a narrower range of the strongest column with --where, or leave that column out"
    return ""


def _why_too_rare(rarer_class: Need, rows_for_all_levels: float, all_rows: float) -> str:
    """Return why the rarer class is too small for standard errors; empty if it is not."""
    rows_for_errors = RARE_CLASS_MARGIN * rarer_class.enough
    if rarer_class.rows >= min(RARE_CLASS * all_rows, rows_for_errors):
        return ""
    rows = rows_to_bring(rarer_class._replace(enough=RARE_CLASS_MARGIN * rows_for_all_levels), all_rows)
    step = "bring more rows" if rows is None else f"bring about {rows:,} rows like these"
    return f"so rare a class has enough rows for a fit, but too few for intervals; {step}, or use fewer terms"
