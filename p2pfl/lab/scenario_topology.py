"""Makes the topology that a scenario names: a built-in one, a matrix or a graph from a file, or a user's own class.

The result is a `Schedule`, which gives the mixing matrix of each round.
"""

import logging

from p2pfl.gossip.theory.edge_list import DIRECTED
from p2pfl.lab.settings.contracts import Topology
from p2pfl.lab.settings.matrix_file import MATRIX, read_matrices
from p2pfl.lab.settings.own_topology import given_schedule, schedule_of
from p2pfl.lab.settings.plugins import load_own
from p2pfl.lab.settings.scenario import Scenario
from p2pfl.lab.settings.scenario_graph import file_of, graph_of, read_graph
from p2pfl.lab.settings.tables.rounds import Averaging
from p2pfl.lab.theory.catalog import schedule as make_schedule
from p2pfl.lab.theory.schedule import Schedule
from p2pfl.learning.loading.class_files import is_own

logger = logging.getLogger(__name__)


def topology_of(scenario: Scenario, seed: int) -> Schedule:
    """Draw the topology of a scenario.

    Raises:
        InvalidConfig: the topology does not exist for this number of peers or with these options.
    """
    terms = scenario.averaging
    peers = scenario.peers
    rounds = scenario.training.rounds * terms.gossip_steps
    if is_own(terms.topology):
        return schedule_of(load_own(scenario, "averaging.topology", Topology), peers, seed, rounds)
    if terms.graph is not None:
        return given_schedule(terms.graph, terms.options)
    if terms.topology == MATRIX:
        return schedule_of(read_matrices(file_of(terms)), peers, seed, rounds)
    if terms.topology == "edges":
        graph, _ = graph_of(scenario)
        return make_schedule("graph", peers, seed, graph=graph)
    is_list = terms.topology == "graph" and file_of(terms).suffix.lower() != ".graphml"
    if is_list and scenario.training.traits.for_directed_links:
        logger.warning("%s: push-sum is for directed links, but %s", file_of(terms), DIRECTED)
    return make_schedule(terms.topology, peers, seed, **_options(terms, peers))


def _options(terms: Averaging, peers: int) -> dict[str, object]:
    """Return the options with which a topology is made."""
    options = dict(terms.options)
    if not terms.is_graph:
        options.setdefault("size", min(terms.group_size, peers))
    if terms.topology == "stars":
        options.setdefault("colluders", terms.colluders)
    if terms.topology == "graph":
        options["graph"], _ = read_graph(file_of(terms), directed=True)
        del options["file"]
    return options
