"""The protocol of yamux without I/O: frames, flow-control windows, stream numbers, keep-alive, and our limits.

The format is specified in hashicorp/yamux `spec.md`, which libp2p/specs `yamux/README.md` adopts as `/yamux/1.0.0`.
"""

import struct
from collections.abc import Iterator
from dataclasses import dataclass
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

INITIAL_WINDOW = 256 * 1024
"""Bytes that may be sent on a new stream before its window is enlarged (spec, "Flow Control")."""

LARGEST = 2**32 - 1
"""Largest value of the fields for lengths and stream numbers."""

MAX_SKIPPED = 256
"""Most stream numbers that a peer may skip and use later: the unacknowledged streams that libp2p's spec allows."""


@dataclass(frozen=True)
class Limits:
    """The limits of a connection. Sizes are in bytes, times in seconds."""

    window: int = 32 * 1024 * 1024
    """Window of a stream that the peer opened. Measured with a round trip of 20 ms: 860 MB/s of the link's 1240, but
    only 330 with 8 MiB. Our readers always read, so this much data is on its way, and not in memory. Streams that we
    opened keep the initial window, because only short answers come back on them."""
    buffered: int = 80 * 1024 * 1024
    """All windows together. 16 MiB are reserved for the initial windows of all allowed streams. The rest is enough for
    two full windows; further streams keep the initial one. A link needs one full window, for its bulk lane, and a
    second one while an old lane ends."""
    is_shared: bool = False
    """Whether the connection carries several jobs. Then no stream gets `window` when it opens, and those that ask for
    it get `share`, or half of what is left."""
    share: int = 16 * 1024 * 1024
    """Enough for 1 Gbit/s with a round trip of 60 ms, and for the bulk lanes of three jobs."""
    circuit: int = 16 * 1024 * 1024
    """Window of a stream that carries a connection through a relay: at least 40 MiB/s with a round trip of 200 ms,
    because read bytes are credited once they are half of the window."""
    circuits: int = 256 * 1024 * 1024
    """All windows of such streams together, besides `buffered`; further streams keep the initial one. The ends of
    circuits keep no data in them, and the relay has a limit of its own (`relay.MAX_WIDE`)."""
    frame: int = 256 * 1024
    """Largest payload of a frame. Larger ones delay other streams."""
    fast_frame: int = 1020 * 1024
    """The same while the connection is fast (see `Pace`): with the frames before it, about the largest record."""
    fastest_frame: int = 4 * 1024 * 1024
    """The same while it is four times as fast, so that a frame takes no longer: four of the largest records."""
    plain_frame: int = 4 * 65519 - HEADER.size
    """The same over standard Noise: four full records of 65,519 bytes."""
    incoming: int = 32
    """Most open streams of the peer. A link needs two; identify and ping need one each for a moment."""
    outgoing: int = 32
    """Most open streams of ours: as many as other peers accept."""
    control: int = 1024
    """Most frames without data that wait to be written. With more, the peer does not read our answers."""
    idle: float = 15.0
    """Silence after which the peer is pinged. A guess, below the minute after which some routers drop a connection."""
    answer: float = 30.0
    """Silence after a ping that ends the connection. A guess: several times as long as sending a full socket buffer."""
    stuck: float = 60.0
    """Longest time for writing a frame: 256 KiB at 35 kbit/s. A guess."""
    goodbye: float = 0.5
    """How long to wait for the peer when the connection is closed. A guess: several round trips."""

    @property
    def spare(self) -> int:
        """The part of `buffered` that is not reserved for initial windows."""
        return max(0, self.buffered - (self.incoming + self.outgoing) * INITIAL_WINDOW)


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
    if (stream == 0) != is_about_connection:  # Number 0 stands for the connection, and for nothing else.
        raise Violation(f"sent a frame of kind {kind} on stream {stream}")
    return Frame(kind, flags, stream, length)


class Deframer:
    """Splits received data into headers and the data of frames, wherever the received pieces begin and end."""

    def __init__(self) -> None:
        self._header = bytearray()
        self.left = 0
        """Bytes of the current frame's data that have not arrived yet."""

    def stream_of(self, piece: memoryview) -> int:
        """Return the stream's number if `piece` is exactly one frame with data and without flags, else 0."""
        if self.left or self._header or len(piece) <= HEADER.size:
            return 0
        version, kind, flags, stream, length = HEADER.unpack_from(piece)
        return stream if (version, kind, flags, length) == (0, DATA, 0, len(piece) - HEADER.size) else 0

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


class Pace:
    """Tells whether a connection is so fast that large frames, which take less processor time, delay nothing."""

    RATE = 16e6
    """Bytes a second that count as fast: a large frame then takes 65 ms. A guess."""
    PROOF, MOST = 24 << 20, 28 << 20
    """By how many bytes writes must be ahead of that rate: more than a socket's buffer and a relay's window take in at
    once. And the most that counts, so that a connection is slow again after a quarter of a second without progress."""

    def __init__(self, times: float = 1.0) -> None:
        """Ask for so many times `RATE`."""
        self._rate = times * self.RATE
        self._ahead = 0.0
        """By how many bytes the writes are ahead of the rate."""

    @property
    def is_fast(self) -> bool:
        """Whether the next frame may be large."""
        return self._ahead >= self.PROOF

    def note(self, size: int, seconds: float) -> None:
        """Count a write of so many bytes."""
        self._ahead = min(self.MOST, max(0.0, self._ahead + size - seconds * self._rate))


class ReceiveWindow:
    """How much the peer may still send on a stream.

    Read bytes are credited once they are half of the window, to save frames.
    """

    def __init__(self, size: int) -> None:
        self.size = size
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
        if 2 * self._read < self.size:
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
        first = max(self._highest + 2, number - 2 * MAX_SKIPPED)
        self._skipped.update(range(first, number, 2))
        self._skipped = set(sorted(self._skipped)[-MAX_SKIPPED:])
        self._highest = number


@dataclass
class Pulse:
    """Decides when to ping a silent peer, and when to treat it as dead. All times are in seconds."""

    idle: float
    """Silence after which the peer is pinged."""
    answer: float
    """Silence after a ping that makes it dead."""
    heard: float
    """When something was last received."""
    asked: float | None = None
    """When the peer was pinged, if nothing has come since."""

    @property
    def deadline(self) -> float:
        """Time of the next check."""
        return self.heard + self.idle if self.asked is None else self.asked + self.answer

    def hear(self, now: float) -> None:
        """Record that something was received."""
        self.heard = now
        self.asked = None

    def is_dead(self, now: float) -> bool:
        """Return whether a ping was not answered in time."""
        return self.asked is not None and now >= self.deadline

    def is_due(self, now: float) -> bool:
        """Return whether to ping the peer now."""
        return self.asked is None and now >= self.deadline
