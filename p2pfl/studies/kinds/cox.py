"""The proportional hazards model of Cox (1972), with each member as a stratum.

A shared baseline would need sums for each time of an event, and most of these are one patient's values.
"""

import math
from typing import Annotated, Literal

import numpy as np
from pydantic import Field

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.study import Array, NoAnswer, StudyMember, SumRequest, Sums
from p2pfl.studies.algebra import newton, special, times
from p2pfl.studies.answer import Answer, Table
from p2pfl.studies.design import Model, coefficients, columns_of, values_of, verify_offset, whitened
from p2pfl.studies.pooled import add_up
from p2pfl.studies.rows import Rows, verify_rows
from p2pfl.studies.study import Needs


class Cox(Model):
    """Fit a Cox model, written as "time + event ~ age + stage". Each member has a baseline hazard of its own."""

    kind = "cox"
    reveals = "the model, the number of events, and the means, covariances and weighted sums of its columns; no time"

    ties: Annotated[Literal["efron", "breslow"], Field(description="How events at the same time count.")] = "efron"

    def needs(self) -> Needs:
        """See `Study`."""
        formula = self.parsed()
        if len(formula.outcome) != 2 or any(each.function for each in formula.outcome) or not formula.terms:
            raise InvalidConfig(
                "the formula needs the columns of the time and the event, and a term: days + died ~ age"
            )
        return self.needs_with(formula.outcome[1].column)

    def subject(self) -> str:
        """See `Study`."""
        return f"Cox model {self.formula}"

    def check(self, rows: Rows) -> None:
        """See `Study`."""
        super().check(rows)
        time, event = (rows[each.column] for each in self.parsed().outcome)
        verify_rows(time.numbers() < 0, f"the time {time.name!r} is negative", "correct them")
        event.labels(self.positive)
        self.check_exponent(rows)

    def compute(self, seat: StudyMember, rows: Rows) -> Sums[Answer]:
        """See `Study`."""
        formula = self.parsed()
        time, outcome = (rows[each.column] for each in formula.outcome)
        parts, x, _, notes = yield from columns_of(seat, self, rows)
        event = outcome.labels(self.positive)
        made = yield from whitened(seat, [*parts], x, (outcome.name, event))
        (events,) = (yield SumRequest("events", np.array([event.sum()], np.int64))).tolist()
        if not events or not len(made.z):
            raise NoAnswer("no column of the formula varies" if events else f"no row has an event in {outcome.name!r}")
        z, offset = made.z, values_of(formula.offset, rows) if formula.offset else np.zeros(len(event))
        if formula.offset:
            yield from verify_offset(seat, str(formula.offset), offset, offset)
        distinct, slot = np.unique(time.numbers(), return_inverse=True)

        def by_time(values: Array) -> Array:
            return np.array([np.bincount(slot, each, len(distinct)) for each in values], float)

        deaths = by_time(event[None])[0].astype(int)
        slot_of_death = np.repeat(np.arange(len(deaths)), deaths)
        place = np.arange(deaths.sum()) - (deaths.cumsum() - deaths)[slot_of_death]
        gone = place / deaths[slot_of_death] * (self.ties == "efron")  # The share of tied deaths that has left.

        def evaluate(beta: Array) -> Sums[list[Array]]:
            eta = beta @ z + offset
            eta = np.maximum(eta - eta.max(initial=-math.inf), -600)  # The baseline takes up any constant.
            risk = np.exp(eta)
            weighted = np.r_[risk[None], z * risk]
            sets = by_time(weighted)[:, ::-1].cumsum(1)[:, ::-1][:, slot_of_death]
            sets -= gone * by_time(weighted * event)[:, slot_of_death]
            hazard, tied = (np.bincount(slot_of_death, part / sets[0], len(deaths)) for part in (1, gone))
            # Second moments need no matrix for each time: a row enters them with its cumulative hazard.
            weight, means = risk * (hazard.cumsum()[slot] - event * tied[slot]), sets[1:] / sets[0]
            value, information = event @ eta - np.log(sets[0]).sum(), (z * weight) @ z.T - means @ means.T
            found = yield from add_up("newton", value, z @ (event - weight), information)
            # What is constant within each member leaves only rounding errors, which must not count as information.
            return [*found[:2], found[2] * (beta.any() | (np.diag(found[2]) > 1e-9 * events))]

        best = yield from newton(seat, evaluate, [*parts], made.basis)
        estimates = times(made.basis, best.place)
        table, plot, lost = coefficients(
            [*parts], made.used, made.basis, estimates, best.inverse, math.inf, "hazard ratio"
        )
        ratio = 2 * (best.value - best.first_value)
        head = ["rows", "events", "log likelihood", "likelihood ratio", "df", "p"]
        fit = Table(
            "fit", "Fit", head, [[made.rows, events, best.value, ratio, len(z), special().chdtrc(len(z), ratio)]]
        )
        told = f"The event is {outcome.name} = {outcome.event(self.positive)}. Each member is a stratum."
        return Answer([table, fit], [*lost, *notes, told], [plot])
