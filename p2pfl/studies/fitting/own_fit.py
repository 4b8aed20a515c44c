"""Fits a model to one member's rows alone, for a meta-analysis (`kinds/meta.py`) that then pools the members' fits.

Coefficients can be pooled only if they mean the same at every member. So the members first agree on the columns of the
design matrix: which levels each category has, and which of them is the *reference* that the others are compared with.
A member gives no estimate for a column that its own rows cannot estimate with that meaning.
"""

from typing import NamedTuple

import numpy as np

from p2pfl.core.errors import InvalidConfig
from p2pfl.mpc.study import Array, NoAnswer, StudyMember, Sums
from p2pfl.studies.alone import only, run_alone
from p2pfl.studies.disclosure import any_member_has
from p2pfl.studies.fitting.factor_parts import Products
from p2pfl.studies.fitting.terms import FormulaStudy
from p2pfl.studies.rows import Rows, count, take

MIN_ERROR, MAX_ERROR = 1e-15, 1e15
"""The limits of a standard error. Beyond them, its fourth power or the inverse of that would not fit a masked sum."""
_ZERO_EIGENVALUE = 1e-12
_ZERO_SQUARED_WEIGHT = 1e-8
"""Below these two, `_is_estimable` takes a number for a rounding error of 0."""


class OwnFit(NamedTuple):
    """A member's own estimates of the columns that all members agree on.

    Attributes:
        columns: those of the design matrix, which are the same at all members.
        estimates: [columns]; 0 where this member has none.
        variances: [columns]; infinite where it has none.
        reasons: for each column, why it has no estimate; empty where it has one. Other members do not see these.
        notes: lines that name the reference level of each category.
    """

    columns: Products
    estimates: Array
    variances: Array
    reasons: list[str]
    notes: list[str]


def own_fit(member: StudyMember, model: FormulaStudy, rows: Rows) -> Sums[OwnFit]:
    """Return this member's estimates. All members run this generator, and each `yield from` adds up their figures.

    Those sums serve only to find out whether any member has a fit, and to agree on the levels of categories. A member
    whose fit fails takes part in them too. Others may learn the estimates, so the member's rows alone must pass all of
    the model's rules against small groups.

    Raises:
        NoAnswer: no member has a fit.
    """
    coefficients, failure = _fit_alone(member, model, rows)
    if not (yield from any_member_has(member, np.array([not failure]))):
        advice = f"each finds out why with `p2pfl study {model.kind} --rehearse` and its own table"
        raise NoAnswer(f"no member can fit the model to its own rows; {advice}")
    if failure:
        # Go on without rows. Else a level that is rare at this member could end the study for all.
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
        elif not MIN_ERROR < error < MAX_ERROR:
            reasons.append("its error is too near 0 or too large; choose another unit")
        else:
            reasons.append("")
            estimates[at] = estimate
            variances[at] = error**2
    return OwnFit(design.columns, estimates, variances, reasons, design.notes)


def _fit_alone(
    member: StudyMember, model: FormulaStudy, rows: Rows
) -> tuple[dict[str, tuple[float | None, float | None]], str]:
    """Fit the model to this member's rows, and send nothing.

    Returns:
        The estimate and the standard error of each coefficient by name, and why the fit failed; "" if it did not.
    """
    if count(rows) < max(member.min_rows, 2):
        return {}, "too few rows"
    try:
        table = run_alone(model.compute(only(member), rows))["coefficients"]
    except InvalidConfig as error:
        return {}, error.problem  # The advice is for a pooled study.
    figures = zip(table["estimate"], table["error"], strict=True)
    return dict(zip(table["term"], figures, strict=True)), ""


def _is_estimable(x: Array) -> Array:
    """Return for each column of x [columns, rows] whether it is no linear combination of the others and a constant.

    A fit leaves out only the last of several collinear columns, and the rest then change their meaning. For example, a
    member that has no row with the reference level would compare the other levels with its last one.
    """
    if not x.size:
        return np.zeros(len(x), bool)
    centered = x - x[:, :1]  # So a constant column is exactly 0.
    centered -= centered.mean(1, keepdims=True)
    products = centered @ centered.T
    lengths = np.sqrt(np.diag(products)).clip(1e-150)
    correlations = products / np.outer(lengths, lengths)
    eigenvalues, eigenvectors = np.linalg.eigh(correlations)
    # An eigenvector with the eigenvalue 0 is a linear dependency. Columns with a weight in one are not estimable.
    dependencies = eigenvectors[:, eigenvalues < _ZERO_EIGENVALUE]  # [columns, dependencies]
    return np.asarray((dependencies**2).sum(1) < _ZERO_SQUARED_WEIGHT)
