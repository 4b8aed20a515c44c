"""Centers and whitens a model's columns over all members' rows, so that their units cost a fit no digits."""

import itertools
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from p2pfl.core.study import Array, StudyMember, Sums
from p2pfl.studies.algebra import ROUNDING, whitening_basis
from p2pfl.studies.fitting import rules
from p2pfl.studies.sums import add_up, total_of

LEAST_WHITE_VARIANCE = 0.5
"""A whitened column has the variance 1, and one that is only rounding errors nearly 0. This is half-way."""


class Outcome(NamedTuple):
    """The name of a model's outcome, and this member's values, float64 [rows]."""

    name: str
    values: Array


class Whitened(NamedTuple):
    """A member's rows of a design. Over all members, the columns of `z` have mean 0 and covariance I.

    Attributes:
        z: basis' (x - means), as [parameters, own rows].
        rows: the pooled number of rows.
        means: of the columns of x.
        basis: [columns, parameters]; leads from parameters to the coefficients of x.
        is_used: which columns of x vary, and do not follow from earlier ones.
    """

    z: Array
    rows: int
    means: Array
    basis: Array
    is_used: Array


def rows_and_means(member: StudyMember, names: Sequence[str], columns: Sequence[Array]) -> Sums[tuple[int, Array]]:
    """Return the pooled number of rows, and the pooled mean of each column.

    Raises:
        NoAnswer: few rows would decide a column's sums.
    """
    own_rows = len(columns[0])
    yield from rules.verify_enough_rows(member, own_rows, len(columns))
    yield from rules.verify_many_differ(member, names, columns)
    rows = int((yield from total_of("rows", own_rows, np.int64)))
    totals = yield from total_of("means", [column.sum() for column in columns])
    means = totals / rows
    yield from rules.verify_both_sides(member, names, columns, means)
    return rows, means


def is_constant(gram: Array, means: Array) -> Array:
    """Return which columns vary by no more than the rounding of their means, given their covariance matrix."""
    return np.asarray(np.diag(gram) <= (ROUNDING * means) ** 2)


def whitened(member: StudyMember, names: Sequence[str], x: Array, outcome: Outcome) -> Sums[Whitened]:
    """Return the whitened form of x [columns, rows], which is overwritten. The outcome is only checked.

    Raises:
        NoAnswer: a rule of disclosure refuses the columns or the outcome.
    """
    rows, all_means = yield from rows_and_means(member, [*names, outcome.name], [*x, outcome.values])
    means, outcome_mean = all_means[:-1], all_means[-1]
    x -= means[:, None]
    squares = (outcome.values - outcome_mean) ** 2
    gram, variance = yield from add_up("gram", x @ x.T / rows, squares.sum() / rows)
    yield from rules.verify_outcome(member, outcome.name, squares, rows, variance)

    is_left_out = is_constant(gram, means)
    while True:
        basis, is_used = whitening_basis(np.where(is_left_out[:, None] | is_left_out, 0.0, gram))
        z = basis.T @ x
        # Rounding can leave a trace of a column that follows from others. The first such column goes, and the rest
        # are whitened again.
        variances = yield from total_of("variances", np.einsum("ij,ij->i", z, z) / rows)
        is_trace = variances < LEAST_WHITE_VARIANCE
        if not is_trace.any():
            break
        is_left_out[np.flatnonzero(is_used)[is_trace.argmax()]] = True
    yield from rules.verify_leverage(member, list(itertools.compress(names, is_used)), z, rows)
    return Whitened(z, rows, means, basis, is_used)
