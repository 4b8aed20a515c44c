"""Lets a job's process talk to other members through the connections of its member's standing peer.

    job's process  <-- Unix socket -->  standing peer (`StreamRouter`)  <-- network -->  other member

Each lane or stream is one Unix socket, whose bytes the standing peer forwards. Only the member's user can connect.

A socket begins with a request and its answer, each a length in four bytes and JSON. Then it carries the lane's bytes.

    {"do": "open", "job", "name", "peer"}        opens a lane to a member
    {"do": "accept", "job", "name"}              waits for a member's lane; a second answer names that member
    {"do": "dial", "job", "peer", "addresses"}   has the standing peer connect to a member
    {"do": "await_path" or "reroute", "job", "peer"}   see `p2pfl.node.network.transport.Routes`

`job` is the hash of the job's charter, and `name` says what the lane is for. An answer is empty if all is well. Else it
has `error`, and `is_lost` says whether the standing peer has no connection to that member.
"""

import socket
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager, suppress
from functools import partial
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
from p2pfl.node.consortium.socket_lane import BROKEN, SocketLane, Traffic, socket_address
from p2pfl.node.disk.home import Home
from p2pfl.node.network.transport import DuplexStream, LaneHandler, LaneKind, RefusalHandler, StreamHandler

ASK = "ask"
"""The name of the streams that `ask` opens."""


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

    async def await_path(self, peer: PeerId) -> None:
        """Return when the standing peer is connected to a member again, or has found a path to it."""
        if not await self._ask_routes("await_path", peer):
            await trio.sleep_forever()

    async def reroute(self, peer: PeerId) -> None:
        """Have the standing peer take another path to a member, if there is one."""
        await self._ask_routes("reroute", peer)

    async def _ask_routes(self, what: str, peer: PeerId) -> bool:
        try:
            await (await self._request(what, peer=peer)).close()
        except TransportError:
            return False
        return True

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
