"""A model that one member fits to its own rows, with coefficients that mean the same as those of the other members."""

from typing import NamedTuple

import numpy as np

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.study import Array, NoAnswer, StudyMember, Sums
from p2pfl.studies.alone import only, run_alone
from p2pfl.studies.disclosure import any_member_has
from p2pfl.studies.fitting.design import Products
from p2pfl.studies.fitting.terms import FormulaStudy
from p2pfl.studies.rows import Rows, count, take

ERRORS = (1e-15, 1e15)
"""The range of a standard error whose fourth power, and its inverse, fit the words of a sum."""


class OwnFit(NamedTuple):
    """A member's own estimates of the columns that all members agree on.

    Attributes:
        columns: the common ones.
        estimates: [columns]; 0 where this member has none.
        variances: [columns]; infinite where it has none.
        reasons: why it has none, for itself alone; empty where it has one.
        notes: the common references.
    """

    columns: Products
    estimates: Array
    variances: Array
    reasons: list[str]
    notes: list[str]


def own_fit(member: StudyMember, model: FormulaStudy, rows: Rows) -> Sums[OwnFit]:
    """Return this member's estimates. Its own rows must pass all rules of `model`, as the estimates may get known.

    The sums only agree on the levels of categories. They look the same whether the fit succeeds or not.

    Raises:
        NoAnswer: no member has a fit.
    """
    coefficients, failure = _attempt(member, model, rows)
    if not (yield from any_member_has(member, np.array([not failure]))):
        advice = f"each finds out why with `p2pfl study {model.kind} --rehearse` and its own table"
        raise NoAnswer(f"no member can fit the model to its own rows; {advice}")
    if failure:
        # Without its rows, a small level of this member cannot end the study for the others.
        rows = take(rows, np.zeros(count(rows), bool))
    design = yield from model.design(member, rows)

    estimates = np.zeros(len(design.columns))
    variances = np.full(len(design.columns), np.inf)
    reasons = []
    is_estimable = _is_estimable(design.x)
    for at, name in enumerate(design.columns):
        estimate, error = coefficients.get(name, (None, None))
        if failure:
            reasons.append(failure)
        elif estimate is None or error is None or not is_estimable[at]:
            reasons.append("here it is constant or collinear, or its reference has no rows")
        elif not ERRORS[0] < error < ERRORS[1]:
            reasons.append("its error is too near 0 or too large; choose another unit")
        else:
            reasons.append("")
            estimates[at] = estimate
            variances[at] = error**2
    return OwnFit(design.columns, estimates, variances, reasons, design.notes)


def _attempt(
    member: StudyMember, model: FormulaStudy, rows: Rows
) -> tuple[dict[str, tuple[float | None, float | None]], str]:
    """Return the estimate and error of each coefficient of the member's own fit, and why there is no fit, if so."""
    if count(rows) < max(member.min_rows, 2):
        return {}, "too few rows"
    try:
        table = run_alone(model.compute(only(member), rows))["coefficients"]
    except InvalidConfig as error:
        problem, _, _ = str(error).partition("; ")  # The advice is about the options of another study.
        return {}, problem
    figures = zip(table["estimate"], table["error"], strict=True)
    return dict(zip(table["term"], figures, strict=True)), ""


def _is_estimable(x: Array) -> Array:
    """Return which columns of x [columns, rows] follow neither from all the others nor from the intercept.

    A fit leaves out only the last of several collinear columns, and the rest then change their meaning. A member
    without the reference level would compare the other levels with its last one.
    """
    if not x.size:
        return np.zeros(len(x), bool)
    centered = x - x[:, :1]  # So a constant column is exactly 0.
    centered -= centered.mean(1, keepdims=True)
    products = centered @ centered.T
    lengths = np.sqrt(np.diag(products)).clip(1e-150)
    eigenvalues, eigenvectors = np.linalg.eigh(products / np.outer(lengths, lengths))
    dependencies = eigenvectors[:, eigenvalues < 1e-12]
    return np.asarray((dependencies**2).sum(1) < 1e-8)
