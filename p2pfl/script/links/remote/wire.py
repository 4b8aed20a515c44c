"""Messages and heartbeats on a pair of pipes, the same in both directions.

After the line `GREETING`, each frame is `HEARTBEAT`, or `MESSAGE` followed by: the header's size in 4 bytes, the header
in JSON, each tensor's bytes, the kept state, and the BLAKE3 hash of all that follows the size. The hash finds output of
a login shell that lands inside a tensor.

A large kept state may instead follow its message, which the other end can then use at once. It travels in frames of
`PIECE`, `PIECE_BYTES` of the state or its rest, and their hash.

Invariant: names, shapes and sizes are checked before memory is allocated for them.
"""

import json
import math
import queue
import selectors
import signal
import threading
import time
from collections import deque
from collections.abc import Iterable, Iterator, Mapping, Sequence
from concurrent.futures import Future
from contextlib import suppress
from importlib.metadata import version
from io import FileIO
from typing import Annotated, Any

import numpy as np
from blake3 import blake3
from numpy.typing import NDArray
from pydantic import BaseModel, Field, NonNegativeInt

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.text import printable, size_text
from p2pfl.learning.tensors.raw_tensor import DTYPES, Part, RawTensor, in_memory, item_size
from p2pfl.node.jobs.training.script.channel import MAX_MESSAGE
from p2pfl.node.jobs.training.script.messages import MOMENTS, START, Hello
from p2pfl.script.links.tensor_keys import is_personal
from p2pfl.script.links.terms import Terms

VERSION = 1
_NAME = b"p2pfl script-link "
GREETING = _NAME + f"{VERSION} of p2pfl {version('p2pfl-mesh')}\n".encode()
"""It names the release too, because the messages are those between a script and its peer, which have no version."""
HEARTBEAT = b"\x00"
MESSAGE = b"\x01"
PIECE = b"\x02"
PIECE_BYTES = 1 << 20
HEARTBEAT_SECONDS = 5.0
SILENCE_SECONDS = 60.0
"""After so long without a byte, the other end counts as gone."""
MAX_HEADER = 1 << 24
"""In bytes: room for the names and shapes of 100,000 tensors."""
_MAX_LINE = 120
_NOISE_ADVICE = "stop the login banner or the shell's startup files, such as ~/.bashrc, from printing to stdout"

Message = dict[str, Any]
"""JSON values, and `tensors` and `kept` as in `p2pfl.node.jobs.training.script.channel`. A received one also has
`following`, the parts of a kept state that is still arriving. To read one waits for it, and raises as `receive`.
`began` is the `time.monotonic` at its first byte."""
Shapes = Mapping[str, Sequence[int] | None]
"""The shape of each tensor by name; None allows any."""


class _Header(BaseModel):
    values: dict[str, Any]
    tensors: dict[str, tuple[str, Annotated[tuple[NonNegativeInt, ...], Field(max_length=64)]]]
    kept: NonNegativeInt
    following: NonNegativeInt = 0


class _Piece:
    def __init__(self, size: int) -> None:
        self._size = size
        self.content: Future[memoryview] = Future()

    def __len__(self) -> int:
        return self._size

    def __buffer__(self, flags: int, /) -> memoryview:
        return self.content.result()


def allowed_shapes(terms: Terms, hello: Hello | None = None) -> Shapes:
    """Return the tensors that may travel. The shapes of personal ones are open until a script's hello fixes them."""
    if hello is None:
        return {name: None if is_personal(terms.charter, name) else shape for name, shape in terms.shapes.items()}
    shapes = {**terms.shapes, **{name: tensor.shape for name, tensor in hello.tensors.items()}}
    return {**shapes, MOMENTS: None, **{START + name: shape for name, shape in shapes.items()}}


class Wire:
    """One end. A thread owns each pipe, so heartbeats go on while the caller trains, and no write can block it.

    Attributes:
        shapes: the tensors that the other end may send.
        is_greeted: whether the other end has sent its greeting.
        ended: set once nothing more will be received.
        exit_code: that of the command at the other end, once it has ended by itself.
    """

    def __init__(self, incoming: FileIO, outgoing: FileIO) -> None:
        self.shapes: Shapes = {}
        self.is_greeted = False
        self.exit_code: int | None = None
        self.ended = threading.Event()
        self._incoming = incoming
        self._outgoing = outgoing
        self._selector = selectors.PollSelector()
        self._selector.register(incoming, selectors.EVENT_READ)
        # The ends speak in turns, so each queue holds at most one message, what follows it, and the end.
        self._received: queue.SimpleQueue[Message | Exception] = queue.SimpleQueue()
        self._to_send: queue.SimpleQueue[list[Any] | None] = queue.SimpleQueue()
        self._awaited: deque[_Piece] = deque()
        self._writer = threading.Thread(target=self._write_all, daemon=True)
        self._writer.start()
        threading.Thread(target=self._read_all, daemon=True).start()

    def send(self, message: Mapping[str, Any]) -> None:
        """Start to send a message. Its tensors are not copied, and must not change until the other end has replied.

        Its entry `following` may have the parts of a kept state that the other end need not wait for.
        """
        self._to_send.put(encode(message))
        for piece in _pieces_of(message.get("following", ())):
            self._to_send.put([PIECE, *piece, _digest(piece)])

    def receive(self) -> Message:
        """Wait for the next message.

        Raises:
            ConnectionError: the other end is gone or silent.
            InvalidConfig: it has sent something that is no valid message.
        """
        message = self._received.get()
        if isinstance(message, Exception):
            self._received.put(message)
            raise message
        return message

    def close(self, seconds: float = 0.0) -> None:
        """Close the outgoing pipe after what was sent, and wait up to `seconds` for that."""
        self._to_send.put(None)
        self._writer.join(seconds)

    def _write_all(self) -> None:
        signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGPIPE})  # A script may have made that signal fatal.
        parts: list[Any] | None = [GREETING]
        with suppress(OSError), self._outgoing:  # The reader reports a lost connection.
            while parts is not None:
                while parts:
                    self._write(memoryview(parts.pop(0)))
                try:
                    parts = self._to_send.get(timeout=HEARTBEAT_SECONDS)
                except queue.Empty:
                    parts = [HEARTBEAT]

    def _write(self, rest: memoryview) -> None:
        while rest:
            rest = rest[self._outgoing.write(rest) :]

    def _read_all(self) -> None:
        try:
            _verify_greeting(self._read_line())
            self.is_greeted = True
            while True:
                self._read_frame()
        except Exception as error:  # noqa: BLE001 - `receive` raises it
            failure = ConnectionError(str(error)) if isinstance(error, OSError) else error
            self._received.put(failure)
            for piece in self._awaited:
                piece.content.set_exception(failure)
        finally:
            self._incoming.close()
            self.ended.set()

    def _read_frame(self) -> None:
        kind = self._read(1).tobytes()
        if kind == HEARTBEAT:
            return
        if kind == PIECE and self._awaited:
            content = self._read(len(self._awaited[0])).data
            self._verify_digest([content])
            self._awaited.popleft().content.set_result(content)
            return
        if kind != MESSAGE:
            raise _noise(self._read_line(kind))
        if self._awaited or not self._received.empty():
            raise invalid("a message out of turn")
        self._received.put(self._read_message())

    def _read_message(self) -> Message:
        began = time.monotonic()
        size = int.from_bytes(self._read(4).tobytes(), "big")
        if size > MAX_HEADER:
            raise invalid(f"a header of over {size_text(MAX_HEADER)}")
        text = self._read(size).tobytes()
        try:
            header = _Header.model_validate(json.loads(text))
        except (ValueError, RecursionError) as error:
            raise _damaged() from error
        sizes = {name: self._size_of(name, *layout) for name, layout in header.tensors.items()}
        if sum(sizes.values()) + header.kept + header.following > MAX_MESSAGE:
            raise invalid(f"a message of over {size_text(MAX_MESSAGE)}")
        tensors = {name: RawTensor(*layout, self._read(sizes[name])) for name, layout in header.tensors.items()}
        kept = self._read(header.kept).data
        self._verify_digest([text, *(tensor.data.data for tensor in tensors.values()), kept])
        following = [_Piece(min(PIECE_BYTES, left)) for left in range(header.following, 0, -PIECE_BYTES)]
        self._awaited.extend(following)
        return header.values | {"tensors": tensors, "kept": kept, "following": following, "began": began}

    def _verify_digest(self, parts: Sequence[Any]) -> None:
        digest = _digest(parts)
        if self._read(len(digest)).tobytes() != digest:
            raise _damaged()

    def _size_of(self, name: str, dtype: str, shape: tuple[int, ...]) -> int:
        """Return the number of bytes of an announced tensor, or refuse it."""
        if name not in self.shapes:
            raise invalid(f"the tensor {name[:_MAX_LINE]!r}, which the model lacks")
        expected = self.shapes[name]
        if expected is not None and shape != tuple(expected):
            raise invalid(f"{name!r} of shape {list(shape)} instead of {list(expected)}")
        if dtype not in DTYPES:
            raise invalid(f"{name!r} of an unknown dtype")
        return math.prod(shape) * item_size(dtype)

    def _read_line(self, line: bytes = b"") -> bytes:
        """Read up to the end of the first line with text, or as much of it as there is."""
        try:
            while len(line) < _MAX_LINE and not (line.strip() and line.endswith((b"\n", HEARTBEAT, MESSAGE))):
                line += self._read(1).tobytes()
        except ConnectionError:
            if GREETING.startswith(line):
                raise
        return line

    def _read(self, size: int) -> NDArray[np.uint8]:
        content = np.empty(size, np.uint8)  # takes memory only as the bytes arrive
        rest = content.data
        while rest:
            if not self._selector.select(SILENCE_SECONDS):
                raise ConnectionError(f"no heartbeat for {SILENCE_SECONDS:.0f} s")
            if not (count := self._incoming.readinto(rest)):
                raise ConnectionError("the connection was closed")
            rest = rest[count:]
        return content


def encode(message: Mapping[str, Any]) -> list[Any]:
    """Return the parts of a message's frame, without copying its tensors or the parts of its kept state."""
    values = dict(message)
    tensors = values.pop("tensors", {})
    kept = in_memory(values.pop("kept", []))
    layout = {name: (tensor.dtype, tensor.shape) for name, tensor in tensors.items()}
    sizes = {"kept": sum(map(len, kept)), "following": sum(map(len, values.pop("following", ())))}
    header = json.dumps({"values": values, "tensors": layout, **sizes}).encode()
    parts = [header, *(tensor.data.data for tensor in tensors.values()), *kept]
    return [MESSAGE + len(header).to_bytes(4, "big"), *parts, _digest(parts)]


def _pieces_of(parts: Iterable[Part]) -> Iterator[list[memoryview]]:
    """Yield views that together have `PIECE_BYTES`, or the rest. A part is fetched from its GPU only in its turn."""
    views: list[memoryview] = []
    room = PIECE_BYTES
    for part in parts:
        (rest,) = in_memory([part])
        while len(rest) >= room:
            yield [*views, rest[:room]]
            rest = rest[room:]
            views, room = [], PIECE_BYTES
        views.append(rest)
        room -= len(rest)
    if room < PIECE_BYTES:
        yield views


def invalid(what: str) -> InvalidConfig:
    """Return the error for a message that breaks the protocol."""
    return InvalidConfig(f"P2PFL_VIA: the link carried {what}; use the job's model, and one p2pfl on both machines")


def _digest(parts: Sequence[Any]) -> bytes:
    digest = blake3()
    for part in filter(len, parts):
        digest.update(part)
    return digest.digest()


def _verify_greeting(line: bytes) -> None:
    if line == GREETING:
        return
    if not line.startswith(_NAME):
        raise _noise(line.partition(_NAME)[0])
    if line.endswith(b"\r\n"):
        raise InvalidConfig("P2PFL_VIA: the link runs through a terminal, which changes bytes; give ssh -T, and no -t")
    theirs = printable(line.decode(errors="replace").strip())
    raise InvalidConfig(
        f"P2PFL_VIA: the other machine has {theirs}, and this one {GREETING.decode().strip()}; "
        "install one version on both"
    )


def _noise(line: bytes) -> InvalidConfig:
    text = line.rstrip(HEARTBEAT + MESSAGE).decode(errors="replace")
    return InvalidConfig(
        f"P2PFL_VIA: something other than p2pfl script-link printed {text.strip() or text!r}", advice=_NOISE_ADVICE
    )


def _damaged() -> InvalidConfig:
    return InvalidConfig("P2PFL_VIA: a message was damaged, as by another program's output", advice=_NOISE_ADVICE)
