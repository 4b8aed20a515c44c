"""Lets a job's process talk to other members through the connections of its member's standing peer.

The *standing peer*, `p2pfl serve`, owns the port and all connections to other members. Each job runs in a process of
its own, and uses a `JobTransport` in place of a network transport:

    job's process  <-- Unix socket -->  standing peer (`Switchboard`)  <-- network -->  other member

A *lane* carries a job's messages one way, to one member. A *stream* carries bytes both ways. Here both are a
`SocketLane`: one Unix socket, whose bytes the standing peer forwards. Only the member's user can connect to the peer.

A socket begins with a request and its answer, each a length in four bytes and JSON. Then it carries the lane's bytes.

    {"do": "open", "job", "name", "peer"}        opens a lane to a member
    {"do": "accept", "job", "name"}              waits for a member's lane; a second answer names that member
    {"do": "dial", "job", "peer", "addresses"}   has the standing peer connect to a member

`job` is the hash of the job's charter, and `name` says what the lane is for. An answer is empty if all is well. Else it
has `error`, and `is_lost` says whether the standing peer has no connection to that member.
"""

import json
import os
import socket
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import trio

from p2pfl.core.charter import BaseCharter
from p2pfl.core.errors import (
    InvalidConfig,
    OutOfTurn,
    OwnPeerDown,
    RemoteError,
    StreamReset,
    TransportError,
    Unreachable,
)
from p2pfl.core.ids import PeerId, Seconds
from p2pfl.node.consortium.ledger_file import LEDGER_FOLDER
from p2pfl.node.disk.home import Home
from p2pfl.node.network.transport import DuplexStream, LaneHandler, LaneKind, RefusalHandler, StreamHandler, Taker

SOCKET_FILE = "peer.sock"
ASK = "ask"
"""The name of the streams that `ask` opens."""
BUFFER_BYTES = 4 << 20
"""The size that is asked for a socket's buffer. Linux gives at most twice `net.core.wmem_max`."""
READ_AHEAD = 16 * 1024
"""Shorter reads are served from a buffer of this size, so that a small message takes one system call."""
MAX_REQUEST = 64 * 1024
MAX_PATH = 100
"""The longest path that is used as a socket's address, in bytes."""
BROKEN = (OSError, trio.ClosedResourceError)


@contextmanager
def socket_address(home: Home) -> Iterator[str]:
    """Give an address of the standing peer's socket. That of a Unix socket has at most 104 to 108 bytes.

    A longer path is shortened through an open descriptor of its folder, which lasts as long as the context.
    """
    path = home.path / LEDGER_FOLDER / SOCKET_FILE
    if len(os.fsencode(path)) <= MAX_PATH:
        yield str(path)
        return
    if not Path("/proc/self/fd").is_dir():
        raise InvalidConfig(f"{path}: is too long for a socket; run the command in the member's folder")
    folder = os.open(path.parent, os.O_RDONLY)
    try:
        yield f"/proc/self/fd/{folder}/{SOCKET_FILE}"
    finally:
        os.close(folder)


@dataclass
class Traffic:
    """The bytes on all lanes of one transport."""

    received: int = 0
    sent: int = 0


class SocketLane:
    """A socket to the standing peer, as a `p2pfl.node.network.transport.DuplexStream`. A reset looks like a clean end.

    Attributes:
        peer: the member at the other end.
        traffic: where it counts its bytes.
    """

    def __init__(self, sock: trio.socket.SocketType, traffic: Traffic | None = None) -> None:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, BUFFER_BYTES)
        self.socket = sock
        self.peer = PeerId("")
        self.traffic = traffic or Traffic()
        self._ahead = memoryview(b"")
        """What has been received and not yet read; see `READ_AHEAD`."""

    @property
    def is_closed(self) -> bool:
        """Whether this end is closed."""
        return self.socket.fileno() < 0

    async def write(self, data: bytes | bytearray | memoryview) -> None:
        """Send all of `data`."""
        view = memoryview(data).cast("B")
        try:
            while view:  # Counted piece by piece, because callers watch the count to see whether a write is stuck.
                sent = await self.socket.send(view)
                self.traffic.sent += sent
                view = view[sent:]
        except BaseException as error:
            self.socket.close()
            if isinstance(error, BROKEN):
                raise self._broken() from error
            raise

    def write_now(self, data: bytes) -> bool:  # noqa: ARG002
        """Return False: sending without waiting must send all or nothing, which a socket cannot promise."""
        return False

    def divert(self, taker: Taker) -> None:
        """Ignore this optional shortcut for arriving data. All data comes through `read_into`."""

    async def read_into(self, view: memoryview) -> bool:
        """Fill `view`; return False if the lane has ended before its first byte."""
        filled = 0
        try:
            while filled < len(view) and (size := await self._read_some(view[filled:])):
                filled += size
        except BROKEN as error:
            raise self._broken() from error
        except BaseException:
            if filled:  # cancelled half way: these bytes are lost, so no later read would make sense
                self.socket.close()
            raise
        self.traffic.received += filled
        if 0 < filled < len(view):
            raise self._broken()
        return filled > 0

    async def _read_some(self, view: memoryview) -> int:
        if not self._ahead:
            if len(view) >= READ_AHEAD:
                return await self.socket.recv_into(view)
            self._ahead = memoryview(await self.socket.recv(READ_AHEAD))
        size = min(len(view), len(self._ahead))
        view[:size] = self._ahead[:size]
        self._ahead = self._ahead[size:]
        return size

    async def reset(self) -> None:
        """Close the socket. What has been written still arrives."""
        self.socket.close()

    close = reset

    async def say(self, **values: object) -> None:
        """Send a request or an answer."""
        body = json.dumps(values).encode()
        await self.write(len(body).to_bytes(4, "big") + body)

    async def hear(self) -> dict[str, Any]:
        """Read a request or an answer."""
        length = bytearray(4)
        if not await self.read_into(memoryview(length)):
            raise self._broken()
        size = int.from_bytes(length, "big")
        if not 0 < size <= MAX_REQUEST:
            raise self._broken()
        body = bytearray(size)
        if not await self.read_into(memoryview(body)):
            raise self._broken()
        return dict(json.loads(body))

    def _broken(self) -> StreamReset:
        return StreamReset(f"{self.peer or 'the standing peer'}: the stream broke")


class JobTransport:
    """A `p2pfl.node.network.transport.PeerTransport` that leaves all networking to the standing peer.

    Args:
        home: the member's folder and settings.
        charter: the job's charter.
        prefix: stands before the name of each lane, so that one job can have two transports.
    """

    def __init__(self, home: Home, charter: BaseCharter, prefix: str = "") -> None:
        self._prefix = prefix
        own = charter.member(home.config.name)
        self.identity = PeerId("" if own is None else own.peer_id)
        self.guests: set[PeerId] = set()
        """Non-members that may connect. The interface requires this, but a job has none."""
        self._home = home
        self._job = charter.hash().hex()
        self._traffic = Traffic()
        self._lanes: list[SocketLane] = []
        self._lost: set[PeerId] = set()
        """The members to which the standing peer had no connection when it was last asked."""
        self._nursery: trio.Nursery | None = None

    @property
    def bytes_in(self) -> int:
        """Bytes received on this job's lanes so far."""
        return self._traffic.received

    @property
    def bytes_out(self) -> int:
        """Bytes sent on this job's lanes so far."""
        return self._traffic.sent

    @asynccontextmanager
    async def run(
        self, listen: Sequence[str], on_lane: LaneHandler, on_refused: RefusalHandler
    ) -> AsyncIterator[Sequence[str]]:
        """Pass each lane that a member opens to `on_lane`, while the context lasts.

        The standing peer does the listening and the refusing. So the addresses in `listen` are only handed back as the
        context's value, and `on_refused` is never called.
        """
        del on_refused
        # A nursery would wrap an error of the caller's block in an exception group. So that error is held here, and
        # raised once the nursery has closed.
        failure: BaseException | None = None
        try:
            async with trio.open_nursery() as self._nursery:
                try:
                    for kind in LaneKind:
                        await self._nursery.start(self.accept, self._prefix + kind.value, partial(on_lane, kind))
                    yield listen
                except trio.Cancelled:
                    raise
                except BaseException as error:  # noqa: BLE001 - raised below
                    failure = error
                self._nursery.cancel_scope.cancel()
        finally:
            self._nursery = None
            for lane in self._lanes:
                lane.socket.close()
        if failure is not None:
            raise failure

    async def accept(
        self,
        name: str,
        handler: Callable[[SocketLane], Awaitable[None]],
        task_status: Any = trio.TASK_STATUS_IGNORED,
    ) -> None:
        """Serve the lanes or streams that members open under a name, until cancelled or the standing peer is gone."""

        async def serve(lane: SocketLane) -> None:
            with lane.socket, suppress(RemoteError, TransportError):
                await handler(lane)

        lane = await self._request("accept", name=name)
        task_status.started()
        async with trio.open_nursery() as nursery:
            with suppress(TransportError):
                while True:  # A socket waits until a member opens a lane, and becomes that lane. Then the next waits.
                    lane.peer = PeerId((await lane.hear())["peer"])
                    self._lost.discard(lane.peer)
                    nursery.start_soon(serve, lane)
                    lane = await self._request("accept", name=name)

    async def _request(self, what: str, **values: object) -> SocketLane:
        """Connect a new socket, send a request on it, and return it if the answer has no error."""
        lane = SocketLane(trio.socket.socket(socket.AF_UNIX), self._traffic)
        self._lanes = [*(each for each in self._lanes if not each.is_closed), lane]
        try:
            with socket_address(self._home) as address:
                await lane.socket.connect(address)
            await lane.say(do=what, job=self._job, **values)
            answer = await lane.hear()
        except BaseException as error:
            lane.socket.close()
            if isinstance(error, (*BROKEN, StreamReset)):
                raise OwnPeerDown(f"the peer of {self._home.config.name} is not up; run `p2pfl serve`") from error
            raise
        if "error" in answer:
            lane.socket.close()
            if answer.get("is_lost"):
                self._lost.add(PeerId(str(values["peer"])))
            raise Unreachable(answer["error"])
        return lane

    async def connect(self, peer: PeerId, addresses: Sequence[str], timeout: Seconds) -> None:
        """Have the standing peer dial a member, unless it has a connection."""
        del timeout
        lane = await self._request("dial", peer=peer, addresses=list(addresses))
        await lane.close()
        self._lost.discard(peer)

    def is_connected(self, peer: PeerId) -> bool:
        """Return False if the last lane to a member found no connection."""
        return peer not in self._lost

    async def open(self, peer: PeerId, kind: LaneKind | str) -> SocketLane:
        """Open a lane."""
        lane = await self._request("open", peer=peer, name=self._prefix + kind)
        lane.peer = peer
        return lane

    async def open_stream(self, peer: PeerId, protocol: str) -> DuplexStream:
        """Open a two-way stream to the same job at another member."""
        return await self.open(peer, f"stream/{protocol}")

    def set_stream_handler(self, protocol: str, handler: StreamHandler, *, to_guests: bool = False) -> None:
        """Have `handler` serve the streams that the job's members open under `protocol`, while the transport runs."""
        if self._nursery is None or to_guests:
            raise OutOfTurn("a job's transport serves streams only inside run(), and only for its members")
        self._nursery.start_soon(self.accept, f"stream/{protocol}", handler)

    async def disconnect(self, peer: PeerId) -> None:
        """End this job's lanes to a member. The connection belongs to all jobs."""
        for lane in self._lanes:
            if lane.peer == peer:
                lane.socket.close()

    async def probe(self, peer: PeerId, address: str, timeout: Seconds) -> None:
        """Raise: only the standing peer can test a member's address, which it does for `p2pfl doctor`."""
        raise Unreachable(f"a job cannot check {peer} at {address} in {timeout:g} s; run `p2pfl doctor`")

    async def keep_reachable(self, addresses: Sequence[str]) -> None:
        """Return at once: the standing peer keeps this member reachable through relays."""


@asynccontextmanager
async def ask(home: Home, charter: BaseCharter, member: str) -> AsyncIterator[DuplexStream]:
    """Open a stream for questions about a finished job to another member, and close it when the context ends.

    At that member, the job's `p2pfl.node.jobs.kind.Kind.answerer` serves the stream.

    Raises:
        Unreachable: one of the two peers is not up, or that member no longer answers for the job.
    """
    other = charter.member(member)
    if other is None:
        raise InvalidConfig(f"{member} took no part in this job; its members are {', '.join(charter.names())}")
    try:
        stream = await JobTransport(home, charter).open(PeerId(other.peer_id), ASK)
    except Unreachable as error:
        error.rename(other.peer_id, member)
        raise
    with stream.socket:
        yield stream
