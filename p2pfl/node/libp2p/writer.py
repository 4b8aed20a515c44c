"""Writes the frames of a yamux connection, one complete frame at a time.

yamux carries many streams over one encrypted connection, the *channel*, by cutting their data into *frames* (see
`frames`). Each connection has one `FrameWriter`, which is used in three ways:

    post        queues a control frame, such as a ping. It goes out in front of the next write, or else `run` sends it.
    write_data  writes one frame of a stream's data, after waiting for other writers.
    write_now   is a shortcut for small data, which works only if no wait is needed.

The channel is either p2pfl's (a `RecordChannel`) or one of libp2p's. The first encrypts data in units called *records*.
There, the data of a large frame is sent as a separate record, so that neither end has to copy it. Over libp2p's
channels, header and data are always joined into one write.
"""

from collections.abc import Callable, Coroutine, Sequence
from typing import Any, Protocol

import trio
from libp2p.abc import ISecureConn
from libp2p.stream_muxer.exceptions import MuxedStreamReset

from p2pfl.node.libp2p.frames import DATA, encode
from p2pfl.node.libp2p.limits import Limits
from p2pfl.node.libp2p.pace import Pace
from p2pfl.node.libp2p.streams import YamuxStream
from p2pfl.node.libp2p.write_lock import Turn

OWN_RECORD = 192 * 1024
"""Size from which a frame's data is a record of its own, in bytes. Measured: with 256 KiB that saves 8 % of the CPU
time of both ends, with 128 KiB nothing."""

_NOTHING = memoryview(b"")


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


def records_of(channel: ISecureConn) -> RecordChannel | None:
    """Return the channel if it is a `RecordChannel`, else None."""
    return channel if hasattr(channel, "write_vec") else None


class FrameWriter:
    """Writes the frames of one connection.

    Args:
        channel: the encrypted connection.
        limits: the size of frames, how many may wait, and how long one may take.
        on_broken: called with the reason when nothing can be written any more.
    """

    def __init__(self, channel: ISecureConn, limits: Limits, on_broken: Callable[[str], None]) -> None:
        self._channel = channel
        self._records = records_of(channel)
        """The same channel if it is a `RecordChannel`; None if it is one of libp2p's."""
        self._limits = limits
        self._frame_size = limits.plain_frame if self._records is None else limits.frame
        """The most bytes of data in a frame, as long as the connection is not known to be fast."""
        self._pace = Pace()
        """Measures whether the connection is fast enough for frames of `limits.fast_frame` bytes."""
        self._fastest_pace = Pace(times=limits.fastest_frame / limits.fast_frame)
        """The same for the larger `limits.fastest_frame`, which takes a rate that is higher in proportion."""
        self._on_broken = on_broken
        self._outbox: list[bytes] = []
        """The control frames that wait to be written."""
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
        is_overflowing = len(self._outbox) > self._limits.control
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
                await self._write(encode(DATA, 0, stream.stream_id, size), data[:size])
            return size
        finally:
            self._write_lock.release()

    def _largest_frame(self) -> int:
        """Return how many bytes of data the next frame may have: the faster the connection, the more."""
        if self._fastest_pace.is_fast:
            return self._limits.fastest_frame
        if self._pace.is_fast:
            return self._limits.fast_frame
        return self._frame_size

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
