"""Connections that look like web traffic to a firewall: WebSocket (RFC 6455), and TLS below it.

Our own encrypted channel runs inside, so it does not matter who ends the TLS connection: the peer itself, or a load
balancer before it.

`connect` and `accept` stack the layers that an address needs, from the bottom: `SocketStream` (TCP), a proxy's tunnel,
TLS, `WebSocketStream`. On top, `WebConnection` gives the stack the methods that libp2p expects.
"""

import ssl

import trio
from libp2p.abc import IRawConnection
from libp2p.io.abc import ReadWriteCloser
from libp2p.io.exceptions import ConnectionClosedError
from libp2p.network.connection.raw_connection import RawConnection
from libp2p.transport.exceptions import OpenConnectionError
from wsproto import ConnectionType

from p2pfl.core.errors import Unreachable
from p2pfl.core.ids import PeerId
from p2pfl.node.libp2p.reasons import explain
from p2pfl.node.libp2p.socket_connection import SocketConnection
from p2pfl.node.libp2p.tcp import TcpTransport
from p2pfl.node.libp2p.websocket_stream import GONE, RECEIVE_BYTES, WebSocketStream
from p2pfl.node.network.addresses import Address
from p2pfl.node.network.proxies import Proxy, ProxyRefused
from p2pfl.node.network.site import Site, client_context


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
