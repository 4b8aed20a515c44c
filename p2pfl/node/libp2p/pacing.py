"""Limits the bytes that are on their way through forwarders, without I/O.

A forwarder takes data as fast as its window allows, even if its next link is thin. Heartbeats would wait behind all of
it, and the member would count as silent. So the sender follows each large frame with a ping, whose answer confirms the
frame, and keeps only a few round trips' worth of data unconfirmed. After a pause it starts slowly again.
"""

from collections import deque
from typing import NamedTuple

UNPACED = 2048
"""Writes up to this many bytes never wait. Heartbeats and most statements are smaller."""
FLOOR, CEILING = 32 * 1024, 16 * 1024 * 1024
"""The bounds of the unconfirmed bytes. With the floor, 35 circuits queue one second's data at 10 Mbit/s."""
GAIN = 4
"""So many times the bytes that the last round trip has confirmed may be on their way. The rate grows by this factor in
a round trip, and heartbeats wait for about as many."""
JITTER, LONGEST_TRIP = 0.05, 1.0
"""Seconds that are added to the shortest round trip, for busy processors, and the limit of that sum. Guesses."""
MAX_FRAMES = 256
"""The most unconfirmed frames. Their answers must fit into the other end's `Limits.control`."""


class _Bytes(NamedTuple):
    size: int
    at: float


class Pacing:
    """The sending side of one connection."""

    def __init__(self) -> None:
        self._unconfirmed: deque[_Bytes] = deque()
        self._confirmed: deque[_Bytes] = deque(maxlen=MAX_FRAMES)
        self._confirmed_at = 0.0
        self._trip = LONGEST_TRIP

    def room(self, now: float) -> int:
        """Return the most bytes of the next frame; 0 if it has to wait for a confirmation."""
        while self._confirmed and self._confirmed[0].at < now - self._trip:
            self._confirmed.popleft()
        limit = min(CEILING, FLOOR + GAIN * sum(each.size for each in self._confirmed))
        left = limit - sum(each.size for each in self._unconfirmed)
        if left < FLOOR // 2 or len(self._unconfirmed) >= MAX_FRAMES:
            return 0
        return min(left, max(FLOOR, limit // (2 * GAIN)))  # so that each round trip confirms several frames

    def sent(self, size: int, now: float) -> None:
        self._unconfirmed.append(_Bytes(size, now))

    def confirm(self, now: float) -> None:
        """Confirm the oldest frame, if there is one."""
        if self._unconfirmed:
            size, sent_at = self._unconfirmed.popleft()
            self._trip = min(self._trip, now - sent_at + JITTER)
            # On a thin link a frame takes several round trips, and only the last one's part of it counts.
            took = max(self._trip, now - max(sent_at, self._confirmed_at))
            self._confirmed.append(_Bytes(round(size * self._trip / took), now))
            self._confirmed_at = now
