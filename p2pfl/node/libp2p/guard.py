"""Works around faults of libp2p. Only this file uses libp2p's private attributes.

Each workaround was written for one version of libp2p. `tests/node/libp2p/test_libp2p_contract.py` has a test for each
of them; run and read these tests before you allow another version.
"""

import logging
import struct
from collections.abc import Callable, Mapping
from importlib.metadata import version
from typing import Any

import trio
from libp2p.abc import IMuxedConn, ISecureConn
from libp2p.custom_types import TProtocol
from libp2p.host.basic_host import BasicHost
from libp2p.io.exceptions import ConnectionClosedError
from libp2p.network.connection import swarm_connection
from libp2p.network.stream.net_stream import NetStream
from libp2p.network.swarm import RetryConfig, Swarm
from libp2p.peer.id import ID
from libp2p.security.security_multistream import SecurityMultistream
from libp2p.stream_muxer.exceptions import MuxedStreamError, MuxedStreamReset
from libp2p.stream_muxer.muxer_multistream import MuxerMultistream
from libp2p.stream_muxer.yamux.yamux import (
    HEADER_SIZE,
    PROTOCOL_ID,
    TYPE_DATA,
    YAMUX_HEADER_FORMAT,
    Yamux,
    YamuxStream,
)

from p2pfl.core.errors import InvalidConfig

logger = logging.getLogger(__name__)

KNOWN_VERSIONS = frozenset({"0.8.1"})
"""Tested versions of libp2p. Add one after its contract tests pass."""

FRAME_DEADLINE = 30.0
"""Longest time for writing a frame of up to 64 KiB, in seconds, before the connection is closed. A guess."""

STALL_DEADLINE = 60.0
"""Longest time to wait for a reader, in seconds, before its stream is closed. libp2p waits for 5 s, which is too short
for a busy peer. A guess."""

CREDIT_POLL = 0.005
"""Seconds between checks of the send window: libp2p's yamux has no event for it."""

MAX_PAYLOAD = 65519 - HEADER_SIZE
"""Payload of a frame that fits into one Noise record (65535 bytes with a tag of 16). libp2p's frames need two
records."""

MAX_BUFFERED = 64 * 1024 * 1024
"""Most unread bytes of a connection: four full windows of 16 MiB. libp2p does not enforce the windows."""

MAX_INCOMING_STREAMS = 32
"""Most incoming streams of a connection. A link needs two; identify and ping need one each for a moment."""

IDENTIFY_PUSH = TProtocol("/ipfs/id/push/1.0.0")


def verify_version() -> None:
    """Check that the installed version of libp2p was tested.

    Raises:
        InvalidConfig: it was not.
    """
    installed = version("libp2p")
    if installed not in KNOWN_VERSIONS:
        known = ", ".join(sorted(KNOWN_VERSIONS))
        raise InvalidConfig(
            f"libp2p {installed} is installed, but p2pfl needs {known}; run pip install libp2p=={known}"
        )


def silence() -> None:
    """Keep log lines of libraries off the console. A handler of the logger `libp2p` still gets its warnings."""
    for name in ("libp2p", "multiaddr"):
        log = logging.getLogger(name)
        log.setLevel(logging.WARNING)
        log.propagate = False
        if not log.handlers:
            log.addHandler(logging.NullHandler())
    # This module uses the root logger, and its first log line would add a console handler for the whole process.
    swarm_connection.logging = logging.getLogger(swarm_connection.__name__)


class GuardedYamux(Yamux):
    """libp2p's yamux, corrected: it writes complete frames, limits unread data, and reports resets.

    A fallback in case our own `yamux.YamuxConnection` has a problem. Both use the same bytes on the wire. Lanes use
    `send`, `receive_into` and `abandon` (`lanes.Muxer`); streams of other protocols use libp2p's methods.
    """

    async def start(self) -> None:
        """Run the connection until it ends. Its errors must not reach the host."""
        try:
            await super().start()
        except Exception as error:  # noqa: BLE001 - raising would end all connections of the host
            logger.debug("the muxer of %s failed: %r", self.peer_id, error)
            await self.secured_conn.close()

    async def _write_frame(self, data: bytes) -> None:
        """Write a complete frame. Half a frame would make the connection unusable.

        Only the wait for other writers can be cancelled. If the write itself takes too long, the connection is closed.
        """
        async with self._write_lock:
            with trio.CancelScope(shield=True, deadline=trio.current_time() + FRAME_DEADLINE) as scope:
                await self.secured_conn.write(data)
            if scope.cancelled_caught:
                await self.secured_conn.close()
                raise ConnectionClosedError("the peer reads nothing", transport="tcp")

    async def send(self, stream: YamuxStream, data: memoryview) -> None:
        """Send all of `data`, as fast as the peer reads; see `lanes.Muxer`.

        Raises:
            MuxedStreamError: the stream is broken, or the peer did not read for `STALL_DEADLINE` seconds.
        """
        sent = 0
        while sent < len(data):
            # No lock is needed, because there is no checkpoint between reading the window and reducing it.
            if stream.send_closed or stream.closed:
                raise MuxedStreamError("the stream is closed")
            size = min(stream.send_window, MAX_PAYLOAD, len(data) - sent)
            if size <= 0:
                await self._wait_for_credit(stream)
                continue
            stream.send_window -= size
            header = struct.pack(YAMUX_HEADER_FORMAT, 0, TYPE_DATA, 0, stream.stream_id, size)
            await self._write_frame(header + data[sent : sent + size])
            sent += size

    async def _wait_for_credit(self, stream: YamuxStream) -> None:
        with trio.move_on_after(STALL_DEADLINE):
            while stream.send_window <= 0 and not stream.closed:
                await trio.sleep(CREDIT_POLL)
            return
        raise MuxedStreamError("the reader is stalled")

    async def receive_into(self, stream: YamuxStream, view: memoryview) -> int:
        """Wait for data, and receive it into `view`; see `lanes.Muxer`.

        It reads libp2p's buffer directly. libp2p's `read` reports a reset as a clean end, loses data when cancelled,
        and sends a window update for every read.

        Raises:
            MuxedStreamReset: the stream was reset, or its connection is gone.
        """
        number = stream.stream_id
        while True:
            buffer = self.stream_buffers.get(number)
            if buffer is None or stream.reset_received or self.streams.get(number) is not stream:
                raise MuxedStreamReset("the stream was reset, or its connection closed")
            if buffer:
                return await self._take(stream, buffer, view)
            if stream.recv_closed:
                return 0
            event = self.stream_events[number]
            await event.wait()
            if self.stream_events.get(number) is event:
                self.stream_events[number] = trio.Event()

    async def _take(self, stream: YamuxStream, buffer: bytearray, view: memoryview) -> int:
        size = min(len(buffer), len(view))
        with memoryview(buffer) as source:
            view[:size] = source[:size]
        del buffer[:size]
        unreturned = stream.target_recv_window - stream.recv_window - len(buffer)
        if unreturned >= stream.target_recv_window // 2:
            # The data was taken from the buffer, so a cancelled caller must still get its size.
            with trio.CancelScope(shield=True):
                await stream._auto_tune_and_send_window_update()
        return size

    async def abandon(self, stream: YamuxStream) -> None:
        """Reset a stream, and wake its reader, which libp2p leaves waiting; see `lanes.Muxer`."""
        event = self.stream_events.get(stream.stream_id)
        try:
            await stream.reset()
        finally:
            if event is not None:
                event.set()

    async def _read_data_body(self, length: int) -> bytes:
        if length + sum(map(len, self.stream_buffers.values())) > MAX_BUFFERED:
            # libp2p closes the connection only after this exception. After others it continues at the wrong position.
            raise trio.TooSlowError("the peer sent more than its window")
        return await super()._read_data_body(length)


class MuxerChoice(MuxerMultistream):
    """Negotiates a multiplexer, and creates the configured class. libp2p always creates its own yamux."""

    async def new_conn(self, conn: ISecureConn, peer_id: ID) -> IMuxedConn:
        """Negotiate a multiplexer for a connection.

        Raises:
            MultiselectError: no multiplexer is common.
        """
        protocol, muxer = await self._selector.select(conn, conn.is_initiator, self.negotiate_timeout)
        return self._annotate_connection(muxer(conn, peer_id), conn, protocol)


def harden(
    host: BasicHost,
    muxers: Mapping[TProtocol, Callable[[ISecureConn, ID], IMuxedConn]],
    security: SecurityMultistream,
) -> None:
    """Change a new host before it runs.

    It must not dial or refuse peers by itself, must not collect data about peers, and must survive errors in handlers.

    Args:
        host: the host.
        muxers: the multiplexers by protocol.
        security: negotiates the security transport.
    """
    network = host.get_network()
    network.upgrader.security_multistream = security
    network.upgrader.muxer_multistream = MuxerChoice(muxers)
    network.retry_config = RetryConfig(max_retries=0)
    network.set_resource_manager(None)  # its limits are for the whole host, so one peer could lock out all others
    network.set_stream_handler(_contained(network.common_stream_handler))
    _silence_auto_connector(network)
    # Do not ask peers to identify themselves: that takes a stream per connection, runs in trio's system tasks, and
    # stores any addresses that a peer claims. Answering such questions stays possible.
    host._schedule_identify = _do_nothing
    host.remove_stream_handler(IDENTIFY_PUSH)


def _silence_auto_connector(network: Swarm) -> None:
    connector = network.auto_connector
    connector.maybe_connect = _do_nothing_async
    connector.run_background_task = _do_nothing_async
    network._schedule_auto_connect = _do_nothing
    network.auto_connector.record_disconnect = _do_nothing  # it would store every peer that ever disconnected


def _contained(handler: Any) -> Any:
    """Wrap the handler of all incoming streams: an error in it must reset the stream, and not stop the host."""

    async def contained(stream: NetStream) -> None:
        if len(stream.swarm_conn.streams) > MAX_INCOMING_STREAMS + _outgoing(stream):
            await _reset(stream)
            return
        try:
            await handler(stream)
        except BaseExceptionGroup as group:
            await _reset(stream)
            _, fatal = group.split(Exception)
            if fatal is not None:
                raise fatal from None
        except Exception as error:  # noqa: BLE001 - see above; trio.Cancelled is not caught
            logger.debug("a stream of %s failed: %r", stream.muxed_conn.peer_id, error)
            await _reset(stream)

    return contained


def _outgoing(stream: NetStream) -> int:
    """Return how many streams of this stream's connection we opened. The end that dialed has the odd numbers."""
    ours = 1 if stream.muxed_conn.is_initiator else 0
    return sum(s.muxed_stream.stream_id % 2 == ours for s in stream.swarm_conn.streams)


async def _reset(stream: NetStream) -> None:
    with trio.CancelScope(shield=True), trio.move_on_after(1):
        await stream.reset()  # ignores errors


def _do_nothing(*_: Any, **__: Any) -> None:
    return None


async def _do_nothing_async(*_: Any, **__: Any) -> None:
    return None


YAMUX = TProtocol(PROTOCOL_ID)
