"""Carries out the faults of `p2pfl demo --chaos` on this machine, when `chaos.py` says so.

A peer is killed or frozen by a signal to its process. To disconnect it, its *gate* is closed: a TCP proxy through which
the others reach it.
"""

from p2pfl.core.ids import Seconds
from p2pfl.demo.faults import Fault, Kind
from p2pfl.demo.gates import Gates
from p2pfl.demo.wire.capture import Endpoint
from p2pfl.demo.wire.link import Link
from p2pfl.demo.wire.proxy import Route
from p2pfl.trial.launcher import Launcher
from p2pfl.trial.local_federation import LocalFederation, free_ports

LINK = Link(latency=Seconds(0.04))
"""Each connection has a latency of 40 ms in each direction, as across the Atlantic. Without it, 60 rounds would be over
before a killed peer has restarted; with it, a round takes a third of a second on any machine."""


class LocalActions:
    """Carries out faults on this machine, with signals to processes and gates for connections."""

    def __init__(self, launcher: Launcher, gates: Gates) -> None:
        self._launcher = launcher
        self._gates = gates

    def begin(self, fault: Fault) -> None:
        """Begin a fault."""
        match fault.kind:
            case Kind.KILL:
                self._launcher.kill(fault.peer)
            case Kind.FREEZE:
                self._launcher.freeze(fault.peer)
            case Kind.CUT:
                self._gates.cut(fault.peer, self._launcher.pid(fault.peer))

    def end(self, fault: Fault) -> None:
        """End a fault; the peer then returns by itself."""
        match fault.kind:
            case Kind.KILL:
                self._launcher.start_again(fault.peer)
            case Kind.FREEZE:
                self._launcher.thaw(fault.peer)
            case Kind.CUT:
                self._gates.connect(fault.peer)


def gated_addresses(peers: int) -> list[tuple[str, str]]:
    """Return for each peer the address on which it listens, and the address of its gate, which it announces."""
    ports = [f"/ip4/127.0.0.1/tcp/{port}" for port in free_ports(2 * peers)]
    return list(zip(ports[:peers], ports[peers:], strict=True))


def gates_of(federation: LocalFederation) -> Gates:
    """Return the gates of a federation whose peers announce their gates' addresses."""
    routes = {
        home.config.name: Route(listen=_endpoint(home.config.announce[0]), target=_endpoint(home.config.listen[0]))
        for home in federation.homes
    }
    return Gates(routes, LINK)


def _endpoint(address: str) -> Endpoint:
    _, _, host, _, port = address.split("/")
    return Endpoint(host, int(port))
