"""Measures the large payloads and files that are on their way, so that people can watch a slow link.

Whoever moves the bytes adds them to a `Meter`. Whoever writes a status file takes a `Transfer` from it now and then.
A sender counts what it has handed to the network's buffers, which is a few megabytes more than has arrived.
"""

from collections import deque
from collections.abc import Iterable, Mapping
from typing import Literal

from p2pfl.core.ids import PeerId
from p2pfl.core.settings import Settings
from p2pfl.core.text import duration_text, size_text

QUIET_SECONDS = 3.0
"""A transfer that ends sooner is never shown. A guess."""
WINDOW_SECONDS = 30.0
"""The rate is the mean over this time, so that it recovers after an outage. A guess."""
STALLED_SECONDS = 300.0
"""Bytes are counted in pieces of up to 1 MiB, which take 240 s at 35 kbit/s. Only a longer pause is "no progress"."""
MAX_SHOWN = 4
"""A line of text names at most this many transfers."""

Direction = Literal["sending", "receiving"]


class Transfer(Settings):
    """A transfer at one moment.

    Attributes:
        member: the member at the other end.
        direction: `sending` or `receiving`.
        what: `model data` in a round, `the job's files` or `the result`.
        done: the bytes so far.
        size: the bytes in all.
        rate: bytes per second, over the last 30 seconds.
    """

    member: str
    direction: Direction
    what: str
    done: int
    size: int
    rate: int

    def __str__(self) -> str:
        preposition = "to" if self.direction == "sending" else "from"
        amount = f"{size_text(self.done)} of {size_text(self.size)}"
        text = f"{self.direction} {self.what} {preposition} {self.member}: {amount}"
        if not self.rate:
            return f"{text}, no progress"
        return f"{text} at {size_text(self.rate)}/s, {duration_text((self.size - self.done) / self.rate)} left"


class Meter:
    """Counts the bytes of one transfer, of which `done` of `size` are through. Times are of a monotonic clock."""

    def __init__(self, peer: PeerId, direction: Direction, what: str, size: int, now: float) -> None:
        self.peer = peer
        self.direction: Direction = direction
        self.what = what
        self.size = size
        self.done = 0
        self._began = now
        self._moved = 0
        """Unlike `done`, this never goes back when a transfer resumes from an earlier byte."""
        self._samples = deque([(now, 0)])
        self._moved_at = now
        self._last_piece = 0

    def add(self, count: int) -> None:
        self.done += count
        self._moved += count
        self._last_piece = count

    def rate(self, now: float) -> int | None:
        """Return the recent bytes per second; None while the transfer is too young to be shown."""
        if now - self._began < QUIET_SECONDS:
            return None
        if self._moved != self._samples[-1][1]:
            self._moved_at = now
        self._samples.append((now, self._moved))
        while self._samples[1][0] <= now - WINDOW_SECONDS:
            self._samples.popleft()
        since, moved_before = self._samples[0]
        return round((self._moved - moved_before) / (now - since))

    def shown_rate(self, now: float) -> int | None:
        """Return `rate`; while a slow piece may be on its way, the most that it can be, or None for the first piece."""
        rate = self.rate(now)
        pause = now - self._moved_at
        if rate != 0 or pause >= STALLED_SECONDS:
            return rate
        return round(self._last_piece / max(pause, WINDOW_SECONDS)) or None


def read_meters(meters: Iterable[Meter], names: Mapping[str, str], now: float) -> tuple[Transfer, ...]:
    """Return the transfers that have taken a while, first those with the most bytes left. `names` are by peer id."""
    transfers = []
    for meter in sorted(meters, key=lambda meter: meter.done - meter.size):
        if meter.done < meter.size and (rate := meter.shown_rate(now)) is not None:
            member = names.get(meter.peer, meter.peer)
            counts = {"done": meter.done, "size": meter.size, "rate": rate}
            transfers.append(Transfer(member=member, direction=meter.direction, what=meter.what, **counts))
    return tuple(transfers)


def transfers_text(transfers: tuple[Transfer, ...], most: int = MAX_SHOWN) -> str:
    """Return the first transfers in one line; empty if there is none."""
    text = "; ".join(map(str, transfers[:most]))
    return text if len(transfers) <= most else f"{text}; {len(transfers)} transfers in all"
