"""Turns a user's `Topology` into a schedule of mixing matrices, and checks each matrix that it returns.

Entry [i, j] of a round's *mixing matrix* is the weight that peer i gives to the model of peer j. A topology returns
either that matrix, or a graph from which the weights follow.
"""

import logging
from collections.abc import Callable, Mapping
from functools import lru_cache
from typing import Any, get_args

import networkx as nx
import numpy as np
from scipy.sparse import csr_array
from scipy.sparse.csgraph import connected_components

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.text import counted
from p2pfl.lab.dense.plugin_checks import NEAR
from p2pfl.lab.dense.sampling import derived
from p2pfl.lab.settings.contracts import Topology
from p2pfl.lab.settings.given_graph import graph_from, numbered
from p2pfl.lab.theory.matrix import MixingMatrix, Stochastic, from_dense
from p2pfl.lab.theory.schedule import PeriodicSchedule, RandomSchedule, Schedule
from p2pfl.lab.theory.weights import matrix_of_graph, rule_of
from p2pfl.learning.trainers.call_checks import called

logger = logging.getLogger(__name__)

PROBED_ROWS, MIN_PROBES = 50_000, 32
"""A topology without a `period` is asked for matrices with so many rows in all, and for at least so many matrices.
Guesses."""


def schedule_of(topology: Topology, peers: int, seed: int, rounds: int = 100) -> Schedule:
    """Return the mixing matrices of a user's topology.

    The first `rounds` tell whether it changes, unless it sets `period`, and whether it connects all peers.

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

    first, names = first_graph(topology, peers, seed)
    if first is not None and not _sets(topology, "sums"):
        _, sums = _from_graph(name, first, sums)

    has_warned = False

    def make(round: int, draw: int | None = None) -> MixingMatrix:
        nonlocal has_warned
        made = _made(topology, peers, seed, round, draw)
        if not isinstance(made, nx.Graph):
            return _from_array(f"{name}.matrix", made, peers, sums)
        graph, now = _of_peers(name, made, peers)
        if names and now != names:
            raise InvalidConfig(
                f"{name}.matrix: round {round} has the node {min(set(now) - set(names))[:40]!r}, and round 0 does not; "
                "return the same nodes in all rounds"
            )
        if not has_warned and {weight for _, _, weight in graph.edges(data="weight")} == {1}:
            has_warned = True
            logger.warning(
                "%s: in round %d all links have the weight 1, so peers pass their models on and do not average; leave "
                "out the weights, or confirm them with a self-loop of weight 0", name, round,
            )  # fmt: skip
        matrix, kind = _from_graph(name, graph, sums)
        if kind not in ("doubly", sums):
            raise InvalidConfig(f'{name}: in round {round}, only each {kind} sums to 1; give the class sums = "{kind}"')
        return matrix

    if not _sets(topology, "period") and (changed := _first_change(make, peers, rounds)):
        period = None
        if not _are_equal(make(0), make(0, draw=changed)):  # It may be meant as one random graph.
            logger.warning(
                "%s draws at random, so each round gets a new matrix; give the class period = None to confirm that, "
                "or period = 1 to keep the first", name,
            )  # fmt: skip
    schedule: Schedule
    if period is None:
        # The cache helps because a round's matrix is asked for twice: to average, and to count the bytes sent.
        schedule = RandomSchedule(name, peers, sums, lru_cache(maxsize=4)(make))
    else:
        schedule = PeriodicSchedule(name, peers, sums, period, make)
    _warn_of_parts(schedule, rounds)
    return schedule


def given_schedule(text: str, options: Mapping[str, Any]) -> Schedule:
    """Return the schedule of the graph in a scenario's `averaging.graph`, and warn if that is not connected.

    Raises:
        InvalidConfig: the options do not suit the graph.
    """
    if unknown := options.keys() - {"weights"}:
        raise InvalidConfig(f"averaging.options: a networkx graph has no option {min(unknown)!r}; leave it out")
    graph, _ = graph_from(text)
    rule = rule_of(graph, options.get("weights"))
    links = without_loops(graph)
    matrix, kind = matrix_of_graph(graph if rule == "file" else links, rule)
    schedule = PeriodicSchedule(graph.name or "the graph", len(graph), kind, 1, lambda _: matrix, lambda: links)
    _warn_of_parts(schedule)
    return schedule


def without_loops(graph: nx.Graph) -> nx.Graph:
    """Return a copy of a graph without links from a node to itself."""
    copy = graph.copy()
    copy.remove_edges_from(list(nx.selfloop_edges(graph)))
    return copy


def first_graph(topology: Topology, peers: int, seed: int) -> tuple[nx.Graph | None, tuple[str, ...]]:
    """Return the graph of round 0, whose node i is peer i, and the names of its nodes; None and none for a matrix."""
    made = _made(topology, peers, seed, 0)
    return _of_peers(type(topology).__name__, made, peers) if isinstance(made, nx.Graph) else (None, ())


def _made(topology: Topology, peers: int, seed: int, round: int, draw: int | None = None) -> object:
    random = np.random.Generator(np.random.PCG64(derived(seed, "matrix", round if draw is None else draw)))
    with called(topology, "matrix"):
        return topology.matrix(peers, round, random)


def _sets(topology: Topology, attribute: str) -> bool:
    owners = [topology, *(kind for kind in type(topology).__mro__ if kind is not Topology)]
    return any(attribute in vars(owner) for owner in owners)


def _first_change(make: Callable[[int], MixingMatrix], peers: int, rounds: int) -> int | None:
    """Return a round whose matrix is not that of round 0. Of too many rounds, try the first and a spread of others."""
    half = max(MIN_PROBES, PROBED_ROWS // peers) // 2
    spread = np.linspace(0, rounds - 1, half).round().astype(int).tolist()
    probed = range(rounds) if rounds <= 2 * half else sorted({*range(half), *spread})
    first = make(0)
    return next((round for round in probed if round and not _are_equal(make(round), first)), None)


def _are_equal(one: MixingMatrix, other: MixingMatrix) -> bool:
    # The order in which a graph lists its links may change the last bits of the weights.
    return np.array_equal(one.indices, other.indices) and np.allclose(one.weights, other.weights, rtol=0, atol=1e-12)


def _warn_of_parts(schedule: Schedule, rounds: int | None = None) -> None:
    """Warn if the links of all rounds together do not lead from each peer to each other. A fixed graph needs none."""
    shape = (schedule.n, schedule.n)
    links = csr_array(shape, dtype=bool)
    parts = schedule.n
    for round in range(min(schedule.period or rounds, rounds) if rounds else 1):
        matrix = schedule.at(round)
        receivers, slots = np.nonzero(matrix.weights)
        links += csr_array((np.ones(len(slots), bool), (receivers, matrix.indices[receivers, slots])), shape)
        parts, _ = connected_components(links, connection="strong")
        if parts == 1:
            return
    logger.warning(
        "%s never connects all peers%s: %d parts cannot reach each other both ways, so their models need not "
        "agree; add links between them", schedule.name, f" in {counted(rounds, 'round')}" if rounds else "", parts,
    )  # fmt: skip


def _of_peers(name: str, made: nx.Graph, peers: int) -> tuple[nx.Graph, tuple[str, ...]]:
    """Check the graph that the class `name` has returned; see `numbered`."""
    if len(made) != peers:
        raise InvalidConfig(
            f"{name}.matrix returned {made} for {peers} peers; return a node for each peer, even one without links"
        )
    try:
        return numbered(made)
    except InvalidConfig as error:
        raise InvalidConfig(f"{name}.matrix: {error}") from error


def _from_graph(name: str, graph: nx.Graph, sums: Stochastic) -> tuple[MixingMatrix, Stochastic]:
    """Return the mixing matrix of a graph of the class `name`, and what sums to 1 in it."""
    if nx.get_edge_attributes(graph, "weight"):
        rule = "file"  # It takes the weights that the links carry.
    else:
        rule = "uniform" if graph.is_directed() and sums == "row" else rule_of(graph, None)
    try:
        return matrix_of_graph(graph, rule)
    except InvalidConfig as error:
        reason = str(error).removeprefix("averaging.options.weights: ")
        raise InvalidConfig(f"{name}.matrix: {reason}") from error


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
