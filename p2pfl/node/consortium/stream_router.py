"""A proxy that lets the processes of jobs talk to other members over the connections of the standing peer.

    a job's process  <- Unix socket ->  StreamRouter  <- libp2p stream ->  another member

Each lane has a socket and a stream of its own, which `_copy` joins:

* Outward: the process connects a socket and says `open`, and `_call` opens the stream.
* Inward: the process connects a socket and says `accept`. That socket waits in a queue until a member opens a stream
  of the same name, and `_receive` takes it from there.

Lanes have names. Those named `control` and `bulk` (`LaneKind`) are one-way: only the opener writes, and it has one of
each to a member. Lanes with any other name are two-way, and several may be open at once. Those named `ASK` go to the
answerer.

A job is identified by the hash of its charter, in hexadecimal.
"""

import mmap
import socket
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Any, NamedTuple

import trio

from p2pfl.core.charter import BaseCharter
from p2pfl.core.errors import InvalidConfig, StreamReset, TransportError
from p2pfl.core.ids import PeerId, Seconds
from p2pfl.node.consortium.job_transport import ASK
from p2pfl.node.consortium.ledger_file import LEDGER_FOLDER
from p2pfl.node.consortium.socket_lane import BROKEN, SOCKET_FILE, SocketLane, socket_address
from p2pfl.node.disk.home import Home
from p2pfl.node.libp2p.host import PROTOCOLS, Libp2pTransport
from p2pfl.node.libp2p.lanes import MuxedDuplexStream
from p2pfl.node.network.transport import LaneKind

PIECE = 1 << 20
"""The most bytes that are copied at once. The memory is taken only when it is used."""
DIAL_SECONDS = Seconds(10.0)
ACCEPT_SECONDS = 5
"""How long a member's lane waits for a job's process. A guess."""
ANSWERER_SECONDS = 120
"""How long a request waits for an answerer that has to start. A guess."""
DRAIN_SECONDS = 60.0
"""How long the last data of a job that has ended may take to leave."""
STREAMS_AT_ONCE = 4
"""How many two-way lanes of one name a member may have open to a job."""

_ONE_WAY_NAMES = tuple(LaneKind)


class _Queue(NamedTuple):
    """The two ends of a queue of sockets."""

    sender: trio.MemorySendChannel[SocketLane]
    receiver: trio.MemoryReceiveChannel[SocketLane]


@dataclass
class _Route:
    """What the stream router knows of one job.

    Attributes:
        members: who may open its lanes.
        is_own: whether the job is the training that the consortium's own charter describes. Its lanes then have the
            same protocol names as those of the command `p2pfl peer`, so that members who run that command can join.
        wake: starts the job's answerer; None if it has none.
        waiting: by the name of a lane, the sockets at which the job's process waits for one.
        opened: for each lane that the process has opened, the scope that cancels its copying. `_call` makes the keys.
    """

    members: Collection[PeerId]
    is_own: bool
    wake: Callable[[], None] | None
    waiting: dict[str, _Queue] = field(default_factory=dict)
    opened: dict[object, trio.CancelScope] = field(default_factory=dict)


class StreamRouter:
    """The proxy. Jobs stay registered while the transport is replaced, as it is for each version of the charter."""

    def __init__(self) -> None:
        self._transport: Libp2pTransport | None = None
        self._routes: dict[str, _Route] = {}

    def connect(self, transport: Libp2pTransport | None) -> None:
        """Switch to a running transport, or to None while there is none, and register all jobs' lanes with it."""
        self._transport = transport
        for job, route in self._routes.items():
            for name in route.waiting:
                self._offer(job, route, name)

    def add(self, charter: BaseCharter, *, is_own: bool = False, wake: Callable[[], None] | None = None) -> None:
        """Carry the lanes of a job; see `_Route`."""
        self.remove(charter)
        job = charter.hash().hex()
        route = self._routes[job] = _Route(frozenset(charter.roster()), is_own, wake)
        if wake is not None:
            self._listen(job, route, ASK)

    def remove(self, charter: BaseCharter) -> None:
        """Carry no more lanes of a job."""
        self.remove_by_hash(charter.hash())

    def remove_by_hash(self, charter_hash: bytes) -> None:
        """Carry no more lanes of the job whose charter has this hash."""
        self._remove(charter_hash.hex())

    def _remove(self, job: str) -> None:
        route = self._routes.pop(job, None)
        if route is None:
            return
        for name, (sender, receiver) in route.waiting.items():
            if self._transport is not None:
                self._transport.remove_stream_handler(_protocol(job, route, name))
            sender.close()
            with suppress(trio.EndOfChannel):
                while True:
                    receiver.receive_nowait().socket.close()
        for scope in route.opened.values():
            scope.deadline = trio.current_time() + DRAIN_SECONDS

    async def serve(self, home: Home, task_status: Any = trio.TASK_STATUS_IGNORED) -> None:
        """Answer this member's processes, until cancelled.

        Raises:
            InvalidConfig: the folder cannot have a socket.
        """
        path = home.path / LEDGER_FOLDER / SOCKET_FILE
        path.unlink(missing_ok=True)
        with trio.socket.socket(socket.AF_UNIX) as listener:
            try:
                with socket_address(home) as address:
                    await listener.bind(address)
            except OSError as error:
                raise InvalidConfig(f"{path}: cannot be a socket: {error.strerror}; use a local disk") from error
            listener.listen(1024)
            task_status.started()
            try:
                async with trio.open_nursery() as nursery:
                    accepting = trio.SocketListener(listener)
                    while True:
                        try:
                            nursery.start_soon(self._answer, SocketLane((await accepting.accept()).socket))
                        except OSError:  # too many open files; a lane is opened again
                            await trio.sleep(1)
            finally:
                path.unlink(missing_ok=True)
                for job in list(self._routes):
                    self._remove(job)

    async def _answer(self, lane: SocketLane) -> None:
        """Answer one request of a job's process. A socket that is to accept a lane stays open, and waits for it."""
        is_queued = False
        try:
            with suppress(TransportError, ValueError, KeyError, trio.WouldBlock):
                request = await lane.hear()
                job = request["job"]
                route = self._routes.get(job)
                if route is None:
                    await lane.say(error="this member's peer does not run that job")
                elif request["do"] == "accept":
                    self._listen(job, route, request["name"])
                    await lane.say()
                    if self._routes.get(job) is route:  # else the job was removed during the answer
                        route.waiting[request["name"]].sender.send_nowait(lane)
                        is_queued = True
                elif request["do"] == "dial":
                    await self._dial(route, lane, request["peer"], request.get("addresses") or ())
                elif request["do"] in ("await_path", "reroute"):
                    await self._route(route, lane, request["peer"], request["do"])
                else:
                    await self._call(job, route, lane, request["peer"], request["name"])
        finally:
            if not is_queued:
                lane.socket.close()

    def _transport_to(self, route: _Route, peer: PeerId) -> Libp2pTransport | None:
        """Return the transport; None if there is none now, or the job may not reach this peer."""
        transport = self._transport
        if transport is None or peer not in route.members or not transport.admits(peer):
            return None
        return transport

    async def _dial(self, route: _Route, lane: SocketLane, peer: PeerId, addresses: Sequence[str]) -> None:
        """Connect to a member, and tell the process whether that has worked."""
        transport = self._transport_to(route, peer)
        if transport is None:
            await lane.say(error=f"{peer} is not connected", is_lost=True)
            return
        try:
            await transport.connect(peer, addresses, DIAL_SECONDS)
            await lane.say()
        except TransportError as error:
            await lane.say(error=str(error), is_lost=not transport.is_connected(peer))

    async def _route(self, route: _Route, lane: SocketLane, peer: PeerId, what: str) -> None:
        """Pass on a call of `Routes`, and answer when it returns, unless the process has hung up before."""
        transport = self._transport_to(route, peer)
        if transport is None:
            return

        async def call() -> None:
            await (transport.reroute(peer) if what == "reroute" else transport.await_path(peer))
            with suppress(StreamReset):
                await lane.say()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(call)
            with suppress(StreamReset):
                await lane.read_into(memoryview(bytearray(1)))
            nursery.cancel_scope.cancel()

    async def _call(self, job: str, route: _Route, lane: SocketLane, peer: PeerId, name: str) -> None:
        """Open the lane `name` to a member, and copy it until it ends."""
        transport = self._transport_to(route, peer)
        if transport is None:
            await lane.say(error=f"{peer} is not connected", is_lost=True)
            return
        try:
            stream = await transport.open_stream(peer, _protocol(job, route, name))
        except TransportError:
            is_lost = not transport.is_connected(peer)
            why = f"{peer} is not connected" if is_lost else f"{peer} does not run this job now"
            await lane.say(error=why, is_lost=is_lost)
            return
        # A one-way lane replaces the last one with this peer and name. A two-way lane gets a unique key instead.
        key = (peer, name) if name in _ONE_WAY_NAMES else object()
        if key in route.opened:  # the process has given that lane up; a member that reads nothing would keep it open
            route.opened[key].cancel()
        try:
            with trio.CancelScope() as scope:
                route.opened[key] = scope
                await lane.say()
                await _copy(lane, stream, carries_output=True)
        finally:
            if route.opened.get(key) is scope:
                del route.opened[key]
            await stream.reset()

    def _listen(self, job: str, route: _Route, name: str) -> None:
        """Accept members' lanes of this name from now on."""
        if name not in route.waiting:
            route.waiting[name] = _Queue(*trio.open_memory_channel[SocketLane](64))
            self._offer(job, route, name)

    def _offer(self, job: str, route: _Route, name: str) -> None:
        """Register the lanes of this name with the present transport, if there is one."""
        if self._transport is not None:
            protocol = _protocol(job, route, name)
            at_once = 1 if name in _ONE_WAY_NAMES else STREAMS_AT_ONCE
            self._transport.set_stream_handler(protocol, partial(self._receive, route, name), at_once=at_once)

    async def _receive(self, route: _Route, name: str, stream: MuxedDuplexStream) -> None:
        """Hand a member's lane to the job's process."""
        if stream.peer not in route.members:  # a member of the consortium, but not of this job
            return
        lane = await _waiting_socket(route, name, stream.peer)
        if lane is not None:
            with lane.socket:
                if name == LaneKind.BULK:
                    stream.widen()  # a larger receive window, for large payloads
                await _copy(lane, stream, carries_output=name not in _ONE_WAY_NAMES)


def _protocol(job: str, route: _Route, name: str) -> str:
    return str(PROTOCOLS[LaneKind(name)]) if route.is_own and name in _ONE_WAY_NAMES else f"/p2pfl/job/{job}/{name}"


async def _waiting_socket(route: _Route, name: str, peer: PeerId) -> SocketLane | None:
    """Take a waiting socket of the job's process, and tell it that `peer` calls. Return None if none comes in time."""
    receiver = route.waiting[name].receiver
    seconds = ANSWERER_SECONDS if name == ASK else ACCEPT_SECONDS
    for _ in range(seconds):  # second by second, because an answerer that is just ending must be woken again
        if name == ASK and route.wake is not None:
            route.wake()
        with trio.move_on_after(1):
            async for lane in receiver:
                with suppress(StreamReset):  # of a process that has ended
                    await lane.say(peer=peer)
                    return lane
            return None  # the job was removed
    return None


async def _copy(lane: SocketLane, stream: MuxedDuplexStream, *, carries_output: bool) -> None:
    """Copy both directions until one side ends.

    *Inward* is from the member's `stream` to the process's socket, `lane`, and *outward* is the other way.

    `carries_output` says that the process writes on this lane. If so, and the outward direction ends first, the stream
    is closed gracefully, so that the process's last data is delivered.
    """

    async def inward() -> None:
        view = memoryview(mmap.mmap(-1, PIECE))
        with suppress(StreamReset):
            while size := await stream.read_some(view):
                rest = view[:size]
                try:
                    while rest:
                        sent = await lane.socket.send(rest)
                        rest = rest[sent:]
                except BROKEN:
                    return  # the process has closed the socket, and what it has written is still to be copied
        nursery.cancel_scope.cancel()

    view = memoryview(mmap.mmap(-1, PIECE))
    outward_has_ended = False
    async with trio.open_nursery() as nursery:
        nursery.start_soon(inward)
        with suppress(StreamReset, *BROKEN):
            while size := await lane.socket.recv_into(view):
                await stream.write(view[:size])
        outward_has_ended = True  # not reached if `inward` has cancelled the loop above
        nursery.cancel_scope.cancel()
    if outward_has_ended and carries_output:
        await stream.close()
