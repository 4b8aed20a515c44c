"""How fast a mixing matrix brings vectors together, and how far apart vectors are.

Running peers compute none of this, because no peer knows the whole matrix or all vectors.
"""

import math
from collections.abc import Sequence

import networkx as nx
import numpy as np
from numpy.typing import NDArray

from p2pfl.gossip.overlay.mixing import mixing_weight
from p2pfl.gossip.overlay.topology import diameter

ASSUMED_DISTANCE = 1.0
"""The squared distance between neighbors' models after training. A guess, of which only the logarithm counts."""
CLOSING_WINDOWS = 3
"""Once models are close, settling takes about one window to notice that, one to pick a model and one to prove it."""


def metropolis_hastings(graph: nx.Graph, alphas: Sequence[float] | None = None) -> NDArray[np.float64]:
    """Return the Metropolis-Hastings matrix of a graph, [n, n]. Rows sum to 1, and mixing preserves sum alpha_i x_i.

    `p2pfl.gossip.overlay.mixing.mixing_weight` gives the weights w_ij, and the diagonal gets the rest of each row. If
    all nodes have equal weight, the matrix is symmetric and therefore doubly stochastic, with w_ij = 1 / (1 + max(d_i,
    d_j)) (Xiao, Boyd, Kim 2007, "Distributed average consensus with least-mean-square deviation", equation 4).

    Args:
        graph: a graph on nodes 0 to n-1.
        alphas: the weights of the nodes; equal by default.
    """
    matrix = np.zeros((len(graph), len(graph)))
    for a, b in graph.edges:
        for i, j in ((a, b), (b, a)):
            matrix[i, j] = (
                mixing_weight(graph, i, j) if alphas is None else mixing_weight(graph, i, j, alphas[j] / alphas[i])
            )
    np.fill_diagonal(matrix, 1.0 - matrix.sum(axis=1))
    return matrix


def spectral_gap(matrix: NDArray[np.float64]) -> float:
    """Return 1 minus the second largest absolute eigenvalue of a mixing matrix [n, n].

    Args:
        matrix: either symmetric, or without negative entries and reversible: p_i w_ij = p_j w_ji for some p, as for
            unweighted means of neighborhoods. A reversible matrix has the eigenvalues of the symmetric matrix with the
            entries sqrt(w_ij w_ji).
    """
    if not np.array_equal(matrix, matrix.T):
        matrix = np.sqrt(matrix * matrix.T)
    eigenvalues = np.sort(np.abs(np.linalg.eigvalsh(matrix)))
    return float(1.0 - eigenvalues[-2])


def consensus_rounds(kept: float, to: float = 1e-3) -> int | None:
    """Return the number of rounds after which the consensus distance has decreased to the fraction `to`.

    Args:
        kept: the largest fraction of the consensus distance that remains after a round: (1 - spectral gap)^2 for a
            symmetric mixing matrix.
        to: the target fraction, below 1.

    Returns:
        None if the distance may never decrease.
    """
    if kept >= 1:
        return None
    # If a round averages exactly, rounding leaves eigenvalues of about 1e-16 instead of 0.
    return 1 if kept <= to else math.ceil(math.log(to) / math.log(kept))


def settling_rounds(graph: nx.Graph, tolerance: float, limit: int, *, are_equal: bool = False) -> int:
    """Estimate the rounds of settling among members of equal weight. In each, all send their model to all neighbors.

    Args:
        graph: a connected graph on nodes 0 to n-1.
        tolerance: `averaging.tolerance`.
        limit: `averaging.settle_rounds`.
        are_equal: whether training has left all members with one model.
    """
    hops = diameter(graph)
    window = hops + 1
    if are_equal:
        return min(limit, CLOSING_WINDOWS * window)
    kept = (1 - spectral_gap(metropolis_hastings(graph))) ** 2
    mixing = consensus_rounds(kept, tolerance / (ASSUMED_DISTANCE * hops**2)) or limit
    return min(limit, (math.ceil(mixing / window) + CLOSING_WINDOWS) * window)


def last_sum_traffic(graph: nx.Graph) -> tuple[float, NDArray[np.float64]]:
    """Return the models that a member sends in one sum of all, and those that each forwards, [n].

    Members are taken to reach only their neighbors, and to use all shortest paths equally often.
    """
    members = len(graph)
    own = 2 - 1 / members  # An all-reduce takes 2 - 2 / n, and a deputy gets one more chunk.
    pairs_through = nx.betweenness_centrality(graph, normalized=False)
    of_pair = 2 * own / (members - 1)
    return own, of_pair * np.array([pairs_through[node] for node in range(members)])


def consensus_distance(vectors: NDArray[np.float32]) -> float:
    """Return the mean squared distance of the rows of `vectors` [peers, parameters] to their mean."""
    centered = vectors - vectors.mean(axis=0, dtype=np.float64)
    return float((centered**2).sum(axis=1).mean())
