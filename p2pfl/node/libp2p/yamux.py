"""One connection of our stream multiplexer (`/yamux/1.0.0`).

Unlike libp2p's, it enforces flow control, never polls, uses large frames, and detects dead peers. To bound memory, all
that a window has beyond its initial size comes from a budget, and returns there when the stream ends. Circuits have a
budget of their own.

A connection runs three tasks: reading, writing and the keep-alive. It ends in three steps:

1. `_end_streams` breaks all streams, after a GO_AWAY frame (`_say_goodbye`) or without one (`_fail`).
2. The reading ends, because the peer closes its end or because `_reading` is cancelled.
3. `start` closes the socket and returns.
"""

import logging
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from typing import Any, Protocol

import trio
from libp2p.abc import IMuxedConn, ISecureConn
from libp2p.connection_types import ConnectionType
from libp2p.io.exceptions import ConnectionClosedError
from libp2p.peer.id import ID
from libp2p.stream_muxer.exceptions import MuxedConnUnavailable, MuxedStreamError, MuxedStreamReset
from multiaddr import Multiaddr

from p2pfl.node.libp2p import frames
from p2pfl.node.libp2p.frames import DATA, Deframer, Frame, ReceiveWindow, StreamNumbers, Violation, encode
from p2pfl.node.libp2p.limits import Limits
from p2pfl.node.libp2p.pacing import UNPACED, Pacing
from p2pfl.node.libp2p.pulse import Pulse
from p2pfl.node.libp2p.streams import YamuxStream
from p2pfl.node.libp2p.write_lock import Turn
from p2pfl.node.network.budget import CONNECTION_BURST, CONNECTION_RATE, FRAME_COST, OPEN_COST, Allowance

FAST_RATE = 16e6
"""Bytes a second that count as fast: a frame of 1 MB then takes 65 ms. A guess."""
FAST_LEAD = 24 << 20
"""The lead from which a connection is fast: more than a socket's buffer and a relay's window take in at once."""
MAX_LEAD = 28 << 20
"""The largest lead that counts, so that a connection is slow again after a quarter of a second without progress."""

FRAME_SECONDS = 0.5
"""On a thin link, frames shrink until each takes about so long, because heartbeats wait behind them. A guess."""
SMALLEST_FRAME = 16 * 1024
"""They shrink to no fewer bytes than the kernel may queue anyway."""

OWN_RECORD = 192 * 1024
"""Size from which a frame's data is a record of its own, in bytes. Measured: with 256 KiB that saves 8 % of the CPU
time of both ends, with 128 KiB nothing."""

_CONFIRM = 1
"""The number in the pings of `pacing`. Those of the keep-alive have 0."""
_HOP_PARTS = 8
"""A hop's small window is credited in so many parts, so that nearly all of it is on its way."""
_FRAMES_PER_CIRCUIT = _HOP_PARTS + 2
"""The control frames that may wait for each circuit: its credits, its end and its reset."""
_LIVELY_SECONDS = 8.0
"""A connection that was heard so recently is not dead: more than a heartbeat, less than the wait for a stream."""

_NOTHING = memoryview(b"")

logger = logging.getLogger(__name__)


class Pace:
    """Tells whether a connection is so fast that large frames, which take less CPU time, delay nothing.

    The *lead* is how many bytes more the writes have sent than `times * FAST_RATE` would have in the same time.
    """

    def __init__(self, times: float = 1.0) -> None:
        self._rate = times * FAST_RATE
        self._lead = 0.0

    @property
    def is_fast(self) -> bool:
        """Whether the next frame may be large."""
        return self._lead >= FAST_LEAD

    def note(self, size: int, seconds: float) -> None:
        """Count a write of `size` bytes that took `seconds`."""
        self._lead = min(MAX_LEAD, max(0.0, self._lead + size - seconds * self._rate))


class RecordChannel(Protocol):
    """The additional methods of our own encrypted channel."""

    unsent: bytes

    def write_now(self, data: bytes) -> bool:
        """Try to send a record without waiting; return False if nothing was sent.

        If the socket takes only a part of the record, the rest is in `unsent`, and the next `write_vec` sends it.
        """

    async def write_vec(self, parts: Sequence[bytes | bytearray | memoryview]) -> None:
        """Send each part as a record. Cancelling does not interrupt this, only `close` does."""

    def read_record(self, place: Callable[[int], memoryview | None]) -> Coroutine[Any, Any, memoryview]:
        """Return the next record, which is valid until the next call; raise at the end of the connection.

        `place` is called with its length just before it is decrypted, and may return the memory to use.
        """

    def set_fast(self, is_fast: bool) -> None:
        """Let the kernel queue more unsent data on a fast connection, and less on a slow one."""

    def leftover(self) -> bytes:
        """Return and remove the data that was read before the multiplexer took over."""


def _records_of(channel: ISecureConn) -> RecordChannel | None:
    """Return the channel if it is a `RecordChannel`, else None."""
    return channel if hasattr(channel, "write_vec") else None


class FrameWriter:
    """Writes the frames of one connection, one complete frame at a time.

    Over a `RecordChannel` the data of a large frame is a record of its own, so that neither end has to copy it.

    Args:
        channel: the encrypted connection.
        limits: the size of frames, how many may wait, and how long one may take.
        on_broken: called with the reason when nothing can be written any more.
    """

    def __init__(self, channel: ISecureConn, limits: Limits, on_broken: Callable[[str], None]) -> None:
        self._channel = channel
        self._records = _records_of(channel)
        """The same channel if it is a `RecordChannel`; None if it is one of libp2p's."""
        self._limits = limits
        self._frame_size = limits.plain_frame if self._records is None else limits.frame
        """The most bytes of data in a frame, as long as the connection is not known to be fast."""
        self._timely_size = self._frame_size
        """As many of these as the connection sends in about `FRAME_SECONDS`."""
        self._pace = Pace()
        """Measures whether the connection is fast enough for frames of `limits.fast_frame` bytes."""
        self._fastest_pace = Pace(times=limits.fastest_frame / limits.fast_frame)
        """The same for the larger `limits.fastest_frame`, which takes a rate that is higher in proportion."""
        self._on_broken = on_broken
        self._outbox: list[bytes] = []
        """The control frames that wait to be written."""
        self.max_waiting = limits.control
        self._posted = trio.Event()
        """Set when `run` has something to write."""
        self._write_lock = Turn()
        """A cheaper `trio.Lock`, held by the task that writes."""
        self._write_scope = trio.CancelScope()
        """Lets `abort` cancel a write to one of libp2p's channels. A `RecordChannel` ends its writes when it closes."""
        self._write_began_at: float | None = None
        """When the current write began; None between writes."""
        self._closed = False
        self.said_all = trio.Event()
        """Set when all frames posted before `close` are written."""

    def post(self, frame: bytes) -> None:
        """Queue a control frame, ahead of all data. Ignored after `close`."""
        if self._closed:
            return
        self._outbox.append(frame)
        self._posted.set()
        is_overflowing = len(self._outbox) > self.max_waiting
        if is_overflowing:
            self._on_broken("the peer does not read our answers")

    def close(self) -> None:
        """Accept no more frames; `run` still writes the queued ones."""
        self._closed = True

    def abort(self) -> None:
        """Cancel the current write, after the channel was closed."""
        self._write_scope.cancel()

    def is_stuck(self, now: float) -> bool:
        """Return whether the current write takes too long."""
        return self._write_began_at is not None and now - self._write_began_at >= self._limits.stuck

    async def run(self) -> None:
        """Write queued frames until cancelled, or until the connection breaks."""
        while True:
            await self._posted.wait()
            self._posted = trio.Event()
            async with self._write_lock:
                has_partial_record = self._records is not None and bool(self._records.unsent)
                if self._outbox or has_partial_record:
                    try:
                        await self._write()
                    except MuxedStreamReset:
                        return

    def write_now(self, stream_id: int, data: bytes) -> bool:
        """Write `data` as one small frame of a stream, if nothing else waits to be written; return whether it was."""
        records = self._records
        is_busy = self._outbox or self._write_lock.is_taken
        if records is None or is_busy or self._closed or len(data) > self._frame_size:
            return False
        is_written = records.write_now(encode(DATA, 0, stream_id, len(data)) + data)
        if records.unsent:  # the socket took only a part, so `run` has to send the rest
            self._posted.set()
        return is_written

    async def write_data(self, stream: YamuxStream, data: memoryview) -> int:
        """Write one frame with as much of `data` as the peer accepts; return how much that is.

        Streams take turns after each frame. Only the wait for a turn can be cancelled, not the write.

        Raises:
            MuxedStreamError: the stream is closed.
            MuxedStreamReset: the stream or the connection broke.
        """
        await self._write_lock.take()
        try:
            size = stream.reserve_window(min(len(data), self._largest_frame()))
            if size:
                began = trio.current_time()
                await self._write(encode(DATA, 0, stream.stream_id, size), data[:size])
                self._fit_frames(size, trio.current_time() - began)
            return size
        finally:
            self._write_lock.release()

    def _largest_frame(self) -> int:
        """Return how many bytes of data the next frame may have: the faster the connection, the more."""
        if self._fastest_pace.is_fast:
            return self._limits.fastest_frame
        if self._pace.is_fast:
            return self._limits.fast_frame
        return self._timely_size

    def _fit_frames(self, size: int, seconds: float) -> None:
        """Shrink the next frames after a slow write, and let them grow after a quick one."""
        if size >= SMALLEST_FRAME:
            timely = int(size * FRAME_SECONDS / seconds) if seconds > FRAME_SECONDS / 2 else 2 * self._timely_size
            self._timely_size = min(max(timely, SMALLEST_FRAME), self._frame_size)

    async def _write(self, header: bytes = b"", body: memoryview = _NOTHING) -> None:
        """Write the queued frames, and then a frame's `header` and `body`, in one write that cannot be cancelled.

        Raises:
            MuxedStreamReset: the connection broke.
        """
        head = b"".join((*self._outbox, header))
        self._outbox = []
        is_last_write = self._closed  # Nothing is posted after `close`, so `head` has the last control frames.
        self._write_began_at = trio.current_time()
        try:
            if self._records is None:
                with trio.CancelScope(shield=True) as self._write_scope:
                    await self._channel.write(b"".join((head, body)))
            elif len(body) < OWN_RECORD:
                await self._records.write_vec((b"".join((head, body)),))
            else:
                await self._records.write_vec((head, body))
                self._note_speed(self._records, len(body), trio.current_time() - self._write_began_at)
        except Exception as error:  # libp2p raises many types
            reason = f"the connection broke: {error}"
            self._on_broken(reason)
            raise MuxedStreamReset(reason) from error
        finally:
            self._write_began_at = None
        if self._write_scope.cancelled_caught:
            raise MuxedStreamReset("the connection was closed while writing")
        if is_last_write:
            self.said_all.set()

    def _note_speed(self, records: RecordChannel, size: int, seconds: float) -> None:
        """Count a large write, and tell the channel if the connection has become fast or slow."""
        was_fast = self._pace.is_fast
        self._pace.note(size, seconds)
        self._fastest_pace.note(size, seconds)
        if self._pace.is_fast != was_fast:
            records.set_fast(self._pace.is_fast)


class YamuxConnection(IMuxedConn):
    """A multiplexed connection; see `libp2p.abc.IMuxedConn`, and `p2pfl.node.libp2p.lanes.Muxer`.

    After any error `start` closes the connection and returns. Nothing that a peer sends can raise an exception there.
    """

    on_close: Callable[[], Awaitable[None]] | None = None
    """libp2p sets this on an instance, and may delete it there before `start` returns."""

    def __init__(self, secured_conn: ISecureConn, peer_id: ID, limits: Limits = Limits()) -> None:  # noqa: B008 - frozen
        self.secured_conn = secured_conn
        self.peer_id = peer_id
        self.event_started = trio.Event()
        self.event_closed = trio.Event()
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
        self._records = _records_of(secured_conn)
        """The channel if it is our own; None if it is libp2p's standard Noise."""
        self._deframer = Deframer()
        """Splits pieces into headers and data. Its `left` is how much of the current frame's data is still to come."""
        self._allowance = Allowance(CONNECTION_RATE, CONNECTION_BURST)
        """Makes the reading pause if the peer sends too many frames."""
        self._destination: YamuxStream | None = None
        """The stream that gets the data of the current frame; None discards it."""
        self._frame_ends_stream = False
        """Whether the peer closes its side of that stream with this frame."""
        self._has_lent_buffer = False
        """Whether `_lend_buffer` has given the channel a buffer for the record that was read last."""
        self._is_ending = False
        """Whether the connection has begun to end; `_end_reason` says why."""
        self._end_reason = "the connection was closed"
        self.defers_windows = False
        """Whether the peer's streams get their large window only by `open_window`, so that circuits take none."""
        self._pacing: Pacing | None = None
        self._pacing_turn = trio.Lock()
        self._confirmation = trio.lowlevel.ParkingLot()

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

    # The interface for lanes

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
        if self._pacing is not None and len(data) > UNPACED:
            return self._write_paced(self._pacing, stream, data)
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
            self._spare_for_circuits += 0 if stream.is_carried else extra_as_circuit

    def widen(self, stream: YamuxStream) -> None:
        """Enlarge a circuit's window to `Limits.forwarded`, or at a relay to `Limits.circuit` within its budget."""
        if stream.is_carried:
            extra = self._limits.forwarded - stream.window.size
        else:
            extra = min(self._limits.circuit - stream.window.size, self._spare_for_circuits)
        if extra > 0 and stream.stream_id in self._streams:
            self._spare_for_circuits -= 0 if stream.is_carried else extra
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

    # Forwarding by members

    @property
    def is_forwarded(self) -> bool:
        """Whether this connection runs through members."""
        return self._pacing is not None

    @property
    def is_carrying(self) -> bool:
        """Whether this connection carries circuits, and is evidently alive."""
        is_lively = trio.current_time() < self._pulse.heard + _LIVELY_SECONDS
        return is_lively and any(stream.is_carried for stream in self._streams.values())

    def carry(self, stream: YamuxStream) -> None:
        """Exempt a hop of a circuit from the limits on the number of streams. `hops` limits those."""
        stream.is_carried = True
        stream.window.parts = _HOP_PARTS
        # When a link breaks, all its circuits end at once on the next one.
        needed = self._limits.control + _FRAMES_PER_CIRCUIT * len(self._streams)
        self._writer.max_waiting = max(self._writer.max_waiting, needed)

    def open_window(self, stream: YamuxStream) -> None:
        """Give a stream of the peer the window that it would have had without `defers_windows`."""
        extra = min(self._limits.window - stream.window.size, self._spare)
        if extra > 0 and not self._limits.is_shared and stream.stream_id in self._streams:
            self._spare -= extra
            self._enlarge_window(stream, extra)

    def pace(self) -> None:
        """Treat this connection as one that runs through members; see `pacing`."""
        self._pacing = Pacing()
        self._ask_confirmation(self._pacing, 0)  # This measures the round trip before any queue has formed.

    async def _write_paced(self, pacing: Pacing, stream: YamuxStream, data: memoryview) -> int:
        async with self._pacing_turn:
            while not (room := pacing.room(trio.current_time())) and not stream.is_over:
                await self._confirmation.park()
            size = await self._writer.write_data(stream, data[:room])
            self._ask_confirmation(pacing, size)
            return size

    def _ask_confirmation(self, pacing: Pacing, size: int) -> None:
        pacing.sent(size, trio.current_time())
        self.post(encode(frames.PING, frames.SYN, stream=0, length=_CONFIRM))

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
            await self._read_frames()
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

    async def _read_frames(self) -> None:
        """Read until the connection ends, which raises.

        A received piece can hold several frames, or part of one. `_feed` handles any piece, and `_try_single_frame` is
        its fast path. The data of a large frame is not copied: the channel decrypts it straight into the buffer of the
        stream's consumer, which it gets from `_lend_buffer`.

        Raises:
            ConnectionClosedError: the connection has ended.
            Violation: the peer broke the protocol.
        """
        if self._records is not None:
            await self._feed(memoryview(self._records.leftover()))  # bytes that earlier reads have left over
        while True:
            # Before the data of a large frame is read, let its consumer run, so that it can offer a buffer for it.
            while self._deframer.left >= OWN_RECORD and self._is_consumer_about_to_run():
                await trio.lowlevel.checkpoint()
            self._has_lent_buffer = False
            piece = await self._receive()
            if self._has_lent_buffer:  # The channel has called back, and the piece is with its consumer already.
                self._on_buffer_filled(len(piece))
                continue
            self._pulse.hear(trio.current_time())
            view = memoryview(piece)
            if not self._try_single_frame(view):
                await self._feed(view)

    def _is_consumer_about_to_run(self) -> bool:
        """Return whether earlier data has woken the consumer of the current frame, which has not run since."""
        return self._destination is not None and self._destination.is_waking

    def _receive(self) -> Coroutine[Any, Any, bytes | memoryview]:
        """Return the coroutine that reads the next piece."""
        if self._records is None:
            return self._read_standard_channel()
        return self._records.read_record(self._lend_buffer)

    async def _read_standard_channel(self) -> bytes:
        piece: bytes = await self.secured_conn.read()
        if not piece:
            raise ConnectionClosedError("the peer closed the connection", transport="tcp")
        return piece

    def _lend_buffer(self, size: int) -> memoryview | None:
        """Return a waiting consumer's buffer if the next record, of `size` bytes, has only data for it; else None."""
        buffer = None
        if self._destination is not None and size <= self._deframer.left:
            buffer = self._destination.get_buffer(size)
        self._has_lent_buffer = buffer is not None
        return buffer

    def _on_buffer_filled(self, size: int) -> None:
        """Count `size` bytes that were decrypted into the consumer's buffer.

        The keep-alive is not told, because the frame's header has just counted as a sign of life.
        """
        self._deframer.left -= size
        if self._destination is not None:
            self._destination.buffer_filled(size)
            if self._frame_ends_stream and not self._deframer.left:
                self._destination.end()

    def _try_single_frame(self, piece: memoryview) -> bool:
        """Deliver `piece` if it is exactly one frame of data, as nearly all are. Return False if it needs `_feed`."""
        number = self._deframer.stream_of(piece)  # `NO_STREAM` for any other piece
        stream = self._streams.get(number)
        if stream is None or stream.has_ended or not self._allowance.has_room(FRAME_COST):
            return False
        self._allowance.note(FRAME_COST)
        data = piece[frames.HEADER.size :]
        stream.window.take(len(data))
        stream.deliver(data)
        return True

    async def _feed(self, piece: memoryview) -> None:
        """Handle the headers and the data in a received piece."""
        for part in self._deframer.feed(piece):
            if isinstance(part, Frame):
                self._on_frame(part)
                is_pause_due = self._allowance.note(_cost(part))
                if is_pause_due:
                    await self._allowance.rest()
            elif self._destination is not None:
                self._destination.deliver(part)
                if self._frame_ends_stream and not self._deframer.left:
                    self._destination.end()

    def _on_frame(self, frame: Frame) -> None:
        if frame.kind == frames.GO_AWAY:
            raise ConnectionClosedError("the peer closed the connection", transport="tcp")
        if frame.kind != frames.PING:
            self._on_stream_frame(frame)
        elif frame.flags == frames.SYN:  # a ping that asks; its length is a number to send back
            self.post(encode(frames.PING, frames.ACK, 0, frame.length))
        elif self._pacing is not None and frame.length == _CONFIRM:
            self._pacing.confirm(trio.current_time())
            self._confirmation.unpark_all()

    def _on_stream_frame(self, frame: Frame) -> None:
        """Handle the header of a frame with data or with a larger window, and choose `_destination` for the data."""
        self._destination = None
        stream = self._on_open(frame.stream) if frame.flags & frames.SYN else self._streams.get(frame.stream)
        if stream is None and not self._numbers.is_used(frame.stream):
            raise Violation(f"stream {frame.stream} was never opened")
        has_data = frame.kind == frames.DATA
        if has_data and (stream is None or stream.has_ended):
            self._refuse_data(frame, stream)
            return
        if stream is None:  # The stream was refused, or has been closed since.
            return
        if has_data:
            stream.window.take(frame.length)
        else:
            stream.grant(frame.length)  # In a WINDOW frame, the length is what the window grows by.
        if frame.flags & frames.RST:
            stream.discard("the peer reset the stream")
            return
        self._frame_ends_stream = bool(frame.flags & frames.FIN)
        if self._deframer.left:  # Data follows this header.
            self._destination = stream
        elif self._frame_ends_stream:
            stream.end()

    def _refuse_data(self, frame: Frame, stream: YamuxStream | None) -> None:
        """Handle data for a stream that is gone (None), or whose side the peer has closed. The data is discarded."""
        if frame.length > self._limits.window:
            raise Violation(f"sent {frame.length} bytes, more than any window")
        if stream is not None:
            stream.abort()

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
        keeps_initial_window = self._numbers.is_ours(number) or self._limits.is_shared or self.defers_windows
        extra = 0 if keeps_initial_window else min(self._limits.window - frames.INITIAL_WINDOW, self._spare)
        self._spare -= extra
        stream = YamuxStream(self, number, ReceiveWindow(frames.INITIAL_WINDOW + extra))
        self._streams[number] = stream
        self.post(encode(frames.WINDOW, flag, number, extra))
        return stream

    def _count_streams(self, ours: bool) -> int:
        numbers = (number for number, stream in self._streams.items() if not stream.is_carried)
        return sum(self._numbers.is_ours(number) == ours for number in numbers)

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
        self._confirmation.unpark_all()

    async def _close_socket(self) -> None:
        """Close the socket, which also ends a blocked write."""
        self._end_streams(self._end_reason)
        with trio.CancelScope(shield=True), trio.move_on_after(self._limits.goodbye):
            try:
                await self.secured_conn.close()
            except Exception as error:  # noqa: BLE001 - it was closed before
                logger.debug("a connection of %s did not close cleanly: %r", self.peer_id, error)
        self._writer.abort()


def _cost(frame: Frame) -> float:
    """Return what a frame costs of the allowance; see `p2pfl.node.network.budget`."""
    opens_stream = frame.flags & frames.SYN and frame.kind != frames.PING
    return OPEN_COST if opens_stream else FRAME_COST
