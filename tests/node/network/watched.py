"""Runs a peer's links, and records what they bring."""

from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager

import trio

from p2pfl.core.errors import RemoteError
from p2pfl.core.ids import PeerId, Round
from p2pfl.core.wire import SPOKEN, Hello, Message, Versions, Whereabouts
from p2pfl.node.network.discovery import Directory
from p2pfl.node.network.links import Links
from p2pfl.node.network.transport import Transport
from tests.pump import identities

CHARTER = bytes(range(32))
IDENTITIES = identities(4)
PEERS = [identity.peer_id for identity in IDENTITIES]


class Watch:
    """Tells what one peer's links bring, and whether they stand."""

    def __init__(self) -> None:
        self.up: set[PeerId] = set()
        self.heard: list[tuple[PeerId, Message]] = []
        self.faults: list[tuple[PeerId, str]] = []
        self.changed = trio.Event()
        self.skips = 0
        self.links: Links

    def _notify(self) -> None:
        self.changed.set()
        self.changed = trio.Event()

    def link_up(self, peer: PeerId) -> None:
        self.up.add(peer)
        self._notify()

    def link_down(self, peer: PeerId, reason: str) -> None:
        self.up.discard(peer)
        self._notify()

    def message(self, peer: PeerId, message: Message) -> None:
        self.heard.append((peer, message))
        self._notify()

    def offer(self, peer: PeerId, message: Message) -> bool:
        return False

    def bulk(self, peer: PeerId, message: Message, payload: bytearray) -> None:
        pass

    def skipped(self, peer: PeerId) -> None:
        self.skips += 1
        self._notify()

    def fault(self, peer: PeerId, error: RemoteError) -> None:
        self.faults.append((peer, error.reason))
        self.links.ban(peer, error.reason)
        self._notify()

    async def until(self, condition: Callable[[], bool]) -> None:
        while not condition():
            await self.changed.wait()


@asynccontextmanager
async def living(
    transport: Transport,
    addresses: dict[PeerId, Sequence[str]],
    sought: Sequence[PeerId] | None = None,
    sign: Callable[[int], Whereabouts] | None = None,
    listen: Sequence[str] = ("memory",),
    versions: Versions = SPOKEN,
) -> AsyncIterator[Watch]:
    """A peer's links at work; leaving it kills the peer."""
    watch = Watch()
    others = {peer: known for peer, known in addresses.items() if peer != transport.identity}
    directory = Directory(transport.identity, CHARTER, others, sign)
    watch.links = Links(
        transport,
        directory,
        lambda: Hello(CHARTER, Round(0), versions),
        watch,
        others.keys() if sought is None else sought,
        versions,
    )
    async with transport.run(listen, watch.links.accept, lambda *_: None), trio.open_nursery() as nursery:
        nursery.start_soon(watch.links.maintain)
        yield watch
        nursery.cancel_scope.cancel()
