"""A Unix socket between a job's process and the standing peer. `job_transport.py` describes the protocol."""

import json
import socket
from contextlib import AbstractContextManager
from dataclasses import dataclass
from typing import Any

import trio

from p2pfl.core.errors import StreamReset
from p2pfl.core.ids import PeerId
from p2pfl.node.consortium.ledger_file import LEDGER_FOLDER
from p2pfl.node.disk.home import Home
from p2pfl.node.disk.socket_paths import short_address
from p2pfl.node.network.transport import Taker

SOCKET_FILE = "peer.sock"
BUFFER_BYTES = 4 << 20
"""The size that is asked for a socket's buffer. Linux gives at most twice `net.core.wmem_max`."""
READ_AHEAD = 16 * 1024
"""Shorter reads are served from a buffer of this size, so that a small message takes one system call."""
MAX_REQUEST = 64 * 1024
BROKEN = (OSError, trio.ClosedResourceError)


def socket_address(home: Home) -> AbstractContextManager[str]:
    """Give an address of the standing peer's socket, which lasts as long as the context."""
    return short_address(home.path / LEDGER_FOLDER / SOCKET_FILE)


@dataclass
class Traffic:
    """The bytes on all lanes of one transport."""

    received: int = 0
    sent: int = 0


class SocketLane:
    """A socket to the standing peer, as a `p2pfl.node.network.transport.DuplexStream`. A reset looks like a clean end.

    Attributes:
        peer: the member at the other end.
        traffic: where it counts its bytes.
    """

    def __init__(self, sock: trio.socket.SocketType, traffic: Traffic | None = None) -> None:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, BUFFER_BYTES)
        self.socket = sock
        self.peer = PeerId("")
        self.traffic = traffic or Traffic()
        self._ahead = memoryview(b"")
        """What has been received and not yet read; see `READ_AHEAD`."""

    @property
    def is_closed(self) -> bool:
        """Whether this end is closed."""
        return self.socket.fileno() < 0

    async def write(self, data: bytes | bytearray | memoryview) -> None:
        """Send all of `data`."""
        view = memoryview(data).cast("B")
        try:
            while view:  # Counted piece by piece, because callers watch the count to see whether a write is stuck.
                sent = await self.socket.send(view)
                self.traffic.sent += sent
                view = view[sent:]
        except BaseException as error:
            self.socket.close()
            if isinstance(error, BROKEN):
                raise self._broken() from error
            raise

    def write_now(self, data: bytes) -> bool:  # noqa: ARG002
        """Return False: sending without waiting must send all or nothing, which a socket cannot promise."""
        return False

    def divert(self, taker: Taker) -> None:
        """Ignore this optional shortcut for arriving data. All data comes through `read_into`."""

    async def read_into(self, view: memoryview) -> bool:
        """Fill `view`; return False if the lane has ended before its first byte."""
        filled = 0
        try:
            while filled < len(view) and (size := await self._read_some(view[filled:])):
                filled += size
        except BROKEN as error:
            raise self._broken() from error
        except BaseException:
            if filled:  # cancelled half way: these bytes are lost, so no later read would make sense
                self.socket.close()
            raise
        self.traffic.received += filled
        if 0 < filled < len(view):
            raise self._broken()
        return filled > 0

    async def _read_some(self, view: memoryview) -> int:
        if not self._ahead:
            if len(view) >= READ_AHEAD:
                return await self.socket.recv_into(view)
            self._ahead = memoryview(await self.socket.recv(READ_AHEAD))
        size = min(len(view), len(self._ahead))
        view[:size] = self._ahead[:size]
        self._ahead = self._ahead[size:]
        return size

    async def reset(self) -> None:
        """Close the socket. What has been written still arrives."""
        self.socket.close()

    close = reset

    async def say(self, **values: object) -> None:
        """Send a request or an answer."""
        body = json.dumps(values).encode()
        await self.write(len(body).to_bytes(4, "big") + body)

    async def hear(self) -> dict[str, Any]:
        """Read a request or an answer."""
        length = bytearray(4)
        if not await self.read_into(memoryview(length)):
            raise self._broken()
        size = int.from_bytes(length, "big")
        if not 0 < size <= MAX_REQUEST:
            raise self._broken()
        body = bytearray(size)
        if not await self.read_into(memoryview(body)):
            raise self._broken()
        return dict(json.loads(body))

    def _broken(self) -> StreamReset:
        return StreamReset(f"{self.peer or 'the standing peer'}: the stream broke")
