"""Says at which node of a scenario's graph each peer is, and whose examples it has, if names tell."""

import logging
from collections.abc import Collection, Sequence

import numpy as np
from numpy.typing import NDArray

from p2pfl.core.errors import InvalidConfig
from p2pfl.lab.dense.sampling import Indices, derived
from p2pfl.lab.settings.given_graph import node_name
from p2pfl.lab.settings.scenario import Scenario
from p2pfl.lab.settings.scenario_graph import node_names
from p2pfl.learning.task import Data
from p2pfl.tables.faults import quoted
from p2pfl.tables.matching import same_texts

logger = logging.getLogger(__name__)


def places_of(scenario: Scenario, seed: int) -> NDArray[np.int64]:
    """Return each peer's place in the topology, int64 [n].

    A site is at the node that has its name. Otherwise places are random if some peers attack, or else follow the
    sites' names, as in a real job, or the peers' numbers.

    Raises:
        InvalidConfig: sites and nodes have different names.
    """
    peers = scenario.peers
    sites = scenario.site_names
    nodes = node_names(scenario) if sites else ()
    if not all(map(str.isdecimal, nodes)) or (nodes and set(nodes) == set(sites)):
        place_of = {node: place for place, node in enumerate(nodes)}
        return np.array([place_of[node] for node in _of_each_site(sites, nodes, "node of the graph")])
    if not scenario.attackers.among(peers):
        return np.argsort(sorted(range(peers), key=sites.__getitem__)) if sites else np.arange(peers)
    return np.random.RandomState(derived(seed, "attackers") % 2**32).permutation(peers)


def at_their_nodes(scenario: Scenario, data: Data, parts: list[Indices], seed: int) -> list[Indices]:
    """Reorder the parts of `by_owner` so that each peer has those of its site, or else of its node, if names tell.

    Raises:
        InvalidConfig: the owners seem meant as the sites, but their names differ.
    """
    owners = np.asarray(data.owners)
    by_name = {node_name(owners[part[0]]): part for part in parts}
    sites, names = scenario.site_names, _owner_names(data)
    # Many owners with other names, such as writers, are dealt among the sites.
    if sites and (len(names) == len(sites) or names & set(sites) or same_texts(sites, names)):
        return [by_name[owner] for owner in _of_each_site(sites, names, "owner of examples")]
    nodes = node_names(scenario)
    if len(nodes) != len(parts) or set(nodes) != names:
        return parts
    return [by_name[nodes[place]] for place in places_of(scenario, seed)]


def _of_each_site(sites: Sequence[str], names: Collection[str], what: str) -> list[str]:
    """Return for each site the one of `names` that is its own, whatever the letter case. `what` is what has them."""
    spelling = same_texts(sites, names)
    matched = [spelling.get(site, site) for site in sites]
    lacking = []
    if unknown := set(matched) - set(names):
        lacking.append(f"no {what} is called {quoted(min(unknown))}")
    if spare := set(names) - set(matched):
        lacking.append(f"no site is called {quoted(min(spare))}")
    if lacking:
        raise InvalidConfig(f"sites: {', and '.join(lacking)}; give each {what} the name of a site")
    return matched


def warn_of_other_names(scenario: Scenario, data: Data) -> None:
    """Warn if the nodes of a graph seem meant as the owners, but their names differ."""
    if scenario.data.partition != "owners" or data.owners is None or scenario.site_names:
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
    return set(map(node_name, np.unique(np.asarray(data.owners))))
