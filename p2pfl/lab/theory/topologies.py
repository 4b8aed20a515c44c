"""Topologies whose rounds follow a fixed pattern: static graphs, and sequences of matrices that repeat.

Each builder takes the number of peers `n` and a seed, and returns a `Schedule`: a mixing matrix for each round. Row i
has the weights with which peer i averages the vectors that it receives, or "hears". A schedule's `make` builds the
matrix of a round, and its `overlay` the graph of all links; both are called only when they are needed.

The first line of each builder's docstring is what the command line prints about the topology.
"""

from typing import Any

import networkx as nx
import numpy as np

from p2pfl.core.errors import InvalidConfig
from p2pfl.gossip.theory.graphs import GRAPHS
from p2pfl.lab.theory.base_graph import Links, base_graph, simple_base_graph
from p2pfl.lab.theory.matrix import (
    MAX_ENTRIES,
    MixingMatrix,
    Stochastic,
    all_average,
    from_groups,
    from_links,
    from_offsets,
)
from p2pfl.lab.theory.schedule import PeriodicSchedule, RandomSchedule, Schedule, round_generator
from p2pfl.lab.theory.weights import WEIGHTS, matrix_of_graph, rule_of

DOUBLY_STOCHASTIC: Stochastic = "doubly"
"""The kind of a matrix in which all rows and all columns sum to 1."""


def static(name: str, n: int, seed: int, *, weights: str = "metropolis-hastings", **options: Any) -> Schedule:
    """Return the schedule of a static graph."""
    if name == "complete":
        return _complete(n, weights)
    drawn = GRAPHS[name](n, seed, **options)
    drawn.remove_edges_from(list(nx.selfloop_edges(drawn)))
    return _static_schedule(name, drawn, weights)


def _complete(n: int, weights: str) -> Schedule:
    """Return the schedule in which all peers average with all. It lists no links: 10 000 peers have 50 million."""
    # Every rule for undirected graphs gives equal weights here, so `weights` only has to be checked.
    is_unknown_or_directed = weights not in WEIGHTS or weights == "push"
    if is_unknown_or_directed:
        matrix_of_graph(nx.complete_graph(2), weights)  # Raises the same error as for any other undirected graph.
    return PeriodicSchedule(
        "complete", n, DOUBLY_STOCHASTIC, period=1, make=lambda _: all_average(n), overlay=lambda: nx.complete_graph(n)
    )


def given(n: int, seed: int, *, graph: nx.Graph, weights: str | None = None) -> Schedule:
    """Use a graph of your own, from a list of links or a GraphML file; links may be directed.

    Options: `graph`, a connected graph on nodes 0 to n-1, or a strongly connected `DiGraph` whose edges lead from
    sender to receiver; `weights`, by default metropolis-hastings for undirected and push for directed graphs.
    If the file gives weights, say `file` to use them.
    """
    del seed
    if sorted(graph) != list(range(n)):
        raise InvalidConfig(f"averaging.topology: the graph has {len(graph)} nodes for {n} peers")
    copy = nx.DiGraph(graph) if graph.is_directed() else nx.Graph(graph)
    copy.remove_edges_from(list(nx.selfloop_edges(copy)))
    is_connected = nx.is_strongly_connected(copy) if copy.is_directed() else nx.is_connected(copy)
    if not is_connected:
        raise InvalidConfig("averaging.topology: the graph is not connected; add a link")
    return _static_schedule("graph", copy, rule_of(copy, weights))


def _static_schedule(name: str, graph: nx.Graph, weights: str) -> Schedule:
    mixing, kind = matrix_of_graph(graph, weights)
    return PeriodicSchedule(name, len(graph), kind, period=1, make=lambda _: mixing, overlay=lambda: graph)


def static_exponential(n: int, seed: int) -> Schedule:
    """Each peer hears those 1, 2, 4, ... places after it, with equal weights (Ying et al. 2021, arXiv 2110.13363)."""
    del seed
    offsets = [2**k for k in range((n - 1).bit_length())]

    def overlay() -> nx.DiGraph:
        return nx.DiGraph([((peer + offset) % n, peer) for peer in range(n) for offset in offsets])

    return PeriodicSchedule(
        "static-exponential", n, DOUBLY_STOCHASTIC, period=1, make=lambda _: from_offsets(n, offsets), overlay=overlay
    )


def one_peer_exponential(n: int, seed: int, *, order: str = "cyclic") -> Schedule:
    """Each peer hears one other, in turn 1, 2, 4, ... places after it: exact after log2 n rounds if n is a power of 2.

    Option: `order`, either `cyclic` (as in Ying et al. 2021) or `shuffled`, which reorders the distances in each
    period.
    """
    period = (n - 1).bit_length()  # the number of powers of 2 below n
    if order == "cyclic":
        return PeriodicSchedule(
            "one-peer-exponential", n, DOUBLY_STOCHASTIC, period, make=lambda exponent: from_offsets(n, [2**exponent])
        )
    if order != "shuffled":
        raise InvalidConfig(f"averaging.options.order: choose cyclic or shuffled, not {order!r}")

    def draw(round: int) -> MixingMatrix:
        cycle, round_in_cycle = divmod(round, period)
        exponents = round_generator(seed, "one-peer-exponential", cycle).permutation(period)
        return from_offsets(n, [2 ** int(exponents[round_in_cycle])])

    return RandomSchedule("one-peer-exponential", n, DOUBLY_STOCHASTIC, draw)


def base(n: int, seed: int, *, degree: int = 1, simple: bool = False) -> Schedule:
    """Reach the exact average after at most 2 log n + 2 rounds for every n: Base-(k+1) graph (Takezawa et al. 2023).

    The logarithm is to base k + 1. Options: `degree`, the most others that a peer meets in a round (k in the paper,
    which mainly compares k = 1); `simple`, which selects the simple base graph (algorithm 2 of arXiv 2305.11420) even
    if it needs more rounds.
    """
    del seed
    if not 1 <= degree < n:
        raise InvalidConfig(f"averaging.options.degree: 1 to {n - 1}, not {degree}")
    rounds = simple_base_graph(np.arange(n, dtype=np.int64), degree) if simple else base_graph(n, degree)

    def make(round: int) -> MixingMatrix:
        links = rounds[round]  # a list of `Links`, each with arrays of receivers, senders and weights
        idle = np.setdiff1d(np.arange(n), np.concatenate([each.receivers for each in links]))
        self_loops = Links(idle, idle, np.ones(len(idle)))  # A peer that receives nothing keeps its vector.
        return from_links(n, [*links, self_loops])

    return PeriodicSchedule("base", n, DOUBLY_STOCHASTIC, len(rounds), make)


def moshpit(n: int, seed: int, *, dimensions: int = 2, side: int | None = None) -> Schedule:
    """Peers in the cells of a grid average along one axis after the other (Moshpit All-Reduce, Ryabinin et al. 2021).

    Options: `dimensions`, by default 2 as in the paper's largest experiments; `side`, by default the smallest that
    gives each peer a cell. If every cell is taken, the average is exact after one round per dimension. Otherwise each
    peer's cell is drawn once, as in the authors' simulations (arXiv 2103.03239).
    """
    if dimensions < 1:
        raise InvalidConfig(f"averaging.options.dimensions: 1 or more, not {dimensions}")
    if side is None:
        # The root of n is inexact as a float, so start just below it, and count up.
        side = max(2, int(n ** (1 / dimensions)) - 1)
        while side**dimensions < n:
            side += 1
    cells = side**dimensions
    if cells < n:
        raise InvalidConfig(
            f"averaging.options.side: {side}^{dimensions} cells are not enough for {n} peers; choose a longer side"
        )
    if cells > MAX_ENTRIES:
        raise InvalidConfig(f"averaging.options.side: {side}^{dimensions} cells are too many; choose a shorter side")
    cell_of_peer = np.arange(n) if cells == n else round_generator(seed, "moshpit", 0).choice(cells, n, replace=False)

    def lines(axis: int) -> MixingMatrix:
        # A cell's number has a digit for each axis. Cells that are equal without this axis's digit form a group.
        step = side**axis
        higher_digits = cell_of_peer // (step * side)
        lower_digits = cell_of_peer % step
        return from_groups((higher_digits * step + lower_digits).astype(np.int64))

    return PeriodicSchedule("moshpit", n, DOUBLY_STOCHASTIC, period=dimensions, make=lines)
