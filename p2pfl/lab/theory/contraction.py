"""Computes how fast repeated averaging with neighbors brings the peers' vectors together, to compare topologies.

In a round, the vectors x of n peers become W x, where W is that round's mixing matrix. A `Schedule` gives the matrices
of all rounds. They either repeat with a period, or are drawn at random.

The *consensus distance* is the squared distance of the vectors from their mean: |(I - J) x|^2, where all entries of J
are 1/n. After a round, |C x|^2 remains of it, with the *centered* matrix C = (I - J) W (I - J).

If only the columns of W sum to 1, the same quantity is the potential by which the ratios of push-sum converge (Kempe et
al. 2003).
"""

from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from p2pfl.gossip.theory.consensus import consensus_rounds
from p2pfl.lab.theory.matrix import MixingMatrix, to_dense
from p2pfl.lab.theory.schedule import Schedule

DRAWS = 200
"""Random schedules are averaged over this many rounds. For the topology `stars` on 20 peers, the result is then
accurate to about 0.01 (measured). Of the other random topologies, only el-local and random-push vary between rounds."""
EXACT = 1e-18
"""If a period averages exactly, rounding leaves a far smaller fraction of the consensus distance than this (measured:
1e-30)."""


@dataclass(frozen=True)
class Contraction:
    """How a schedule decreases the consensus distance.

    Attributes:
        kept: the largest fraction of the distance that remains after a round. For a periodic schedule it is the
            geometric mean over a period, for a random one the expected value.
        exact_after: the number of rounds until all peers have the exact mean; None if one period, or one round of a
            random schedule, does not suffice.
        rounds: the number of rounds until a thousandth of the distance remains: in the worst case for a periodic
            schedule, expected for a random one; None if that may never happen.
    """

    kept: float
    exact_after: int | None
    rounds: int | None


def contraction(schedule: Schedule) -> Contraction:
    """Return how fast a schedule decreases the consensus distance."""
    if schedule.period is None:
        return _of_random(schedule)
    return _of_period(schedule, schedule.period)


def _of_period(schedule: Schedule, period: int) -> Contraction:
    """Return the contraction of a periodic schedule, from the product of a period's matrices."""
    product = np.eye(schedule.n)
    for round in range(period):
        product = to_dense(schedule.at(round)) @ product
        if _preserves_mean(schedule) and float((_centered(product) ** 2).sum()) < EXACT * schedule.n:
            return Contraction(kept=0.0, exact_after=round + 1, rounds=round + 1)
    kept_per_period = float(np.linalg.norm(_centered(product), 2)) ** 2
    periods = consensus_rounds(kept_per_period)
    rounds = None if periods is None else periods * period
    return Contraction(kept=kept_per_period ** (1 / period), exact_after=None, rounds=rounds)


def _of_random(schedule: Schedule) -> Contraction:
    """Return the contraction of a random schedule.

    The expected fraction that remains is at most the largest eigenvalue of E[C'C] (Boyd et al. 2006, "Randomized gossip
    algorithms"). Each of the two kinds of random schedules has a shortcut to that eigenvalue.
    """
    kept = _kept_without_graph(schedule) if schedule.graph is None else _kept_on_graph(schedule)
    exact_after = 1 if kept < EXACT and _preserves_mean(schedule) else None
    return Contraction(kept, exact_after, consensus_rounds(kept))


def _preserves_mean(schedule: Schedule) -> bool:
    """Return whether the matrices are doubly stochastic. Only then do peers that agree have the true mean."""
    return schedule.kind == "doubly"


def _kept_without_graph(schedule: Schedule) -> float:
    """Return the eigenvalue for a schedule that draws its links among all peers alike.

    By symmetry, the n - 1 nonzero eigenvalues of E[C'C] are equal. Their sum is the trace, which is the expected sum of
    the squared entries of C.
    """
    traces = [_sum_of_centered_squares(schedule.at(round)) for round in range(DRAWS)]
    return float(np.mean(traces)) / (schedule.n - 1)


def _kept_on_graph(schedule: Schedule) -> float:
    """Return the eigenvalue for a schedule that draws groups of neighbors in a fixed graph, as `stars` does.

    W averages within each group, so W'W = W. Hence E[C'C] is the centered mean of the matrices.
    """
    mean = np.zeros((schedule.n, schedule.n))
    for round in range(DRAWS):
        mean += to_dense(schedule.at(round)) / DRAWS
    return float(np.linalg.eigvalsh(_centered(mean))[-1])


def _sum_of_centered_squares(matrix: MixingMatrix) -> float:
    """Return the sum of the squared entries of C, computed from the sparse W without making it dense."""
    n = len(matrix.indices)
    row_sums = matrix.weights.sum(1)
    column_sums = np.bincount(matrix.indices.ravel(), matrix.weights.ravel(), minlength=n)
    # As in a two-way analysis of variance: take off what the means of rows and columns explain.
    of_margins = ((row_sums**2).sum() + (column_sums**2).sum()) / n
    of_grand_mean = (row_sums.sum() / n) ** 2
    squares = (matrix.weights**2).sum() - of_margins + of_grand_mean
    return max(0.0, float(squares))


def _centered(matrix: NDArray[np.float64]) -> NDArray[np.float64]:
    """Return (I - J) W (I - J)."""
    centered: NDArray[np.float64] = matrix - matrix.mean(0) - matrix.mean(1, keepdims=True) + matrix.mean()
    return centered
