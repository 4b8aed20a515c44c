"""The rules of disclosure for models. Each refuses a model whose sums would be about one row, or a few.

Members fit a model by adding up sums over their own rows, such as the products of two columns. All see the totals. If a
column is 0 in all rows but one, its products are that row's values. So before such a sum, all members run a rule
together, and all raise `NoAnswer` if it fails. `member.min_rows` is the fewest rows of other members that may stand
behind a total. With `min_rows` = 1 the members have agreed to hide nothing, and no rule about rows refuses.

Each rule is a generator (`Sums`): it yields this member's parts of sums, and gets the totals. It builds on these joint
tests, which take each member's own numbers and show nobody the numbers of the others:

    small_cells, is_small_count   for each count: do the other members have some rows there, but too few?
    few_rows_differ               for each column: do only few rows differ from the usual value?
    has_rows, any_member_has      does any member have such a row?

Rare values of categories, and of their interactions, are refused in `small_levels.py`.
"""

import itertools
from collections.abc import Sequence

import numpy as np

from p2pfl.mpc.small_cells import has_rows, small_cells
from p2pfl.mpc.study import Array, NoAnswer, StudyMember, Sums
from p2pfl.studies.disclosure import any_member_has, few_rows_differ, fewest_members, is_small_count, without_extremes
from p2pfl.studies.sums import total_of

ROWS_PER_COLUMN = 3
"""The rows of other members that a model needs for each column. Our choice: at 1, a model can fit every row exactly."""
MAX_LEVERAGE = 0.9
"""The most that one row may have of a sum of squares. Our choice: at 1, the fit passes through that row."""
LEAST_WEIGHT = 0.01
"""A row with less than this share of the mean weight adds too little to a sum to hide other rows. Our choice."""


def verify_enough_rows(member: StudyMember, own_rows: int, columns: int) -> Sums[None]:
    """Refuse a model with nearly as many columns as rows. Its sums could be solved for the rows."""
    if member.min_rows == 1:
        return
    if (yield from is_small_count(member, own_rows, ROWS_PER_COLUMN * columns)):
        need = f"each needs {ROWS_PER_COLUMN} rows of the other members"
        raise NoAnswer(f"too few rows for {columns} columns: {need}; leave columns out")


def verify_many_members(member: StudyMember, colluders: int, *, is_active: bool, needs: str, advice: str) -> Sums[None]:
    """Refuse a comparison within members to which few of them add anything. These would see each other's sums.

    A model with an intercept for each member, a Cox model and the log-rank test compare rows only within a member. This
    rule protects members and not rows, and so holds also with `min_rows` = 1.

    Args:
        member: this member.
        colluders: how many members may pool what they know.
        is_active: whether this member adds to the sums. One without events does not.
        needs: what an active member has, in words for the error.
        advice: what the error advises besides --open-sums.
    """
    needed = fewest_members(colluders)
    # Each member counts as one row, and must see `needed - 1` others, or none.
    if member.members > 1 and (yield from is_small_count(member, int(is_active), needed - 1)):
        raise NoAnswer(
            f"fewer than {needed} members have {needs}, so the others could work out one member's sums; "
            f"{advice}, or go on without this rule by --open-sums"
        )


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
    if is_small.any():
        refused = ", ".join(itertools.compress(names, np.asarray(is_small.any(1))))
        advice = "if they are extreme, take the log, or leave them out by --where; else use another column"
        problem = f"too few rows differ from the others in {refused}, on one side of the mean"
        raise NoAnswer(f"{problem}; check that all members use the same unit; {advice}")


def verify_many_differ_within(member: StudyMember, names: Sequence[str], columns: Sequence[Array]) -> Sums[None]:
    """Refuse columns in which few rows differ from the other rows of the same member.

    With an intercept for each member, a value that all rows of a member share drops out, and only these rows remain.
    """
    differing = [_count_unusual(column, member.min_rows) for column in columns]
    is_small = yield from small_cells(member, np.array(differing, np.int64))
    _refuse_columns(names, is_small, "the others of their member")


def _count_unusual(column: Array, min_rows: int) -> int:
    """Return how many values differ from the commonest one. The count is exact only if it is below `min_rows`."""
    if not len(column):
        return 0
    # If fewer than min_rows differ, the commonest is the majority of any 2 * min_rows values, and so their median.
    sample = np.sort(column[: 2 * min_rows])
    commonest = sample[len(sample) // 2]
    return int(np.count_nonzero(column != commonest))


def verify_many_weigh(
    member: StudyMember, names: Sequence[str], columns: Sequence[Array], weights: Array
) -> Sums[None]:
    """Refuse columns in which few rows differ once the lightest are gone. Tiny weights would be a hidden filter."""
    is_heavy = weights >= LEAST_WEIGHT
    few_differ = yield from few_rows_differ(member, [column[is_heavy] for column in columns])
    _refuse_columns(names, few_differ, "the others, and have weight,")


def _refuse_columns(names: Sequence[str], is_refused: Array, others: str = "the others") -> None:
    if is_refused.any():
        columns = ", ".join(itertools.compress(names, is_refused))
        advice = "leave that column out, or lower --min-rows if all members allow it"
        raise NoAnswer(f"too few rows differ from {others} in {columns}; {advice}")


def verify_offset(member: StudyMember, name: str, offset: Array, log_weights: Array) -> Sums[None]:
    """Refuse an offset that singles out rows.

    The offset sets the rows' weights in a fit. If one row had most of the weight, the summed information matrix would
    show that row's columns.

    Args:
        member: this member.
        name: the offset as the formula writes it.
        offset: [rows].
        log_weights: the log of each row's weight in the first step of Newton's method.
    """
    yield from verify_many_differ(member, [name], [offset])
    if (yield from _one_row_outweighs(member, log_weights)):
        advice = "for an exposure, take its log, or leave extreme rows out by --where"
        raise NoAnswer(f"a single row outweighs all others by the offset {name}; {advice}")


def verify_weights(member: StudyMember, name: str, weights: Array) -> Sums[None]:
    """Refuse weights that single out rows, by the rule for offsets. All `weights` [rows] are above 0."""
    yield from verify_many_differ(member, [name], [weights])
    if (yield from _one_row_outweighs(member, np.log(weights))):
        raise NoAnswer(f"a single row outweighs all others by {name}; leave the heaviest rows out by --where")


def _one_row_outweighs(member: StudyMember, log_weights: Array) -> Sums[bool]:
    """Return whether some row weighs more than all members' rows together, once their extreme weights are capped."""
    if member.min_rows == 1:
        return False
    # Without the caps, this total would itself show the weight of the heaviest row.
    usual_total = yield from total_of("weights", np.exp(without_extremes(member, log_weights)).sum())
    return (yield from any_member_has(member, np.exp(log_weights) > usual_total))


def checked_cluster_count(member: StudyMember, sizes: Array, parameters: int) -> Sums[int]:
    """Return the number of clusters of all members. Refuse if errors by cluster would be about a few clusters or rows.

    Such errors need the sum of the outer products of the clusters' *scores*, which are their parts of the gradient.

    Args:
        member: this member.
        sizes: the number of rows in each of this member's clusters.
        parameters: how many the model has. With no more clusters than that, the sum shows the span of their scores.
    """
    needed = max(member.min_rows, parameters + 1) if member.min_rows > 1 else 1
    advice = "choose a --cluster with more values, or remove it"
    if (yield from is_small_count(member, len(sizes), needed)):
        raise NoAnswer(f"too few clusters: this model needs {needed} of the other members; {advice}")
    # All scores add up to 0. So a huge cluster's score is minus that of the other rows, which must not be few.
    beside_largest = sizes.sum() - sizes.max(initial=0)
    # The sums with and without clusters differ only by the rows that share a cluster, so these must not be few either.
    sharing_a_cluster = sizes[sizes > 1].sum()
    is_small = yield from small_cells(member, np.array([beside_largest, sharing_a_cluster], np.int64))
    if is_small.any():
        raise NoAnswer("the clusters single out a few rows; use --robust in the place of --cluster")
    clusters = int((yield from total_of("clusters", len(sizes), np.int64)))
    if clusters < 2:
        raise NoAnswer(f"all rows are in one cluster; {advice}")
    return clusters


def verify_scores(member: StudyMember, scores: Array) -> Sums[None]:
    """Refuse robust errors that one row or cluster decides.

    These errors square the weights. So a heavy row can dominate them although it has passed `verify_weights`.

    Args:
        member: this member.
        scores: of its rows or clusters, [parameters, rows or clusters].
    """
    if member.min_rows == 1:
        return
    squares = np.einsum("ij,ij->j", scores, scores)
    total = yield from total_of("scores", squares.sum())
    if (yield from any_member_has(member, squares > MAX_LEVERAGE * total)):
        raise NoAnswer("a single row or cluster decides the robust errors; leave the heaviest rows out by --where")


def verify_outcome(member: StudyMember, name: str, squares: Array, rows: int, variance: Array) -> Sums[None]:
    """Refuse an outcome in which one row has most of the variance. The first gradient would be that row's columns.

    Args:
        member: this member.
        name: the name of the outcome.
        squares: each own row's squared distance from the pooled mean.
        rows: the pooled number of rows.
        variance: the pooled mean of the squares.
    """
    is_far = (squares > MAX_LEVERAGE * rows * variance) & (member.min_rows > 1)
    if (yield from any_member_has(member, is_far)):
        advice = "take the outcome's log in a linear regression, or leave extreme rows out by --where"
        raise NoAnswer(f"a single row decides the estimates, by its {name}; {advice}")


def verify_leverage(member: StudyMember, names: Sequence[str], z: Array, rows: int) -> Sums[None]:
    """Refuse columns that together single out a row, such as two that differ only in that row.

    The fit would pass through such a row, and so show its outcome.

    Args:
        member: this member.
        names: of the parameters.
        z: this member's columns times the roots of any weights, [parameters, own rows]. They are whitened: over all
            members, they are uncorrelated with a mean square of 1. So a row's leverage is its sum of squares / `rows`.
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
        advice = "leave the column out, take its log, or leave extreme rows out by --where"
        raise NoAnswer(f"a single row decides the estimate of {columns}; {advice}")
