"""A stream of bytes over WebSocket (RFC 6455), as client or as server. `websocket.py` stacks it on TCP or on TLS.

The protocol is spoken by the library wsproto, which does no I/O, so the stream needs no task of its own.
"""

from contextlib import suppress

import trio
from wsproto import ConnectionType, WSConnection
from wsproto.connection import ConnectionState
from wsproto.events import AcceptConnection, BytesMessage, CloseConnection, Ping, RejectConnection, Request, TextMessage
from wsproto.utilities import ProtocolError, RemoteProtocolError

from p2pfl.core.errors import Unreachable

MESSAGE = 256 * 1024
"""Largest WebSocket message that is sent, in bytes: the size of a frame of the multiplexer."""
RECEIVE_BYTES = 256 * 1024
GONE = (trio.BrokenResourceError, trio.ClosedResourceError)


class WebSocketStream(trio.abc.Stream):
    """A WebSocket whose binary messages are one stream of bytes. Use `open` or `accept` before anything else."""

    def __init__(self, below: trio.abc.Stream, side: ConnectionType) -> None:
        self._below = below
        self._protocol = WSConnection(side)
        self._write_lock = trio.Lock()
        self._pending_answer = b""
        """The answer to a ping or to a close, which goes out with the next write."""
        self._received = bytearray()
        self._ended = False
        """Whether the other end has closed the WebSocket."""

    async def open(self, host: str) -> None:
        """Ask for a WebSocket.

        Raises:
            Unreachable: the other end answers something else.
        """
        await self._below.send_all(self._protocol.send(Request(host=host, target="/")))
        accepted = False
        while not accepted:
            for event in await self._events():
                if isinstance(event, RejectConnection):
                    raise Unreachable(f"a web server answers, but has no peer behind it: HTTP {event.status_code}")
                accepted = accepted or isinstance(event, AcceptConnection)
                self._handle(event)

    async def accept(self) -> None:
        """Answer a request for a WebSocket.

        Raises:
            Unreachable: it is another request. `GET /healthz` gets the answer that load balancers wait for.
        """
        beginning = b""  # enough of the request to recognize a health check
        while True:
            piece = await self._below.receive_some(RECEIVE_BYTES)
            beginning += piece[:64]
            try:
                self._protocol.receive_data(bytes(piece) or None)
                events = list(self._protocol.events())
            except RemoteProtocolError as error:
                is_check = beginning.startswith((b"GET /healthz ", b"HEAD /healthz "))
                status = b"200 OK" if is_check else b"426 Upgrade Required\r\nUpgrade: websocket"
                await self._below.send_all(
                    b"HTTP/1.1 " + status + b"\r\nConnection: close\r\nContent-Length: 0\r\n\r\n"
                )
                raise Unreachable("is no WebSocket") from error
            if any(isinstance(event, Request) for event in events):
                await self._below.send_all(self._protocol.send(AcceptConnection()))
                return
            if not piece:
                raise Unreachable("hung up")

    async def send_all(self, data: bytes | bytearray | memoryview) -> None:
        """Send `data` in messages."""
        view = memoryview(data)
        async with self._write_lock:
            for start in range(0, len(view), MESSAGE):
                if self._ended:
                    await self._below.send_all(self._take_answer())
                    raise trio.BrokenResourceError("the other end has closed the WebSocket")
                message = self._protocol.send(BytesMessage(data=bytes(view[start : start + MESSAGE])))
                await self._below.send_all(self._take_answer() + message)

    def _take_answer(self) -> bytes:
        answer = self._pending_answer
        self._pending_answer = b""
        return answer

    async def wait_send_all_might_not_block(self) -> None:
        """Return at once: `send_all` waits."""
        await trio.lowlevel.checkpoint()

    async def receive_some(self, max_bytes: int | None = None) -> bytes:
        """Return received data; none at the end."""
        while not self._received and not self._ended:
            for event in await self._events():
                self._handle(event)
            # Do not wait for the lock: the `send_all` that holds it may itself wait for this end to read.
            if self._pending_answer and not self._write_lock.locked():
                async with self._write_lock:
                    with suppress(*GONE):  # what has arrived is still read
                        await self._below.send_all(self._take_answer())
        size = min(max_bytes or len(self._received), len(self._received))
        data = bytes(self._received[:size])
        del self._received[:size]
        return data

    async def _events(self) -> list[object]:
        piece = await self._below.receive_some(RECEIVE_BYTES)
        try:
            self._protocol.receive_data(bytes(piece) or None)
            events: list[object] = list(self._protocol.events())
        except ProtocolError as error:
            raise trio.BrokenResourceError(f"the other end does not speak WebSocket: {error}") from error
        if not piece and not events:
            raise trio.BrokenResourceError("the connection ended")
        return events

    def _handle(self, event: object) -> None:
        match event:
            case BytesMessage():
                self._received += event.data
            case Ping():
                self._pending_answer = self._protocol.send(event.response())  # the newest is enough (RFC 6455, 5.5.3)
            case CloseConnection():
                self._ended = True
                if self._protocol.state is ConnectionState.REMOTE_CLOSING:  # else the connection is gone already
                    self._pending_answer = self._protocol.send(event.response())  # RFC 6455, 5.5.1
            case TextMessage():
                raise trio.BrokenResourceError("the other end sends text")

    async def aclose(self) -> None:
        """Close the connection below. What runs inside says goodbye by itself."""
        await self._below.aclose()
