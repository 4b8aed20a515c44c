"""The study "cox": the proportional hazards model of Cox (1972), with each member as a stratum.

A shared baseline would need sums for each time of an event, and most of these are one patient's values.
"""

from functools import partial
from typing import Annotated, Literal

import numpy as np
from pydantic import Field

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.study import Array, NoAnswer, StudyMember, Sums
from p2pfl.studies.algebra import times
from p2pfl.studies.answer import Answer, Table, table_of_figures
from p2pfl.studies.distributions import chi_squared_p
from p2pfl.studies.fitting import rules
from p2pfl.studies.fitting.coefficients import Coefficients, covariance_of
from p2pfl.studies.fitting.newton import Maximum, maximum_of
from p2pfl.studies.fitting.terms import FormulaStudy
from p2pfl.studies.fitting.whitening import Outcome, whitened
from p2pfl.studies.rows import Column, Rows, verify_rows
from p2pfl.studies.study import Needs
from p2pfl.studies.sums import add_up, total_of
from p2pfl.studies.time_to_event.partial_likelihood import Stratum


class Cox(FormulaStudy):
    """Fit a Cox model, written as "time + event ~ age + stage". Each member has a baseline hazard of its own."""

    kind = "cox"
    reveals = "the model, the number of events, and the means, covariances and weighted sums of its columns; no time"

    ties: Annotated[Literal["efron", "breslow"], Field(description="How events at the same time count.")] = "efron"

    def needs(self) -> Needs:
        """Return the formula's columns. The event is a binary outcome."""
        formula = self.parsed()
        if len(formula.outcome) != 2 or any(factor.function for factor in formula.outcome) or not formula.terms:
            raise InvalidConfig(
                "the formula needs the columns of the time and the event, and a term: days + died ~ age"
            )
        return self.needs_with(formula.outcome[1].column)

    def subject(self) -> str:
        """Return the formula."""
        return f"Cox model {self.formula}"

    def check(self, rows: Rows) -> None:
        """Check the formula, the times, the coding of the event, and the offset."""
        super().check(rows)
        time, status = self._time_and_status(rows)
        verify_rows(time.numbers() < 0, f"the time {time.name!r} is negative", "correct them")
        status.labels(self.positive)
        self.check_exponent(rows)

    def compute(self, member: StudyMember, rows: Rows) -> Sums[Answer]:
        """Return the hazard ratios, and the likelihood ratio test of the whole model."""
        formula = self.parsed()
        time, status = self._time_and_status(rows)
        design = yield from self.design(member, rows)
        names = list(design.columns)
        event = status.labels(self.positive)
        columns = yield from whitened(member, names, design.x, Outcome(status.name, event))
        events = int((yield from total_of("events", event.sum(), np.int64)))
        if not events:
            raise NoAnswer(f"no row has an event in {status.name!r}")
        if not columns.is_used.any():
            raise NoAnswer("no column of the formula varies")
        offset = self.offset_of(rows)
        if formula.offset:
            yield from rules.verify_offset(member, str(formula.offset), offset, log_weights=offset)

        stratum = Stratum(time.numbers(), event, columns.z, offset, self.ties)
        maximum = yield from maximum_of(member, partial(_pooled_likelihood, stratum, events), names, columns.basis)
        estimates = times(columns.basis, maximum.parameters)
        covariance = covariance_of(columns.basis, maximum.covariance)
        coefficients = Coefficients(names, columns.is_used, estimates, covariance, ratio="hazard ratio")
        answer = coefficients.answer(design.terms, self.contrasts, design.references)
        tables = [answer.tables[0], _fit_table(maximum, columns.rows, events), *answer.tables[1:]]
        notes = [*answer.notes, *design.notes]
        notes.append(f"The event is {status.name} = {status.event(self.positive)}. Each member is a stratum.")
        return Answer(tables, notes, [coefficients.plot()])

    def _time_and_status(self, rows: Rows) -> tuple[Column, Column]:
        time, status = self.parsed().outcome
        return rows[time.column], rows[status.column]


def _pooled_likelihood(stratum: Stratum, events: int, parameters: Array) -> Sums[list[Array]]:
    """Return the log partial likelihood of all members, its gradient and its information."""
    value, gradient, information = yield from add_up("newton", *stratum.likelihood(parameters))
    if not parameters.any():
        # What is constant within each member leaves only rounding errors, which must not count as information. A
        # whitened column that varies has an information of about 1 for each event.
        information = information * (np.diag(information) > 1e-9 * events)
    return [value, gradient, information]


def _fit_table(maximum: Maximum, rows: int, events: int) -> Table:
    statistic = 2 * (maximum.value - maximum.null_value)
    df = len(maximum.parameters)
    figures = {
        "rows": rows,
        "events": events,
        "log likelihood": maximum.value,
        "likelihood ratio": statistic,
        "df": df,
        "p": chi_squared_p(statistic, df),
    }
    return table_of_figures("fit", "Fit", figures)
