"""Generalized linear models by Newton's method (McCullagh and Nelder 1989)."""

import math
from collections.abc import Callable, Sequence
from typing import Annotated, Any, Literal, NamedTuple

import numpy as np
from pydantic import Field

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.study import Array, NoAnswer, StudyMember, Sums
from p2pfl.crypto.small_cells import has_rows
from p2pfl.studies.algebra import newton, times, whiten
from p2pfl.studies.answer import MODEL_FILE, Answer, Table
from p2pfl.studies.design import (
    Model,
    coefficients,
    columns_of,
    part_of,
    values_of,
    verify_many_differ,
    verify_offset,
    whitened,
)
from p2pfl.studies.fitted import Additive, Fitted, Part, Term, about
from p2pfl.studies.pooled import add_up
from p2pfl.studies.rows import Rows, verify_rows, verify_size
from p2pfl.studies.study import Needs

Slopes = tuple[Array, Array, Array]
"""Each row's log likelihood less that of a perfect fit, its derivative by the margin, and less its second."""
LARGEST_MARGIN = 50
"""Keeps `exp` finite. A step that goes so far is halved."""
BLOCK = 4096
"""Rows at a time, so that they stay in the cache."""


def _linear(eta: Array, y: Array) -> Slopes:
    return -((y - eta) ** 2) / 2, y - eta, np.ones(len(y))


def _logistic(eta: Array, y: Array) -> Slopes:
    small = np.exp(-np.abs(eta))
    likely = 1 / (1 + small)
    value = y * eta - np.maximum(eta, 0) - np.log1p(small)
    return value, y - np.where(eta >= 0, likely, small * likely), small * likely * likely


def _poisson(eta: Array, y: Array) -> Slopes:
    mean = np.exp(eta := np.minimum(eta, LARGEST_MARGIN))
    return y * (eta - np.log(np.where(y > 0, y, 1)) + 1) - mean, y - mean, mean


def _gamma(eta: Array, y: Array) -> Slopes:
    ratio = y * np.exp(np.minimum(-eta, LARGEST_MARGIN))
    return np.log(y) - eta - ratio + 1, ratio - 1, ratio


class Family(NamedTuple):
    """A distribution of the outcome, its link, and what exp(coefficient) is called."""

    slopes: Callable[[Array, Array], Slopes]
    link: Literal["identity", "logit", "log"]
    ratio: str


FAMILIES = {
    "linear": Family(_linear, "identity", ""),
    "logistic": Family(_logistic, "logit", "odds ratio"),
    "poisson": Family(_poisson, "log", "rate ratio"),
    "gamma": Family(_gamma, "log", "ratio of means"),
}


def _net(y: Array, offset: Array, family: str) -> Array:
    """Return the outcome as it enters the first gradient. In two families, it does so only together with the offset."""
    return y - offset if family == "linear" else y * np.exp(-offset) if family == "gamma" else y


class Fit(NamedTuple):
    """The answer of a regression, with the intercept and the coefficients (0 if aliased), and the columns' means."""

    answer: Answer
    estimates: Array
    means: Array
    rows: int


def fit(
    seat: StudyMember,
    names: Sequence[str],
    x: Array,
    outcome: tuple[str, Array],
    offset: Array,
    family: str,
    robust: bool,
) -> Sums[Fit]:
    """Fit a model to x [columns, rows], which is overwritten. `robust` gives sandwich errors (HC0)."""
    y, slopes = outcome[1], FAMILIES[family].slopes
    made = yield from whitened(seat, names, x, (outcome[0], _net(y, offset, family)))
    z, rows, shift, scale = np.r_[np.ones((1, len(y))), made.z], made.rows, 0.0, 1.0
    if family == "linear":  # So that the criterion of convergence does not depend on the outcome's unit.
        shift = float((yield from add_up("shift", (y - offset).sum()))[0] / rows)
        scale = math.sqrt((yield from add_up("scale", ((y - offset - shift) ** 2).sum()))[0] / rows)
        varies = scale > 1e-14 * abs(shift)
        y, offset = (y - offset - shift) / (scale or 1.0), np.zeros(len(y))
    else:
        varies = all((yield from has_rows(seat, np.array([(y != 0).sum(), (y != 1).sum()]))))
    if not varies:
        raise NoAnswer(f"the outcome {outcome[0]!r} is the same in all rows; choose other rows")
    if FAMILIES[family].link == "log":  # From 0, Newton's method would need a step for each factor of e.
        total, exposure = yield from add_up("shift", y.sum(), np.exp(offset).sum())
        shift = math.frexp(total / exposure)[1] * 0.6931471805599453
        offset = offset + shift

    def evaluate(place: Array) -> Sums[list[Array]]:
        likelihood, gradient, information = 0.0, np.zeros(len(z)), np.zeros((len(z), len(z)))
        for begin in range(0, len(y), BLOCK):
            block = slice(begin, begin + BLOCK)
            value, slope, weight = slopes(place @ z[:, block] + offset[block], y[block])
            rooted = z[:, block] * np.sqrt(weight)
            likelihood += value.sum()
            gradient += z[:, block] @ slope
            information += rooted @ rooted.T
        return (yield from add_up("newton", likelihood, gradient, information))

    back = np.zeros((1 + len(names), len(z)))
    back[0, 0], back[0, 1:], back[1:, 1:] = 1, -times(made.means, made.basis), made.basis
    place, value, _, covariance = yield from newton(seat, evaluate, names, back[1:])
    slope, rest = slopes(place @ z + offset, y)[1], rows - len(z)
    if robust:
        (meat,) = yield from add_up("sandwich", (z * slope**2) @ z.T)
        covariance = times(times(covariance, meat), covariance)
    elif family in ("linear", "gamma"):  # For gamma, R and statsmodels report the expected information.
        gram, squares = yield from add_up("dispersion", z @ z.T, slope @ slope)
        root, _ = whiten(gram)
        covariance = times(root, root.T) * (squares / rest if rest > 0 else math.nan)
    estimates = times(back, place) * scale + np.r_[shift, np.zeros(len(names))]
    freedom = rest if family == "linear" and not robust else math.inf
    table, plot, notes = coefficients(
        ["Intercept", *names],
        np.r_[True, made.used],
        back * scale,
        estimates,
        covariance,
        freedom,
        FAMILIES[family].ratio,
    )
    figures: dict[str, Any] = {"rows": rows, "residual df": rest, "deviance": -2 * value * scale**2}
    figures |= {"R squared": 1 + 2 * value / rows} if family == "linear" else {}
    tables = [table, Table("fit", "Fit", [*figures], [[*figures.values()]])]
    return Fit(Answer(tables, notes + ["The errors are robust (HC0)."] * robust, [plot]), estimates, made.means, rows)


class Regression(Model):
    """Fit a linear, logistic, Poisson or gamma regression."""

    kind = "regression"
    reveals = "the model, the means and covariances of its columns, and their weighted sums in each step of the fit"

    family: Annotated[
        Literal["linear", "logistic", "poisson", "gamma"], Field(description="Poisson and gamma have the log link.")
    ] = "linear"
    robust: Annotated[bool, Field(description="Give sandwich errors (HC0).")] = False

    def needs(self) -> Needs:
        """See `Study`."""
        outcome, is_binary = self.parsed().outcome, self.family == "logistic"
        if len(outcome) > 1 or (is_binary and outcome[0].function):
            raise InvalidConfig("the formula needs one column before '~'; `time + event ~ ...` is for the study cox")
        if self.positive and not is_binary:
            raise InvalidConfig("--positive is for --family logistic; add that, or remove it")
        return self.needs_with(*[outcome[0].column] * is_binary)

    def subject(self) -> str:
        """See `Study`."""
        return f"{self.family.capitalize()} regression {self.formula}"

    def check(self, rows: Rows) -> None:
        """See `Study`."""
        super().check(rows)
        y, formula = self._outcome(rows), self.parsed()
        verify_size(str(formula.outcome[0]), y)
        if self.family in ("poisson", "gamma"):
            is_wrong, what = (y < 0, "negative") if self.family == "poisson" else (y <= 0, "0 or negative")
            verify_rows(is_wrong, f"the outcome {formula.outcome[0]} is {what}", "choose another --family")
        if self.family != "linear":
            self.check_exponent(rows)
        if formula.offset:
            net = _net(y, values_of(formula.offset, rows), self.family)
            verify_size(f"{formula.outcome[0]} without its offset", net)

    def _outcome(self, rows: Rows) -> Array:
        (factor,) = self.parsed().outcome
        return rows[factor.column].labels(self.positive) if self.family == "logistic" else values_of(factor, rows)

    def compute(self, seat: StudyMember, rows: Rows) -> Sums[Answer]:
        """See `Study`."""
        formula, y = self.parsed(), self._outcome(rows)
        parts, x, unknown, notes = yield from columns_of(seat, self, rows)
        offset, outcome = values_of(formula.offset, rows) if formula.offset else np.zeros(len(y)), formula.outcome[0]
        if formula.offset:
            exponents = {"logistic": -abs(offset), "poisson": offset}.get(self.family, 0 * offset)  # Else see `_net`.
            yield from verify_offset(seat, str(formula.offset), offset, exponents)
            yield from verify_many_differ(seat, str(outcome), y)
        found = yield from fit(seat, [*parts], x, (str(outcome), y), offset, self.family, self.robust)
        each = zip(parts.items(), found.estimates[1:].tolist(), found.means.tolist(), strict=True)
        terms = [Term(name=name, coefficient=value, mean=mean, parts=own) for (name, own), value, mean in each]
        if formula.offset:
            mean = float((yield from add_up("offset", offset.sum()))[0] / found.rows)
            terms.append(Term(name="offset", coefficient=1.0, mean=mean, parts=(part_of(formula.offset),)))
        classes = rows[outcome.column].classes(self.positive) if self.family == "logistic" else ()
        notes += [f"The model predicts {outcome.column} = {event}." for event in classes[1:]]
        link, target = FAMILIES[self.family].link, Part(column=outcome.column) if classes else part_of(outcome)
        body = Additive(link=link, intercept=float(found.estimates[0]), terms=tuple(terms), unknown=unknown)
        described = about("regression", rows, [each.column for each in formula.inputs()], target, classes=classes)
        models = {MODEL_FILE: Fitted(described, body).to_json()}
        return Answer(found.answer.tables, [*found.answer.notes, *notes], found.answer.plots, models)
