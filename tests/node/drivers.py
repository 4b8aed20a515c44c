"""Federations of drivers in one process, with a predictable training."""

from collections.abc import Awaitable, Callable, Sequence

import numpy as np
import trio

from p2pfl.core.errors import P2pflError
from p2pfl.core.ids import PeerId, Round
from p2pfl.core.machine import Trained, Vector
from p2pfl.core.trace import Event, RoundEnded
from p2pfl.core.upload_log import Record
from p2pfl.core.wire import SPOKEN, Versions
from p2pfl.gossip.overlay.machine import PeerMachine
from p2pfl.gossip.overlay.plan import Plan
from p2pfl.node.driver import Driver, Hooks
from tests.memory import MemoryNetwork, MemoryTransport
from tests.pump import charter_for

SIZE = 300_000
"""Above `THREAD_BYTES`, so that averages run in worker threads, and above one write."""


def nowhere(record: Record) -> None:
    """Keep nothing: what is tested here does not start again."""


class AddOne:
    """Local training that anyone can predict."""

    def train(self, round: Round, vector: Vector, seconds: float, mixed: bool) -> tuple[Trained, Sequence[Event]]:
        return Trained(round, vector + np.float32(1), 0.25), ()


class Running:
    """A federation of drivers in one trio loop."""

    def __init__(self, n: int = 4, size: int = SIZE, **terms: object) -> None:
        self.charter = charter_for(n, size, start=1.0, **terms)  # type: ignore[arg-type]
        self.network = MemoryNetwork()
        self.events: dict[PeerId, list[Event]] = {peer: [] for peer in self.charter.roster()}
        self.adopted: dict[PeerId, list[Vector]] = {peer: [] for peer in self.charter.roster()}
        self.errors: dict[PeerId, P2pflError] = {}
        draw = np.random.default_rng(3)
        self.initial = {peer: draw.standard_normal(size).astype(np.float32) for peer in self.charter.roster()}
        self.drivers = {peer: self.driver(peer, AddOne()) for peer in self.charter.roster()}

    def driver(self, peer: PeerId, worker: object, charter: bytes | None = None, versions: Versions = SPOKEN) -> Driver:
        plan = Plan.for_peer(self.charter, peer)
        hooks = Hooks(self.events[peer].append, lambda _, vector, __: self.adopted[peer].append(vector), nowhere)
        return Driver(
            PeerMachine(plan, self.initial[peer]),
            MemoryTransport(self.network, peer),
            dict.fromkeys(plan.weights, ("memory",)),
            charter or self.charter.hash(),
            worker,  # type: ignore[arg-type]
            hooks,
            versions=versions,
        )

    async def run_one(self, peer: PeerId) -> None:
        try:
            await self.drivers[peer].run(["memory"])
        except P2pflError as error:
            self.errors[peer] = error

    async def run(self) -> None:
        async with trio.open_nursery() as nursery:
            for peer in self.drivers:
                nursery.start_soon(self.run_one, peer)

    def rounds(self, peer: PeerId) -> list[RoundEnded]:
        return [event for event in self.events[peer] if isinstance(event, RoundEnded)]


class AddOneAnd(AddOne):
    """Training that calls back into the network loop in one round."""

    def __init__(self, round: int, then: Callable[[], Awaitable[None]]) -> None:
        self.round, self.then = round, then

    def train(self, round: Round, vector: Vector, seconds: float, mixed: bool) -> tuple[Trained, Sequence[Event]]:
        if round == self.round:
            trio.from_thread.run(self.then)
        return super().train(round, vector, seconds, mixed)
