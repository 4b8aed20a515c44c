"""Mixing matrices of graphs: the rules that give weights to links."""

from collections.abc import Mapping
from itertools import chain

import networkx as nx
import numpy as np
from numpy.typing import NDArray

from p2pfl.core.errors import InvalidConfig
from p2pfl.lab.theory.base_graph import Links
from p2pfl.lab.theory.fastest import fastest_weights
from p2pfl.lab.theory.matrix import MixingMatrix, Stochastic, from_links, verify_size

WEIGHTS: Mapping[str, str] = {
    "metropolis-hastings": "1 / (1 + the larger degree of the link's two ends) (Xiao, Boyd, Kim 2007)",
    "max-degree": "1 / (1 + the largest degree in the graph) (Xiao, Boyd 2004; without the 1, even rings oscillate)",
    "uniform": "the unweighted mean of a peer and its neighbors; preserves the mean only if all degrees are equal",
    "optimal": "the symmetric weights that mix fastest, some possibly negative (Xiao, Boyd 2004); for up to 512 peers",
    "file": "those in the graph's file; each peer keeps what is missing to 1",
    "push": "equal shares to itself and all receivers; for directed links, with push-sum (Kempe et al. 2003)",
}
"""The rules by name, each with a line for users. `matrix_of_graph` has the formulas."""


def matrix_of_graph(graph: nx.Graph, weights: str) -> tuple[MixingMatrix, Stochastic]:
    """Return the mixing matrix of a graph on nodes 0 to n-1, and which of its sums are 1.

    Let d_i be the number of neighbors of node i. The rules give a link between i and j the following weight. The
    diagonal gets what is missing to 1 in each row.

    * metropolis-hastings: 1 / (1 + max(d_i, d_j)) (Xiao, Boyd, Kim 2007, equation 4).
    * max-degree: 1 / (1 + the largest degree). Xiao and Boyd 2004 leave out the 1, which makes rings of even length
      oscillate.
    * uniform: 1 / (1 + d_i) in row i, the unweighted mean of a neighborhood. Rows sum to 1, and columns only if all
      degrees are equal. In a directed graph the neighbors of i are the nodes that send to i.
    * optimal: see `p2pfl.lab.theory.fastest.fastest_weights`. Weights may be negative.
    * file: the weight in the graph's file. For a directed link it is what the receiver gives the sender.
    * push, for directed graphs only: 1 / (1 + the number of receivers of j) in column j. Columns sum to 1 (Kempe et al.
      2003).

    Raises:
        InvalidConfig: the rule is unknown, or does not apply to this graph.
    """
    if weights not in WEIGHTS:
        raise InvalidConfig(f"averaging.options.weights: {weights!r} is unknown; choose one of {', '.join(WEIGHTS)}")
    n = len(graph)
    if weights == "file":
        return _from_file(graph)
    ends = np.fromiter(chain.from_iterable(graph.edges), np.int64).reshape(-1, 2)
    if graph.is_directed():
        return _directed(n, ends, weights)
    degrees = np.bincount(ends.ravel(), minlength=n)
    verify_size(n, int(degrees.max()) + 1)
    receivers, senders = np.concatenate([ends, ends[:, ::-1]]).T
    kind: Stochastic = "doubly"
    values: NDArray[np.float64]
    if weights == "metropolis-hastings":
        values = 1.0 / (1 + np.maximum(degrees[receivers], degrees[senders]))
    elif weights == "max-degree":
        values = np.full(len(receivers), 1.0 / (1 + degrees.max()))
    elif weights == "uniform":
        values = 1.0 / (1 + degrees[receivers])
        kind = "doubly" if (degrees == degrees[0]).all() else "row"
    elif weights == "optimal":
        values = np.tile(fastest_weights(graph), 2)
    else:
        raise InvalidConfig("averaging.options.weights: push is for directed links; choose metropolis-hastings")
    return _with_rest(n, receivers, senders, values), kind


def rule_of(graph: nx.Graph, weights: str | None, option: str = "averaging.options.weights") -> str:
    """Return the rule for a graph: the given one, else metropolis-hastings, or push for directed links.

    Args:
        graph: with an attribute `weight` for each link whose file has one.
        weights: a key of `WEIGHTS`; None if the user gave none.
        option: how the user gives one.

    Raises:
        InvalidConfig: the file has weights, and the user has not said whether to use them.
    """
    usual = "push" if graph.is_directed() else "metropolis-hastings"
    if weights is None and nx.get_edge_attributes(graph, "weight"):
        raise InvalidConfig(f"the file gives links weights; set {option} to file to use them, or to {usual} if not")
    return weights or usual


def _from_file(graph: nx.Graph) -> tuple[MixingMatrix, Stochastic]:
    """Return the matrix whose links have the weights of the graph's file."""
    n = len(graph)
    by_edge = nx.get_edge_attributes(graph, "weight")
    without = next((edge for edge in graph.edges if edge not in by_edge), None)
    if without is not None:
        raise InvalidConfig(
            f"averaging.options.weights: the file gives no weight to the link {without[0]} {without[1]}"
        )
    ends = np.fromiter(chain.from_iterable(by_edge), np.int64).reshape(-1, 2)
    values = np.fromiter(by_edge.values(), np.float64)
    senders, receivers = ends.T
    if not graph.is_directed():
        senders, receivers = np.concatenate((senders, receivers)), np.concatenate((receivers, senders))
        values = np.concatenate((values, values))
    taken = np.bincount(receivers, values, minlength=n)
    if values.min() < 0 or taken.max() > 1 + 1e-9:
        peer = int(taken.argmax())
        raise InvalidConfig(
            "averaging.options.weights: those in the graph's file must be 0 or more, and at most 1 together for each "
            f"peer; peer {peer} has {taken[peer]:.4g}"
        )
    given = np.bincount(senders, values, minlength=n)
    mixing = _with_rest(n, receivers, senders, values)
    return mixing, "doubly" if np.allclose(taken, given, atol=1e-9) else "row"


def _directed(n: int, ends: NDArray[np.int64], weights: str) -> tuple[MixingMatrix, Stochastic]:
    """Return the matrix of directed links [links, (sender, receiver)], and which of its sums are 1."""
    senders, receivers = ends.T
    sent, received = (np.bincount(side, minlength=n) for side in (senders, receivers))
    everybody = np.arange(n, dtype=np.int64)
    kind: Stochastic
    if weights == "push":
        share = 1.0 / (1 + sent)
        kind = "column"
        links = [Links(receivers, senders, share[senders]), Links(everybody, everybody, share)]
    elif weights == "uniform":
        share = 1.0 / (1 + received)
        kind = "row"
        links = [Links(receivers, senders, share[receivers]), Links(everybody, everybody, share)]
    else:
        raise InvalidConfig(f"averaging.options.weights: {weights} is for undirected links; choose push or uniform")
    balanced = (sent == sent[0]).all() and (received == sent[0]).all()
    return from_links(n, links), "doubly" if balanced else kind


def _with_rest(
    n: int, receivers: NDArray[np.int64], senders: NDArray[np.int64], values: NDArray[np.float64]
) -> MixingMatrix:
    """Return the matrix of the given links. The diagonal gets what is missing to 1 in each row."""
    everybody = np.arange(n, dtype=np.int64)
    rest = 1.0 - np.bincount(receivers, values, minlength=n).astype(np.float64)
    return from_links(n, [Links(receivers, senders, values), Links(everybody, everybody, rest)])
