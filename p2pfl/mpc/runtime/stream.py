"""A reliable stream of bytes between two members, on a link that may lose messages. `other_member.py` keeps two.

The sender cuts its bytes into *pieces*. The receiver confirms how many bytes it has, and sets a *limit*: the offset in
the stream before which a piece must begin. So the sender cannot fill the receiver's memory.
"""

from collections import deque
from typing import NamedTuple

PIECE = 1 << 20
"""Most bytes in one message."""
IN_FLIGHT = 3
"""Most pieces without a confirmation. A link queues only four messages, and drops further ones."""
AHEAD = 8 * PIECE
"""Most bytes that the receiver buffers beyond those that `Incoming.read` has been asked for."""


class Piece(NamedTuple):
    """The bytes of one message, and where in the stream they begin."""

    offset: int
    data: memoryview


class Outgoing:
    """What a member has written. It stays until it is confirmed, so that a retry sends the same bytes."""

    def __init__(self) -> None:
        self.written = 0
        self.confirmed = 0
        self._limit = AHEAD
        self._unsent: deque[Piece] = deque()
        self._unconfirmed: deque[Piece] = deque()

    def write(self, data: bytes) -> None:
        """Add bytes."""
        view = memoryview(data)
        for at in range(0, len(data), PIECE):
            self._unsent.append(Piece(self.written + at, view[at : at + PIECE]))
        self.written += len(data)

    def confirm(self, received: int, limit: int) -> None:
        """Note how many bytes the other member has, and up to where it takes more."""
        self.confirmed = max(self.confirmed, received)
        self._limit = max(self._limit, limit)
        for pieces in (self._unconfirmed, self._unsent):
            while pieces and pieces[0].offset < self.confirmed:
                pieces.popleft()

    def rewind(self) -> None:
        """Treat all unconfirmed pieces as lost, so that they are sent again."""
        self._unsent.extendleft(reversed(self._unconfirmed))
        self._unconfirmed.clear()

    def due(self) -> list[Piece]:
        """Return the pieces to send now, and count them as sent."""
        pieces = []
        while self._unsent and len(self._unconfirmed) < IN_FLIGHT and self._unsent[0].offset < self._limit:
            piece = self._unsent.popleft()
            self._unconfirmed.append(piece)
            pieces.append(piece)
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
        return offset == self.received and offset < self.limit and size <= PIECE

    def add(self, piece: bytearray | memoryview) -> None:
        """Add a piece that `takes` allows."""
        self._unread += piece
        self.received += len(piece)

    def read(self, size: int) -> bytes | None:
        """Return the next `size` bytes; None if they are not all there yet. Either way, make room for them."""
        already_read = self.received - len(self._unread)
        limit = already_read + size + AHEAD
        self.limit = limit - limit % PIECE  # Each new limit costs a message, so small reads leave it as it is.
        if len(self._unread) < size:
            return None
        data = bytes(memoryview(self._unread)[:size])
        del self._unread[:size]
        return data
