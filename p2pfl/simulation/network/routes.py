"""The links of a simulated network, and the path that each dial takes.

Two peers that can dial each other always do. Others connect through forwarders. A peer that has finished still
forwards, as `p2pfl serve` does after a job.
"""

from collections.abc import Sequence

import networkx as nx

from p2pfl.core.ids import PeerId
from p2pfl.simulation.faults import Fault
from p2pfl.simulation.network.host import Host, Link, links_between
from p2pfl.simulation.network.link_faults import disturb
from p2pfl.simulation.network.spec import Conditions


class Routes:
    """Holds all `links`, chooses their paths, and lets each suffer the faults of its path."""

    def __init__(self, peers: Sequence[Host], conditions: Conditions, seed: int) -> None:
        self.links = links_between(peers, conditions, seed)
        self._peers = peers
        self._conditions = conditions
        self._seed = seed
        self._faults: Sequence[Fault] = ()
        self._graph = None if conditions.edges is None else nx.Graph(conditions.edges)

    def add_link(self, peer: Host, other: PeerId) -> Link:
        """Return a new link, which is not connected yet."""
        first, second = (each for each in self._peers if each.peer in (peer.peer, other))
        self.links.append(Link(first, second, self._conditions, self._seed))
        return self.links[-1]

    def through(self, peer: Host) -> list[Link]:
        """Return the links whose connection a peer forwards."""
        return [link for link in self.links if link.connected and peer in link.forwarders]

    def disturb(self, faults: Sequence[Fault]) -> None:
        """Let all links behave as these faults say, also on later paths."""
        self._faults = faults
        for link in self.links:
            disturb(link, faults)

    def find(self, link: Link, now: float) -> bool:
        """Choose the path for a dial; return whether a connection comes about on it."""
        first, second = (peer.place for peer in link.ends)
        if self._graph is not None and not self._graph.has_edge(first, second):
            link.lead_through([self._peers[place] for place in nx.shortest_path(self._graph, first, second)[1:-1]])
        disturb(link, self._faults)
        is_cut = link.out_until > now or "refuse" in link.tampering or any(each.blocked for each in link.directions)
        return not is_cut and all(peer.machine is not None for peer in link.forwarders)
