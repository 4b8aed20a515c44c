"""The interfaces of the network, implemented by `p2pfl.node.libp2p` and, for tests, in memory.

If two peers dial each other at the same time, both connections can stay.
"""

from collections.abc import Awaitable, Callable, Sequence
from contextlib import AbstractAsyncContextManager
from enum import StrEnum
from typing import Protocol, runtime_checkable

from p2pfl.core.ids import PeerId, Seconds


class LaneKind(StrEnum):
    """The two lanes of a link."""

    CONTROL = "control"
    BULK = "bulk"


Taker = Callable[[memoryview], int]
"""Given data that is valid only during the call, uses its first bytes and returns how many. It must not raise."""


class OutgoingLane(Protocol):
    """The writing end of a lane, at the peer that opened it."""

    @property
    def peer(self) -> PeerId:
        """The authenticated peer at the other end."""

    async def write(self, data: bytes | bytearray | memoryview) -> None:
        """Send all of `data`. Only one task may write to a lane at a time.

        If this is cancelled, the lane is reset unless all of `data` was sent.

        Raises:
            StreamReset: the lane is broken; earlier data may not have arrived.
        """

    def write_now(self, data: bytes) -> bool:
        """Send all of `data` without waiting, or nothing; return whether it was sent. Never raises.

        A lane may always decline. Do not call it while `write` runs.
        """

    async def close(self) -> None:
        """Close the lane: the reader gets everything that was written, and then the end. Never raises."""

    async def reset(self) -> None:
        """Break the lane off at once. Never raises."""


class IncomingLane(Protocol):
    """The reading end of a lane, at the other peer."""

    @property
    def peer(self) -> PeerId:
        """The authenticated peer at the other end."""

    async def read_into(self, view: memoryview) -> bool:
        """Fill `view`, which must be writable and not empty.

        Returns:
            True once it is full; False if the lane was closed before its first byte.

        Raises:
            StreamReset: the lane broke, or was closed in the middle of `view`.
        """

    def divert(self, taker: Taker) -> None:
        """Show arriving data to `taker` first, while the next `read_into` waits for its first byte.

        `read_into` gets only what `taker` does not use. That saves time, because waking the reader takes longer than
        decoding a small message. A lane may ignore this call.
        """

    async def reset(self) -> None:
        """Refuse all further data. Never raises."""


class DuplexStream(Protocol):
    """A two-way stream for questions and answers."""

    @property
    def peer(self) -> PeerId:
        """The authenticated peer at the other end."""

    async def write(self, data: bytes | bytearray | memoryview) -> None:
        """Send all of `data`; see `OutgoingLane.write`."""

    async def read_into(self, view: memoryview) -> bool:
        """Fill `view`; see `IncomingLane.read_into`."""

    async def close(self) -> None:
        """Close the writing side; the other end still gets everything that was written. Never raises."""

    async def reset(self) -> None:
        """Break the stream off at once. Never raises."""


StreamHandler = Callable[[DuplexStream], Awaitable[None]]
"""Serves a stream that a peer opened, until it ends. An exception from it resets this stream only."""

LaneHandler = Callable[[LaneKind, IncomingLane], Awaitable[None]]
"""Reads an incoming lane until it ends. An exception from it resets this lane only."""

RefusalHandler = Callable[[str, str], None]
"""Called with (who, reason) for each connection or stream that was refused, for the trace."""


class Transport(Protocol):
    """The network connections of a peer."""

    @property
    def identity(self) -> PeerId:
        """The id of this peer."""

    @property
    def bytes_in(self) -> int:
        """Bytes received so far, including everything above TCP."""

    @property
    def bytes_out(self) -> int:
        """Bytes sent so far, including everything above TCP."""

    def run(
        self, listen: Sequence[str], on_lane: LaneHandler, on_refused: RefusalHandler
    ) -> AbstractAsyncContextManager[Sequence[str]]:
        """Listen, and accept lanes from members, while the context lasts.

        Args:
            listen: multiaddresses to listen at, such as `/ip4/0.0.0.0/tcp/4001`; port 0 chooses a free one.
            on_lane: called in a new task for each incoming lane.
            on_refused: see `RefusalHandler`.

        Returns:
            A context that yields the multiaddresses it listens at, without the peer id.

        Raises:
            AddressInUse: another process listens at an address.
            InvalidConfig: an address cannot be bound; the message says why.
        """

    async def connect(self, peer: PeerId, addresses: Sequence[str], timeout: Seconds) -> None:
        """Connect to a peer, unless there is a connection. The first address that answers is used; see `racing`.

        Raises:
            Unreachable: no address led to the peer in time; the message gives the reason for each.
        """

    def is_connected(self, peer: PeerId) -> bool:
        """Return whether there is an authenticated connection to a peer, whichever side dialed."""

    async def open(self, peer: PeerId, kind: LaneKind) -> OutgoingLane:
        """Open a lane on an existing connection.

        Raises:
            Unreachable: there is no connection, or the peer does not answer.
        """

    async def disconnect(self, peer: PeerId) -> None:
        """Close every connection to a peer. Never raises."""


@runtime_checkable
class Routes(Protocol):
    """What a transport has besides, if its connections may lead through other members."""

    async def await_path(self, peer: PeerId) -> None:
        """Return when a way has appeared to a member that `connect` has not reached. That may be never."""

    async def reroute(self, peer: PeerId) -> None:
        """Report a silent member or a missed transfer. If other members can forward its connection, this closes it."""


@runtime_checkable
class Forwarder(Protocol):
    """What a transport has besides, if other members' connections end with it."""

    async def finish_forwarding(self) -> None:
        """Take no new connections to forward, and wait a limited time for the present ones to end."""


class PeerTransport(Transport, Protocol):
    """What a running peer needs of the network besides the rounds: answering doctors, and being reachable.

    Attributes:
        guests: peers that may connect although they are no members. They can open only streams with `to_guests`.
    """

    guests: set[PeerId]

    def set_stream_handler(self, protocol: str, handler: StreamHandler, *, to_guests: bool = False) -> None:
        """Have `handler` serve the two-way streams that members open under `protocol`, while the transport runs.

        With `to_guests`, it serves those of `guests` too.
        """

    async def open_stream(self, peer: PeerId, protocol: str) -> DuplexStream:
        """Open a two-way stream on an existing connection.

        Raises:
            Unreachable: there is no connection, or the peer does not support `protocol`.
        """

    async def probe(self, peer: PeerId, address: str, timeout: Seconds) -> None:
        """Check that a member is reached at an address, by a new connection with a full handshake.

        Raises:
            RemoteError: somebody answered, and one side refused the other.
            Unreachable: nobody answered as this member in time; the message gives the reason without the address.
        """

    async def keep_reachable(self, addresses: Sequence[str]) -> None:
        """Keep reservations at the relays among this peer's own addresses, until cancelled.

        Returns at once if there is no relay among them.
        """
