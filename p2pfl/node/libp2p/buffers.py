"""The buffers of the channel.

They grow for records larger than `IDLE_BUFFER`, and shrink when none has come for `IDLE_AFTER` seconds.
"""

import trio
from libp2p.abc import IRawConnection
from libp2p.io.exceptions import ConnectionClosedError, IOException
from libp2p.network.connection.exceptions import RawConnError

from p2pfl.crypto.suite import TAG_BYTES
from p2pfl.node.libp2p.socket_connection import SocketConnection

HEADER_BYTES = 4
"""Size of a record's header; the format is described in `records`."""

OVERHEAD = HEADER_BYTES + TAG_BYTES
"""Bytes of a record besides its plaintext."""

IDLE_BUFFER = 8 * 1024
"""Size of a buffer while only small records pass, in bytes. A guess."""

IDLE_AFTER = 5.0
"""Seconds without a large record after which a buffer shrinks at the next small one. A guess."""


READ_AHEAD = 64 * 1024
"""Most bytes read beyond a small record, so that one system call brings many small ones. Measured."""

READ_AHEAD_OF_LARGE = 2 * OVERHEAD + 16
"""Most bytes read beyond a large record. In a bulk transfer, a tiny record of the multiplexer follows, and then the
next large one. This covers the tiny one and the large one's header; more would have to be moved later. Measured."""

UNYIELDED = 4 << 20
"""Most bytes of large records that a task reads or writes without yielding to trio's other tasks; they take 2 ms.
Yielding after each record would cost a tenth of the time. Measured."""


class WorkBuffer:
    """A reusable buffer for encrypting and decrypting."""

    def __init__(self) -> None:
        self._view = memoryview(bytearray(IDLE_BUFFER))
        self._last_large_at = 0.0

    def take(self, size: int) -> memoryview:
        """Return `size` writable bytes, which are valid until the next call."""
        if size > IDLE_BUFFER:
            self._last_large_at = trio.current_time()
            if size > len(self._view):
                self._view = memoryview(bytearray(size))
        elif len(self._view) > IDLE_BUFFER and trio.current_time() > self._last_large_at + IDLE_AFTER:
            self._view = memoryview(bytearray(IDLE_BUFFER))
        return self._view[:size]


class ReceiveBuffer:
    """Received data that was not processed yet.

    A reader looks at the data first, and drops it when it is processed. So cancelling loses nothing.
    """

    def __init__(self, connection: IRawConnection) -> None:
        self._connection = connection
        stream = getattr(connection, "stream", None)
        self._socket = stream if isinstance(stream, SocketConnection) else None
        """The plain TCP socket, which can receive into our memory; None over a WebSocket, TLS or a relay."""
        self._view = memoryview(bytearray(IDLE_BUFFER))
        # The unprocessed data is `_view[_start:_end]`.
        self._start = self._end = 0
        self._last_large_at = 0.0
        self._bytes_since_checkpoint = 0
        """Bytes that were read since other tasks last had a turn."""

    def peek_now(self, size: int) -> memoryview | None:
        """Return the next `size` bytes if they have arrived, else None. They are valid until the next call."""
        end = self._start + size
        return self._view[self._start : end] if end <= self._end else None

    async def peek(self, size: int) -> memoryview:
        """Wait for the next `size` bytes, and return them. They are valid until the next call.

        Raises:
            ConnectionClosedError: the connection ended or broke before them.
        """
        while self._end - self._start < size:
            self._make_room(size)
            received = await self._receive(size - (self._end - self._start))
            if received == 0:
                # Between two records, nothing is buffered and the reader asks for a header only.
                is_inside_record = self._end > self._start or size > HEADER_BYTES
                raise ConnectionClosedError(
                    "the connection ended inside a record" if is_inside_record else "the peer hung up"
                )
            self._end += received
        return self._view[self._start : self._start + size]

    def drop(self, size: int) -> None:
        """Remove the next `size` bytes."""
        self._start += size
        if self._start == self._end:
            self._start = self._end = 0

    async def _receive(self, missing: int) -> int:
        """Append received data, of which `missing` bytes are needed; return how many came, or 0 at the end."""
        if self._socket is None:
            return await self._receive_by_copy(missing)
        if missing <= IDLE_BUFFER:
            return await self._socket.receive_into(self._view[self._end : self._end + missing + READ_AHEAD])
        # A large record. `receive_now` takes what has arrived without yielding to other tasks. If nothing has, or after
        # `UNYIELDED` bytes, `receive_into` lets them run.
        view = self._view[self._end : self._end + missing + READ_AHEAD_OF_LARGE]
        if self._bytes_since_checkpoint < UNYIELDED and (size := self._socket.receive_now(view)):
            self._bytes_since_checkpoint += size
            return size
        self._bytes_since_checkpoint = 0
        return await self._socket.receive_into(view, expected=min(missing, len(view)))

    async def _receive_by_copy(self, missing: int) -> int:
        try:
            data = await self._connection.read(min(missing, len(self._view) - self._end))
        except (IOException, RawConnError) as error:
            raise ConnectionClosedError(str(error)) from error
        self._view[self._end : self._end + len(data)] = data
        return len(data)

    def _make_room(self, size: int) -> None:
        """Grow or shrink the buffer, and move its data, so that more of the next `size` bytes can be received."""
        if size > IDLE_BUFFER:
            self._last_large_at = trio.current_time()
            self._grow_toward(size)
        elif self._may_shrink():
            self._move_to_front(IDLE_BUFFER)
        would_pass_the_end = self._start + size > len(self._view)
        if self._start > 0 and would_pass_the_end:
            self._move_to_front(len(self._view))

    def _grow_toward(self, size: int) -> None:
        """Double a buffer that is too small for `size` bytes, but only once it is half full.

        So a sender must really send data to make this peer allocate memory; a large length in a header is not enough.
        """
        capacity = len(self._view)
        is_too_small = size + READ_AHEAD > capacity
        is_half_full = 2 * (self._end - self._start) >= capacity
        if is_too_small and is_half_full:
            self._move_to_front(min(2 * capacity, size + 2 * READ_AHEAD))

    def _may_shrink(self) -> bool:
        """Return whether the buffer has grown, holds little, and has seen no large record for a while."""
        if len(self._view) <= IDLE_BUFFER or self._end > IDLE_BUFFER:
            return False
        return trio.current_time() > self._last_large_at + IDLE_AFTER

    def _move_to_front(self, capacity: int) -> None:
        """Move the unprocessed data to the beginning of a buffer of `capacity` bytes."""
        unprocessed = self._end - self._start
        view = self._view if capacity == len(self._view) else memoryview(bytearray(capacity))
        view[:unprocessed] = self._view[self._start : self._end]
        self._view = view
        self._start = 0
        self._end = unprocessed
