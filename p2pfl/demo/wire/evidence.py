"""What recorded traffic reveals: whether it contains known plaintext, and what an observer learns without a key.

`observation.py` uses this to show that the traffic between two peers is encrypted. A *stream* is all bytes that one end
of a TCP connection sent. It was recorded in *pieces*, each with its time. Everything here is a pure function of these.

The first half of the file searches streams for known texts, at any offset, also across the borders of packets. If it
finds nothing, this does not prove that the encryption is correct; published test vectors do. The second half reads what
is visible in any stream: libp2p's first lines, the sizes of the encrypted records, and their timing.
"""

import math
import re
from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from itertools import pairwise

import numpy as np
from numpy.typing import NDArray

from p2pfl.demo.wire.capture import Piece, Side

WINDOW = 16
"""The search compares windows of so many bytes. Any 31 consecutive bytes of a known text contain an aligned window."""
MIN_DISTINCT = 6
"""Windows with fewer different byte values, such as zeros, are ignored, because they occur in any data."""
SCAN_BYTES = 1 << 20
"""A stream is searched in blocks of so many offsets, to bound the memory."""
_PREFIX_BYTES = 3
"""The first bytes of a window, by which most offsets are ruled out quickly."""
BURST_GAP = 0.002
"""Seconds of silence that separate two bursts. A guess: on loopback, a large write arrives without pauses."""
MAX_LINE = 256
"""The longest unencrypted line that is recognized, in bytes."""
_HANDSHAKE_LENGTH_BYTES = 2
MIN_RECORD = 17
"""The smallest encrypted record: one byte and a tag of 16 bytes."""


@dataclass(frozen=True)
class Match:
    """The result of a search for known texts.

    Attributes:
        windows: the number of different windows in the texts.
        found: how many of them occur in the streams.
        offset: the offset of the first occurrence in its stream; None if there is none.
    """

    windows: int
    found: int
    offset: int | None


class KnownText:
    """An index of known plaintexts, to search for them in many streams.

    Args:
        texts: the plaintexts. Each is cut into windows of `WINDOW` bytes.
    """

    def __init__(self, texts: Iterable[bytes]) -> None:
        windows: set[bytes] = set()
        for text in texts:
            windows.update(text[start : start + WINDOW] for start in range(0, len(text) - WINDOW + 1, WINDOW))
        self.windows = frozenset(window for window in windows if len(set(window)) >= MIN_DISTINCT)
        # A table of the first three bytes of all windows. One look-up per offset leaves few windows to compare
        # completely.
        self._is_known_prefix = np.zeros(256**_PREFIX_BYTES, np.bool_)
        for window in self.windows:
            self._is_known_prefix[int.from_bytes(window[:_PREFIX_BYTES], "little")] = True

    def search(self, streams: Iterable[bytes]) -> Match:
        """Search for all windows at every offset of the streams."""
        seen: set[bytes] = set()
        first: int | None = None
        for stream in streams:
            for offset in self._candidates(stream):
                window = stream[offset : offset + WINDOW]
                if window in self.windows:
                    seen.add(window)
                    first = offset if first is None else first
        return Match(len(self.windows), len(seen), first)

    def _candidates(self, stream: bytes) -> Iterable[int]:
        """Yield the offsets at which the stream has the first bytes of some window."""
        values = np.frombuffer(stream, np.uint8)
        offset_count = len(stream) - WINDOW + 1
        for start in range(0, offset_count, SCAN_BYTES):
            end = min(start + SCAN_BYTES, offset_count)
            block = values[start : end + _PREFIX_BYTES - 1]  # with the whole prefix at the last offset
            is_candidate = self._is_known_prefix[_prefixes(block)]
            yield from (start + np.flatnonzero(is_candidate)).tolist()


def _prefixes(values: NDArray[np.uint8]) -> NDArray[np.uint32]:
    """Return the three bytes at each offset as a little-endian number, uint32 [len(values) - 2]."""
    wide = values.astype(np.uint32)
    return wide[:-2] | np.left_shift(wide[1:-1], 8) | np.left_shift(wide[2:], 16)


# What an observer learns without a key


@dataclass(frozen=True)
class ClearText:
    """The unencrypted start of a stream.

    Attributes:
        lines: the lines in which libp2p's peers agree on a protocol (multistream-select), without newlines.
        length: the bytes that they take in the stream.
    """

    lines: tuple[str, ...]
    length: int


def clear_lines(stream: bytes) -> ClearText:
    """Return the lines of multistream-select at the start of a stream, each with a length prefix and a newline."""
    lines, position = [], 0
    while (line := _line(stream, position)) is not None:
        text, position = line
        lines.append(text)
    return ClearText(tuple(lines), position)


def _line(stream: bytes, position: int) -> tuple[str, int] | None:
    """Return the line that starts at `position`, and the position after it; None if there is none."""
    prefix = _varint(stream, position)
    if prefix is None:
        return None
    length, start = prefix
    line = stream[start : start + length]
    if not 0 < length <= MAX_LINE or len(line) < length or not re.fullmatch(rb"[\x20-\x7e]+\n", line):
        return None
    return line[:-1].decode("ascii"), start + length


def _varint(stream: bytes, position: int) -> tuple[int, int] | None:
    """Return a varint of one or two bytes, and the position after it; None if the stream ends first."""
    # Each byte has 7 bits of the number, the low ones first. Its highest bit says that another byte follows.
    if position >= len(stream):
        return None
    first = stream[position]
    if first < 0x80:
        return first, position + 1
    if position + 1 >= len(stream):
        return None
    second = stream[position + 1]
    return (first & 0x7F) | (second & 0x7F) << 7, position + 2


@dataclass(frozen=True)
class Record:
    """An encrypted record, which follows its unencrypted length.

    Attributes:
        offset: the offset of the length in the stream.
        size: the size of the record in bytes, without the length.
    """

    offset: int
    size: int


def records(stream: bytes, start: int, sender: Side) -> tuple[Record, ...]:
    """Return the encrypted records that one end sent, without the messages of the handshake.

    Args:
        stream: everything that this end sent.
        start: the offset after the unencrypted lines.
        sender: which end it is. In the handshake (Noise XX), the dialer sends two messages and the listener one.

    Returns:
        The records; empty if the stream has no known framing.
    """
    handshake_messages = 2 if sender is Side.DIALER else 1
    # A record's length takes 2 bytes in libp2p's standard channel, and 4 in that of p2pfl. Take the one that fits.
    for length_bytes in (2, 4):
        framed = _records(stream, start, handshake_messages, length_bytes)
        if framed is not None:
            return framed
    return ()


def _records(stream: bytes, position: int, handshake_messages: int, length_bytes: int) -> tuple[Record, ...] | None:
    """Cut a stream into records whose lengths take `length_bytes`; None if it does not fit that framing."""
    framed: list[Record] = []
    while position < len(stream):
        is_handshake = len(framed) < handshake_messages
        width = _HANDSHAKE_LENGTH_BYTES if is_handshake else length_bytes
        # The highest bit of a length of 4 bytes is no part of it: it announces a new key.
        size = int.from_bytes(stream[position : position + width], "big") & 0x7FFF_FFFF
        if position + width + size > len(stream) or (not is_handshake and size < MIN_RECORD):
            return None
        framed.append(Record(position, size))
        position += width + size
    return tuple(framed[handshake_messages:])


def times(pieces: Sequence[Piece], sender: Side, offsets: Sequence[int]) -> list[float]:
    """Return when `sender` sent the bytes at these offsets of its stream, in seconds since 1970."""
    own = [piece for piece in pieces if piece.sender is sender]
    ends = np.cumsum([len(piece.data) for piece in own])
    piece_of_offset = np.searchsorted(ends, offsets, side="right")
    return [own[number].at for number in piece_of_offset.tolist()]


@dataclass(frozen=True)
class Burst:
    """Bytes that one end sent without a pause.

    Attributes:
        at: the start, in seconds since 1970.
        size: the number of bytes.
    """

    at: float
    size: int


def bursts(pieces: Iterable[Piece], sender: Side) -> list[Burst]:
    """Return the bursts of one end, which are separated by pauses of more than `BURST_GAP`."""
    result: list[Burst] = []
    last = -math.inf
    for piece in pieces:
        if piece.sender is not sender:
            continue
        if piece.at - last > BURST_GAP:
            result.append(Burst(piece.at, len(piece.data)))
        else:
            result[-1] = Burst(result[-1].at, result[-1].size + len(piece.data))
        last = piece.at
    return result


def commonest(sizes: Sequence[int]) -> tuple[int, int]:
    """Return the most frequent size and how often it occurs, among the sizes of at least half the largest.

    If several sizes are equally frequent, the largest of them is returned. Sizes within a thousandth of it are counted
    too, because the headers of updates differ by a few bytes.
    """
    counts = Counter(size for size in sizes if 2 * size >= max(sizes))
    if not counts:
        return 0, 0
    commonest_size = max(counts, key=lambda size: (counts[size], size))
    return commonest_size, sum(1000 * abs(size - commonest_size) <= commonest_size for size in sizes)


def median_interval(times: Sequence[float]) -> float | None:
    """Return the median of the intervals between consecutive times, in seconds; None if there are none."""
    return float(np.median([later - earlier for earlier, later in pairwise(times)])) if len(times) > 1 else None


def entropy(data: bytes) -> float:
    """Return the Shannon entropy of the distribution of byte values, in bits per byte."""
    if not data:
        return 0.0
    counts = np.bincount(np.frombuffer(data, np.uint8), minlength=256)
    shares = counts[counts > 0] / len(data)
    return float(-(shares * np.log2(shares)).sum())


def random_entropy(size: int) -> float:
    """Return the expected `entropy` of `size` random bytes, to first order.

    A sample of n values, among k = 256 possible ones, falls short of 8 bits by (k - 1) / (2 n ln 2) (Miller 1955).
    """
    return max(0.0, 8 - 255 / (2 * size * math.log(2))) if size else 0.0
