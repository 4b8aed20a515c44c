"""yamux without I/O: frames, flow-control windows and stream numbers.

The format is that of hashicorp/yamux `spec.md`, which libp2p/specs `yamux/README.md` adopts as `/yamux/1.0.0`.
"""

import struct
from collections.abc import Iterator
from typing import NamedTuple

HEADER = struct.Struct("!BBHII")
"""Version, kind, flags, stream number, length (spec, "Framing")."""

# The kinds of frame.
DATA, WINDOW, PING, GO_AWAY = range(4)
# The flags: they open a stream, accept it, close one side, and reset it. On a ping, SYN asks and ACK answers.
SYN = 1
ACK = 2
FIN = 4
RST = 8

NORMAL, PROTOCOL_ERROR = 0, 1
"""Reasons in a GO_AWAY frame, in the field for the length (spec, "Session termination")."""

NO_STREAM = 0
"""The stream number of frames about the whole connection. No stream has it."""

INITIAL_WINDOW = 256 * 1024
"""Bytes that may be sent on a new stream before its window is enlarged (spec, "Flow Control")."""

LARGEST = 2**32 - 1
"""Largest value of the fields for lengths and stream numbers."""

MAX_SKIPPED = 256
"""Most stream numbers that a peer may skip and use later: the unacknowledged streams that libp2p's spec allows."""


class Violation(Exception):
    """The peer broke the protocol, and the connection has to end."""


class Frame(NamedTuple):
    """The header of a frame."""

    kind: int
    flags: int
    stream: int
    length: int


def encode(kind: int, flags: int, stream: int, length: int) -> bytes:
    """Return the 12 bytes of a header."""
    return HEADER.pack(0, kind, flags, stream, length)


def decode(header: bytes | bytearray | memoryview) -> Frame:
    """Read the 12 bytes of a header.

    Raises:
        Violation: the version, the kind, the flags or the stream number are invalid.
    """
    version, kind, flags, stream, length = HEADER.unpack(header)
    if version != 0 or kind > GO_AWAY:
        raise Violation(f"sent a frame of version {version} and kind {kind}")
    has_unknown_flag = flags > SYN | ACK | FIN | RST
    if has_unknown_flag or (flags & SYN and flags & ACK):
        raise Violation(f"sent the flags {flags:#x}")
    if kind == PING and flags not in (SYN, ACK):
        raise Violation(f"sent a ping with the flags {flags:#x}")
    is_about_connection = kind in (PING, GO_AWAY)
    if (stream == NO_STREAM) != is_about_connection:
        raise Violation(f"sent a frame of kind {kind} on stream {stream}")
    return Frame(kind, flags, stream, length)


class Deframer:
    """Splits received data into headers and the data of frames, wherever the received pieces begin and end."""

    def __init__(self) -> None:
        self._header = bytearray()
        self.left = 0
        """Bytes of the current frame's data that have not arrived yet."""

    def stream_of(self, piece: memoryview) -> int:
        """Return the stream's number if `piece` is exactly one frame with data and without flags, else `NO_STREAM`."""
        if self.left or self._header or len(piece) <= HEADER.size:
            return NO_STREAM
        version, kind, flags, stream, length = HEADER.unpack_from(piece)
        is_plain_data = version == 0 and kind == DATA and not flags
        return stream if is_plain_data and length == len(piece) - HEADER.size else NO_STREAM

    def feed(self, piece: memoryview) -> Iterator[Frame | memoryview]:
        """Yield the headers in `piece`, and the data of frames as slices of `piece`, without copying it.

        Raises:
            Violation: a header is invalid.
        """
        position = 0
        end = len(piece)
        while position < end:
            if self.left:
                size = min(self.left, end - position)
                self.left -= size
                yield piece[position : position + size]
                position += size
                continue
            size = min(HEADER.size - len(self._header), end - position)
            self._header += piece[position : position + size]
            position += size
            if len(self._header) == HEADER.size:
                frame = decode(self._header)
                self._header.clear()
                self.left = frame.length if frame.kind == DATA else 0
                yield frame


class SendWindow:
    """How much the peer still accepts on a stream."""

    def __init__(self) -> None:
        self.left = INITIAL_WINDOW

    def take(self, wanted: int) -> int:
        """Return how many of `wanted` bytes may be sent, and count them as sent."""
        size = min(wanted, self.left)
        self.left -= size
        return size

    def grant(self, size: int) -> None:
        """Enlarge the window as the peer announced.

        Raises:
            Violation: the window would be too large.
        """
        if size > LARGEST - self.left:
            raise Violation("enlarged a window beyond 4 GiB")
        self.left += size


class ReceiveWindow:
    """How much the peer may still send on a stream.

    Read bytes are credited once they are one of the window's `parts`, to save frames.
    """

    def __init__(self, size: int) -> None:
        self.size = size
        self.parts = 2
        self._left = size
        self._read = 0

    def enlarge(self, size: int) -> None:
        """Let the peer send more; it has to be told."""
        self.size += size
        self._left += size

    def take(self, size: int) -> None:
        """Count announced bytes.

        Raises:
            Violation: they are more than the window.
        """
        if size > self._left:
            raise Violation(f"sent {size} bytes with a window of {self._left}")
        self._left -= size

    def release(self, size: int) -> int:
        """Count bytes that were read; return by how much to enlarge the peer's window now, which may be 0."""
        self._read += size
        if self.parts * self._read < self.size:
            return 0
        credit = self._read
        self._read = 0
        self._left += credit
        return credit


class StreamNumbers:
    """The stream numbers that were used: odd ones by the peer that dialed, even ones by the other.

    A peer that opens streams in several threads may use the numbers out of order. So the last `MAX_SKIPPED` skipped
    numbers are remembered.
    """

    def __init__(self, is_initiator: bool) -> None:
        self._next = 1 if is_initiator else 2
        """The number of the next stream that we open."""
        self._highest = 0 if is_initiator else -1
        """The highest number that the peer has used; at first, two below its first one."""
        self._skipped: set[int] = set()

    def is_ours(self, number: int) -> bool:
        """Return whether this is a number for streams that we open."""
        return number % 2 == self._next % 2

    def is_used(self, number: int) -> bool:
        """Return whether a stream with this number was ever opened."""
        if self.is_ours(number):
            return number < self._next
        return number <= self._highest and number not in self._skipped

    def allot(self) -> int:
        """Return the number for our next stream.

        Raises:
            OverflowError: all numbers are used.
        """
        number = self._next
        if number > LARGEST:
            raise OverflowError("all stream numbers are used")
        self._next += 2
        return number

    def admit(self, number: int) -> None:
        """Record that the peer opened a stream with this number.

        Raises:
            Violation: the number is one of ours, or was used before.
        """
        if self.is_ours(number) or self.is_used(number):
            raise Violation(f"opened stream {number}, a number that it may not use, or not again")
        if number < self._highest:
            self._skipped.remove(number)
            return
        # The peer's numbers go up in steps of 2. Those between its highest so far and this one were skipped.
        first_skipped = max(self._highest + 2, number - 2 * MAX_SKIPPED)
        self._skipped.update(range(first_skipped, number, 2))
        self._skipped = set(sorted(self._skipped)[-MAX_SKIPPED:])
        self._highest = number
