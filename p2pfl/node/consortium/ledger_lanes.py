"""Carries the entries of the ledger, the consortium's shared log of jobs, between running peers.

A *lane* is a long-lived stream of messages to or from a member. A peer has one libp2p connection to each member, and
running jobs use it too. So `LedgerLanes` only adds streams under its own protocol name, and leaves working connections
open when it is done with them. `neighbors.py` uses it.
"""

from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from functools import partial
from typing import NamedTuple

import trio

from p2pfl.core.errors import Unreachable
from p2pfl.core.ids import PeerId
from p2pfl.node.libp2p.host import Libp2pTransport
from p2pfl.node.libp2p.host_factory import OPEN_DEADLINE
from p2pfl.node.libp2p.lanes import MuxedDuplexStream
from p2pfl.node.network.transport import LaneHandler, LaneKind, RefusalHandler

PROTOCOL = "/p2pfl/ledger/1"


class _LaneKey(NamedTuple):
    peer: PeerId
    kind: LaneKind
    is_outgoing: bool


class LedgerLanes:
    """A `p2pfl.node.network.transport.Transport` that opens the ledger's lanes on the connections of another one.

    Args:
        transport: owns the connections. The caller must keep it running while this object is used.
    """

    def __init__(self, transport: Libp2pTransport) -> None:
        self._transport = transport
        self._lanes: dict[_LaneKey, MuxedDuplexStream] = {}
        self._declined: set[PeerId] = set()
        """The members that rejected our last attempt to open a lane, although they were connected."""
        self.identity = transport.identity
        self.connect = transport.connect
        self.is_connected = transport.is_connected

    @property
    def bytes_in(self) -> int:
        """Bytes received on all connections."""
        return self._transport.bytes_in

    @property
    def bytes_out(self) -> int:
        """Bytes sent on all connections."""
        return self._transport.bytes_out

    def without_ledger(self) -> set[PeerId]:
        """Return the members that are connected, but whose programs do not speak the ledger's protocol."""
        self._declined = set(filter(self.is_connected, self._declined))
        return self._declined

    @asynccontextmanager
    async def run(
        self, listen: Sequence[str], on_lane: LaneHandler, on_refused: RefusalHandler
    ) -> AsyncIterator[Sequence[str]]:
        """Accept lanes from now on. The other transport listens and refuses connections, so this one does neither."""
        del on_refused

        async def accept(kind: LaneKind, lane: MuxedDuplexStream) -> None:
            self._declined.discard(lane.peer)
            self._lanes[_LaneKey(lane.peer, kind, is_outgoing=False)] = lane
            await on_lane(kind, lane)

        for kind in LaneKind:
            self._transport.set_stream_handler(f"{PROTOCOL}/{kind}", partial(accept, kind))
        yield listen

    async def open(self, peer: PeerId, kind: LaneKind) -> MuxedDuplexStream:
        """Open a lane on an existing connection."""
        began = trio.current_time()
        try:
            lane = await self._transport.open_stream(peer, f"{PROTOCOL}/{kind}")
        except Unreachable:
            if trio.current_time() - began >= OPEN_DEADLINE:  # the connection is dead, though TCP has not noticed
                await self._transport.disconnect(peer)
            elif self.is_connected(peer):
                self._declined.add(peer)
            raise
        self._lanes[_LaneKey(peer, kind, is_outgoing=True)] = lane
        self._declined.discard(peer)
        return lane

    async def disconnect(self, peer: PeerId) -> None:
        """Reset the ledger's lanes with a member. The connection stays open, because it also carries jobs."""
        for key in [key for key in self._lanes if key.peer == peer]:
            if (lane := self._lanes.pop(key, None)) is not None:
                await lane.reset()
