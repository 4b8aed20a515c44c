"""The study "cox": the proportional hazards model of Cox (1972), with each member as a stratum.

Each member runs `Cox.compute` on its own rows, and only sums over all members are revealed. A function that returns
`Sums` is a generator: each `yield from` waits for such sums. The fit itself is in `time_to_event/cox_fit.py`.

Members do not share a baseline hazard, since that would need sums for each time of an event, and most of these are one
patient's values.
"""

import math
from dataclasses import replace
from typing import Annotated, Any, Literal

import numpy as np
from pydantic import Field

from p2pfl.core.errors import InvalidConfig
from p2pfl.mpc.study import Array, StudyMember, Sums
from p2pfl.studies.algebra import times
from p2pfl.studies.answer import Answer, table_of_figures
from p2pfl.studies.column_names import Needs
from p2pfl.studies.disclosure import any_member_has
from p2pfl.studies.distributions import chi_squared_p
from p2pfl.studies.fitting import rules
from p2pfl.studies.fitting.coefficients import Coefficients, covariance_of
from p2pfl.studies.fitting.design import Design
from p2pfl.studies.fitting.newton import Separation
from p2pfl.studies.fitting.sandwich import sandwich
from p2pfl.studies.fitting.terms import WeightedStudy
from p2pfl.studies.fitting.whitening import Outcome, Weights
from p2pfl.studies.rows import Column, Rows, count, verify_rows
from p2pfl.studies.sums import total_of
from p2pfl.studies.time_to_event.cox_fit import (
    CoxFit,
    columns_and_events,
    fit_cox,
    verify_compared_events,
    verify_many_differ_in_blocks,
)
from p2pfl.studies.time_to_event.follow_up import EVENT, FollowUp, starts_of, verify_times
from p2pfl.studies.time_to_event.partial_likelihood import RiskSets
from p2pfl.studies.time_to_event.proportional_hazards import Transform, event_scale, hazards_test


class Cox(WeightedStudy):
    """Fit a Cox model, written as "Surv(time, event) ~ age + stage". Each member has a baseline hazard of its own."""

    kind = "cox"
    reveals = (
        "the model, the number of events, and the means, covariances and weighted sums of its columns; "
        "no time, but with --zph the mean and spread of the times of events, or for km a life table"
    )
    takes = ("strata",)

    ties: Annotated[Literal["efron", "breslow"], Field(description="How events at the same time count.")] = "efron"
    robust: Annotated[bool | None, Field(description="Give sandwich errors, as with --cluster.")] = None
    zph: Annotated[Transform | None, Field(description="Test proportional hazards, on this scale of time.")] = None

    def needs(self) -> Needs:
        """Return the columns that the study reads. The formula's left side is (time, event) or (start, time, event)."""
        formula = self.parsed()
        if len(formula.outcome) < 2 or any(factor.function for factor in formula.outcome) or not formula.terms:
            raise InvalidConfig(
                "the formula needs the columns of the time and the event, and a term: days + died ~ age",
                settings=("formula",),
            )
        return self.needs_with(formula.outcome[-1].column)

    def subject(self) -> str:
        """Return the formula."""
        return f"Cox model {self.formula}"

    def expressions(self) -> tuple[str, ...]:
        """Return the parts of the study that could single out a few rows, which an approval policy must list.

        A start column is one of them, because it decides which rows are at risk together.
        """
        start = self.start_column()
        return (*super().expressions(), f"start({start})") if start else super().expressions()

    def start_column(self) -> str | None:
        """Return the column with the time after which a row is at risk, if the formula has one."""
        start, _, _ = self._outcome_names()
        return start

    def check(self, rows: Rows) -> None:
        """Check the formula, the times, the coding of the event, and the offset."""
        super().check(rows)
        start, time, event = self._outcome_names()
        verify_times(rows, start, time)
        has_event = rows[event].labels(self.positive) > 0
        if self.zph == "log":
            verify_rows(
                has_event & (rows[time].numbers() == 0), "an event has the time 0", "take --zph km", settings=("zph",)
            )
        self.check_exponent(rows)

    def compute(self, member: StudyMember, rows: Rows) -> Sums[Answer]:
        """Return the hazard ratios with their tests, the figures of the fit, and with `zph` its test."""
        _, _, event = self._outcome_names()
        design = yield from self.design(member, rows)
        weights = yield from self.checked_weights(member, rows)
        labels = rows[event].labels(self.positive)  # 1 for an event, 0 for a censored row
        follow_up = self._follow_up(rows, labels, weights)
        risk_sets = RiskSets(follow_up, self._strata(rows), self.offset_of(rows), self.ties)
        fit = yield from self._fit(member, rows, design, weights, risk_sets)

        is_robust = yield from self._is_robust(member, rows)
        mean_weight = weights.mean if weights else 1.0
        if is_robust:
            scores = risk_sets.scores(risk_sets.risks(fit.columns.z, fit.maximum.parameters))
            covariance, clusters = yield from sandwich(member, scores, fit.maximum.covariance, self.clusters_of(rows))
        else:
            covariance = fit.maximum.covariance / mean_weight  # The fit has divided the weights by their mean.
            clusters = 0
        coefficients = _coefficients(fit, list(design.columns), covariance)
        answer = coefficients.answer(design.terms, self.contrasts, design.references)

        figures = yield from _likelihood_figures(fit, labels, weights)
        figures |= _null_test(fit, coefficients, mean_weight, is_robust=is_robust)
        figures["AIC"] = 2 * (len(fit.maximum.parameters) - figures["log likelihood"])
        if self.cluster:
            figures["clusters"] = clusters

        coefficient_table, *other_tables = answer.tables
        tables = [coefficient_table, table_of_figures("fit", "Fit", figures), *other_tables]
        notes = [*answer.notes, *design.notes, *self._notes(rows[event], fit, is_robust=is_robust)]
        if self.zph:
            scale = yield from event_scale(member, follow_up, follow_up.time[risk_sets.event_rows], fit, self.zph)
            tables.append((yield from hazards_test(risk_sets, fit, scale, design, mean_weight)))
        return replace(answer, tables=tables, notes=notes)

    def _outcome_names(self) -> tuple[str | None, str, str]:
        """Return the columns of the start, if any, of the time, and of the event."""
        *start, time, event = (factor.column for factor in self.parsed().outcome)
        return start[0] if start else None, time, event

    def _follow_up(self, rows: Rows, labels: Array, weights: Weights | None) -> FollowUp:
        """Return from when to when each row is at risk, whether it ends in an event, and its weight."""
        start, time, _ = self._outcome_names()
        follow_up = FollowUp(starts_of(rows, start), rows[time].numbers(), EVENT * labels.astype(int))
        return follow_up._replace(weights=weights.values) if weights else follow_up

    def _strata(self, rows: Rows) -> Array:
        """Return each row's stratum, numbered from 0. Rows with equal values in all `strata()` columns share one."""
        strata = np.zeros(count(rows), np.int64)
        for name in self.parsed().strata:
            _, codes = np.unique(rows[name].values, return_inverse=True)
            pairs = strata * len(codes) + codes  # One number for each pair of a stratum so far and a code.
            _, strata = np.unique(pairs, return_inverse=True)
        return strata

    def _fit(
        self, member: StudyMember, rows: Rows, design: Design, weights: Weights | None, risk_sets: RiskSets
    ) -> Sums[CoxFit]:
        """Return the fit. The `verify_` functions first refuse data whose sums would expose a few rows or a member."""
        formula = self.parsed()
        start, _, event = self._outcome_names()
        names = list(design.columns)
        if start or formula.strata:
            yield from verify_compared_events(member, event, risk_sets)
            yield from verify_many_differ_in_blocks(member, names, design.x, risk_sets)
        outcome = Outcome(event, rows[event].labels(self.positive))
        columns, events = yield from columns_and_events(member, names, design.x, outcome, weights, risk_sets)
        if not self.open_sums:  # With `open_sums`, members accept that they may learn each other's sums.
            is_active = risk_sets.compared_events() > 0
            yield from rules.verify_many_members(
                member,
                self.colluders,
                is_active=is_active,
                needs="events with other rows at risk",
                advice="take more rows",
            )
        if formula.offset:
            offset = self.offset_of(rows)
            log_weights = offset + np.log(weights.values) if weights else offset
            yield from rules.verify_offset(member, str(formula.offset), offset, log_weights)
        try:
            return (yield from fit_cox(member, names, columns, events, risk_sets))
        except Separation as separation:
            raise self.advised(separation, design) from None

    def _is_robust(self, member: StudyMember, rows: Rows) -> Sums[bool]:
        """Return whether to give sandwich errors. As in R, a weight that is no integer asks for them, too."""
        if self.robust or self.cluster:
            return True
        if not self.weights:
            return False
        return (yield from any_member_has(member, rows[self.weights].numbers() % 1 != 0))

    def _notes(self, event: Column, fit: CoxFit, *, is_robust: bool) -> list[str]:
        notes = []
        if not fit.columns.is_used.all():
            notes.append("A column that is constant within each member or stratum has no estimate in a Cox model.")
        if self.cluster:
            notes.append(f"The errors are robust for clusters of {self.cluster}, within each member.")
        elif is_robust:
            notes.append("The errors are robust.")
        elif self.weights:
            notes.append("The errors take the weights as numbers of rows. For sampling weights, add --robust.")
        if self.zph:
            notes.append("In the test of proportional hazards, a small p says that a ratio changes over time.")
        if len(event.listed_levels) > 2:
            notes.append(f"All other values of {event.name} count as censored, so the hazards are cause-specific.")
        notes.append(f"The event is {event.name} = {event.event(self.positive)}. Each member is a stratum.")
        return notes


def _coefficients(fit: CoxFit, names: list[str], covariance: Array) -> Coefficients:
    """Convert the fit's parameters and their `covariance`, which are for whitened columns, to the user's columns."""
    basis = fit.columns.basis
    estimates = times(basis, fit.maximum.parameters)
    return Coefficients(names, fit.columns.is_used, estimates, covariance_of(basis, covariance), ratio="hazard ratio")


def _likelihood_figures(fit: CoxFit, labels: Array, weights: Weights | None) -> Sums[dict[str, Any]]:
    value = fit.maximum.value
    if weights:
        # The fit has divided the weights by their mean m. The log likelihood sums, over the events, an event's weight
        # times (its linear predictor - ln of the weighted risks of the rows at risk). Undoing the division lowers
        # each bracket by ln m, and multiplies each event's weight by m.
        weight_of_events = yield from total_of("weight of events", labels @ weights.values)
        value = weights.mean * (value - float(weight_of_events) * math.log(weights.mean))
    return {"rows": fit.columns.rows, "events": fit.events, "log likelihood": value}


def _null_test(fit: CoxFit, coefficients: Coefficients, mean_weight: float, *, is_robust: bool) -> dict[str, Any]:
    """Return the test against the model without columns. The likelihood ratio holds only for independent rows."""
    if is_robust:
        return dict(zip(("Wald", "df", "p"), coefficients.joint_test(coefficients.names), strict=True))
    statistic = 2 * mean_weight * (fit.maximum.value - fit.maximum.null_value)
    df = len(fit.maximum.parameters)
    return {"likelihood ratio": statistic, "df": df, "p": chi_squared_p(statistic, df)}
