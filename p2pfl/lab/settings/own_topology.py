"""Turns a user's `Topology` into a schedule of mixing matrices, and checks each matrix that it returns.

Entry [i, j] of a round's *mixing matrix* is the weight that peer i gives to the model of peer j. A topology returns
either that matrix, or a graph from which the weights follow.
"""

from functools import lru_cache
from typing import get_args

import networkx as nx
import numpy as np

from p2pfl.core.errors import InvalidConfig
from p2pfl.lab.dense.plugin_checks import NEAR
from p2pfl.lab.dense.sampling import derived
from p2pfl.lab.settings.contracts import Topology
from p2pfl.lab.theory.matrix import MixingMatrix, Stochastic, from_dense
from p2pfl.lab.theory.schedule import PeriodicSchedule, RandomSchedule, Schedule
from p2pfl.lab.theory.weights import matrix_of_graph
from p2pfl.learning.trainers.call_checks import called


def schedule_of(topology: Topology, peers: int, seed: int) -> Schedule:
    """Return the mixing matrices of a user's topology.

    Raises:
        InvalidConfig: its attributes, or later its matrices, are not what `Topology` says.
    """
    name = type(topology).__name__
    sums = topology.sums
    period = topology.period
    if sums not in get_args(Stochastic):
        raise InvalidConfig(f"{name}.sums is {sums!r}; choose one of {', '.join(get_args(Stochastic))}")
    if period is not None and (not isinstance(period, int) or period < 1):
        raise InvalidConfig(f"{name}.period is {period!r}; it must be a number of rounds, or None")

    def make(round: int) -> MixingMatrix:
        random = np.random.Generator(np.random.PCG64(derived(seed, "matrix", round)))
        with called(topology, "matrix"):
            made = topology.matrix(peers, round, random)
        if isinstance(made, nx.Graph):
            return _from_graph(f"{name}.matrix", made, peers)
        return _from_array(f"{name}.matrix", made, peers, sums)

    if period is None:
        # The cache helps because a round's matrix is asked for twice: to average, and to count the bytes sent.
        return RandomSchedule(name, peers, sums, lru_cache(maxsize=4)(make))
    return PeriodicSchedule(name, peers, sums, period, make)


def _from_graph(name: str, made: nx.Graph, peers: int) -> MixingMatrix:
    """Check the graph that the method `name` has returned, and return its mixing matrix."""
    if made.is_directed() or sorted(made) != list(range(peers)):
        raise InvalidConfig(f"{name} returned {made}; return an undirected graph on the nodes 0 to {peers - 1}")
    graph = nx.Graph(made)
    graph.remove_edges_from(list(nx.selfloop_edges(graph)))
    # The rule "file" takes the weights that the edges carry.
    rule = "file" if nx.get_edge_attributes(graph, "weight") else "metropolis-hastings"
    mixing, _ = matrix_of_graph(graph, rule)
    return mixing


def _from_array(name: str, made: object, peers: int, sums: Stochastic) -> MixingMatrix:
    """Check the weights that the method `name` has returned. `sums` says whether rows, columns or both sum to 1."""
    matrix = np.asarray(made)
    if matrix.shape != (peers, peers) or matrix.dtype.kind not in "fiu":
        raise InvalidConfig(f"{name} returned shape {list(matrix.shape)}; return numbers of shape [{peers}, {peers}]")
    if not np.isfinite(matrix).all():
        raise InvalidConfig(f"{name} returned weights that are nan or infinite; look for a division by 0")
    for axis, direction in ((1, "row"), (0, "column")):
        total = matrix.sum(axis)
        wrong = np.flatnonzero(np.abs(total - 1) > NEAR)
        if sums in ("doubly", direction) and wrong.size:
            raise InvalidConfig(
                f"{name}: {direction} {wrong[0]} sums to {total[wrong[0]]:.6g}, not to 1; correct the weights, "
                "or say with `sums` what sums to 1: row, column or doubly"
            )
    return from_dense(matrix.astype(np.float64))
