"""Computes the traffic and the speed of consensus of a schedule, for `p2pfl topology`.

A topology says which peers average their models with which. As a *schedule*, it has a mixing matrix for each round, so
it may change from round to round and have one-way links. `report.py` analyzes groups and fixed graphs instead.
"""

import json
from collections.abc import Mapping
from dataclasses import asdict, dataclass
from types import MappingProxyType
from typing import Any

import numpy as np
from numpy.typing import NDArray

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.settings import validate
from p2pfl.gossip.theory.graphs import GRAPHS, MAX_PEERS
from p2pfl.lab.exchange.costs import load_of
from p2pfl.lab.scenario_exchange import GROUPED
from p2pfl.lab.scenario_topology import topology_of
from p2pfl.lab.settings.matrix_file import MATRIX
from p2pfl.lab.settings.scenario import Scenario
from p2pfl.lab.theory.catalog import SCHEDULES, schedule
from p2pfl.lab.theory.contraction import DRAWS, Contraction, contraction
from p2pfl.lab.theory.matrix import MixingMatrix, Stochastic
from p2pfl.lab.theory.schedule import Schedule
from p2pfl.learning.loading.class_files import is_own, short

CHANGING = tuple(name for name in SCHEDULES if name not in {"groups", "graph", *GRAPHS})
"""The names of the built-in schedules that are neither groups nor a fixed graph. Only simulations can use them."""
BYTES_PER_PARAMETER = 4
ROUNDS_DRAWN = 8
"""How many rounds the report lists with all their links. So many diagrams fit into one figure."""


def is_schedule(name: str) -> bool:
    """Return whether a topology is a built-in schedule, a matrix in a file, or a user's class (`FILE.py:CLASS`)."""
    return name in CHANGING or name == MATRIX or is_own(name)


@dataclass(frozen=True)
class ScheduleReport:
    """The numbers of a schedule of mixing matrices.

    Attributes:
        name: the topology's name.
        options: the topology's options, as given.
        peers: how many.
        kind: whether the rows, the columns or both of the matrices sum to 1.
        period: after how many rounds the matrices repeat; None: they are drawn at random.
        heard: the smallest, the mean and the largest number of other peers whose vectors a peer averages in a round.
        sent_mean: the mean of what a peer sends in a round, in lengths of the model.
        sent_most: the most that one peer sends or receives in a round, in the same unit.
        contraction: how fast the peers reach consensus.
        parameters: number of the model's parameters; None: results are in lengths of the model, not in bytes.
        first_rounds: for each of the first rounds, pairs (sender, receiver).
    """

    name: str
    options: Mapping[str, Any]
    peers: int
    kind: Stochastic
    period: int | None
    heard: tuple[int, float, int]
    sent_mean: float
    sent_most: float
    contraction: Contraction
    parameters: int | None
    first_rounds: tuple[tuple[tuple[int, int], ...], ...]

    def to_json(self) -> str:
        """Return everything as JSON, with `bytes_mean` and `bytes_most` if parameters are known."""
        values = asdict(self)
        if self.parameters is not None:
            scale = BYTES_PER_PARAMETER * self.parameters
            values |= {"bytes_mean": round(self.sent_mean * scale), "bytes_most": round(self.sent_most * scale)}
        return json.dumps(values, indent=2)


def analyze_schedule(
    name: str,
    peers: int | None = None,
    *,
    seed: int = 0,
    colluders: int = 1,
    parameters: int | None = None,
    options: Mapping[str, Any] = MappingProxyType({}),
) -> ScheduleReport:
    """Analyze a topology of `CHANGING`, a matrix from a file or a class in a user's file.

    Args:
        name: the topology's name; see `is_schedule`.
        peers: how many; 20 unless given.
        seed: the seed of a random schedule.
        colluders: for the topology `stars`, against how many colluding peers each masked sum must be private.
        parameters: how many values the model has.
        options: the topology's options.

    Raises:
        InvalidConfig: there is no such topology with these options for so many peers, or a number is out of range.
    """
    n = 20 if peers is None else peers
    if not 2 <= n <= MAX_PEERS:
        raise InvalidConfig(f"--peers: must be 2 to {MAX_PEERS}, not {n}")
    if not 0 <= colluders <= n - 2:
        raise InvalidConfig(f"--colluders: must be 0 to {n - 2} (all peers but two), not {colluders}")
    if parameters is not None and parameters < 1:
        raise InvalidConfig(f"--parameters: must be at least 1, not {parameters}")
    plan = _schedule_of(name, n, seed, colluders, options)
    rounds = DRAWS if plan.period is None else plan.period  # A random schedule is judged by a sample of rounds.
    matrices = [plan.at(number) for number in range(rounds)]
    in_degrees = np.concatenate([_is_from_other_peer(matrix).sum(1) for matrix in matrices])  # [rounds * peers]
    # Peers in a group compute its sum together (all-reduce), and need not send their whole model to each other.
    loads = [load_of(matrix, summed=name in GROUPED) for matrix in matrices]
    return ScheduleReport(
        name=short(name),
        options=dict(options),
        peers=n,
        kind=plan.kind,
        period=plan.period,
        heard=(int(in_degrees.min()), float(in_degrees.mean()), int(in_degrees.max())),
        sent_mean=sum(load.mean for load in loads) / len(loads),
        sent_most=max(load.largest for load in loads),
        contraction=contraction(plan),
        parameters=parameters,
        first_rounds=_first_rounds(plan),
    )


def _schedule_of(name: str, peers: int, seed: int, colluders: int, options: Mapping[str, Any]) -> Schedule:
    if name in CHANGING:
        defaults = {"colluders": colluders} if name == "stars" else {}
        return schedule(name, peers, seed, **{**defaults, **options})
    # The simulator can load a matrix file or a user's class, so describe a simulation with this topology.
    averaging = {"topology": name, "options": dict(options)}
    return topology_of(validate(Scenario, {"peers": peers, "averaging": averaging}, "--set"), seed)


def _first_rounds(plan: Schedule) -> tuple[tuple[tuple[int, int], ...], ...]:
    """Return the links (sender, receiver) of each of the first rounds."""
    links = []
    for number in range(min(ROUNDS_DRAWN, plan.period or ROUNDS_DRAWN)):
        matrix = plan.at(number)
        receivers, places = np.nonzero(_is_from_other_peer(matrix))
        senders = matrix.indices[receivers, places]
        links.append(tuple(zip(senders.tolist(), receivers.tolist(), strict=True)))
    return tuple(links)


def _is_from_other_peer(matrix: MixingMatrix) -> NDArray[np.bool_]:
    """Return which entries of a sparse matrix are neither padding nor on the diagonal, bool [peers, slots]."""
    own = np.arange(len(matrix.indices))[:, None]
    others: NDArray[np.bool_] = (matrix.weights != 0) & (matrix.indices != own)
    return others
