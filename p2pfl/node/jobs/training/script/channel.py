"""Carries messages between a peer and its script, over a Unix socket that only their user can open. No torch.

The two send in turns. A message of `messages.py` is packed as a dict of JSON values, with two special entries:

* `tensors`: a `RawTensor` by name, in shared memory, which spares the copies through the kernel. The memory has no
  name: only a process that gets its descriptor can map it, and it is freed when both have ended.
* `kept`: the script's kept state. It is sent as a list of parts, which spares a copy, and received in one piece.
  A large one goes into a file, while the peer already works with the tensors.

On the socket, a message is one byte, `_SIZES`, the JSON with the tensors' layout, and `kept`. That byte says which of
two shared memories has the tensors, and carries its descriptor if it is new.
"""

import ctypes
import errno
import json
import mmap
import os
import selectors
import socket
import struct
import tempfile
import weakref
from collections.abc import Iterator, Mapping
from concurrent.futures import Future, wait
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np

from p2pfl.core.arrays import copy_all
from p2pfl.core.errors import InvalidConfig
from p2pfl.learning.tensors.raw_tensor import RawTensor
from p2pfl.node.disk.background import in_background
from p2pfl.node.disk.kept_file import PIECE_BYTES, KeptFile
from p2pfl.node.disk.run_files import SOCKET_FILE
from p2pfl.node.disk.socket_paths import short_address

_ALIGNMENT = 64
"""In bytes. Each tensor starts at a multiple of it."""

Layout = dict[str, dict[str, Any]]
"""For each tensor's name its `dtype` and `shape`, and the `start` and `end` of its bytes in the memory."""

SCRIPT = "P2PFL_SCRIPT"
"""A script that starts its peer passes its own process id in this environment variable."""
MAX_MESSAGE = 1 << 37
"""In bytes: a model of 8 billion parameters with the state of Adam."""
MAX_SAME_KEYS = 64
"""The most values that a script may require to be equal at all members, with `p2pfl.join(same=...)`."""
KEPT_IN_MEMORY = 1 << 20
"""In bytes. For a state up to this size, syncing one more file would cost more than its memory."""
KEPT_SECONDS = 60.0
"""A script that sends nothing of its `kept` for so long counts as gone, since a checkpoint waits for it. A guess."""
_MAX_SEND = 1 << 30
"""In bytes. macOS refuses to send 2 GiB or more in one call."""
_SIZES = struct.Struct("<QQ")
"""The number of bytes of a message's JSON, and of its `kept`."""
_TIMEVAL = struct.Struct("ll")
_MFD_CLOEXEC = 1  # Linux's memfd.h
_NO_SIGNAL = getattr(socket, "MSG_NOSIGNAL", 0)
"""With this flag, a write to a closed socket raises an error. Without it, SIGPIPE could kill the script."""


class Channel:
    """One end of the connection. Its methods raise `ConnectionError` when the other end is gone."""

    def __init__(self, connection: socket.socket) -> None:
        connection.settimeout(None)  # whatever default the script has set
        self._socket = connection
        self._owner = os.getpid()
        self._is_broken = False
        """Whether the socket may still hold the rest of a message."""
        self._memories = (_SharedTensors(), _SharedTensors())
        self._arriving: list[Future[KeptFile | None]] = []
        """The `kept` of the last message, until that has left the socket."""
        weakref.finalize(self, connection.close)

    def send(self, message: Mapping[str, Any], *, follows: bool = False) -> None:
        """Send a message. Its tensors overwrite those of the last one, unless it `follows` that without an answer."""
        shared = self._memories[follows]
        values = dict(message)
        tensors = values.pop("tensors", {})
        kept_parts = values.pop("kept", [])
        layout, size = _layout_of(tensors)
        head = json.dumps(values | {"tensors": layout}).encode()
        descriptor = None if shared.suits(size) else _new_memory(size)
        try:
            if descriptor is not None:
                shared.map(descriptor)
            shared.write(tensors, layout)
            self._send_first_byte(follows, descriptor)
        finally:
            if descriptor is not None:
                os.close(descriptor)
        self._socket.sendall(_SIZES.pack(len(head), sum(map(len, kept_parts))) + head, _NO_SIGNAL)
        for part in (memoryview(each) for each in kept_parts):
            for start in range(0, len(part), _MAX_SEND):
                self._socket.sendall(part[start : start + _MAX_SEND], _NO_SIGNAL)

    def is_silent_for(self, seconds: float) -> bool:
        """Wait for the next message to begin, or the connection to end. Return True if neither happens in this time."""
        self.finish_receiving()
        with selectors.DefaultSelector() as selector:
            selector.register(self._socket, selectors.EVENT_READ)
            return not selector.select(seconds)

    def finish_receiving(self) -> None:
        """Wait until the last message has arrived in full, or never will. Until then, its sender reads nothing."""
        wait(self._arriving)
        self._arriving = []

    def receive(self, folder: Path | None = None) -> dict[str, Any]:
        """Wait for the next message. Its tensors are views of the shared memory, and valid until the next `send`.

        With a `folder`, a large `kept` is a `Future` of a `KeptFile` there. That has None if the other end goes before
        it has sent all, and can raise `StoreFailed`. Both end the connection.
        """
        self.finish_receiving()
        if self._is_broken:
            raise ConnectionError("the last message was cut short")
        first, descriptors, _, _ = socket.recv_fds(self._socket, 1, 1)  # with one descriptor or none
        shared = self._memories[any(first)]
        for descriptor in descriptors:
            shared.map(descriptor)
            os.close(descriptor)
        head_size, kept_size = _SIZES.unpack(self._read(_SIZES.size))
        if head_size + kept_size > MAX_MESSAGE:
            raise ConnectionError(f"a message of {head_size + kept_size} bytes")
        message: dict[str, Any] = json.loads(self._read(head_size))
        message["tensors"] = shared.read(message["tensors"])
        if folder is None or kept_size <= KEPT_IN_MEMORY:
            message["kept"] = self._read(kept_size)
        else:
            message["kept"] = in_background(partial(self._receive_kept, folder, kept_size))
            self._arriving = [message["kept"]]
        return message

    def _receive_kept(self, folder: Path, size: int) -> KeptFile | None:
        try:
            return KeptFile.receive(folder, self._pieces(size)).synced()
        except BaseException as error:
            with suppress(OSError):
                self._socket.shutdown(socket.SHUT_RDWR)
            self._is_broken = True
            if isinstance(error, OSError):
                return None
            raise

    def close(self) -> None:
        """End the connection, and give up the shared memory."""
        if os.getpid() == self._owner:  # A forked process that ends must leave its parent's connection alone.
            with suppress(OSError):
                self._socket.shutdown(socket.SHUT_RDWR)  # A loader's forked workers hold the socket, too.
            self.finish_receiving()
        self._socket.close()
        self._memories = (_SharedTensors(), _SharedTensors())

    def _send_first_byte(self, memory: int, descriptor: int | None) -> None:
        """Send the first byte of a message, and with it the descriptor of new shared memory, if there is any."""
        rights = []
        if descriptor is not None:
            rights.append((socket.SOL_SOCKET, socket.SCM_RIGHTS, struct.pack("i", descriptor)))
        self._socket.sendmsg([bytes([memory])], rights, _NO_SIGNAL)  # `socket.send_fds` drops its flags

    def _read(self, size: int) -> bytearray:
        content = bytearray(size)
        self._fill(memoryview(content))
        return content

    def _pieces(self, size: int) -> Iterator[memoryview]:
        """Yield so many bytes in pieces. Each overwrites the last."""
        buffer = memoryview(mmap.mmap(-1, PIECE_BYTES, mmap.MAP_PRIVATE))  # It begins at a page.
        self._limit_silence(KEPT_SECONDS)
        for start in range(0, size, len(buffer)):
            piece = buffer[: size - start]
            self._fill(piece)
            yield piece
        self._limit_silence(0)

    def _limit_silence(self, seconds: float) -> None:
        """Let a read fail after so long without a byte; 0 for never. Python's own timeout would also limit `send`."""
        whole, fraction = divmod(seconds, 1)
        with suppress(OSError):  # macOS refuses this once the other end has closed, when no read can block.
            self._socket.setsockopt(
                socket.SOL_SOCKET, socket.SO_RCVTIMEO, _TIMEVAL.pack(int(whole), int(1e6 * fraction))
            )

    def _fill(self, rest: memoryview) -> None:
        while rest:
            # One call for all, since each return must wait for the interpreter lock of a peer that is summing.
            if not (count := self._socket.recv_into(rest, min(len(rest), _MAX_SEND), socket.MSG_WAITALL)):
                raise ConnectionError("the other end is gone")
            rest = rest[count:]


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
        with short_address(folder / SOCKET_FILE) as address:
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
    """Connect to the peer of a run folder; None if none listens.

    Raises:
        InvalidConfig: the socket is out of reach, and waiting would not help.
    """
    path = folder / SOCKET_FILE
    connection = socket.socket(socket.AF_UNIX)
    try:
        with short_address(path) as address:
            connection.connect(address)
    except OSError as error:
        connection.close()
        is_absent = isinstance(error, FileNotFoundError | ConnectionError) or error.errno == errno.ENOTSOCK
        is_busy = isinstance(error, BlockingIOError | TimeoutError)
        if is_absent or is_busy:
            return None
        advice = "take a short path on a local disk"
        if isinstance(error, PermissionError):
            advice = "run the script and the peer as the same user"
        raise InvalidConfig(f"{path}: cannot reach this socket: {error.strerror}; {advice}") from error
    return Channel(connection)


def _layout_of(tensors: Mapping[str, RawTensor]) -> tuple[Layout, int]:
    """Return where these tensors go, and how many bytes they need."""
    layout = {}
    size = 0
    for name, tensor in tensors.items():
        layout[name] = {"dtype": tensor.dtype, "shape": tensor.shape, "start": size, "end": size + tensor.data.size}
        padding = -tensor.data.size % _ALIGNMENT
        size += tensor.data.size + padding
    return layout, size


def _new_memory(size: int) -> int:
    """Return the descriptor of new memory of so many bytes. The caller closes it."""
    # Unlike /dev/shm, this has no small limit in containers. conda's Python lacks `os.memfd_create` even on Linux.
    create = getattr(ctypes.CDLL(None), "memfd_create", None)
    descriptor: int = -1 if create is None else create(b"p2pfl-model", _MFD_CLOEXEC)
    if descriptor < 0:
        with tempfile.TemporaryFile() as file:  # The system writes it to the disk again and again.
            descriptor = os.dup(file.fileno())
    os.ftruncate(descriptor, size)
    return descriptor


class _SharedTensors:
    """One process's view of the memory. It has none until `map` is called."""

    def __init__(self) -> None:
        self._memory = np.empty(0, np.uint8)

    def suits(self, size: int) -> bool:
        """Return whether the memory can be reused for `size` bytes: they fit, and fill at least half of it."""
        return size == 0 or size <= self._memory.size <= 2 * size

    def map(self, descriptor: int) -> None:
        """Use this memory from now on."""
        self._memory = np.frombuffer(mmap.mmap(descriptor, 0), np.uint8)

    def write(self, tensors: Mapping[str, RawTensor], layout: Layout) -> None:
        """Copy tensors to their places."""
        copy_all([(self._memory[place["start"] : place["end"]], tensors[name].data) for name, place in layout.items()])

    def read(self, layout: Layout) -> dict[str, RawTensor]:
        """Return the tensors at these places, without a copy."""
        return {
            name: RawTensor(place["dtype"], tuple(place["shape"]), self._memory[place["start"] : place["end"]])
            for name, place in layout.items()
        }
