"""Messages between a peer and its script: dicts with tensors, over a Unix socket that only their user can open."""

import os
import socket
import struct
import weakref
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from p2pfl.core.errors import InvalidConfig
from p2pfl.learning.tensor_codec import decode, encode

SOCKET_FILE = "script.sock"
"""In the run folder."""
SCRIPT = "P2PFL_SCRIPT"
"""A variable in the environment of a peer that a script has started: the id of the script's process."""
MAX_MESSAGE = 1 << 37
"""In bytes: a model of 8 billion parameters with the state of Adam."""
_MAX_ADDRESS = 100
"""Addresses of Unix sockets have at most 104 bytes on macOS, and 108 on Linux."""


class Channel:
    """One end of the connection. Its methods raise `ConnectionError` when the other end is gone."""

    def __init__(self, connection: socket.socket) -> None:
        connection.settimeout(None)  # whatever default the script has set
        self._socket = connection
        weakref.finalize(self, connection.close)

    def send(self, values: dict[str, object]) -> None:
        """Send a message; see `p2pfl.learning.tensor_codec.encode`."""
        content = encode(values, "p2pfl.join: the state of what is kept")
        for part in (struct.pack("<Q", len(content)), content):
            self._socket.sendall(part, getattr(socket, "MSG_NOSIGNAL", 0))  # a script may have restored SIGPIPE

    def receive(self) -> dict[str, Any]:
        """Wait for the next message."""
        (size,) = struct.unpack("<Q", self._read(8))
        if size > MAX_MESSAGE:
            raise ConnectionError(f"a message of {size} bytes")
        return decode(self._read(size))  # type: ignore[arg-type]

    def close(self) -> None:
        """End the connection."""
        self._socket.close()

    def _read(self, size: int) -> bytearray:
        content = bytearray(size)
        rest = memoryview(content)
        while rest:
            if not (count := self._socket.recv_into(rest)):
                raise ConnectionError("the other end is gone")
            rest = rest[count:]
        return content


def listen(folder: Path) -> socket.socket:
    """Return the socket on which a peer awaits its script.

    Raises:
        InvalidConfig: the socket cannot be made, or another peer waits there.
    """
    if (other := connect(folder)) is not None:
        other.close()
        raise InvalidConfig(f"{folder}: another peer of this member waits for a script; stop it first")
    listener = socket.socket(socket.AF_UNIX)
    try:
        (folder / SOCKET_FILE).unlink(missing_ok=True)
        with _address(folder) as address:
            listener.bind(address)
        (folder / SOCKET_FILE).chmod(0o600)  # before anybody can connect: whoever does gets the model
        listener.listen()
    except OSError as error:
        listener.close()
        raise InvalidConfig(
            f"{folder}: cannot make a socket there: {error}; take a short path on a local disk"
        ) from error
    return listener


def connect(folder: Path) -> Channel | None:
    """Connect to the peer of a run folder; None if none listens."""
    connection = socket.socket(socket.AF_UNIX)
    try:
        with _address(folder) as address:
            connection.connect(address)
    except OSError:
        connection.close()
        return None
    return Channel(connection)


@contextmanager
def _address(folder: Path) -> Iterator[str]:
    """Yield the socket's address. On Linux, an open folder gives a long path a short name."""
    path = str(folder / SOCKET_FILE)
    if len(os.fsencode(path)) <= _MAX_ADDRESS or not Path("/proc/self/fd").is_dir():
        yield path
        return
    descriptor = os.open(folder, os.O_RDONLY)
    try:
        yield f"/proc/self/fd/{descriptor}/{SOCKET_FILE}"
    finally:
        os.close(descriptor)
