"""Turns a user's `Topology` into a schedule of mixing matrices, and checks each matrix that it returns.

Entry [i, j] of a round's *mixing matrix* is the weight that peer i gives to the model of peer j. A topology returns
either that matrix, or a graph from which the weights follow.
"""

import logging
from collections.abc import Callable
from functools import lru_cache
from typing import get_args

import networkx as nx
import numpy as np
from scipy.sparse import csr_array
from scipy.sparse.csgraph import connected_components

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.text import counted
from p2pfl.lab.dense.plugin_checks import NEAR
from p2pfl.lab.dense.sampling import derived
from p2pfl.lab.settings.contracts import Topology
from p2pfl.lab.theory.matrix import MixingMatrix, Stochastic, from_dense
from p2pfl.lab.theory.schedule import PeriodicSchedule, RandomSchedule, Schedule
from p2pfl.lab.theory.weights import matrix_of_graph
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

    def make(round: int, draw: int | None = None) -> MixingMatrix:
        random = np.random.Generator(np.random.PCG64(derived(seed, "matrix", round if draw is None else draw)))
        with called(topology, "matrix"):
            made = topology.matrix(peers, round, random)
        if isinstance(made, nx.Graph):
            return _from_graph(f"{name}.matrix", made, peers)
        return _from_array(f"{name}.matrix", made, peers, sums)

    if not _sets_period(topology) and (changed := _first_change(make, peers, rounds)):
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


def _sets_period(topology: Topology) -> bool:
    owners = [topology, *(kind for kind in type(topology).__mro__ if kind is not Topology)]
    return any("period" in vars(owner) for owner in owners)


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


def _warn_of_parts(schedule: Schedule, rounds: int) -> None:
    """Warn if the links of all rounds together do not lead from each peer to each other."""
    shape = (schedule.n, schedule.n)
    links = csr_array(shape, dtype=bool)
    parts = schedule.n
    for round in range(min(schedule.period or rounds, rounds)):
        matrix = schedule.at(round)
        receivers, slots = np.nonzero(matrix.weights)
        links += csr_array((np.ones(len(slots), bool), (receivers, matrix.indices[receivers, slots])), shape)
        parts, _ = connected_components(links, connection="strong")
        if parts == 1:
            return
    logger.warning(
        "%s never connects all peers in %s: %d parts cannot reach each other both ways, so their models need not "
        "agree; add links between them", schedule.name, counted(rounds, "round"), parts,
    )  # fmt: skip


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
