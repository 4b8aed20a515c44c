"""Lanes and two-way streams over the streams of a multiplexer, whose errors all become `StreamReset`.

The fast paths `write_now`, `divert`, `read_some` and `widen` exist only over our own yamux.
"""

import contextlib
from enum import Enum, auto
from typing import Any, Protocol

import trio
from libp2p.network.stream.net_stream import NetStream

from p2pfl.core.errors import StreamReset
from p2pfl.core.ids import PeerId
from p2pfl.node.libp2p.streams import YamuxStream
from p2pfl.node.network.transport import Taker

CLOSE_DEADLINE = 5.0
"""Longest time that `close` waits until the other end has read everything, in seconds. A guess."""

RESET_DEADLINE = 1.0
"""Longest time for sending a reset, in seconds. A guess."""


class Muxer(Protocol):
    """The multiplexed connection, as lanes need it."""

    async def send(self, stream: Any, data: memoryview) -> None:
        """Send all of `data`; raise if the stream is broken. Cancelling must not cut a frame short."""

    async def receive_into(self, stream: Any, view: memoryview) -> int:
        """Receive at least one byte into `view`; return 0 at a clean end; raise if the stream is broken.

        Cancelling after the first byte must break the stream, so that no data is lost unnoticed.
        """

    async def abandon(self, stream: Any) -> None:
        """Reset the stream. A task that reads it gets an error."""


class _State(Enum):
    """Whether a lane can still be used."""

    OPEN = auto()
    READ_TO_END = auto()
    """The other end has closed it, and everything was read."""
    CLOSED = auto()
    """It was closed or reset here."""


class _Lane:
    """What all lanes have in common."""

    def __init__(self, peer: PeerId, stream: NetStream) -> None:
        self._peer = peer
        self._stream = stream
        self._raw = stream.muxed_stream
        self._yamux = self._raw if isinstance(self._raw, YamuxStream) else None
        """The stream if it is of our own multiplexer, which can do more; None if it is of libp2p's."""
        self._muxer: Muxer = stream.muxed_conn
        self._state = _State.OPEN

    @property
    def peer(self) -> PeerId:
        """The authenticated peer at the other end."""
        return self._peer

    async def reset(self) -> None:
        """Break the lane off at once. Never raises, and cannot be cancelled."""
        if self._state is not _State.OPEN:
            return
        self._state = _State.CLOSED
        # An error here means that the connection is gone, and the lane with it.
        with trio.CancelScope(shield=True), trio.move_on_after(RESET_DEADLINE), contextlib.suppress(Exception):
            await self._muxer.abandon(self._raw)
            await self._stream.reset()

    async def _send_end(self) -> None:
        # After an error here, the other end notices the end of the connection instead.
        with trio.CancelScope(shield=True), trio.move_on_after(RESET_DEADLINE), contextlib.suppress(Exception):
            await self._stream.close()

    def _broken_error(self) -> StreamReset:
        return StreamReset(f"{self._peer}: the connection broke; this peer dials again by itself")


class StreamOutgoingLane(_Lane):
    """See `p2pfl.node.network.transport.OutgoingLane`."""

    def write_now(self, data: bytes) -> bool:
        """Send all of `data` or nothing. libp2p's own multiplexer cannot write without waiting."""
        return self._yamux is not None and self._state is _State.OPEN and self._yamux.send_now(data)

    async def write(self, data: bytes | bytearray | memoryview) -> None:
        """Send all of `data`, without copying it first. Cancelling resets the lane, not the connection.

        Raises:
            StreamReset: the lane is broken; earlier data may not have arrived.
        """
        if self._state is not _State.OPEN:
            raise self._broken_error()
        try:
            await self._muxer.send(self._raw, memoryview(data).cast("B"))
        except Exception as error:
            await self.reset()
            raise self._broken_error() from error
        except BaseException:  # cancelled: part of `data` may have been sent
            await self.reset()
            raise

    async def close(self) -> None:
        """Close the lane, and wait until the other end has read everything. Never raises.

        It waits for at most `CLOSE_DEADLINE` seconds. Without waiting, libp2p's own multiplexer at the other end would
        discard data that was not read yet.
        """
        if self._state is not _State.OPEN:
            return
        self._state = _State.CLOSED
        await self._send_end()
        # The other end closes its side when it has read everything. This read waits for that, and expects no data.
        with trio.move_on_after(CLOSE_DEADLINE):
            with contextlib.suppress(Exception):  # reset, or removed after both ends closed it: it has ended
                await self._muxer.receive_into(self._raw, memoryview(bytearray(1)))


class StreamIncomingLane(_Lane):
    """See `p2pfl.node.network.transport.IncomingLane`.

    A clean end does not prove that the peer sent everything: a lane can be closed between any two messages. So messages
    have lengths and hashes. A reset by the peer and a lost connection both raise `StreamReset`.
    """

    def divert(self, taker: Taker) -> None:
        """Show arriving data to `taker` first, if the multiplexer is ours."""
        if self._yamux is not None:
            self._yamux.taker = taker

    async def read_into(self, view: memoryview) -> bool:
        """Fill `view`. Cancelling after the first byte breaks the lane.

        Returns:
            True once it is full; False if the lane was closed before its first byte.

        Raises:
            StreamReset: the lane broke, or was closed in the middle of `view`.
        """
        if self._state is _State.READ_TO_END:
            return False
        if self._state is not _State.OPEN:
            raise self._broken_error()
        filled = 0
        try:
            while filled < len(view):
                size = await self._muxer.receive_into(self._raw, view[filled:])
                if size == 0:
                    break
                filled += size
        except Exception as error:
            await self.reset()
            raise self._broken_error() from error
        except BaseException:  # cancelled
            if filled:
                await self.reset()
            raise
        if filled == len(view):
            return True
        if filled:  # closed in the middle of `view`
            await self.reset()
            raise self._broken_error()
        await self._confirm_end()
        return False

    async def _confirm_end(self) -> None:
        """Close our side too, because the peer's `close` waits for it."""
        self._state = _State.READ_TO_END
        await self._send_end()


class MuxedDuplexStream(StreamIncomingLane, StreamOutgoingLane):
    """A two-way stream, see `p2pfl.node.network.transport.DuplexStream`.

    Nothing can be written after the other end has closed its side.
    """

    async def read_some(self, view: memoryview) -> int:
        """Wait for data, and read what has arrived into `view`; return its length, or 0 at a clean end.

        Raises:
            StreamReset: the stream broke.
        """
        if self._state is not _State.OPEN or self._yamux is None:
            raise self._broken_error()
        try:
            size = await self._yamux.receive_into(view, takes_any=True)
        except Exception as error:
            await self.reset()
            raise self._broken_error() from error
        if not size:
            await self._confirm_end()
        return size

    def widen(self) -> None:
        """Let the other end send as fast as a long link allows; see `p2pfl.node.libp2p.limits.Limits.is_shared`."""
        if self._yamux is not None:
            self._yamux.muxed_conn.share(self._yamux)
