"""The TCP sockets below libp2p: connects, listens, counts bytes, and closes all sockets at the end.

Limits the number of connections: those of members per member, and those of unidentified peers in `strangers`.
"""

import errno
import ipaddress
import logging
import os
import socket
import sys
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass, replace

import trio
from libp2p.abc import IListener, IRawConnection, ITransport
from libp2p.custom_types import THandler
from libp2p.io.abc import ReadWriteCloser
from libp2p.io.exceptions import ConnectionClosedError
from libp2p.network.connection.raw_connection import RawConnection
from libp2p.transport.exceptions import OpenConnectionError
from multiaddr import Multiaddr

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.ids import PeerId
from p2pfl.node.libp2p.strangers import Strangers
from p2pfl.node.network.addresses import Address, parse
from p2pfl.node.network.transport import RefusalHandler

logger = logging.getLogger(__name__)

READ_SIZE = 256 * 1024
"""Bytes to read per system call: four Noise records, or many small frames. Measured."""

BACKLOG = 128
"""Connections that the kernel may queue before we accept them; libp2p's number."""

STRANGER_READ_SIZE = 2 * 1024
"""Bytes to read per system call from an unidentified peer, so that all of them together take little memory."""

CONNECTIONS_PER_PEER = 3
"""Most connections to one peer; with more, the oldest is closed. Two peers that dial each other at the same time have
two, and a restart adds one."""

WRAP_DEADLINE = 10.0
"""Longest time for TLS and the beginning of a WebSocket, in seconds; libp2p's default for a handshake."""

ACCEPT_PAUSE = 0.1
"""Seconds to wait if the system has no file descriptor or memory for another connection; trio's number."""

UNSENT_SLOW, UNSENT_FAST = 16 * 1024, 2 << 20
"""Bytes that may wait in the kernel to be sent, and so delay a control message. The first is trio's number. On a fast
connection the second takes 0.13 s at most, and saves a wait and a system call for nearly each large record."""

ALLOW_MORE_FILES = "; raise the limit with ulimit -n"


@dataclass
class ByteCount:
    """Bytes received and sent by the sockets of one transport, without TCP's own."""

    received: int = 0
    sent: int = 0


class SocketConnection(ReadWriteCloser):
    """A TCP connection. It reads large pieces from the kernel, and returns exactly as much as was asked for."""

    def __init__(self, stream: trio.SocketStream, transport: "TcpTransport") -> None:
        self._stream = stream
        self._transport = transport
        self._leftover = bytearray()
        """Data that was received and not returned yet."""
        self._is_drained = False
        """Whether the last read into a caller's memory took all that the kernel had."""
        self._low_water = 1
        """With how many bytes the socket counts as readable; see `_wake_at`."""
        self.closed = trio.Event()
        self.peer: PeerId | None = None
        """The other end, once a handshake has proved who it is."""

    def admit(self, peer: PeerId) -> None:
        """Record the identity of the other end, after its handshake.

        If the peer has more than `CONNECTIONS_PER_PEER` connections now, the oldest are closed.
        """
        self.peer = peer
        self._transport.admitted(self)

    async def read(self, n: int | None = None) -> bytes:
        """Return `n` bytes, or fewer at the end of the connection; without `n`, at least one.

        libp2p's `read_exactly` gives up after 101 reads. Returning everything at once avoids that on slow connections.
        At most `n` + `READ_SIZE` bytes are buffered, for an unidentified peer `n` + `STRANGER_READ_SIZE`.

        Raises:
            ConnectionClosedError: the connection broke or was closed here.
        """
        wanted = 1 if n is None else n
        while len(self._leftover) < wanted:
            piece = await self._receive()
            if not piece:
                break
            self._leftover += piece
        size = len(self._leftover) if n is None else min(n, len(self._leftover))
        with memoryview(self._leftover) as view:
            data = bytes(view[:size])
        del self._leftover[:size]
        return data

    async def read_some(self, most: int) -> bytes:
        """Wait for data, and return at most `most` bytes; none at the end of the connection.

        Raises:
            ConnectionClosedError: the connection broke or was closed here.
        """
        if not self._leftover:
            return await self._receive(most)
        data = bytes(self._leftover[:most])
        del self._leftover[:most]
        return data

    def put_back(self, data: bytes) -> None:
        """Return data to the connection, to be read first."""
        self._leftover[:0] = data

    async def _receive(self, most: int = READ_SIZE) -> bytes:
        try:
            self._wake_at(1)
            piece = await self._stream.receive_some(min(most, STRANGER_READ_SIZE if self.peer is None else READ_SIZE))
        except (trio.BrokenResourceError, trio.ClosedResourceError) as error:
            raise ConnectionClosedError("the TCP connection is gone", transport="tcp") from error
        self._transport.count.received += len(piece)
        return bytes(piece)

    async def receive_into(self, view: memoryview, expected: int = 1) -> int:
        """Wait for data, and receive it directly into `view`; return its size, or 0 at the end of the connection.

        Args:
            view: writable bytes.
            expected: the caller has no use for fewer bytes, so this may wait for all of them.

        Raises:
            ConnectionClosedError: the connection broke or was closed here.
        """
        if self._leftover:
            size = min(len(self._leftover), len(view))
            view[:size] = self._leftover[:size]
            del self._leftover[:size]
            return size
        try:
            self._wake_at(expected)
            # trio's `recv_into` tries before it waits, which is in vain if the last call took all that there was.
            if self._is_drained and (descriptor := self._stream.socket.fileno()) >= 0:
                await trio.lowlevel.wait_readable(descriptor)
                if size := self.receive_now(view):
                    return size
            size = await self._stream.socket.recv_into(view)
        except (OSError, trio.ClosedResourceError) as error:
            raise ConnectionClosedError("the TCP connection is gone", transport="tcp") from error
        self._transport.count.received += size
        self._is_drained = size < len(view)
        return size

    def _wake_at(self, size: int) -> None:
        """Have the socket count as readable only with so many bytes, and not with every packet.

        Linux still reports it when its buffer is full, and at the end of the connection. Other systems are untested.
        """
        if size != self._low_water and sys.platform == "linux":
            with suppress(OSError):  # some sandboxes lack the option
                self._stream.socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, size)
            self._low_water = size

    def set_fast(self, is_fast: bool) -> None:
        """Choose between `UNSENT_SLOW` and `UNSENT_FAST`, where the system has such a limit."""
        with suppress(OSError, AttributeError):
            unsent = UNSENT_FAST if is_fast else UNSENT_SLOW
            self._stream.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NOTSENT_LOWAT, unsent)

    def receive_now(self, view: memoryview) -> int:
        """Receive available data into `view`, without waiting and without a checkpoint; return its size.

        The size is 0 if there is no data, and at the end of the connection; `receive_into` tells the difference.

        Raises:
            ConnectionClosedError: the connection broke or was closed here.
        """
        if self._leftover:
            return 0
        try:
            size = os.readv(self._stream.socket.fileno(), (view,))
        except BlockingIOError:
            return 0
        except OSError as error:
            raise ConnectionClosedError("the TCP connection is gone", transport="tcp") from error
        self._transport.count.received += size
        self._is_drained = size < len(view)
        return size

    def send_now(self, data: memoryview) -> int:
        """Send as much of `data` as the kernel accepts at once; return how much. Do not call it while `write` runs.

        Raises:
            ConnectionClosedError: the connection broke or was closed here.
        """
        try:
            # trio's sockets are non-blocking, but have no public function to send without a checkpoint.
            size = os.write(self._stream.socket.fileno(), data)
        except BlockingIOError:
            return 0
        except OSError as error:
            raise ConnectionClosedError("the TCP connection is gone", transport="tcp") from error
        self._transport.count.sent += size
        return size

    async def send_rest(self, data: memoryview) -> None:
        """Send what `send_now` has left. `write` would try in vain before each wait, for another turn of the loop.

        Raises:
            ConnectionClosedError: the connection broke or was closed here.
        """
        while data:
            with suppress(trio.ClosedResourceError):  # `send_now` reports that
                if (descriptor := self._stream.socket.fileno()) >= 0:
                    await trio.lowlevel.wait_writable(descriptor)
            data = data[self.send_now(data) :]

    async def write(self, data: bytes | memoryview) -> None:
        """Send all of `data`.

        Raises:
            ConnectionClosedError: the connection broke or was closed here.
        """
        try:
            await self._stream.send_all(data)
        except (trio.BrokenResourceError, trio.ClosedResourceError) as error:
            raise ConnectionClosedError("the TCP connection is gone", transport="tcp") from error
        self._transport.count.sent += len(data)

    async def close(self) -> None:
        """Close the socket. Data that was sent is still delivered, unless there is unread received data."""
        self.abort()
        await trio.lowlevel.checkpoint()

    def abort(self) -> None:
        """Close the socket, without a checkpoint. Tasks that read or write it get an error."""
        self._stream.socket.close()
        self._transport.forget(self)
        self.closed.set()

    def get_remote_address(self) -> tuple[str, int] | None:
        """Return the other end's IP address and port; None if the socket is closed."""
        try:
            name = self._stream.socket.getpeername()
        except OSError:
            return None
        return str(name[0]), int(name[1])


Wrap = Callable[[SocketConnection, Address], Awaitable[ReadWriteCloser]]


async def _as_it_is(connection: SocketConnection, address: Address) -> ReadWriteCloser:
    del address
    return connection


class TcpListener(IListener):
    """A listening socket, and the connections that it accepted."""

    background_nursery: trio.Nursery  # set by libp2p's swarm before it calls listen()

    def __init__(self, handler: THandler, transport: "TcpTransport") -> None:
        self._handler = handler
        self._transport = transport
        self._scope = trio.CancelScope()
        self._listener: trio.SocketListener | None = None
        self._address = Address("ip4", "0.0.0.0")  # noqa: S104 - until it listens

    async def listen(self, maddr: Multiaddr) -> None:
        """Listen at an address, and accept connections in the background.

        Raises:
            OpenConnectionError: the address cannot be bound. libp2p ignores this exception, so the reason is also
                stored in `TcpTransport.bind_error`.
        """
        try:
            self._address = parse(str(maddr))
            self._listener = await bind(self._address)
        except OSError as error:
            self._transport.bind_error = error
            raise OpenConnectionError(f"cannot listen on {maddr}: {error}") from error
        self._transport.listeners.append(self)
        self.background_nursery.start_soon(self._serve, self._listener)

    async def _serve(self, listener: trio.SocketListener) -> None:
        with self._scope:
            async with trio.open_nursery() as nursery:
                while True:
                    try:
                        stream = await listener.accept()
                    except OSError as error:
                        # Probably there are no file descriptors left. Closing an unidentified connection frees one.
                        if not self._transport.make_room(error):
                            await trio.sleep(ACCEPT_PAUSE)
                        continue
                    nursery.start_soon(self._accept, self._transport.receive(stream))

    async def _accept(self, connection: SocketConnection) -> None:
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._handle, connection)
                await connection.closed.wait()
                # libp2p's handler returns only when the host stops, and counts as an open connection until then.
                # Without this, a host would stop accepting after some hundred connections.
                nursery.cancel_scope.cancel()
        finally:
            connection.abort()

    async def _handle(self, connection: SocketConnection) -> None:
        try:
            with trio.fail_after(WRAP_DEADLINE):
                wrapped = await self._transport.wrap(connection, self._address)
            await self._handler(wrapped)
        except Exception as error:  # noqa: BLE001 - an error of one connection must not stop the listener
            logger.debug("an incoming connection failed: %r", error)
        finally:
            connection.abort()

    def get_addrs(self) -> tuple[Multiaddr, ...]:
        """Return the address that the socket is bound to, with its actual port."""
        if self._listener is None:
            return ()
        ip, port = self._listener.socket.getsockname()[:2]
        return (Multiaddr(str(replace(self._address, host=str(ip).partition("%")[0], port=port))),)

    async def close(self) -> None:
        """Stop accepting, and close all accepted connections."""
        self.abort()
        await trio.lowlevel.checkpoint()

    def abort(self) -> None:
        """Stop accepting, without a checkpoint."""
        self._scope.cancel()
        if self._listener is not None:
            self._listener.socket.close()
            self._listener = None


class TcpTransport(ITransport):
    """All sockets of one host.

    In contrast to libp2p's transport it does not set SO_REUSEPORT, so two hosts cannot share a port by accident.

    Args:
        count: counts received and sent bytes.
        on_refused: called when an unidentified connection is closed to make room, and when the system refuses one.
        wrap: given a connection and where it was accepted, returns what the peers inside use.
    """

    def __init__(
        self, count: ByteCount, on_refused: RefusalHandler = lambda *_: None, wrap: Wrap | None = None
    ) -> None:
        self.wrap: Wrap = wrap or _as_it_is
        self.count = count
        self.connections: dict[SocketConnection, None] = {}  # the oldest first
        self.strangers: Strangers[SocketConnection] = Strangers()
        self.listeners: list[TcpListener] = []
        self.bind_error: Exception | None = None
        self._on_refused = on_refused

    async def dial(self, maddr: Multiaddr) -> IRawConnection:
        """Connect to an IP address, for libp2p's own dials; see `connect`."""
        address = parse(str(maddr))
        return RawConnection(await self.connect(address.scoped_host, address.port), True)

    async def connect(self, host: str, port: int) -> SocketConnection:
        """Connect to a host. trio sets TCP_NODELAY.

        Raises:
            OpenConnectionError: nobody answers there; its cause is the system's error.
        """
        try:
            stream = await trio.open_tcp_stream(host, port)
        except OSError as error:
            raise OpenConnectionError(str(error)) from (error.__cause__ or error)
        return self.adopt(stream)

    def adopt(self, stream: trio.SocketStream) -> SocketConnection:
        """Add a connected socket."""
        connection = SocketConnection(stream, self)
        self.connections[connection] = None
        return connection

    def receive(self, stream: trio.SocketStream) -> SocketConnection:
        """Add an accepted socket of an unidentified peer. If there are too many, another one is closed."""
        connection = self.adopt(stream)
        address = connection.get_remote_address()
        self.strangers.enter(connection, address[0] if address else "0.0.0.0")  # noqa: S104 - closed already
        while (surplus := self.strangers.surplus()) is not None:
            oldest, source = surplus
            self._on_refused(source, "holds too many connections without a handshake; the oldest was closed")
            oldest.abort()
        return connection

    def make_room(self, error: OSError) -> bool:
        """Close an unidentified connection, after the system refused a new one; return False if there is none."""
        is_process_limit = error.errno == errno.EMFILE
        self._on_refused("incoming connections", f"{error.strerror}{ALLOW_MORE_FILES if is_process_limit else ''}")
        largest = self.strangers.largest()
        if largest is None:
            return False
        oldest, _ = largest
        oldest.abort()
        return True

    def admitted(self, connection: SocketConnection) -> None:
        """Handle a finished handshake: if the peer has too many connections now, close the oldest."""
        self.strangers.leave(connection)
        for older in self.of(connection.peer)[:-CONNECTIONS_PER_PEER]:
            older.abort()

    def of(self, peer: PeerId | None) -> list[SocketConnection]:
        """Return the connections of an identified peer, the oldest first."""
        return [connection for connection in self.connections if connection.peer == peer]

    def forget(self, connection: SocketConnection) -> None:
        """Remove a closed connection."""
        self.connections.pop(connection, None)
        self.strangers.leave(connection)

    def abort_peer(self, peer: PeerId) -> None:
        """Close all connections of an identified peer."""
        for connection in self.of(peer):
            connection.abort()

    def abort_all(self) -> None:
        """Close every socket, listening ones first."""
        for listener in self.listeners:
            listener.abort()
        for connection in list(self.connections):
            connection.abort()

    def create_listener(self, handler_function: THandler) -> IListener:
        """Return a new listener."""
        return TcpListener(handler_function, self)

    def can_dial(self, maddr: Multiaddr) -> bool:
        """Return whether this is an IP address with a TCP port."""
        try:
            address = parse(str(maddr))
        except InvalidConfig:
            return False
        return address.is_ip and not address.relay

    def can_listen(self, maddr: Multiaddr) -> bool:
        """Return the same as `can_dial`."""
        return self.can_dial(maddr)

    def protocols(self) -> list[str]:
        """Return the multiaddress protocols of this transport."""
        return ["tcp"]


def is_address_in_use(error: Exception) -> bool:
    """Return whether an address could not be bound because another socket uses it."""
    return isinstance(error, OSError) and error.errno == errno.EADDRINUSE


def is_family_missing(error: Exception | None, address: Address) -> bool:
    """Return whether all addresses of a family could not be bound because this machine has none of them."""
    is_everywhere = address.is_ip and ipaddress.ip_address(address.host).is_unspecified
    return is_everywhere and isinstance(error, OSError) and error.errno in (errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT)


async def bind(address: Address) -> trio.SocketListener:
    """Listen at an address. SO_REUSEADDR ignores old connections only; a second listener at the address still fails.

    Raises:
        OSError: it cannot be bound.
    """
    sock = trio.socket.socket(socket.AF_INET6 if address.kind == "ip6" else socket.AF_INET, socket.SOCK_STREAM)
    try:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        if sock.family == socket.AF_INET6:
            sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
        await sock.bind((address.scoped_host, address.port))
        sock.listen(BACKLOG)
        return trio.SocketListener(sock)
    except BaseException:
        sock.close()
        raise
