"""Reads the frames of a yamux connection (see `frames`), and passes their data to the streams. `yamux` runs it.

A yamux connection carries many streams. Each frame has a header, which names its stream, and may have data. The task
that reads from a stream is called its *consumer* here. A stream's *window* is how many bytes the sender may still send.

Bytes arrive in *pieces*: over our own encrypted channel (`records`) a piece is one decrypted record. A piece can have
several frames, or a part of one. It is read in one of three ways:

* `_feed` can read anything.
* `_try_single_frame` is a shortcut for a piece that is exactly one frame.
* The data of a large frame is not copied. Before the channel decrypts a record, it calls back `_lend_buffer` to get the
  buffer of a waiting consumer, and decrypts straight into that. `_on_buffer_filled` then only counts the bytes.
"""

from collections.abc import Callable, Coroutine, Mapping
from typing import Any

import trio
from libp2p.abc import ISecureConn
from libp2p.io.exceptions import ConnectionClosedError

from p2pfl.node.libp2p import frames
from p2pfl.node.libp2p.frames import Deframer, Frame, StreamNumbers, Violation, encode
from p2pfl.node.libp2p.limits import Limits
from p2pfl.node.libp2p.pulse import Pulse
from p2pfl.node.libp2p.streams import YamuxStream
from p2pfl.node.libp2p.writer import OWN_RECORD, records_of
from p2pfl.node.network.budget import CONNECTION_BURST, CONNECTION_RATE, FRAME_COST, OPEN_COST, Allowance


class FrameReader:
    """Reads the frames of one connection.

    Args:
        channel: the encrypted connection.
        limits: has the largest window.
        streams: the open streams by number. The connection changes this mapping.
        numbers: the stream numbers that were used.
        pulse: the keep-alive, which is told of each sign of life.
        post: queues a frame without data.
        on_open: accepts a stream that the peer opens, given its number; returns None to refuse it.
    """

    def __init__(
        self,
        channel: ISecureConn,
        limits: Limits,
        streams: Mapping[int, YamuxStream],
        numbers: StreamNumbers,
        pulse: Pulse,
        post: Callable[[bytes], None],
        on_open: Callable[[int], YamuxStream | None],
    ) -> None:
        self._channel = channel
        self._records = records_of(channel)
        """The channel if it is our own; None if it is libp2p's standard one (Noise)."""
        self._limits = limits
        self._streams = streams
        self._numbers = numbers
        self._pulse = pulse
        self._post = post
        self._on_open = on_open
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

    async def run(self) -> None:
        """Read until the connection ends, which raises.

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
        piece: bytes = await self._channel.read()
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
            self._post(encode(frames.PING, frames.ACK, 0, frame.length))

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


def _cost(frame: Frame) -> float:
    """Return what a frame costs of the allowance; see `p2pfl.node.network.budget`."""
    opens_stream = frame.flags & frames.SYN and frame.kind != frames.PING
    return OPEN_COST if opens_stream else FRAME_COST
