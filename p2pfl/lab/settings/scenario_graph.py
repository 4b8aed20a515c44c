"""The fixed graph of a scenario as real peers have it, so that both engines and `charter from` get the same one."""

from pathlib import Path
from typing import Any

import networkx as nx

from p2pfl.core.base_charter import BaseCharter, Member, check_name
from p2pfl.core.errors import InvalidConfig
from p2pfl.crypto.charter.beacon import beacon_of
from p2pfl.gossip.overlay.topology import named_edges
from p2pfl.gossip.theory.graphs import GRAPHS, parse
from p2pfl.lab.settings.contracts import Topology
from p2pfl.lab.settings.given_graph import graph_from
from p2pfl.lab.settings.matrix_file import MATRIX
from p2pfl.lab.settings.own_topology import first_graph, schedule_of, without_loops
from p2pfl.lab.settings.plugins import load_own
from p2pfl.lab.settings.scenario import Scenario
from p2pfl.lab.settings.tables.rounds import GRAPHS_OF_PEERS, Averaging
from p2pfl.lab.theory.catalog import verify_options
from p2pfl.learning.loading.class_files import is_own, short
from p2pfl.node.disk.store import read_text

WEIGHTS_OF_PEERS = "metropolis-hastings"


def file_of(terms: Averaging) -> Path:
    """Return the file that a topology is read from."""
    file = terms.options.get("file")
    if not isinstance(file, str):
        has = "the numbers of the mixing matrix" if terms.topology == MATRIX else "GraphML or a list of links"
        raise InvalidConfig(f"averaging.options: the topology {terms.topology} needs file, with {has}")
    return Path(file)


def read_graph(path: Path, *, directed: bool) -> tuple[nx.Graph, tuple[str, ...]]:
    """Return the graph in a file, and the names of its nodes; see `parse`."""
    text = read_text(path, "a graph")
    try:
        return parse(text, graphml=path.suffix.lower() == ".graphml", max_nodes=None, directed=directed)
    except InvalidConfig as error:
        raise InvalidConfig(f"{path}: {error}") from error


def node_names(scenario: Scenario) -> tuple[str, ...]:
    """Return the names that the user has given the nodes, in the order of their places; none for other topologies."""
    terms = scenario.averaging
    if terms.graph is not None:
        return graph_from(terms.graph)[1]
    if is_own(terms.topology):
        return first_graph(load_own(scenario, "averaging.topology", Topology), scenario.peers, terms.topology_seed)[1]
    if terms.topology == "graph":
        return read_graph(file_of(terms), directed=True)[1]
    return tuple(sorted({end for edge in terms.edges for end in edge})) if terms.topology == "edges" else ()


def graph_of(scenario: Scenario) -> tuple[nx.Graph, tuple[str, ...]]:
    """Return a scenario's graph, whose node i is peer i, and names that a charter can give these peers.

    As in a charter, only `averaging.topology_seed` draws a random graph.

    Raises:
        InvalidConfig: there is no such graph of so many peers, or real peers cannot have its links or weights.
    """
    terms = scenario.averaging
    name, options = _name_and_options(terms)
    names = numbered_names(scenario.peers)
    if name == "edges":
        names = node_names(scenario)
        graph = named_edges(names, terms.edges)
    elif name == "graph":
        graph, given = _users_graph(scenario)
        if not all(map(str.isdecimal, given)):
            names = given
    else:
        graph = GRAPHS[name](scenario.peers, terms.topology_seed, **options)
        graph.remove_edges_from(list(nx.selfloop_edges(graph)))
    if len(graph) != scenario.peers:
        where = "averaging.edges" if name == "edges" else file_of(terms)
        raise InvalidConfig(f"{where}: has {len(graph)} names, and peers is {scenario.peers}; make them equal")
    is_undecided = "weights" not in terms.options and nx.get_edge_attributes(graph, "weight")
    is_other = terms.options.get("weights", WEIGHTS_OF_PEERS) != WEIGHTS_OF_PEERS
    if (is_undecided or is_other) and not is_own(terms.topology):
        raise InvalidConfig(
            "averaging.options.weights: masked sums and real peers take no weights of links; set it to "
            f"{WEIGHTS_OF_PEERS}"
        )
    return graph, names


def _users_graph(scenario: Scenario) -> tuple[nx.Graph, tuple[str, ...]]:
    """Return the graph of a file, of networkx or of a user's class, and its nodes' names, if real peers can have it."""
    terms = scenario.averaging
    if is_own(terms.topology):
        graph, names = _fixed_graph_of_class(scenario)
    elif terms.graph is not None:
        graph, names = graph_from(terms.graph)
    else:
        return read_graph(file_of(terms), directed=False)
    if graph.is_directed():
        raise InvalidConfig(
            "averaging.topology: the graph is directed, and the links of masked sums and real peers lead both ways; "
            "give graph.to_undirected()"
        )
    apart = min(nx.connected_components(graph), key=len)
    if len(apart) < len(graph):
        raise InvalidConfig(
            f"averaging.topology: no path leads from {names[min(apart)][:40]} to all others, which masked sums and "
            "real peers need; add a link"
        )
    return without_loops(graph), names


def _fixed_graph_of_class(scenario: Scenario) -> tuple[nx.Graph, tuple[str, ...]]:
    terms = scenario.averaging
    topology = load_own(scenario, "averaging.topology", Topology)
    graph, names = first_graph(topology, scenario.peers, terms.topology_seed)
    if graph is None or nx.get_edge_attributes(graph, "weight"):
        reason = "gives weights"
    elif schedule_of(topology, scenario.peers, terms.topology_seed, scenario.training.rounds).period != 1:
        reason = "changes"
    else:
        return graph, names
    raise InvalidConfig(
        f"averaging.topology: real peers do not support {short(terms.topology)}, which {reason}; return one graph "
        "without weights for all rounds"
    )


def _name_and_options(terms: Averaging) -> tuple[str, dict[str, Any]]:
    """Return the name of the graph, and the options that shape it. `stars` names its graph in an option."""
    if is_own(terms.topology):
        return "graph", {}
    options = {key: value for key, value in terms.options.items() if key != "weights"}
    if terms.topology in ("graph", "edges"):
        if unknown := options.keys() - ({"file"} if terms.topology == "graph" else set()):
            raise InvalidConfig(f"averaging.options: {terms.topology} has no option {min(unknown)!r}; leave it out")
        return terms.topology, options
    verify_options(terms.topology, options)
    if terms.topology != "stars":
        return terms.topology, options
    overlay = options.get("overlay", "exponential")
    if overlay not in GRAPHS:
        raise InvalidConfig(f"averaging.options.overlay: {overlay!r} is unknown; choose one of {', '.join(GRAPHS)}")
    return overlay, {}


def numbered_names(peers: int) -> tuple[str, ...]:
    """Return names that sort by the peers' numbers, as the places in a charter do by name."""
    digits = len(str(peers - 1))
    return tuple(f"peer-{place:0{digits}}" for place in range(peers))


def graph_terms(scenario: Scenario, *, keeps_names: bool) -> dict[str, Any]:
    """Return the keys of a charter's `[averaging]` for a scenario's graph: its name there, or else its edges.

    Without `keeps_names`, the edges are between `numbered_names`.

    Raises:
        InvalidConfig: see `graph_of`; or a name that is to be kept cannot be a member's.
    """
    terms = scenario.averaging
    name, options = _name_and_options(terms)
    graph, names = graph_of(scenario)
    keys: dict[str, Any] = {"colluders": terms.star_colluders}
    if name in GRAPHS_OF_PEERS and not options:
        return keys | {"topology": name}
    if not keeps_names:
        names = numbered_names(scenario.peers)
    try:
        edges = sorted((check_name(names[one]), check_name(names[other])) for one, other in graph.edges)
    except ValueError as error:
        where = file_of(terms) if "file" in options else "averaging.topology"
        raise InvalidConfig(f"{where}: {error}") from error
    return keys | {"topology": "edges", "edges": edges}


def simulated_consortium(scenario: Scenario, seed: int) -> dict[str, Any]:
    """Return the name and the members of a seed's charter. They are all that its beacon depends on."""
    terms = scenario.averaging
    if terms.edges:
        _, names = graph_of(scenario)
    elif not terms.is_graph:
        names = tuple(f"peer-{place}" for place in range(scenario.peers))
    else:
        names = numbered_names(scenario.peers)
    members = tuple(Member(name=name, peer_id=name, addresses=("/memory",)) for name in names)
    return {"name": f"{'stars' if terms.has_stars else scenario.name}-{seed}", "members": members}


def beacon_for(scenario: Scenario, seed: int) -> bytes:
    """Return the beacon of a seed's charter, also for more peers than a charter may have."""
    return beacon_of(BaseCharter.model_construct(**simulated_consortium(scenario, seed)))
