"""One stream of a yamux connection: its received data, its two flow-control windows, and how it ends.

Received data takes the shortest way that is open: to the `taker`, which handles small messages without waking the
reader; into the memory of a reader that waits; or into a queue of chunks, for a later read.
"""

from collections import deque
from typing import Any, Protocol

import trio
from libp2p.abc import IMuxedStream
from libp2p.stream_muxer.exceptions import MuxedStreamEOF, MuxedStreamError, MuxedStreamReset

from p2pfl.node.libp2p.frames import FIN, RST, WINDOW, ReceiveWindow, SendWindow, encode
from p2pfl.node.network.transport import Taker

SMALL = 4096
"""Pieces up to this size, in bytes, are appended to the previous one, so that tiny frames do not take an object
each."""

MERGED = 64 * 1024
"""Largest chunk of small pieces, in bytes. A guess."""


class Carrier(Protocol):
    """The connection, as a stream needs it."""

    def post(self, frame: bytes) -> None:
        """Queue a frame without data, ahead of all data. Ignored when the connection has ended."""

    async def write_data(self, stream: "YamuxStream", data: memoryview) -> int:
        """Send one frame with as much of `data` as the peer accepts; return how much that is."""

    def write_now(self, number: int, data: bytes) -> bool:
        """Send all of `data` on the stream with this number, or nothing if that means waiting; return which."""

    def settle(self, stream: "YamuxStream") -> None:
        """Remove a stream that has ended."""

    def get_remote_address(self) -> tuple[str, int] | None:
        """Return the IP address and port of the other end."""


class YamuxStream(IMuxedStream):
    """A stream; see `libp2p.abc.IMuxedStream`. Only one task may read, and only one should write, at a time."""

    def __init__(self, connection: Carrier, number: int, window: ReceiveWindow) -> None:
        self.muxed_conn: Any = connection
        self.stream_id = number
        self.window = window
        self.widened = 0
        """How much of the window was added for a connection through a relay."""
        self.taker: Taker | None = None
        """See `p2pfl.node.network.transport.IncomingLane.divert`."""
        self._carrier = connection
        self._credit = SendWindow()
        self._chunks: deque[memoryview | bytearray] = deque()
        """Received data that nobody has read yet."""
        self._offset = 0
        """How many bytes of the first chunk were read."""
        self._target: memoryview | None = None
        """The unfilled part of a waiting reader's memory: empty once it is full, None outside `receive_into`."""
        self._takes_any = False
        """Whether that reader is content with less than it asked for."""
        # What the reader waits on for data, and the writers for a larger window; None if nobody waits.
        self._reader: trio.Event | None = None
        self._writers: trio.Event | None = None
        self._sent_end = self._received_end = False
        self._broken = ""
        """Why the stream broke; empty if it has not."""

    @property
    def is_over(self) -> bool:
        """Whether nothing can be read or written any more."""
        return bool(self._broken) or (self._sent_end and self._received_end and not self._chunks)

    is_closed = is_over
    """libp2p's name for it."""

    # Called by the connection; none of these methods waits.

    @property
    def has_ended(self) -> bool:
        """Whether the peer has closed its side."""
        return self._received_end

    @property
    def is_waking(self) -> bool:
        """Whether the reader was woken, and has not run yet."""
        return self._reader is not None and self._reader.is_set()

    def deliver(self, piece: memoryview) -> None:
        """Take received data: copy it to a waiting reader, or store it."""
        if self.taker is not None and self._target and not self._broken:
            taken = self.taker(piece)
            self._release(taken)
            if taken == len(piece):
                return
            piece = piece[taken:]
        if self._broken:
            return
        if self._target is not None:
            size = min(len(self._target), len(piece))
            self._target[:size] = piece[:size]
            self._advance(self._target, size)
            piece = piece[size:]
        if len(piece):
            self._keep(piece)
        if not self._target or self._takes_any:  # full, or the reader takes whatever there is
            self._wake_reader()

    def place(self, size: int) -> memoryview | None:
        """Return the memory of a waiting reader for the next `size` bytes; None if it does not want all of them.

        The caller must fill it and call `placed` before any other task runs.
        """
        if self._broken or self._target is None or size > len(self._target):
            return None
        return self._target[:size]

    def placed(self, size: int) -> None:
        """Record that the memory from `place` was filled."""
        if self._target is not None:
            self._advance(self._target, size)
            if not self._target or self._takes_any:
                self._wake_reader()

    def _advance(self, target: memoryview, size: int) -> None:
        """Count `size` bytes of the reader's memory as filled. What follows them is not for the taker."""
        self._target = target[size:]
        self.taker = None
        self._release(size)

    def _keep(self, piece: memoryview) -> None:
        """Queue received data for a later read."""
        if len(piece) > SMALL and isinstance(piece.obj, bytes) and 2 * len(piece) >= len(piece.obj):
            self._chunks.append(piece)  # not copied: this keeps the whole record in memory, but is most of it
        elif self._chunks and isinstance(last := self._chunks[-1], bytearray) and len(last) + len(piece) <= MERGED:
            last += piece
        else:
            self._chunks.append(bytearray(piece))

    def grant(self, credit: int) -> None:
        """Enlarge the send window.

        Raises:
            Violation: the window would be too large.
        """
        self._credit.grant(credit)
        if credit:
            self._wake_writers()

    def end(self) -> None:
        """Record that the peer has closed its side."""
        if self._broken:
            return
        self._received_end = True
        self._wake_reader()
        self._carrier.settle(self)

    def discard(self, reason: str) -> None:
        """End both directions, and discard unread data."""
        self._chunks.clear()
        self._received_end = False
        self.lose(reason)
        self._carrier.settle(self)

    def lose(self, reason: str) -> None:
        """End both directions because the connection ended. Received data can still be read."""
        self._broken = self._broken or reason
        self._wake_reader()
        self._wake_writers()

    def _wake_reader(self) -> None:
        if self._reader is not None:
            self._reader.set()

    def _wake_writers(self) -> None:
        if self._writers is not None:
            self._writers.set()
            self._writers = None

    # Reading

    async def receive_into(self, view: memoryview, *, takes_any: bool = False) -> int:
        """Fill `view`, or as much of it as there is before a clean end; with `takes_any`, as much as has arrived.

        Cancelling after the first byte resets the stream.

        Raises:
            MuxedStreamError: another task reads.
            MuxedStreamReset: the stream broke before `view` was full.
        """
        await self._check_reader()
        left = view[self._take(view) :]
        if takes_any and len(left) < len(view):
            return len(view) - len(left)
        if left and not self._received_end and not self._broken:
            self._target = left
            self._takes_any = takes_any
            try:
                await self._wait()
            except BaseException:
                if len(self._target) < len(view):
                    self.abort()
                raise
            finally:
                left = self._target
                self._target = None
        filled = len(view) - len(left)
        has_enough = not left or (takes_any and filled > 0)
        if not has_enough and not self._received_end:
            raise MuxedStreamReset(self._broken)
        return filled

    async def read(self, n: int | None = None) -> bytes:
        """Wait for data, and return at most `n` bytes.

        Raises:
            MuxedStreamEOF: the stream ended cleanly.
            MuxedStreamError: another task reads.
            MuxedStreamReset: the stream broke.
        """
        if n == 0:
            return b""
        await self._check_reader()
        while not self._chunks:
            if self._received_end:
                raise MuxedStreamEOF("the stream has ended")
            if self._broken:
                raise MuxedStreamReset(self._broken)
            await self._wait()
        held = sum(map(len, self._chunks)) - self._offset
        data = bytearray(held if n is None or n < 0 else min(n, held))
        self._take(memoryview(data))
        return bytes(data)

    async def _check_reader(self) -> None:
        if self._reader is not None:
            raise MuxedStreamError("another task reads this stream")
        await trio.lowlevel.checkpoint_if_cancelled()

    async def _wait(self) -> None:
        self._reader = trio.Event()
        try:
            await self._reader.wait()
        finally:
            self._reader = None

    def _take(self, view: memoryview) -> int:
        """Move queued data into `view`; return how many bytes."""
        filled = 0
        while self._chunks and filled < len(view):
            chunk = self._chunks[0]
            self.taker = None
            size = min(len(chunk) - self._offset, len(view) - filled)
            with memoryview(chunk) as source:
                view[filled : filled + size] = source[self._offset : self._offset + size]
            filled += size
            self._offset += size
            if self._offset == len(chunk):
                self._chunks.popleft()
                self._offset = 0
        self._release(filled)
        if filled and not self._chunks:
            self._carrier.settle(self)
        return filled

    def _release(self, size: int) -> None:
        """Count bytes as read, and tell the peer when it may send more."""
        credit = self.window.release(size)
        if credit and not self._received_end and not self._broken:
            self._carrier.post(encode(WINDOW, 0, self.stream_id, credit))

    # Writing

    async def send(self, data: memoryview) -> None:
        """Send all of `data`, as fast as the peer reads.

        Raises:
            MuxedStreamError: this end is closed.
            MuxedStreamReset: the stream broke.
        """
        await trio.lowlevel.checkpoint_if_cancelled()
        self._verify_writable()
        while data:
            if not self._credit.left:
                await self._await_credit()
            sent = await self._carrier.write_data(self, data)
            data = data[sent:]

    def send_now(self, data: bytes) -> bool:
        """Send all of `data`, or nothing if that means waiting or the stream has ended; return whether it was sent."""
        if self._broken or self._sent_end or len(data) > self._credit.left:
            return False
        is_sent = self._carrier.write_now(self.stream_id, data)
        if is_sent:
            self._credit.take(len(data))
        return is_sent

    async def write(self, data: bytes) -> None:
        """Send all of `data`; see `send`."""
        await self.send(memoryview(data).cast("B"))

    def claim(self, size: int) -> int:
        """Reserve up to `size` bytes of the send window, and return how many; they must be sent next.

        Raises:
            MuxedStreamError: this end is closed.
            MuxedStreamReset: the stream broke.
        """
        self._verify_writable()
        return self._credit.take(size)

    def _verify_writable(self) -> None:
        if self._broken:
            raise MuxedStreamReset(self._broken)
        if self._sent_end:
            raise MuxedStreamError("the stream is closed for writing")

    async def _await_credit(self) -> None:
        while not self._credit.left:
            self._verify_writable()
            if self._writers is None:
                self._writers = trio.Event()
            await self._writers.wait()

    # Ending

    async def close(self) -> None:
        """Close our side. The peer's data can still be read."""
        if not self._sent_end and not self._broken:
            self._sent_end = True
            self._carrier.post(encode(WINDOW, FIN, self.stream_id, 0))
            self._wake_writers()
            self._carrier.settle(self)
        await trio.lowlevel.checkpoint_if_cancelled()

    async def reset(self) -> None:
        """Reset the stream: both directions end at once."""
        self.abort()
        await trio.lowlevel.checkpoint_if_cancelled()

    def abort(self) -> None:
        """Reset the stream without waiting."""
        if not self.is_over:
            self._carrier.post(encode(WINDOW, RST, self.stream_id, 0))
            self.discard("the stream was reset here")

    def set_deadline(self, ttl: int) -> None:
        """Not supported, like in libp2p's own yamux.

        Raises:
            NotImplementedError: always; trio has cancel scopes.
        """
        raise NotImplementedError("use trio's cancel scopes")

    def get_remote_address(self) -> tuple[str, int] | None:
        """Return the IP address and port of the other end."""
        return self._carrier.get_remote_address()

    async def __aenter__(self) -> "YamuxStream":
        return self
