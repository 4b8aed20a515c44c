"""Connections that pass a firewall as web traffic: WebSocket (RFC 6455, by wsproto), optionally over TLS.

The layers from the bottom: `SocketStream`, a proxy's tunnel, TLS, `WebSocketStream`, `WebConnection`. The channel runs
inside, so it does not matter whether the peer or a load balancer terminates TLS.
"""

import ssl
from contextlib import suppress

import trio
from libp2p.abc import IRawConnection
from libp2p.io.abc import ReadWriteCloser
from libp2p.io.exceptions import ConnectionClosedError
from libp2p.network.connection.raw_connection import RawConnection
from libp2p.transport.exceptions import OpenConnectionError
from wsproto import ConnectionType, WSConnection
from wsproto.connection import ConnectionState
from wsproto.events import AcceptConnection, BytesMessage, CloseConnection, Ping, RejectConnection, Request, TextMessage
from wsproto.utilities import ProtocolError, RemoteProtocolError

from p2pfl.core.errors import Unreachable
from p2pfl.core.ids import PeerId
from p2pfl.node.libp2p.reasons import explain
from p2pfl.node.libp2p.socket_connection import SocketConnection
from p2pfl.node.libp2p.tcp import TcpTransport
from p2pfl.node.network.addresses import Address
from p2pfl.node.network.proxies import Proxy, ProxyRefused
from p2pfl.node.network.site import Site, client_context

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


class SocketStream(trio.abc.Stream):
    """A TCP connection as trio's interface, so that TLS can run over it."""

    def __init__(self, socket: SocketConnection) -> None:
        self._socket = socket

    async def send_all(self, data: bytes | bytearray | memoryview) -> None:
        """Send all of `data`."""
        try:
            await self._socket.write(bytes(data))
        except ConnectionClosedError as error:
            raise trio.BrokenResourceError(str(error)) from error

    async def wait_send_all_might_not_block(self) -> None:
        """Return at once: `send_all` waits."""
        await trio.lowlevel.checkpoint()

    async def receive_some(self, max_bytes: int | None = None) -> bytes:
        """Return received data; none at the end."""
        try:
            return await self._socket.read_some(max_bytes or RECEIVE_BYTES)
        except ConnectionClosedError as error:
            raise trio.BrokenResourceError(str(error)) from error

    async def aclose(self) -> None:
        """Close the socket."""
        await self._socket.close()


class WebConnection(ReadWriteCloser):
    """A connection over WebSocket or TLS, used like a `SocketConnection`."""

    def __init__(self, socket: SocketConnection, stream: trio.abc.Stream, received: bytes = b"") -> None:
        self._socket = socket
        self._stream = stream
        self._leftover = bytearray(received)

    def admit(self, peer: PeerId) -> None:
        """See `SocketConnection.admit`."""
        self._socket.admit(peer)

    async def read(self, n: int | None = None) -> bytes:
        """Return `n` bytes, or fewer at the end of the connection; without `n`, at least one.

        Raises:
            ConnectionClosedError: the connection broke or was closed here.
        """
        wanted = 1 if n is None else n
        while len(self._leftover) < wanted:
            try:
                piece = await self._stream.receive_some(RECEIVE_BYTES)
            except GONE as error:
                raise ConnectionClosedError(str(error) or "the connection is gone", transport="ws") from error
            if not piece:
                break
            self._leftover += piece
        size = len(self._leftover) if n is None else min(n, len(self._leftover))
        data = bytes(self._leftover[:size])
        del self._leftover[:size]
        return data

    async def write(self, data: bytes) -> None:
        """Send all of `data`.

        Raises:
            ConnectionClosedError: the connection broke or was closed here.
        """
        try:
            await self._stream.send_all(data)
        except GONE as error:
            raise ConnectionClosedError(str(error) or "the connection is gone", transport="ws") from error

    async def close(self) -> None:
        """Close the socket."""
        await self._socket.close()

    def get_remote_address(self) -> tuple[str, int] | None:
        """Return the other end's IP address and port; None if the socket is closed."""
        return self._socket.get_remote_address()


async def connect(tcp: TcpTransport, site: Site, address: Address) -> IRawConnection:
    """Connect to an address, through the site's proxy if the address says so.

    Raises:
        OpenConnectionError: nobody answers there; its cause is the system's error.
        Unreachable: something else than a peer answers.
    """
    proxy = site.proxy if address.proxied else None
    if proxy is None:
        socket = await tcp.connect(address.scoped_host, address.port)
    else:
        try:
            socket = await tcp.connect(proxy.host, proxy.port)
        except OpenConnectionError as error:
            raise ProxyRefused(f"{proxy} does not answer: {explain(error)}") from error
    try:
        return RawConnection(await _with_layers(socket, address, proxy), True)
    except BaseException as error:
        socket.abort()
        if isinstance(error, GONE):
            raise Unreachable(_reason(error)) from error
        raise


async def _with_layers(socket: SocketConnection, address: Address, proxy: Proxy | None) -> ReadWriteCloser:
    """Return the connection inside the layers that it needs, in this order: the proxy's tunnel, TLS, WebSocket."""
    stream: trio.abc.Stream = SocketStream(socket)
    is_proxy_secure = proxy is not None and proxy.secure
    early_data = b""  # the first bytes from the peer at `address`, if they were read along with the proxy's answer
    if proxy is not None:
        if is_proxy_secure:
            stream = _tls(stream, proxy.host)
        early_data = await proxy.connect(stream, address)
    if address.web:  # a server of TLS or WebSocket does not speak first, so there is no early data
        host = address.name or address.host
        if address.tls:
            stream = _tls(stream, host)
        web = WebSocketStream(stream, ConnectionType.CLIENT)
        await web.open(host_header(host, address.port, address.tls))
        return WebConnection(socket, web)
    if is_proxy_secure:
        return WebConnection(socket, stream, early_data)
    socket.put_back(early_data)
    return socket


def host_header(host: str, port: int, is_tls: bool) -> str:
    """Return the header `Host` (RFC 6455, 4.1): an IPv6 address in brackets, and any port but the usual one."""
    host = f"[{host}]" if ":" in host else host
    usual_port = 443 if is_tls else 80
    return host if port == usual_port else f"{host}:{port}"


def _tls(below: trio.abc.Stream, name: str) -> trio.abc.Stream:
    return trio.SSLStream(below, client_context(), server_hostname=name, https_compatible=True)


def _reason(error: BaseException) -> str:
    cause = error.__cause__
    if isinstance(cause, ssl.SSLCertVerificationError):
        advice = "if your own authority signed it, let SSL_CERT_FILE name a file with that authority's certificate"
        return f"its certificate is refused: {cause.verify_message}; {advice}"
    if isinstance(cause, ssl.SSLError):
        return f"it does not speak TLS as expected: {cause.reason or cause}"
    return str(error) or "the connection broke"


async def accept(site: Site, socket: SocketConnection, address: Address) -> ReadWriteCloser:
    """Return an accepted connection as the peers inside use it.

    Args:
        site: has the certificate for TLS.
        socket: the connection.
        address: where it was accepted.

    Raises:
        Unreachable: the other end does not want a WebSocket.
    """
    if not address.web:
        return socket
    stream: trio.abc.Stream = SocketStream(socket)
    if address.tls and site.certificate is not None:
        stream = trio.SSLStream(stream, site.certificate.context(), server_side=True, https_compatible=True)
    web = WebSocketStream(stream, ConnectionType.SERVER)
    await web.accept()
    return WebConnection(socket, web)
