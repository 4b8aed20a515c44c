"""The weights with which the links of a graph average fastest."""

from dataclasses import dataclass

import networkx as nx
import numpy as np
from numpy.typing import NDArray

from p2pfl.core.errors import InvalidConfig
from p2pfl.gossip.theory.consensus import metropolis_hastings, spectral_gap

MAX_OPTIMIZED = 512
"""The most nodes. For 512 nodes of degree 4 the search takes 100 s on one core, for 200 nodes 7 s (measured)."""


def fastest_weights(graph: nx.Graph, tolerance: float = 1e-4) -> NDArray[np.float64]:
    """Return the symmetric weights of the links, in the order of `graph.edges`, that mix fastest. They may be negative.

    They minimize the spectral norm of W - 11'/n, where W is I minus the weighted Laplacian (Xiao and Boyd 2004, "Fast
    linear iterations for distributed averaging", section 5.1). Instead of solving their semidefinite program, this
    minimizes a smooth upper bound: m times the logarithm of the sum of exp(+-eigenvalue / m), with m decreasing to
    tolerance / (4 log 2n). There the bound exceeds the norm by at most tolerance / 4 (Nesterov 2007, "Smoothing
    technique and its applications in semidefinite optimization").

    Args:
        graph: an undirected connected graph on nodes 0 to n-1 with at most `MAX_OPTIMIZED` nodes.
        tolerance: how far the norm of the result may be above the minimum. The error of smoothing is proven to be below
            it. That the descent ends within the rest is not proven, but holds on graphs whose optimum is known.

    Raises:
        InvalidConfig: there are too many nodes.
    """
    n = len(graph)
    if n > MAX_OPTIMIZED:
        raise InvalidConfig(
            f"topology.weights: optimal supports at most {MAX_OPTIMIZED} peers, not {n}; choose metropolis-hastings"
        )
    ends = np.array(graph.edges, dtype=np.int64)
    matrix = metropolis_hastings(graph)
    weights = matrix[ends[:, 0], ends[:, 1]]
    best = weights
    smallest = 1.0 - spectral_gap(matrix)
    last = tolerance / (4 * np.log(2 * n))
    # Begin with much smoothing, and divide it by 4 down to `last`. Each descent starts from the result before it.
    smoothing = last
    while smoothing < 0.05:
        smoothing *= 4
    while smoothing >= last:
        weights = _descend(_Smoothed(n, ends, smoothing), weights, tolerance / 100)
        norm = _Smoothed(n, ends, last).norm(weights)
        if norm < smallest:
            best = weights
            smallest = norm
        smoothing /= 4
    return best


@dataclass(frozen=True)
class _Smoothed:
    """A smooth upper bound of the spectral norm of W - 11'/n, as a function of the weights of the links [links, 2]."""

    n: int
    ends: NDArray[np.int64]
    smoothing: float

    def matrix(self, weights: NDArray[np.float64]) -> NDArray[np.float64]:
        """Return W - 11'/n, [n, n]."""
        one, other = self.ends.T
        matrix = np.full((self.n, self.n), -1.0 / self.n)
        matrix[one, other] += weights
        matrix[other, one] += weights
        lost = np.bincount(self.ends.ravel(), np.repeat(weights, 2), minlength=self.n)
        matrix[np.diag_indices(self.n)] += 1.0 - lost
        return matrix

    def norm(self, weights: NDArray[np.float64]) -> float:
        """Return the exact spectral norm."""
        return float(np.abs(np.linalg.eigvalsh(self.matrix(weights))).max())

    def __call__(self, weights: NDArray[np.float64]) -> tuple[float, NDArray[np.float64]]:
        """Return the bound and its gradient [links]."""
        values, vectors = np.linalg.eigh(self.matrix(weights))
        top = float(np.abs(values).max())
        up, down = np.exp((values - top) / self.smoothing), np.exp((-values - top) / self.smoothing)
        total = float(up.sum() + down.sum())
        one, other = self.ends.T
        gradient = -((vectors[one] - vectors[other]) ** 2) @ ((up - down) / total)
        return top + self.smoothing * float(np.log(total)), gradient


def _descend(function: _Smoothed, start: NDArray[np.float64], min_gain: float) -> NDArray[np.float64]:
    """Minimize the bound with L-BFGS. A single step often gains little, so it stops far below `min_gain`."""
    from scipy.optimize import minimize  # noqa: PLC0415 - slow to import, and only these weights need it

    # With little smoothing, the first step is far too long. SciPy's 20 trials of a line search would end the descent.
    options = {"maxcor": 20, "maxiter": 1000, "maxls": 100, "ftol": min_gain / 1000, "gtol": 0.0}
    weights: NDArray[np.float64] = minimize(function, start, jac=True, method="L-BFGS-B", options=options).x
    return weights
