"""libp2p's own yamux with its worst faults corrected: a second implementation to test ours against.

It uses libp2p's private attributes; `p2pfl.node.libp2p.guard` lists the tested versions.
"""

import logging
import struct

import trio
from libp2p.io.exceptions import ConnectionClosedError
from libp2p.stream_muxer.exceptions import MuxedStreamError, MuxedStreamReset
from libp2p.stream_muxer.yamux.yamux import (
    HEADER_SIZE,
    TYPE_DATA,
    YAMUX_HEADER_FORMAT,
    Yamux,
    YamuxStream,
)

logger = logging.getLogger(__name__)

FRAME_DEADLINE = 30.0
"""Longest time for writing a frame of up to 64 KiB, in seconds, before the connection is closed. A guess."""

STALL_DEADLINE = 60.0
"""Longest time to wait for a reader, in seconds, before its stream is closed. libp2p waits for 5 s, which is too short
for a busy peer. A guess."""

WINDOW_POLL = 0.005
"""Seconds between checks of the send window: libp2p's yamux has no event for it."""

MAX_PAYLOAD = 65519 - HEADER_SIZE
"""Payload of a frame that fits into one Noise record (65535 bytes with a tag of 16). libp2p's frames need two
records."""

MAX_BUFFERED = 64 * 1024 * 1024
"""Most unread bytes of a connection: four full windows of 16 MiB. libp2p does not enforce the windows."""


class GuardedYamux(Yamux):
    """libp2p's yamux, corrected: it writes complete frames, limits unread data, and reports resets.

    It sends the same bytes as our own `yamux.YamuxConnection`. p2pfl's protocols use `send`, `receive_into` and
    `abandon`, which implement the interface `lanes.Muxer`. libp2p's protocols use the inherited methods.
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
        """Send all of `data`, as fast as the peer reads.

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
                await self._wait_for_window(stream)
                continue
            stream.send_window -= size
            version = flags = 0
            header = struct.pack(YAMUX_HEADER_FORMAT, version, TYPE_DATA, flags, stream.stream_id, size)
            await self._write_frame(header + data[sent : sent + size])
            sent += size

    async def _wait_for_window(self, stream: YamuxStream) -> None:
        """Return once the peer has enlarged the window, or the stream is closed."""
        with trio.move_on_after(STALL_DEADLINE):
            while stream.send_window <= 0 and not stream.closed:
                await trio.sleep(WINDOW_POLL)
            return
        raise MuxedStreamError("the reader is stalled")

    async def receive_into(self, stream: YamuxStream, view: memoryview) -> int:
        """Wait for data, receive it into `view`, and return its size; 0 at the end of the stream.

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
            # libp2p sets this event when a frame arrives. An event cannot be cleared, so it is replaced after use.
            event = self.stream_events[number]
            await event.wait()
            if self.stream_events.get(number) is event:
                self.stream_events[number] = trio.Event()

    async def _take(self, stream: YamuxStream, buffer: bytearray, view: memoryview) -> int:
        """Move data from a stream's buffer into `view`, and return its size. Enlarge the window if half is read."""
        size = min(len(buffer), len(view))
        with memoryview(buffer) as source:
            view[:size] = source[:size]
        del buffer[:size]
        # The window has the size `target_recv_window` when it is full, and shrinks by each byte that arrives.
        arrived_since_update = stream.target_recv_window - stream.recv_window
        read_since_update = arrived_since_update - len(buffer)
        if read_since_update >= stream.target_recv_window // 2:
            # The data was taken from the buffer, so a cancelled caller must still get its size.
            with trio.CancelScope(shield=True):
                await stream._auto_tune_and_send_window_update()
        return size

    async def abandon(self, stream: YamuxStream) -> None:
        """Reset a stream, and wake its reader, which libp2p leaves waiting."""
        event = self.stream_events.get(stream.stream_id)
        try:
            await stream.reset()
        finally:
            if event is not None:
                event.set()

    async def _read_data_body(self, length: int) -> bytes:
        """Read the payload of a frame, unless the connection would then have too much unread data."""
        if length + sum(map(len, self.stream_buffers.values())) > MAX_BUFFERED:
            # libp2p closes the connection only after this exception. After others it continues at the wrong position.
            raise trio.TooSlowError("the peer sent more than its window")
        return await super()._read_data_body(length)
