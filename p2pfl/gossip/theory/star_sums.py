"""What the stars of a graph give and reveal over many rounds: who is in a sum, and when sums can be solved.

A job's draw depends on a beacon that exists only after all have approved. So these are figures of sample draws, which
have fixed seeds: every member computes the same ones.
"""

import statistics
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass

import networkx as nx
import numpy as np
from numpy.typing import NDArray

from p2pfl.gossip.group.grouping import Stars, stars_in_order
from p2pfl.gossip.round.rules import tolerates

MAX_SOLVED = 128
"""The most peers for which the sums of many rounds are solved as equations."""
MAX_ALL_SOLVED = 64
"""The most peers for which every member's equations are solved. The time grows with the fourth power."""
SOLVED_ROUNDS = 100
"""The length of a sample run."""
RUNS = 9
"""The number of sample runs. It is odd, so that the median is a whole number of rounds."""
MAX_VISITS = 5_000_000
"""Above `MAX_SOLVED` peers, the sample has so many rounds that it looks at about this number of links and peers."""
_PRIME = 2**31 - 1
"""Equations are solved modulo this prime, which is exact, and whose square fits into int64."""

_Rows = NDArray[np.int64]


@dataclass(frozen=True)
class StarSums:
    """The masked sums that stars make on a graph, in sample draws with nobody absent.

    Attributes:
        smallest: the members of the smallest sum, as numbers of peers.
        share: the mean fraction of the members that are in a sum in a round.
        shares: for each member, the fraction of the rounds in which it is in a sum.
        solved_after: the median number of rounds after which the first member can compute, from its own averages,
            another one's update that never changes; None: not within `examined_rounds`. It is an upper bound, because
            settling and collusion give further equations.
        solved_earliest: the same in the sample's worst case.
        examined_rounds: how many rounds were solved as equations; 0 if there are too many peers.
    """

    smallest: tuple[int, ...]
    share: float
    shares: tuple[float, ...]
    solved_after: int | None
    solved_earliest: int | None
    examined_rounds: int

    @property
    def is_one_sum(self) -> bool:
        """Whether every sum has all members, as around a hub."""
        return len(self.smallest) == len(self.shares)


def star_sums(graph: nx.Graph, colluders: int, min_filled: int | None, *, solves: bool = True) -> StarSums | None:
    """Draw sample rounds on a graph with the nodes 0 to n - 1; return None if it has no star.

    `colluders` and `min_filled` are those of `p2pfl.gossip.group.grouping.stars`. Without `solves`, no rounds are
    examined, which is much faster.
    """
    n = len(graph)
    around = {node: frozenset({node, *graph[node]}) for node in range(n)}
    whole = [tuple(sorted(star)) for star in around.values() if tolerates(len(star), colluders)]
    if not whole:
        return None
    count = RUNS * SOLVED_ROUNDS
    if n > MAX_SOLVED:
        count = min(count, max(RUNS, MAX_VISITS // sum(map(len, around.values()))))
    random = np.random.RandomState(0)  # Its numbers are the same with every version of numpy (NEP 19).
    rounds = [stars_in_order(random.permutation(n).tolist(), around, colluders, min_filled) for _ in range(count)]
    sums = [members for drawn in rounds for _, members in drawn]
    times_in_sum = Counter(member for members in sums for member in members)
    shares = tuple(times_in_sum[node] / count for node in range(n))
    smallest = min([*whole, *sums], key=len)
    share = statistics.fmean(shares)
    if n > MAX_SOLVED or not solves:
        return StarSums(smallest, share, shares, None, None, examined_rounds=0)

    # In a large graph, take the members with the most equations, and with the fewest unknowns in one.
    curious = range(n) if n <= MAX_ALL_SOLVED else sorted({shares.index(max(shares)), *smallest[:3]})
    runs = [rounds_until_solved(rounds[run::RUNS], n, curious) for run in range(RUNS)]
    needed = sorted(min(run.values()) for run in runs if run)
    median = needed[RUNS // 2] if len(needed) > RUNS // 2 else None
    return StarSums(smallest, share, shares, median, min(needed, default=None), SOLVED_ROUNDS)


def star_traffic(graph: nx.Graph, colluders: int, min_filled: int | None) -> NDArray[np.float64]:
    """Return the models that each member sends in a mean round of a sample run, [n]; see `star_sums`."""
    around = {node: frozenset({node, *graph[node]}) for node in graph}
    random = np.random.RandomState(0)
    sent = np.zeros(len(graph))
    for _ in range(SOLVED_ROUNDS):
        for center, members in stars_in_order(random.permutation(len(graph)).tolist(), around, colluders, min_filled):
            sent[list(members)] += 1
            sent[center] += len(members) - 1
    return sent / SOLVED_ROUNDS


def rounds_until_solved(rounds: Sequence[Stars], n: int, curious: Sequence[int]) -> dict[int, int]:
    """Return the curious members that are the first to compute another's update alone, with the rounds that it takes.

    Each of the n members adds the same update to its model in each round. A model is then a linear combination of the
    n updates, and each average that a member gets is one equation in them.
    """
    models = np.zeros((n, n), np.int64)  # [member, update]
    spans = {member: _Span(n) for member in curious}
    solved: dict[int, int] = {}
    for count, drawn in enumerate(rounds, 1):
        models[np.diag_indices(n)] += 1
        for _, members in drawn:
            average = models[list(members)].sum(0) % _PRIME * pow(len(members), -1, _PRIME) % _PRIME
            models[list(members)] = average
            for member in spans.keys() & members:
                of_others = average.copy()
                of_others[member] = 0
                spans[member].add(of_others)
                if spans[member].has_unit_vector():
                    solved[member] = count
        if solved:
            break
    return solved


class _Span:
    """A reduced basis, as in `elimination.py`. Rows are dense here, since an average soon depends on all updates."""

    def __init__(self, n: int) -> None:
        self._rows: _Rows = np.empty((0, n), np.int64)
        self._pivots: list[int] = []

    def add(self, row: _Rows) -> None:
        row = (row - (row[self._pivots, None] * self._rows % _PRIME).sum(0)) % _PRIME
        if not row.any():
            return
        pivot = int(np.flatnonzero(row)[0])
        row = row * pow(int(row[pivot]), -1, _PRIME) % _PRIME
        self._rows = np.vstack([(self._rows - self._rows[:, pivot, None] * row) % _PRIME, row])
        self._pivots.append(pivot)

    def has_unit_vector(self) -> bool:
        return bool((np.count_nonzero(self._rows, axis=1) == 1).any())
