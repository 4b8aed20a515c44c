"""A federation of drivers on real sockets."""

from collections.abc import Sequence

import numpy as np
import trio

from p2pfl.core.errors import P2pflError
from p2pfl.core.ids import PeerId
from p2pfl.core.machine import Vector
from p2pfl.core.trace import Event
from p2pfl.gossip.overlay.machine import PeerMachine
from p2pfl.gossip.overlay.plan import Plan
from p2pfl.node.driver import Driver, Hooks
from p2pfl.node.libp2p.host import Libp2pTransport
from p2pfl.node.libp2p.host_factory import ChannelTerms
from p2pfl.trial.local_federation import free_ports
from tests.node.drivers import AddOne, nowhere
from tests.pump import charter_for, identities


class Loopback:
    """Drivers with real transports, each on a port of its own."""

    def __init__(self, n: int, size: int, **terms: object) -> None:
        self.charter = charter_for(n, size, start=20.0, **terms)  # type: ignore[arg-type]
        self.roster = self.charter.roster()
        self.addresses = {
            peer: (f"/ip4/127.0.0.1/tcp/{port}",) for peer, port in zip(self.roster, free_ports(n), strict=True)
        }
        self.events: dict[PeerId, list[Event]] = {peer: [] for peer in self.roster}
        self.adopted: dict[PeerId, list[Vector]] = {peer: [] for peer in self.roster}
        self.errors: dict[PeerId, P2pflError] = {}
        draw = np.random.default_rng(5)
        self.initial = {peer: draw.standard_normal(size).astype(np.float32) for peer in self.roster}
        self.seeds = {identity.peer_id: identity.seed() for identity in identities(n)}
        self.charters = dict.fromkeys(self.roster, self.charter.hash())
        self.suites = dict.fromkeys(self.roster, "aes")
        self.transports: dict[PeerId, Libp2pTransport] = {}

    async def run_one(self, peer: PeerId) -> None:
        plan = Plan.for_peer(self.charter, peer)
        plan = Plan(**{**plan.__dict__, "charter": self.charters[peer]})
        hooks = Hooks(self.events[peer].append, lambda _, vector, __: self.adopted[peer].append(vector), nowhere)
        channel = ChannelTerms(self.suites[peer], self.charters[peer])
        self.transports[peer] = Libp2pTransport(self.seeds[peer], self.roster, channel)
        addresses: dict[PeerId, Sequence[str]] = {other: self.addresses[other] for other in plan.weights}
        driver = Driver(
            PeerMachine(plan, self.initial[peer]), self.transports[peer], addresses, plan.charter, AddOne(), hooks
        )
        try:
            await driver.run(self.addresses[peer])
        except P2pflError as error:
            self.errors[peer] = error

    async def run(self) -> None:
        async with trio.open_nursery() as nursery:
            for peer in self.roster:
                nursery.start_soon(self.run_one, peer)
