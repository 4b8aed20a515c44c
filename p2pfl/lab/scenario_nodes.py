"""Says at which node of a scenario's graph each peer is, and whose examples it has if the nodes bear owners' names."""

import logging

import numpy as np
from numpy.typing import NDArray

from p2pfl.lab.dense.sampling import Indices, derived
from p2pfl.lab.settings.scenario import Scenario
from p2pfl.lab.settings.scenario_graph import node_names
from p2pfl.learning.task import Data

logger = logging.getLogger(__name__)


def places_of(scenario: Scenario, seed: int) -> NDArray[np.int64]:
    """Return each peer's place in the topology, int64 [n]: its number, or a random place if some peers attack."""
    peers = scenario.peers
    if not scenario.attackers.among(peers):
        return np.arange(peers)
    return np.random.RandomState(derived(seed, "attackers") % 2**32).permutation(peers)


def at_their_nodes(scenario: Scenario, data: Data, parts: list[Indices], seed: int) -> list[Indices]:
    """Reorder the parts of `by_owner` so that each peer has its node's, if the nodes have the owners' names."""
    nodes = node_names(scenario)
    if len(nodes) != len(parts) or set(nodes) != _owner_names(data):
        return parts
    owners = np.asarray(data.owners)
    by_name = {str(owners[part[0]]): part for part in parts}
    return [by_name[nodes[place]] for place in places_of(scenario, seed)]


def warn_of_other_names(scenario: Scenario, data: Data) -> None:
    """Warn if the nodes of a graph seem meant as the owners, but their names differ."""
    if scenario.data.partition != "owners" or data.owners is None:
        return
    nodes, owners = set(node_names(scenario)), _owner_names(data)
    if nodes == owners or all(map(str.isdecimal, nodes)) or not (nodes & owners or len(nodes) == len(owners)):
        return
    lacking = [f"no node is called {min(owners - nodes)!r}"] if owners - nodes else []
    lacking += [f"no owner is called {min(nodes - owners)!r}"] if nodes - owners else []
    logger.warning(
        "owners get random places in the graph, because %s; give the nodes the owners' names", " and ".join(lacking)
    )


def _owner_names(data: Data) -> set[str]:
    return set(map(str, np.unique(np.asarray(data.owners))))
