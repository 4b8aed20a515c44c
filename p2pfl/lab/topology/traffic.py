"""What a whole job with secure aggregation sends on a graph: in stars until its join, or in one group throughout."""

from dataclasses import dataclass

import networkx as nx
import numpy as np
from numpy.typing import NDArray

from p2pfl.core.terms.averaging import join_round
from p2pfl.gossip.round.rules import min_masked
from p2pfl.gossip.theory.consensus import last_sum_traffic
from p2pfl.gossip.theory.star_sums import star_traffic

ROUNDS = 20
"""The length of the job that the report shows. Traffic grows in proportion to it."""


@dataclass(frozen=True)
class JobTraffic:
    """The models that a member sends and forwards in a job of `rounds`, each as the mean over members and the most.

    With *direct* links all members reach each other. With *forwarded* ones, only neighbors do.
    """

    rounds: int
    stars_direct: tuple[float, float]
    stars_forwarded: tuple[float, float]
    group_direct: tuple[float, float]
    group_forwarded: tuple[float, float]


def job_traffic(graph: nx.Graph, colluders: int = 1, rounds: int = ROUNDS) -> JobTraffic:
    """Estimate the traffic on a graph with the nodes 0 to n - 1, if nothing fails."""
    own, forwarded = last_sum_traffic(graph)
    in_stars = join_round(rounds) * star_traffic(graph, colluders, min_masked(colluders))
    joint_rounds = rounds - join_round(rounds)
    return JobTraffic(
        rounds,
        stars_direct=_mean_and_most(in_stars + joint_rounds * own),
        stars_forwarded=_mean_and_most(in_stars + joint_rounds * (own + forwarded)),
        group_direct=(rounds * own, rounds * own),
        group_forwarded=_mean_and_most(rounds * (own + forwarded)),
    )


def _mean_and_most(sent: NDArray[np.float64]) -> tuple[float, float]:
    return float(sent.mean()), float(sent.max())
