"""The bytes between two members in one attempt, in both directions, on a link that may lose them."""

from collections import deque

PIECE = 1 << 20
"""Most bytes in one message."""
IN_FLIGHT = 3
"""Most pieces without a confirmation. A link's queue drops the fifth."""
AHEAD = 8 * PIECE
"""Most bytes that a member takes beyond those for which its script waits."""


class Outgoing:
    """What a member has written. It stays until it is confirmed, so that a retry sends the same bytes."""

    def __init__(self) -> None:
        self.written = 0
        self.confirmed = 0
        self._limit = AHEAD
        # Pieces with their offsets: those that are still to be sent, and those that are sent and not confirmed.
        self._waiting: deque[tuple[int, memoryview]] = deque()
        self._sent: deque[tuple[int, memoryview]] = deque()

    def write(self, data: bytes) -> None:
        """Add bytes."""
        view = memoryview(data)
        self._waiting.extend((self.written + at, view[at : at + PIECE]) for at in range(0, len(data), PIECE))
        self.written += len(data)

    def confirm(self, received: int, limit: int) -> None:
        """Note how many bytes the other member has, and up to where it takes more."""
        self.confirmed, self._limit = max(self.confirmed, received), max(self._limit, limit)
        for pieces in (self._sent, self._waiting):
            while pieces and pieces[0][0] < self.confirmed:
                pieces.popleft()

    def rewind(self) -> None:
        """Take all that is not confirmed for lost."""
        self._waiting.extendleft(reversed(self._sent))
        self._sent.clear()

    def due(self) -> list[tuple[int, memoryview]]:
        """Return the pieces to send now, each with its offset."""
        pieces = []
        while self._waiting and len(self._sent) < IN_FLIGHT and self._waiting[0][0] < self._limit:
            pieces.append(self._waiting.popleft())
            self._sent.append(pieces[-1])
        return pieces


class Incoming:
    """What has arrived, and was not read yet.

    Attributes:
        received: bytes so far.
        limit: the offset before which a piece must begin.
    """

    def __init__(self) -> None:
        self.received = 0
        self.limit = AHEAD
        self._unread = bytearray()

    def takes(self, offset: int, size: int) -> bool:
        """Return whether this piece is the next one, and there is room for it."""
        return offset == self.received < self.limit and size <= PIECE

    def add(self, piece: bytearray | memoryview) -> None:
        """Add a piece that `takes` allows."""
        self._unread += piece
        self.received += len(piece)

    def read(self, size: int) -> bytes | None:
        """Return the next `size` bytes; None if they are not all there yet."""
        self.limit = self.received - len(self._unread) + size + AHEAD
        if len(self._unread) < size:
            return None
        data = bytes(memoryview(self._unread)[:size])
        del self._unread[:size]
        return data
