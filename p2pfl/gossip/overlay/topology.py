"""Builds overlays: connected, undirected graphs on the places 0 to n-1.

All builders take a seed, to fit into `TOPOLOGIES`; only the random one uses it. The first line of each builder's
docstring is what `p2pfl topology` prints.
"""

import math
from collections.abc import Callable, Collection, Mapping, Sequence

import networkx as nx

from p2pfl.core.charter import Charter
from p2pfl.core.errors import InvalidConfig

RANDOM_REGULAR_DEGREE = 4


def ring(n: int, seed: int) -> nx.Graph:
    """Each node is linked to the next and the previous one."""
    del seed
    return nx.circulant_graph(n, [1])


def complete(n: int, seed: int) -> nx.Graph:
    """Each node is linked to all others."""
    del seed
    return nx.complete_graph(n)


def exponential(n: int, seed: int) -> nx.Graph:
    """Each node is linked to those 1, 2, 4, ... places away in both directions: the symmetric static exponential graph.

    The degree is about 2 log2 n, and the diameter about half of log2 n. Ying et al. 2021, arXiv 2110.13363, use the
    directed version.
    """
    del seed
    return nx.circulant_graph(n, [2**k for k in range((n - 1).bit_length()) if 2**k < n])


def random_regular(n: int, seed: int, *, degree: int | None = None) -> nx.Graph:
    """Link each node to four others at random, or to `degree`; to fewer if n does not allow four.

    Raises:
        InvalidConfig: there is no such graph of n nodes, or no draw was connected.
    """
    if degree is None:
        degree = min(RANDOM_REGULAR_DEGREE, n - 1)
        if degree * n % 2:  # Each link has two ends, so the degrees must add up to an even number.
            degree -= 1
    elif not 1 <= degree < n or degree * n % 2:
        raise InvalidConfig(
            f"averaging.options.degree: {n} peers cannot have {degree} neighbors each; choose 1 to {n - 1}"
            + (", an even number" if n % 2 else "")
        )
    for attempt in range(100):
        graph = nx.random_regular_graph(degree, n, seed=seed + 1_000_003 * attempt)
        if nx.is_connected(graph):
            return nx.Graph(graph)
    raise InvalidConfig(
        f"averaging.topology: no connected random-regular graph of {n} peers in 100 draws; choose exponential, "
        "or another degree"
    )


def torus(n: int, seed: int) -> nx.Graph:
    """Each node is linked to its four neighbors on a grid that wraps around, as close to a square as n allows.

    Raises:
        InvalidConfig: n has no divisors that give at least three rows and three columns.
    """
    del seed
    rows = next((rows for rows in range(math.isqrt(n), 2, -1) if n % rows == 0), None)
    if rows is None:
        raise InvalidConfig(
            f"averaging.topology: a torus needs three rows and columns or more, which {n} peers cannot form; "
            "choose exponential"
        )
    return nx.convert_node_labels_to_integers(nx.grid_2d_graph(rows, n // rows, periodic=True), ordering="sorted")


def hypercube(n: int, seed: int) -> nx.Graph:
    """Each node is linked to those whose number differs from its own in one bit.

    Raises:
        InvalidConfig: n is not a power of two.
    """
    del seed
    if n.bit_count() != 1:
        raise InvalidConfig(
            f"averaging.topology: a hypercube needs a power of two of peers, not {n}; choose exponential"
        )
    return nx.convert_node_labels_to_integers(nx.hypercube_graph(n.bit_length() - 1), ordering="sorted")


def path(n: int, seed: int) -> nx.Graph:
    """Each node is linked to the next one."""
    del seed
    return nx.path_graph(n)


TOPOLOGIES: Mapping[str, Callable[[int, int], nx.Graph]] = {
    "groups": complete,
    "exponential": exponential,
    "ring": ring,
    "complete": complete,
    "random-regular": random_regular,
    "torus": torus,
    "hypercube": hypercube,
    "path": path,
}
"""The builders for the names of `p2pfl.core.topology_names`, which says where a new graph belongs."""


def overlay(name: str, n: int, seed: int) -> nx.Graph:
    """Return the named graph on n nodes.

    Raises:
        InvalidConfig: the topology is unknown, or does not exist for this n.
    """
    if name not in TOPOLOGIES:
        raise InvalidConfig(f"averaging.topology: {name!r} is unknown; choose one of {', '.join(TOPOLOGIES)}")
    if n < 2:
        raise InvalidConfig(f"a federation needs two members or more, not {n}")
    graph = nx.Graph(TOPOLOGIES[name](n, seed))
    graph.remove_edges_from(list(nx.selfloop_edges(graph)))
    return graph


def named_edges(names: Sequence[str], edges: Sequence[tuple[str, str]]) -> nx.Graph:
    """Return the graph that a charter's `averaging.edges` describes by the members' names; node i is the i-th name.

    Raises:
        InvalidConfig: an edge names somebody who is not a member, or the graph is not connected.
    """
    places = {name: place for place, name in enumerate(names)}
    for edge in edges:
        for end in edge:
            if end not in places:
                raise InvalidConfig(f"averaging.edges: {end} is not a member; the members are {', '.join(names)}")
    if len(names) < 2:
        raise InvalidConfig(f"a federation needs two members or more, not {len(names)}")
    graph = nx.Graph()
    graph.add_nodes_from(range(len(names)))
    graph.add_edges_from((places[one], places[other]) for one, other in edges if one != other)
    if not nx.is_connected(graph):
        apart = min(nx.connected_components(graph), key=len)
        who = ", ".join(names[place] for place in sorted(apart))
        raise InvalidConfig(f"averaging.edges: no path leads from {who} to the others; add an edge")
    return graph


def overlay_of(charter: Charter) -> nx.Graph:
    """Return the overlay of a charter; node i is the i-th member of `charter.roster()`.

    Raises:
        InvalidConfig: the topology does not exist for these members.
    """
    averaging = charter.averaging
    if averaging.topology == "edges":
        return named_edges(charter.names(), averaging.edges)
    return overlay(averaging.topology, len(charter.members), averaging.topology_seed)


def diameter(graph: nx.Graph) -> int:
    """Return the largest number of hops between two nodes."""
    return int(nx.diameter(graph))


def gaps(graph: nx.Graph, me: int, dead: Collection[int]) -> list[tuple[tuple[int, ...], tuple[int, ...]]]:
    """Return the gaps that dead nodes leave beside the node `me`, each as a pair: its dead nodes, and its rim.

    Only gaps that contain a neighbor of `me` count. In the path 0-1-2-3 with 1 and 2 dead, node 0 has the one gap
    ((1, 2), (0, 3)).

    Peers use this to repair the overlay. If the nodes of each rim are joined, all living nodes stay connected, because
    a path through a gap enters and leaves it over its rim.
    """
    pieces = []
    for part in nx.connected_components(graph.subgraph(dead)):
        if not part.isdisjoint(graph[me]):
            rim = {node for gone in part for node in graph[gone]} - part
            pieces.append((tuple(sorted(part)), tuple(sorted(rim))))
    return sorted(pieces)


def around(rim: tuple[int, ...], me: int) -> list[int]:
    """Return the other nodes of a gap's rim, those closest to `me` first. The rim counts as a circle in its order."""
    place = rim.index(me)
    size = len(rim)

    def distance(node: int) -> int:
        steps_forward = (rim.index(node) - place) % size
        return min(steps_forward, size - steps_forward)

    return sorted(set(rim) - {me}, key=distance)
