"""The links of a simulated network, and the path that each dial takes.

Two peers that cannot dial each other connect through forwarders, which they choose as real peers do. Unlike those, they
know at once which edges work. A peer that has finished still forwards, as `p2pfl serve` does after a job.
"""

from collections.abc import Sequence

from p2pfl.core.ids import PeerId
from p2pfl.gossip.paths import Paths
from p2pfl.simulation.faults import Fault
from p2pfl.simulation.network.host import Host, Link, links_between
from p2pfl.simulation.network.link_faults import disturb, is_cut
from p2pfl.simulation.network.spec import Conditions


class Routes:
    """Holds all `links`, chooses their paths, and lets each suffer the faults of its path."""

    def __init__(self, peers: Sequence[Host], conditions: Conditions, seed: int) -> None:
        self.links = links_between(peers, conditions, seed)
        self._peers = {peer.peer: peer for peer in peers}
        self._conditions = conditions
        self._seed = seed
        self._faults: Sequence[Fault] = ()
        self._edges = [(peers[first], peers[second]) for first, second in conditions.edges or ()]
        self._paths = {peer: Paths(peer.peer) for peer in peers}
        self._known_edges: dict[Host, list[tuple[Host, Host]]] = {}
        """By peer, the edges that its `Paths` were last told."""

    def add_link(self, peer: Host, other: PeerId) -> Link:
        """Return a new link, which is not connected yet."""
        first, second = (each for each in self._peers.values() if each.peer in (peer.peer, other))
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
        if self._conditions.edges is not None:
            dialer, target = link.ends
            paths = self._view_of(dialer, now)
            if link.forwarders:  # The last path was refused or has broken, or nobody would dial.
                paths.failed(target.peer, tuple(peer.peer for peer in link.forwarders), now)
            path = paths.choose(target.peer)
            link.lead_through([self._peers[peer] for peer in path or ()])
            if path is None:
                return False
        disturb(link, self._faults)
        return not (link.out_until > now or "refuse" in link.tampering or any(each.blocked for each in link.directions))

    def _view_of(self, peer: Host, now: float) -> Paths:
        """Return a peer's `Paths`, with the edges that work now."""
        edges = [(first, second) for first, second in self._edges if first.machine and second.machine]
        edges = [(first, second) for first, second in edges if not is_cut(first.place, second.place, self._faults, now)]
        if edges != self._known_edges.get(peer):
            self._known_edges[peer] = edges
            for member in self._peers.values():
                self._paths[peer].set_neighbors(
                    member.peer, (end.peer for edge in edges if member in edge for end in edge)
                )
        return self._paths[peer]
