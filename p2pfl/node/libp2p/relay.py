"""The relay side of circuit relay v2 (libp2p specs, relay/circuit-v2.md).

libp2p's own relay stores one circuit per peer, so the end of one circuit closes another. It also ends a circuit when a
reader pauses for 15 s.
"""

import contextlib
import logging
import math
import time
from collections import Counter
from collections.abc import Callable, Collection, Iterable

import trio
from libp2p.host.basic_host import BasicHost
from libp2p.io.abc import ReadWriteCloser
from libp2p.network.stream.net_stream import NetStream
from libp2p.peer.id import ID
from libp2p.relay.circuit_v2.pb.circuit_pb2 import HopMessage, Reservation, Status, StopMessage
from libp2p.relay.circuit_v2.pb.circuit_pb2 import PeerId as PeerField
from libp2p.relay.circuit_v2.utils import read_delimited_msg, write_delimited_msg
from multiaddr import Multiaddr

from p2pfl.core.ids import PeerId
from p2pfl.node.libp2p.circuits import ANSWER_DEADLINE, HOP, STOP, ask, widen

logger = logging.getLogger(__name__)

RESERVED_FOR = 3600.0
"""Seconds after which a reservation ends unless it is renewed; the default of go-libp2p's relay."""
MAX_CIRCUITS, MAX_CIRCUITS_TO_ONE = 256, 32
"""Most circuits through a relay, and to one member behind it. Guesses; each circuit needs two streams."""
MAX_WIDE = 32
"""Most circuits whose flow-control windows are enlarged (`widen`), so that together they hold at most 1 GiB of unread
data. Further ones are slower over long distances."""
PIECE = 256 * 1024
"""Bytes copied at a time: the size of a frame."""


class Relay:
    """A relay for members.

    Args:
        host: this peer's libp2p host.
        roster: the peers that it serves.
        is_connected: returns whether there is a connection to a peer.
        addresses: returns the multiaddresses of this relay, which peers with a reservation tell others.
    """

    def __init__(
        self,
        host: BasicHost,
        roster: Collection[PeerId],
        is_connected: Callable[[PeerId], bool],
        addresses: Callable[[], Iterable[str]],
    ) -> None:
        self._host = host
        self._roster = roster
        self._is_connected = is_connected
        self._addresses = addresses
        self._reserved: dict[PeerId, float] = {}
        """When each peer's reservation ends, on trio's clock."""
        self._circuits: Counter[PeerId] = Counter()
        """The number of open circuits to each target."""
        host.set_stream_handler(HOP, self._handle)

    async def _handle(self, stream: NetStream) -> None:
        """Serve one request, for a reservation or for a circuit."""
        with trio.fail_after(ANSWER_DEADLINE):
            message = await read_delimited_msg(stream, HopMessage)
        source = PeerId(str(stream.muxed_conn.peer_id))
        if source not in self._roster:
            await self._answer(stream, Status.PERMISSION_DENIED)
            await stream.close()
        elif message.type == HopMessage.RESERVE:
            self._reserved[source] = trio.current_time() + RESERVED_FOR
            await self._answer(stream, Status.OK, self._reservation())
            await stream.close()
        elif message.type == HopMessage.CONNECT:
            await self._connect(stream, source, PeerId(str(ID(message.peer.id))))
        else:
            await self._answer(stream, Status.MALFORMED_MESSAGE)
            await stream.close()

    def _reservation(self) -> Reservation:
        """Return a new reservation's end and the relay's addresses, which other implementations of libp2p require."""
        suffix = f"/p2p/{self._host.get_id()}"
        addresses = [Multiaddr(f"{address.removesuffix(suffix)}{suffix}").to_bytes() for address in self._addresses()]
        return Reservation(expire=int(time.time() + RESERVED_FOR), addrs=addresses)

    async def _answer(
        self, stream: NetStream, status: Status.ValueType, reservation: Reservation | None = None
    ) -> None:
        with trio.fail_after(ANSWER_DEADLINE):
            await write_delimited_msg(
                stream, HopMessage(type=HopMessage.STATUS, status=status, reservation=reservation)
            )

    async def _connect(self, stream: NetStream, source: PeerId, target: PeerId) -> None:
        """Run a circuit until it ends, or tell the source why there is none."""
        status = self._admission(target)
        if status == Status.OK:
            self._circuits[target] += 1
            try:
                status = await self._relay(stream, source, target)
            finally:
                self._circuits[target] -= 1
        if status != Status.OK:
            await self._answer(stream, status)
            await stream.close()

    def _admission(self, target: PeerId) -> Status.ValueType:
        """Return OK if a further circuit to the target is allowed, or else why not."""
        if self._reserved.get(target, 0.0) < trio.current_time() or not self._is_connected(target):
            return Status.NO_RESERVATION
        is_full = self._circuits[target] >= MAX_CIRCUITS_TO_ONE or self._circuits.total() >= MAX_CIRCUITS
        return Status.RESOURCE_LIMIT_EXCEEDED if is_full else Status.OK

    async def _relay(self, stream: NetStream, source: PeerId, target: PeerId) -> Status.ValueType:
        """Open the stream to the target, and copy data until one end closes; return OK, or why there was no circuit."""
        try:
            with trio.fail_after(ANSWER_DEADLINE):
                target_stream = await self._host.new_stream(ID.from_base58(target), [STOP])
                request = StopMessage(type=StopMessage.CONNECT, peer=PeerField(id=ID.from_base58(source).to_bytes()))
                if (await ask(target_stream, request)).status != Status.OK:
                    return Status.CONNECTION_FAILED
        except Exception as error:  # noqa: BLE001 - libp2p raises many types, and all mean that there is no circuit
            logger.debug("no circuit from %s to %s: %r", source, target, error)
            return Status.CONNECTION_FAILED
        try:
            if self._circuits.total() <= MAX_WIDE:
                widen(stream)
                widen(target_stream)
            await self._answer(stream, Status.OK)
            async with trio.open_nursery() as nursery:
                nursery.start_soon(copy_stream, stream, target_stream)
                nursery.start_soon(copy_stream, target_stream, stream)
        finally:
            with trio.CancelScope(shield=True), trio.move_on_after(1):
                await target_stream.reset()
                await stream.reset()
        return Status.OK


async def copy_stream(
    source: ReadWriteCloser,
    sink: ReadWriteCloser,
    on_piece: Callable[[int], None] = lambda _: None,
    patience: float = math.inf,
) -> None:
    """Copy one direction of a circuit, and close it at its end, or if a write takes over `patience` seconds.

    `on_piece` gets the size of each piece.
    """
    with contextlib.suppress(Exception):  # the ends notice that the circuit is broken
        while data := await source.read(PIECE):
            on_piece(len(data))
            with trio.fail_after(patience):
                await sink.write(data)
    with contextlib.suppress(Exception):
        await sink.close()
