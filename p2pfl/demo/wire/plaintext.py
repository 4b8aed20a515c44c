"""The control experiment of `verify-wire`: peers without encryption, whose updates the search must find.

Nothing here is authenticated or encrypted. No charter, setting or command can make a real peer use this transport: only
`p2pfl.demo.wire.verify` starts `run_plaintext_process`, which replaces the real transport of a peer.

A *lane* is a one-way stream of bytes; several share a connection. At the start of a connection, each end sends a line
with its peer id. Then the frames of the lanes follow (`plaintext_lanes.py`).
"""

import signal
import sys
from collections.abc import AsyncIterator, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager, suppress
from dataclasses import replace
from multiprocessing.connection import Connection
from pathlib import Path

import trio

from p2pfl.core.errors import P2pflError, StreamReset, Unreachable
from p2pfl.core.ids import PeerId, Seconds
from p2pfl.demo.wire.plaintext_lanes import Incoming, PlainConnection
from p2pfl.node.disk.home import open_home
from p2pfl.node.jobs.training.run import run_peer
from p2pfl.node.jobs.training.setup import Peer
from p2pfl.node.network.transport import (
    DuplexStream,
    LaneHandler,
    LaneKind,
    OutgoingLane,
    RefusalHandler,
    StreamHandler,
)

MAX_LINE = 200
HELLO_DEADLINE = 10.0
GOODBYE_DEADLINE = 1.0


class PlaintextTransport:
    """A `p2pfl.node.network.transport.PeerTransport` without authentication and encryption, only for this control."""

    def __init__(self, identity: PeerId) -> None:
        self._identity = identity
        self._connections: dict[PeerId, PlainConnection] = {}
        self._nursery: trio.Nursery
        self._on_lane: LaneHandler
        self.bytes_in = 0
        self.bytes_out = 0
        self.guests: set[PeerId] = set()

    @property
    def identity(self) -> PeerId:
        """Our own peer id."""
        return self._identity

    def run(
        self, listen: Sequence[str], on_lane: LaneHandler, on_refused: RefusalHandler
    ) -> AbstractAsyncContextManager[Sequence[str]]:
        """Listen, and accept lanes from any peer, until the context ends."""
        del on_refused
        return self._run(listen, on_lane)

    async def keep_reachable(self, addresses: Sequence[str]) -> None:
        """Do nothing: the control has no relays."""

    def set_stream_handler(self, protocol: str, handler: StreamHandler, *, to_guests: bool = False) -> None:
        """Do nothing: the control supports no other protocols than lanes."""
        del protocol, handler, to_guests

    async def open_stream(self, peer: PeerId, protocol: str) -> DuplexStream:
        """Fail, because the control supports no other protocols than lanes.

        Raises:
            Unreachable: always.
        """
        await trio.lowlevel.checkpoint()
        raise Unreachable(f"{peer} does not support {protocol}")

    async def probe(self, peer: PeerId, address: str, timeout: Seconds, *, keep: bool = False) -> None:
        """Fail, because the control does not probe addresses.

        Raises:
            Unreachable: always.
        """
        del peer, address, timeout, keep
        await trio.lowlevel.checkpoint()
        raise Unreachable("the control does not probe addresses")

    @asynccontextmanager
    async def _run(self, listen: Sequence[str], on_lane: LaneHandler) -> AsyncIterator[Sequence[str]]:
        self._on_lane = on_lane
        failure: Exception | None = None
        async with trio.open_nursery() as self._nursery:
            listeners: list[trio.SocketListener] = []
            for address in listen:
                host, port = _endpoint(address)
                listeners += await trio.open_tcp_listeners(port, host=host)
            self._nursery.start_soon(trio.serve_listeners, self._accept, listeners)
            try:
                yield [f"/ip4/{host}/tcp/{port}" for host, port in (each.socket.getsockname() for each in listeners)]
            except Exception as error:  # noqa: BLE001 - raised below, outside the nursery and its group
                failure = error
            finally:
                with trio.CancelScope(shield=True), trio.move_on_after(GOODBYE_DEADLINE):
                    for connection in list(self._connections.values()):
                        await connection.leave()
            self._nursery.cancel_scope.cancel()
        if failure is not None:
            raise failure

    async def _accept(self, stream: trio.SocketStream) -> None:
        connection = PlainConnection(self, stream)
        with suppress(StreamReset):
            await self._greet(connection)
            await connection.serve()

    async def connect(self, peer: PeerId, addresses: Sequence[str], timeout: Seconds) -> None:
        """Connect to `peer`, unless it is connected. Addresses are dialed one after another.

        Raises:
            Unreachable: no address answered in time.
        """
        for address in addresses:
            if self.is_connected(peer):
                return
            with suppress(OSError, StreamReset), trio.move_on_after(timeout / len(addresses)):
                connection = PlainConnection(self, await trio.open_tcp_stream(*_endpoint(address)))
                await self._greet(connection)
                self._nursery.start_soon(connection.serve)
        if not self.is_connected(peer):
            raise Unreachable(f"{peer} does not answer")

    async def _greet(self, connection: PlainConnection) -> None:
        """Send this peer's id, and read the other end's id, which nothing proves.

        Raises:
            StreamReset: the other end sent none in time.
        """
        with trio.move_on_after(HELLO_DEADLINE):
            await connection.send(f"{self._identity}\n".encode())
            line = bytearray()
            while not line.endswith(b"\n") and len(line) < MAX_LINE:
                line += await connection.receive(1)
            connection.peer = PeerId(line.decode("ascii", "replace").strip())
            self._connections[connection.peer] = connection
            return
        connection.abort()
        raise StreamReset("the other end did not send its peer id")

    def is_connected(self, peer: PeerId) -> bool:
        """Return whether there is a connection to `peer`, no matter who dialed it."""
        return peer in self._connections

    async def open(self, peer: PeerId, kind: LaneKind) -> OutgoingLane:
        """Open a lane on the connection to `peer`.

        Raises:
            Unreachable: there is no connection.
        """
        connection = self._connections.get(peer)
        if connection is None:
            raise Unreachable(f"{peer} is not connected")
        try:
            return await connection.open_lane(kind)
        except StreamReset as error:
            raise Unreachable(str(error)) from error

    async def disconnect(self, peer: PeerId) -> None:
        """Close the connection to `peer`. Never raises."""
        await trio.lowlevel.checkpoint()
        if peer in self._connections:
            self._connections[peer].abort()

    def forget(self, connection: PlainConnection) -> None:
        """Forget a closed connection."""
        if self._connections.get(connection.peer) is connection:
            del self._connections[connection.peer]

    def start_lane(self, kind: LaneKind, lane: Incoming) -> None:
        """Start a task that reads an incoming lane."""
        self._nursery.start_soon(self._read_lane, kind, lane)

    async def _read_lane(self, kind: LaneKind, lane: Incoming) -> None:
        with suppress(StreamReset):
            await self._on_lane(kind, lane)


def run_plaintext_process(home: str, tell: Connection) -> None:
    """Run one peer of the control in this process. It is prepared like a real peer, except for its transport.

    An error is sent through `tell` to the parent process, as one line.
    """
    # A terminal sends SIGINT and SIGHUP to all its processes, but this one must run until its parent sends SIGTERM.
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    signal.signal(signal.SIGHUP, signal.SIG_IGN)
    signal.signal(signal.SIGTERM, signal.SIG_DFL)  # The parent may have ignored it, and a child inherits that.
    try:
        peer = Peer.prepare(open_home(Path(home)))
        transport = PlaintextTransport(peer.transport.identity)
        run_peer(replace(peer, transport=transport))
    except P2pflError as error:
        with suppress(OSError):  # the parent has ended
            tell.send_bytes(" ".join(str(error).split()).encode(errors="replace"))
        sys.exit(error.exit_code)


def _endpoint(address: str) -> tuple[str, int]:
    """Return host and port of an address such as `/ip4/127.0.0.1/tcp/4001`."""
    _, _, host, _, port = address.split("/")
    return host, int(port)
