"""Turns a graph of peers into a mixing matrix, by one of several rules that give weights to its links.

In a step of gossip, peer i takes the weighted sum of its neighbors' vectors and its own, with the weights in row i. So
a row belongs to a *receiver*, and a column to a *sender*. The functions also return how the matrix is `Stochastic`:
whether its rows sum to 1, its columns, or both ("doubly").
"""

from collections.abc import Iterable, Mapping
from itertools import chain
from typing import Any

import networkx as nx
import numpy as np
from numpy.typing import NDArray

from p2pfl.core.errors import InvalidConfig
from p2pfl.lab.theory.base_graph import Links
from p2pfl.lab.theory.fastest import fastest_weights
from p2pfl.lab.theory.matrix import MixingMatrix, Stochastic, from_links, verify_size

Nodes = NDArray[np.int64]
"""One end of each link, [links]."""

WEIGHTS: Mapping[str, str] = {
    "metropolis-hastings": "1 / (1 + the larger degree of the link's two ends) (Xiao, Boyd, Kim 2007)",
    "max-degree": "1 / (1 + the largest degree in the graph) (Xiao, Boyd 2004; without the 1, even rings oscillate)",
    "uniform": "the unweighted mean of a peer and its neighbors; preserves the mean only if all degrees are equal",
    "optimal": "the symmetric weights that mix fastest, some possibly negative (Xiao, Boyd 2004); for up to 512 peers",
    "file": "those that the links have, in a file or in networkx; each peer keeps what is missing to 1",
    "push": "equal shares to itself and all receivers; for directed links, with push-sum (Kempe et al. 2003)",
}
"""The rules by name, each with a line for users. A node's *degree* is its number of neighbors."""


def matrix_of_graph(graph: nx.Graph, rule: str) -> tuple[MixingMatrix, Stochastic]:
    """Return the mixing matrix of a graph on nodes 0 to n-1, by a rule in `WEIGHTS`.

    Raises:
        InvalidConfig: the rule is unknown, or does not apply to this graph.
    """
    if rule not in WEIGHTS:
        raise InvalidConfig(f"averaging.options.weights: {rule!r} is unknown; choose one of {', '.join(WEIGHTS)}")
    if rule == "file":
        return _from_file(graph)
    if graph.is_directed():
        return _directed(graph, rule)
    return _undirected(graph, rule)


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
        raise InvalidConfig(f"the graph's links have weights; set {option} to file to use them, or to {usual} if not")
    return weights or usual


def _undirected(graph: nx.Graph, rule: str) -> tuple[MixingMatrix, Stochastic]:
    n = len(graph)
    receivers, senders = _both_directions(*_ends(graph.edges))
    degrees = np.bincount(receivers, minlength=n)
    verify_size(n, int(degrees.max()) + 1)  # the entries of the longest row
    kind: Stochastic = "doubly"
    values: NDArray[np.float64]
    if rule == "metropolis-hastings":
        values = 1.0 / (1 + np.maximum(degrees[receivers], degrees[senders]))
    elif rule == "max-degree":
        values = np.full(len(receivers), 1.0 / (1 + degrees.max()))
    elif rule == "uniform":
        values = 1.0 / (1 + degrees[receivers])
        kind = "doubly" if (degrees == degrees[0]).all() else "row"
    elif rule == "optimal":
        values = np.tile(fastest_weights(graph), 2)  # the same in both directions
    else:
        raise InvalidConfig("averaging.options.weights: push is for directed links; choose metropolis-hastings")
    return _with_diagonal(n, receivers, senders, values), kind


def _directed(graph: nx.Graph, rule: str) -> tuple[MixingMatrix, Stochastic]:
    n = len(graph)
    senders, receivers = _ends(graph.edges)
    out_degrees = np.bincount(senders, minlength=n)
    in_degrees = np.bincount(receivers, minlength=n)
    everybody = np.arange(n, dtype=np.int64)
    kind: Stochastic
    if rule == "push":  # A sender divides its vector equally among itself and its receivers.
        share = 1.0 / (1 + out_degrees)
        kind = "column"
        links = [Links(receivers, senders, share[senders]), Links(everybody, everybody, share)]
    elif rule == "uniform":  # A receiver takes the mean of itself and its senders.
        share = 1.0 / (1 + in_degrees)
        kind = "row"
        links = [Links(receivers, senders, share[receivers]), Links(everybody, everybody, share)]
    else:
        raise InvalidConfig(f"averaging.options.weights: {rule} is for undirected links; choose push or uniform")
    is_regular = (out_degrees == out_degrees[0]).all() and (in_degrees == out_degrees[0]).all()
    return from_links(n, links), "doubly" if is_regular else kind


def _from_file(graph: nx.Graph) -> tuple[MixingMatrix, Stochastic]:
    """Return the matrix whose links have the weights that were read from the graph's file."""
    n = len(graph)
    by_edge = nx.get_edge_attributes(graph, "weight")
    unweighted = next((edge for edge in graph.edges if edge not in by_edge), None)
    if unweighted is not None:
        raise InvalidConfig(
            f"averaging.options.weights: the file gives no weight to the link {unweighted[0]} {unweighted[1]}"
        )
    loops = {one: by_edge.pop((one, other)) for one, other in nx.selfloop_edges(graph)}
    senders, receivers = _ends(by_edge)
    values = np.fromiter(by_edge.values(), np.float64)
    if not graph.is_directed():
        senders, receivers = _both_directions(senders, receivers)
        values = np.tile(values, 2)
    row_sums = np.bincount(receivers, values, minlength=n)  # without the diagonal, like `column_sums`
    column_sums = np.bincount(senders, values, minlength=n).astype(np.float64)
    own = np.array([loops.get(peer, np.nan) for peer in range(n)])
    rule = "the weights of links must be 0 or more, and at most 1 together for each peer"
    if values.min(initial=0) < 0:
        peer = receivers[values.argmin()]
        raise InvalidConfig(f"averaging.options.weights: {rule}; peer {peer} has {values.min():.4g}")
    if not _complete(row_sums, own) and _complete(column_sums, own):  # Senders divide their vectors, as in push-sum.
        everybody = np.arange(n, dtype=np.int64)
        return from_links(
            n, [Links(receivers, senders, values), Links(everybody, everybody, 1 - column_sums)]
        ), "column"
    if loops and not _complete(row_sums, own):
        peer = int(np.abs(row_sums + np.where(np.isnan(own), np.maximum(1 - row_sums, 0), own) - 1).argmax())
        raise InvalidConfig(
            f"averaging.options.weights: with its self-loop, the weights of peer {peer} sum to "
            f"{row_sums[peer] + loops.get(peer, 0):.6g}, not to 1; correct them, or remove the self-loops"
        )
    if row_sums.max() > 1 + 1e-9 and not loops:
        raise InvalidConfig(f"averaging.options.weights: {rule}; peer {row_sums.argmax()} has {row_sums.max():.4g}")
    mixing = _with_diagonal(n, receivers, senders, values)
    # The diagonal is 1 - row_sums. With it, the columns sum to column_sums + 1 - row_sums, which is 1 if both agree.
    return mixing, "doubly" if np.allclose(row_sums, column_sums, atol=1e-9) else "row"


def _complete(sums: NDArray[Any], own: NDArray[np.float64]) -> bool:
    """Return whether self-loops, [n], with nan where a peer has none, are what the other weights lack to 1."""
    has_loop = ~np.isnan(own)
    # The tolerance allows for weights in 32 bits.
    return bool(has_loop.any() and np.allclose((sums + own)[has_loop], 1, rtol=0, atol=1e-6) and sums.max() < 1 + 1e-6)


def _ends(edges: Iterable[tuple[int, int]]) -> tuple[Nodes, Nodes]:
    """Return the first node of each edge, and the second: in a directed graph, the senders and the receivers."""
    firsts, seconds = np.fromiter(chain.from_iterable(edges), np.int64).reshape(-1, 2).T
    return firsts, seconds


def _both_directions(firsts: Nodes, seconds: Nodes) -> tuple[Nodes, Nodes]:
    """Return the two ends of undirected edges with each edge twice: all as they are, and then all reversed."""
    return np.concatenate([firsts, seconds]), np.concatenate([seconds, firsts])


def _with_diagonal(n: int, receivers: Nodes, senders: Nodes, values: NDArray[np.float64]) -> MixingMatrix:
    """Return the matrix of the given links, with the diagonal that makes each row sum to 1."""
    everybody = np.arange(n, dtype=np.int64)
    diagonal = 1.0 - np.bincount(receivers, values, minlength=n).astype(np.float64)
    return from_links(n, [Links(receivers, senders, values), Links(everybody, everybody, diagonal)])
