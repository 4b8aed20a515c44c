"""The rules of disclosure for models. Each refuses a model whose sums would be about one row, or a few.

A rule runs before the sum that it protects, and all raise `NoAnswer`. With `min_rows` = 1 the members have agreed to
hide nothing, and no rule refuses. Small levels and small cells of interactions are refused in `design.py`.
"""

import itertools
from collections.abc import Sequence

import numpy as np

from p2pfl.core.study import Array, NoAnswer, StudyMember, Sums
from p2pfl.crypto.small_cells import has_rows, small_cells
from p2pfl.studies.disclosure import any_member_has, few_rows_differ, is_small_count, without_extremes
from p2pfl.studies.sums import total_of

ROWS_PER_COLUMN = 3
"""The rows of other members that a model needs for each column. Our choice: at 1, a model can fit every row exactly."""
MAX_LEVERAGE = 0.9
"""The most that one row may have of a sum of squares. Our choice: at 1, the fit passes through that row."""


def verify_enough_rows(member: StudyMember, own_rows: int, columns: int) -> Sums[None]:
    """Refuse a model with nearly as many columns as rows. Its sums could be solved for the rows."""
    if member.min_rows == 1:
        return
    if (yield from is_small_count(member, own_rows, ROWS_PER_COLUMN * columns)):
        raise NoAnswer(f"too few rows for {columns} columns: each needs {ROWS_PER_COLUMN} rows of the other members")


def verify_many_differ(member: StudyMember, names: Sequence[str], columns: Sequence[Array]) -> Sums[None]:
    """Refuse columns in which few rows differ from the others. Products with such a column would be these rows."""
    few_differ = yield from few_rows_differ(member, columns)
    _refuse_columns(names, few_differ)


def verify_both_sides(member: StudyMember, names: Sequence[str], columns: Sequence[Array], means: Array) -> Sums[None]:
    """Refuse columns with few rows above or below their mean. These far rows would decide the column's products."""
    sides = [
        [np.count_nonzero(column > mean), np.count_nonzero(column < mean)]
        for column, mean in zip(columns, means, strict=True)
    ]
    is_small = yield from small_cells(member, np.array(sides, np.int64))
    _refuse_columns(names, np.asarray(is_small.any(1)))


def _refuse_columns(names: Sequence[str], is_refused: Array) -> None:
    if is_refused.any():
        raise NoAnswer(f"too few rows differ from the others in {', '.join(itertools.compress(names, is_refused))}")


def verify_offset(member: StudyMember, name: str, offset: Array, log_weights: Array) -> Sums[None]:
    """Refuse an offset that singles out rows. If one row had most of the weight, the information would be that row.

    Args:
        member: this member.
        name: the offset's.
        offset: [rows].
        log_weights: the log of each row's weight in the first step of Newton's method.
    """
    yield from verify_many_differ(member, [name], [offset])
    if member.min_rows == 1:
        return
    # With the extremes, this total would itself be the weight of the heaviest row.
    usual_total = yield from total_of("weights", np.exp(without_extremes(member, log_weights)).sum())
    if (yield from any_member_has(member, np.exp(log_weights) > usual_total)):
        raise NoAnswer(f"a single row outweighs all others by the offset {name}; for an exposure, take its log")


def verify_outcome(member: StudyMember, name: str, squares: Array, rows: int, variance: Array) -> Sums[None]:
    """Refuse an outcome in which one row has most of the variance. The first gradient would be that row's columns.

    Args:
        member: this member.
        name: the outcome's.
        squares: each own row's squared distance from the pooled mean.
        rows: the pooled number of rows.
        variance: the pooled mean of the squares.
    """
    is_far = (squares > MAX_LEVERAGE * rows * variance) & (member.min_rows > 1)
    if (yield from any_member_has(member, is_far)):
        advice = "take the outcome's log in a linear regression, or leave extreme rows out by --where"
        raise NoAnswer(f"a single row decides the estimates, by its {name}; {advice}")


def verify_leverage(member: StudyMember, names: Sequence[str], z: Array, rows: int) -> Sums[None]:
    """Refuse columns that together single out a row, as two do that differ only there. Its outcome would show.

    Args:
        member: this member.
        names: of the parameters.
        z: its whitened columns, [parameters, own rows]. A row's leverage is its sum of squares over `rows`.
        rows: the pooled number of rows.
    """
    if member.min_rows == 1 or not len(z):
        return
    is_alone = np.einsum("ij,ij->j", z, z) > MAX_LEVERAGE * rows
    # The refusal names the parameter in which such a row lies farthest out.
    farthest = np.abs(z[:, is_alone]).argmax(0)
    is_decided = yield from has_rows(member, np.bincount(farthest, minlength=len(z)))
    if is_decided.any():
        columns = ", ".join(itertools.compress(names, is_decided))
        raise NoAnswer(f"a single row decides the estimate of {columns}; correct it, or transform the column")
