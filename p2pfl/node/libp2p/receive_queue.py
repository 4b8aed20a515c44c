"""The data that a yamux stream (`streams.py`) has received, and that nobody has read yet."""

from collections import deque

SMALL = 4096
"""Pieces up to this size, in bytes, are appended to the previous one, so that tiny frames do not take an object
each."""

MERGED = 64 * 1024
"""Largest chunk of small pieces, in bytes. A guess."""


class ReceiveQueue:
    """A first-in, first-out queue of bytes that avoids copying large pieces.

    Attributes:
        chunks: the queued data. A memoryview is a piece as it was received; a bytearray holds copied pieces.
    """

    def __init__(self) -> None:
        self.chunks: deque[memoryview | bytearray] = deque()
        self._offset = 0
        """How many bytes of the first chunk were read."""

    def size(self) -> int:
        """Return the number of unread bytes."""
        return sum(map(len, self.chunks)) - self._offset

    def append(self, piece: memoryview) -> None:
        """Queue received data."""
        # A view keeps its whole underlying object in memory. So it is kept without a copy only if it covers at least
        # half of that object, and if the object is immutable: other buffers are reused for the next data.
        can_keep_view = isinstance(piece.obj, bytes) and 2 * len(piece) >= len(piece.obj)
        last = self.chunks[-1] if self.chunks else None
        if len(piece) > SMALL and can_keep_view:
            self.chunks.append(piece)
        elif isinstance(last, bytearray) and len(last) + len(piece) <= MERGED:
            last += piece
        else:
            self.chunks.append(bytearray(piece))

    def take_into(self, view: memoryview) -> int:
        """Move as much data as fits into `view`; return how many bytes."""
        filled = 0
        while self.chunks and filled < len(view):
            chunk = self.chunks[0]
            size = min(len(chunk) - self._offset, len(view) - filled)
            with memoryview(chunk) as source:
                view[filled : filled + size] = source[self._offset : self._offset + size]
            filled += size
            self._offset += size
            if self._offset == len(chunk):
                self.chunks.popleft()
                self._offset = 0
        return filled
