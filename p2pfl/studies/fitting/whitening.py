"""Centers and whitens a regression's columns over all members' rows, so that the fit is well conditioned.

Whitened columns are combinations of the given ones that are uncorrelated, and have the variance 1. Their coefficients
are called *parameters*. *Pooled* means over all members' rows: each `yield from` computes masked sums with the others.

A sum must not show a few rows. So before each sum, a `rules.verify_*` function checks that enough rows contribute to
it, and raises `NoAnswer` if not.
"""

import itertools
import math
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from p2pfl.mpc.study import Array, Spread, StudyMember, Sums
from p2pfl.studies.algebra import ROUNDING, times, whitening_basis
from p2pfl.studies.fitting import rules
from p2pfl.studies.sums import add_up, total_of
from p2pfl.studies.units import spread_of

LEAST_WHITE_VARIANCE = 0.5
"""A whitened column has the variance 1, and one that is only rounding errors nearly 0. This is half-way."""


class Outcome(NamedTuple):
    """The name of a model's outcome, and this member's values, float64 [rows]."""

    name: str
    values: Array


class Weights(NamedTuple):
    """A member's weights, float64 [rows], divided by their pooled `mean`."""

    values: Array
    mean: float


class Whitened(NamedTuple):
    """A member's rows of the columns x, whitened. Over all members, the columns of `z` have mean 0 and covariance I.

    Attributes:
        z: basis' (x - centers), as [parameters, own rows].
        rows: the pooled number of rows.
        means: of the columns of x.
        basis: [columns, parameters]; leads from parameters to the coefficients of x.
        is_used: which columns of x vary, and do not follow from earlier ones.
        centers: what was subtracted from the columns of x: `means`, or with `within` this member's own means.
        outcome_mean: the pooled mean of the outcome; nan without one.
    """

    z: Array
    rows: int
    means: Array
    basis: Array
    is_used: Array
    centers: Array
    outcome_mean: float


class _Centering(NamedTuple):
    """The fields of `Whitened` that follow from means, and the center of the outcome, which is nan without one."""

    rows: int
    means: Array
    centers: Array
    outcome_mean: float
    outcome_center: float


def rows_and_means(
    member: StudyMember, names: Sequence[str], columns: Sequence[Array], weights: Weights | None = None
) -> Sums[tuple[int, Array]]:
    """Return the pooled number of rows, and the pooled mean of each column.

    Raises:
        NoAnswer: few rows would decide a column's sums.
    """
    own_rows = len(columns[0])
    yield from rules.verify_enough_rows(member, own_rows, len(columns))
    yield from rules.verify_many_differ(member, names, columns)
    if weights:
        yield from rules.verify_many_weigh(member, names, columns, weights.values)
    rows = int((yield from total_of("rows", own_rows, np.int64)))
    totals = yield from total_of("means", [column @ weights.values if weights else column.sum() for column in columns])
    means = totals / rows
    yield from rules.verify_both_sides(member, names, columns, means)
    return rows, means


def is_constant(gram: Array, means: Array) -> Array:
    """Return which columns vary by no more than the rounding of their means, given their covariance matrix."""
    return np.asarray(np.diag(gram) <= (ROUNDING * means) ** 2)


def whitened(
    member: StudyMember,
    names: Sequence[str],
    x: Array,
    outcome: Outcome | None,
    weights: Weights | None = None,
    *,
    within: bool = False,
    is_idle: bool = False,
) -> Sums[Whitened]:
    """Center and whiten a regression's columns.

    Args:
        member: this member.
        names: of the columns.
        x: [columns, rows]. It is overwritten.
        outcome: is not whitened, but the rules check it like a column; None if it needs no check.
        weights: the rows' weights in all means and covariances; None for equal weights.
        within: whether each member centers by its own means, because it has an intercept or a baseline of its own.
        is_idle: only with `within`: whether this member's rows add nothing to the fit, as when all of them have the
            same class, so that its own intercept is infinite. It still takes part in all sums.

    Raises:
        NoAnswer: a rule of disclosure refuses the columns or the outcome.
    """
    centering = yield from _centering(member, names, x, outcome, weights, within=within, is_idle=is_idle)
    rows = centering.rows
    row_weights = weights.values if weights else None
    own_spreads = [spread_of(column, row_weights) for column in x]

    # With each row scaled by the root of its weight, a plain product of columns is their weighted covariance.
    root_weights = np.sqrt(weights.values) if weights else np.ones(x.shape[1])
    if is_idle:
        root_weights[:] = 0
    x -= centering.centers[:, None]
    x *= root_weights
    # The outcome's variance is summed together with the covariances, only so that a rule can check it.
    squares = ((outcome.values - centering.outcome_center) * root_weights) ** 2 if outcome else np.zeros(0)
    gram, variance = yield from add_up("gram", x @ x.T / rows, squares.sum() / rows)
    if outcome:
        yield from rules.verify_outcome(member, outcome.name, squares, rows, variance)
        pooled = Spread(rows, centering.outcome_mean, float(variance))
        member.observer.see_spread(outcome.name, spread_of(outcome.values, row_weights), pooled, is_within=within)
    for at, name in enumerate(() if is_idle else names):
        pooled = Spread(rows, centering.means[at], gram[at, at])
        member.observer.see_spread(name, own_spreads[at], pooled, is_within=within)

    z, basis, is_used = yield from _white_columns(x, gram, is_constant(gram, centering.means), rows)
    yield from rules.verify_leverage(member, list(itertools.compress(names, is_used)), z, rows)
    if weights and not is_idle:
        z /= root_weights  # The caller gets unweighted rows.
    return Whitened(z, rows, centering.means, basis, is_used, centering.centers, centering.outcome_mean)


def _centering(
    member: StudyMember,
    names: Sequence[str],
    x: Array,
    outcome: Outcome | None,
    weights: Weights | None,
    *,
    within: bool,
    is_idle: bool,
) -> Sums[_Centering]:
    """Return the pooled means and the centers, for the arguments of `whitened`. The outcome counts as a last column."""
    all_names = [*names, outcome.name] if outcome else list(names)
    columns = [*x, outcome.values] if outcome else list(x)
    rows, means = yield from rows_and_means(member, all_names, columns, weights)
    centers = means
    if within:
        centers = yield from _own_means(member, all_names, columns, weights, is_idle=is_idle)
    if outcome is None:
        return _Centering(rows, means, centers, outcome_mean=math.nan, outcome_center=math.nan)
    return _Centering(rows, means[:-1], centers[:-1], outcome_mean=float(means[-1]), outcome_center=centers[-1])


def _own_means(
    member: StudyMember, names: Sequence[str], columns: Sequence[Array], weights: Weights | None, *, is_idle: bool
) -> Sums[Array]:
    """Return this member's mean of each column. That of a constant is exact, so that centering leaves no trace.

    Raises:
        NoAnswer: few rows would decide the sums of a column that is centered by them.
    """
    row_weights = weights.values if weights else np.ones(len(columns[0]))
    if is_idle:  # It takes part in the rules' sums as a member without rows.
        columns = [column[:0] for column in columns]
        row_weights = row_weights[:0]
    own_rows = len(row_weights)
    yield from rules.verify_enough_rows(member, own_rows, len(columns))
    is_heavy = row_weights >= rules.LEAST_WEIGHT  # Lighter rows add too little to a sum to hide others.
    yield from rules.verify_many_differ_within(member, names, [column[is_heavy] for column in columns])
    if not own_rows:
        return np.zeros(len(columns))
    shares = row_weights / row_weights.sum()
    # Averaging the differences from the first value avoids rounding errors in a constant column.
    return np.array([column[0] + (column - column[0]) @ shares for column in columns])


def _white_columns(x: Array, gram: Array, is_left_out: Array, rows: int) -> Sums[tuple[Array, Array, Array]]:
    """Return z, the basis and the used columns of `Whitened`, given centered columns and their pooled covariance."""
    while True:  # Each pass leaves out one more column, or returns.
        is_entry_left_out = is_left_out[:, None] | is_left_out  # [columns, columns]
        basis, is_used = whitening_basis(np.where(is_entry_left_out, 0.0, gram))
        z = basis.T @ x
        # A column that follows from others should have been dropped, but rounding can hide that. Its whitened form then
        # has nearly no variance. The first such column is left out, and the rest are whitened again.
        variances = yield from total_of("variances", np.einsum("ij,ij->i", z, z) / rows)
        is_redundant = variances < LEAST_WHITE_VARIANCE
        if not is_redundant.any():
            return z, basis, is_used
        column_of_parameter = np.flatnonzero(is_used)
        is_left_out[column_of_parameter[is_redundant.argmax()]] = True


def to_coefficients_of(columns: Whitened) -> Array:
    """Return the matrix [1 + columns, 1 + parameters] that undoes whitening and centering. The intercept is first."""
    width, parameters = columns.basis.shape
    matrix = np.zeros((1 + width, 1 + parameters))
    matrix[0, 0] = 1
    matrix[0, 1:] = -times(columns.means, columns.basis)
    matrix[1:, 1:] = columns.basis
    return matrix
