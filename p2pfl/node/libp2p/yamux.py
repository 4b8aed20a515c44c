"""Our implementation of the stream multiplexer yamux (`/yamux/1.0.0`): one connection, from its start to its end.

In contrast to libp2p's implementation it enforces flow control, never polls, uses large frames, and detects dead peers.
The format is in `frames`, and the state of a stream in `streams`. This file opens and removes the streams.

It also sizes their *windows*: how many bytes the other end may send before they are read. Every stream has the small
initial window of yamux. To bound the memory, anything beyond that is taken from one of two budgets, and returned when
the stream ends. One budget is for *circuits*, the streams that carry a whole connection through a relay (`widen`). The
other is for all other streams (`_add_stream` and `share`).

A running connection has three tasks: the `reader`, the `writer`, and the keep-alive. It ends in three steps:

1. `_end_streams` breaks all streams, after a GO_AWAY frame (`_say_goodbye`) or without one (`_fail`).
2. The reading ends, because the peer closes its end or because `_reading` is cancelled.
3. `start` closes the socket and returns.
"""

import logging
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any

import trio
from libp2p.abc import IMuxedConn, ISecureConn
from libp2p.connection_types import ConnectionType
from libp2p.io.exceptions import ConnectionClosedError
from libp2p.peer.id import ID
from libp2p.stream_muxer.exceptions import MuxedConnUnavailable, MuxedStreamError
from multiaddr import Multiaddr

from p2pfl.node.libp2p import frames
from p2pfl.node.libp2p.frames import ReceiveWindow, StreamNumbers, Violation, encode
from p2pfl.node.libp2p.limits import Limits
from p2pfl.node.libp2p.pulse import Pulse
from p2pfl.node.libp2p.reader import FrameReader
from p2pfl.node.libp2p.streams import YamuxStream
from p2pfl.node.libp2p.writer import FrameWriter

logger = logging.getLogger(__name__)


class YamuxConnection(IMuxedConn):
    """A multiplexed connection; see `libp2p.abc.IMuxedConn`, and `p2pfl.node.libp2p.lanes.Muxer`.

    After any error `start` closes the connection and returns. Nothing that a peer sends can raise an exception there.
    """

    def __init__(self, secured_conn: ISecureConn, peer_id: ID, limits: Limits = Limits()) -> None:  # noqa: B008 - frozen
        self.secured_conn = secured_conn
        self.peer_id = peer_id
        self.event_started = trio.Event()
        self.event_closed = trio.Event()
        self.on_close: Callable[[], Awaitable[None]] | None = None
        self._limits = limits
        self._streams: dict[int, YamuxStream] = {}
        self._numbers = StreamNumbers(secured_conn.is_initiator)
        # The bytes that are left in the two budgets for windows.
        self._spare = limits.spare
        self._spare_for_circuits = limits.circuits
        # Streams that the peer has opened wait in this queue until `accept_stream` takes them.
        self._to_backlog, self._from_backlog = trio.open_memory_channel[YamuxStream](limits.incoming)
        self._reading = trio.CancelScope()
        """Cancelling it ends the connection."""
        self._pulse = Pulse(limits.idle, limits.answer, heard=0.0)
        """Decides when to ping a silent peer, and when to give it up."""
        self._writer = FrameWriter(secured_conn, limits, self._fail)
        self._reader = FrameReader(
            secured_conn, limits, self._streams, self._numbers, self._pulse, self.post, self._on_open
        )
        self._is_ending = False
        """Whether the connection has begun to end; `_end_reason` says why."""
        self._end_reason = "the connection was closed"

    # The interface for libp2p

    @property
    def is_initiator(self) -> bool:
        """Whether this peer dialed."""
        return bool(self.secured_conn.is_initiator)

    @property
    def is_established(self) -> bool:
        """Whether streams can be opened."""
        return self.event_started.is_set() and not self._is_ending

    @property
    def is_closed(self) -> bool:
        """Whether the socket is closed."""
        return self.event_closed.is_set()

    def get_transport_addresses(self) -> list[Multiaddr]:
        """Return the addresses of the connection below."""
        return list(self.secured_conn.get_transport_addresses())

    def get_connection_type(self) -> ConnectionType:
        """Return whether the connection below is direct or relayed."""
        return self.secured_conn.get_connection_type()

    def get_remote_address(self) -> tuple[str, int] | None:
        """Return the IP address and port of the other end."""
        address: tuple[str, int] | None = self.secured_conn.get_remote_address()
        return address

    async def open_stream(self) -> YamuxStream:
        """Open a stream. If the peer refuses it, the stream is reset.

        Raises:
            MuxedStreamError: the connection has ended, or has too many streams.
        """
        await trio.lowlevel.checkpoint_if_cancelled()
        if not self.is_established:
            raise MuxedStreamError(self._end_reason)
        if self._count_streams(ours=True) >= self._limits.outgoing:
            raise MuxedStreamError(f"{self._limits.outgoing} streams are open")
        return self._add_stream(self._numbers.allot(), frames.SYN)

    async def accept_stream(self) -> YamuxStream:
        """Wait for the next stream that the peer opens.

        Raises:
            MuxedConnUnavailable: the connection has ended.
        """
        try:
            return await self._from_backlog.receive()
        except trio.EndOfChannel:
            raise MuxedConnUnavailable(self._end_reason) from None

    async def start(self) -> None:
        """Run the connection until it ends."""
        if self.event_started.is_set():
            return
        self._pulse.hear(trio.current_time())
        self.event_started.set()
        if self.event_closed.is_set():
            return
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._writer.run)
                nursery.start_soon(self._keep_alive)
                try:
                    with self._reading:
                        await self._read()
                finally:
                    await self._close_socket()
                    nursery.cancel_scope.cancel()
        finally:
            self.event_closed.set()
        if self.on_close is not None:
            try:
                await self.on_close()
            except Exception as error:  # noqa: BLE001 - an error in libp2p's cleanup must not stop the host
                logger.debug("libp2p failed to remove the connection of %s: %r", self.peer_id, error)

    async def close(self) -> None:
        """Close the connection after the peer has read everything, or after `Limits.goodbye` seconds."""
        if not self.event_started.is_set():
            await self._close_socket()
            self.event_closed.set()
            return
        self._say_goodbye(frames.NORMAL, "the connection was closed here")
        try:
            # The peer closes its end after reading everything. Closing ours earlier could discard data on its way.
            with trio.move_on_after(self._limits.goodbye):
                await self.event_closed.wait()
        finally:
            self._reading.cancel()
            with trio.CancelScope(shield=True):  # takes limited time, like `_close_socket`
                await self.event_closed.wait()

    # The interface for lanes, the one-way streams that carry p2pfl's messages

    def send(self, stream: YamuxStream, data: memoryview) -> Coroutine[Any, Any, None]:
        """Send bytes on a stream."""
        return stream.send(data)

    def receive_into(self, stream: YamuxStream, view: memoryview) -> Coroutine[Any, Any, int]:
        """Read from a stream into `view`; return the number of bytes."""
        return stream.receive_into(view)

    def abandon(self, stream: YamuxStream) -> Coroutine[Any, Any, None]:
        """Reset a stream."""
        return stream.reset()

    # The interface that each `YamuxStream` calls

    def post(self, frame: bytes) -> None:
        """Queue a frame without data for writing."""
        self._writer.post(frame)

    def write_data(self, stream: YamuxStream, data: memoryview) -> Coroutine[Any, Any, int]:
        """Write a data frame of a stream; return how many bytes of `data` it took."""
        return self._writer.write_data(stream, data)

    def write_now(self, number: int, data: bytes) -> bool:
        """Write data of the stream `number` at once if that needs no waiting; return whether it was written."""
        return self._writer.write_now(number, data)

    def remove_if_over(self, stream: YamuxStream) -> None:
        """Remove a stream if it has ended, and return what its window took from the budgets."""
        if stream.is_over and self._streams.pop(stream.stream_id, None) is not None:
            extra = stream.window.size - frames.INITIAL_WINDOW
            extra_as_circuit = stream.widened
            self._spare += extra - extra_as_circuit
            self._spare_for_circuits += extra_as_circuit

    def widen(self, stream: YamuxStream) -> None:
        """Enlarge the window of a circuit to `Limits.circuit` bytes, as far as the budget for circuits allows."""
        extra = min(self._limits.circuit - stream.window.size, self._spare_for_circuits)
        if extra > 0 and stream.stream_id in self._streams:
            self._spare_for_circuits -= extra
            stream.widened += extra
            self._enlarge_window(stream, extra)

    def share(self, stream: YamuxStream) -> None:
        """Enlarge the window of a stream that carries a job's bulk data to `Limits.share` bytes, if the budget allows.

        This is for connections that several jobs use. There, each stream begins with the initial window.
        """
        extra = min(self._limits.share - stream.window.size, self._spare // 2)  # half stays for later jobs
        if extra > 0 and stream.stream_id in self._streams:
            self._spare -= extra
            self._enlarge_window(stream, extra)

    def _enlarge_window(self, stream: YamuxStream, extra: int) -> None:
        """Add `extra` bytes to a stream's window, and tell the peer that it may send them."""
        stream.window.enlarge(extra)
        self.post(encode(frames.WINDOW, flags=0, stream=stream.stream_id, length=extra))

    # Keep-alive

    async def _keep_alive(self) -> None:
        """Ping the peer when it is silent, and end the connection if it does not answer or does not read."""
        while True:
            # Sleep for `idle` at most: if a ping is answered early, the next one is due before the present deadline.
            await trio.sleep_until(min(self._pulse.deadline, trio.current_time() + self._limits.idle))
            now = trio.current_time()
            if self._writer.is_stuck(now):
                self._fail("the peer reads nothing")
            elif self._pulse.is_dead(now):
                self._fail("the peer is silent")
            elif self._pulse.is_due(now):
                self._pulse.asked = now
                self.post(encode(frames.PING, frames.SYN, stream=0, length=0))

    # Reading

    async def _read(self) -> None:
        """Read frames until the connection ends or breaks."""
        try:
            await self._reader.run()
        except Violation as violation:
            logger.debug("%s broke the muxer's protocol: %s", self.peer_id, violation)
            self._say_goodbye(frames.PROTOCOL_ERROR, f"the peer broke the protocol: {violation}")
            with trio.move_on_after(self._limits.goodbye):
                await self._writer.said_all.wait()
        except ConnectionClosedError as error:
            self._fail(str(error))
        except Exception as error:  # noqa: BLE001 - any error ends this connection only
            logger.debug("the connection of %s broke: %r", self.peer_id, error)
            self._fail(f"the connection broke: {error}")

    def _on_open(self, number: int) -> YamuxStream | None:
        """Accept a stream that the peer opens; return None if it is refused."""
        self._numbers.admit(number)
        if self._is_ending or self._count_streams(ours=False) >= self._limits.incoming:
            self.post(encode(frames.WINDOW, frames.RST, stream=number, length=0))
            return None
        stream = self._add_stream(number, frames.ACK)
        try:
            self._to_backlog.send_nowait(stream)
        except trio.WouldBlock:  # the queue is full of streams that ended before they were accepted
            stream.abort()
            return None
        return stream

    # Streams

    def _add_stream(self, number: int, flag: int) -> YamuxStream:
        """Create a stream, and announce its window. All windows together stay within `Limits.buffered`."""
        # Data mostly flows away from the end that opens a stream, so only the other end needs a large window. On a
        # connection that several jobs use, only the streams that ask for it with `share` get one.
        keeps_initial_window = self._numbers.is_ours(number) or self._limits.is_shared
        extra = 0 if keeps_initial_window else min(self._limits.window - frames.INITIAL_WINDOW, self._spare)
        self._spare -= extra
        stream = YamuxStream(self, number, ReceiveWindow(frames.INITIAL_WINDOW + extra))
        self._streams[number] = stream
        self.post(encode(frames.WINDOW, flag, number, extra))
        return stream

    def _count_streams(self, ours: bool) -> int:
        return sum(self._numbers.is_ours(number) == ours for number in self._streams)

    # Ending

    def _say_goodbye(self, code: int, reason: str) -> None:
        """Announce the end of the connection, and end all streams."""
        if not self._is_ending:
            self.post(encode(frames.GO_AWAY, flags=0, stream=0, length=code))  # Here the length field holds the code.
            self._end_streams(reason)

    def _fail(self, reason: str) -> None:
        """End the connection without an announcement."""
        self._end_streams(reason)
        self._reading.cancel()

    def _end_streams(self, reason: str) -> None:
        """Begin the end of the connection: accept no more streams or frames, and break all streams."""
        if self._is_ending:
            return
        self._is_ending = True
        self._end_reason = reason
        self._writer.close()
        self._to_backlog.close()
        for stream in list(self._streams.values()):
            stream.break_off(reason)
        self._streams.clear()

    async def _close_socket(self) -> None:
        """Close the socket, which also ends a blocked write."""
        self._end_streams(self._end_reason)
        with trio.CancelScope(shield=True), trio.move_on_after(self._limits.goodbye):
            try:
                await self.secured_conn.close()
            except Exception as error:  # noqa: BLE001 - it was closed before
                logger.debug("a connection of %s did not close cleanly: %r", self.peer_id, error)
        self._writer.abort()
