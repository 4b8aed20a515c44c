"""Makes the topology that a scenario names: a built-in one, a matrix or a graph from a file, or a user's own class.

The result is a `Schedule`, which gives the mixing matrix of each round.
"""

from pathlib import Path

import networkx as nx

from p2pfl.core.errors import InvalidConfig
from p2pfl.gossip.theory.graphs import parse
from p2pfl.lab.settings.contracts import Topology
from p2pfl.lab.settings.matrix_file import MATRIX, read_matrices
from p2pfl.lab.settings.own_topology import schedule_of
from p2pfl.lab.settings.plugins import load_own
from p2pfl.lab.settings.scenario import Scenario
from p2pfl.lab.settings.tables.rounds import Averaging
from p2pfl.lab.theory.catalog import schedule as make_schedule
from p2pfl.lab.theory.schedule import Schedule
from p2pfl.learning.loading.class_files import is_own
from p2pfl.node.disk.store import read_text


def topology_of(scenario: Scenario, seed: int) -> Schedule:
    """Draw the topology of a scenario.

    Raises:
        InvalidConfig: the topology does not exist for this number of peers or with these options.
    """
    terms = scenario.averaging
    peers = scenario.peers
    if is_own(terms.topology):
        return schedule_of(load_own(scenario, "averaging.topology", Topology), peers, seed)
    if terms.topology == MATRIX:
        return schedule_of(read_matrices(_file_of(terms)), peers, seed)
    return make_schedule(terms.topology, peers, seed, **_options(terms, peers))


def _options(terms: Averaging, peers: int) -> dict[str, object]:
    """Return the options with which a topology is made."""
    options = dict(terms.options)
    if terms.topology == "groups":
        options.setdefault("size", min(terms.group_size, peers))
    if terms.topology == "stars":
        options.setdefault("colluders", terms.colluders)
    if terms.topology == "graph":
        options["graph"] = _graph(_file_of(terms))
        del options["file"]
    return options


def _file_of(terms: Averaging) -> Path:
    """Return the file that a topology is read from."""
    file = terms.options.get("file")
    if not isinstance(file, str):
        has = "the numbers of the mixing matrix" if terms.topology == MATRIX else "GraphML or a list of links"
        raise InvalidConfig(f"averaging.options: the topology {terms.topology} needs file, with {has}")
    return Path(file)


def _graph(path: Path) -> nx.Graph | nx.DiGraph:
    """Read the file of a graph. The schedule checks later that there are as many nodes as peers."""
    text = read_text(path, "a graph")
    try:
        graph, _ = parse(text, graphml=path.suffix.lower() == ".graphml", max_nodes=None, directed=True)
    except InvalidConfig as error:
        raise InvalidConfig(f"{path}: {error}") from error
    return graph
