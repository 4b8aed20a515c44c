"""Limits what a neighbor can cost this peer in CPU time and memory.

CPU time is counted as *cost*, in units of one small message, and limited by a token bucket, the `Allowance`. A
neighbor over its limit is throttled, not disconnected: this peer stops reading, and flow control makes the neighbor
wait. Memory is limited by the `ReceiveCredit`, and by deadlines for payloads.
"""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import trio

from p2pfl.core.wire import Message, payload_length
from p2pfl.gossip.transfers import MIN_RATE

RATE = 1000.0
"""The cost that a neighbor may cause per second on average. A message costs 1, which is 0.05 ms of CPU time, so a
neighbor can take 5 % of the event loop. Measured need: members of a group that do not train send each other 10 messages
per round, in 30 rounds per second."""
BURST = 2000.0
"""The cost that a neighbor may cause at once."""
HEADER_BYTES = 512
"""Header bytes that cost 1 to decode. Measured: a header of 27 KB takes 3 ms."""
SKIPPED_BYTES = 20 * 1024
"""Bytes of a refused payload that cost 1 to receive, at 400 MB/s."""
FRAME_COST = 1 / 32
"""The cost of a frame of the stream multiplexer. Measured."""
OPEN_COST = 1.0
"""The cost of a frame that opens a stream. Measured."""
CONNECTION_RATE = 500.0
"""The cost that the frames of one connection may cause per second: 16,000 frames, or 4 GB in frames of 256 KiB."""
CONNECTION_BURST = 500.0
"""The cost that they may cause at once. It is less than that of setting up a few connections, so a neighbor gains
nothing by reconnecting for a fresh burst."""
SLICE = 16.0
"""Cost after which other tasks may run. A task that always finds data to read would not pause by itself."""
REST = 0.05
"""Extra seconds to sleep after an overdraft is paid off, so that the task does not wake for every message. A guess."""

SEND_SECONDS = 60.0
"""Seconds in which a message must be sent, in addition to the time for its payload at `MIN_RATE`; the same as
`p2pfl.node.libp2p.records.SEND_DEADLINE`."""
RECEIVE_SECONDS = 20.0
"""The same for receiving an accepted payload. A guess: the charter's default for a silent member."""

MAX_SHARING = 63
"""At most so many links share `MIN_RATE`. All pairs of 64 members then fit through a forwarder with 33 Mbit/s."""
MAX_RECEIVING = 1 << 30
"""Most bytes of accepted payloads that are received at the same time, from all neighbors together. A guess."""
MIN_PAYLOADS = 4
"""Payloads that may be received at the same time, however large, so that a few slow ones do not block all others."""


def send_seconds(message: Message, links: int = 1) -> float:
    """Return how long sending a message may take, in seconds, if so many links share the lowest rate."""
    return SEND_SECONDS + min(links, MAX_SHARING) * payload_length(message) / MIN_RATE


def receive_seconds(message: Message, links: int) -> float:
    """Return how long receiving a message's payload may take; see `send_seconds`."""
    return RECEIVE_SECONDS + min(links, MAX_SHARING) * payload_length(message) / MIN_RATE


class Allowance:
    """A token bucket for the cost that a neighbor or a connection causes.

    The task that reads from the neighbor uses it in two steps, so that it need not read the clock for each message:

    1. `note` adds the cost of each message to a running sum, the *uncharged* cost.
    2. When that sum reaches `SLICE`, the task awaits `rest`. This *charges* the sum, that is, takes it from the bucket,
       and lets other tasks run. If the bucket is overdrawn, it sleeps until the bucket has refilled.

    `spend` does both. Code that cannot await asks `has_room` before it takes on work.

    Args:
        rate: the allowed cost per second, on average.
        burst: the allowed cost at once.
    """

    def __init__(self, rate: float = RATE, burst: float = BURST) -> None:
        self._rate = rate
        self._burst = burst
        self._left = burst
        """What the bucket held at the time `_charged_at`; negative if it was overdrawn."""
        self._charged_at = 0.0
        self._uncharged = 0.0
        """The cost since then, which is not yet taken from the bucket."""

    def has_room(self, cost: float) -> bool:
        """Return whether a cost can be added without a call of `rest` becoming necessary."""
        return self._uncharged + cost < SLICE

    def note(self, cost: float) -> bool:
        """Add to the uncharged cost; return whether the caller must now await `rest`."""
        self._uncharged += cost
        return self._uncharged >= SLICE

    async def rest(self) -> None:
        """Charge the cost, and let other tasks run. If the bucket is overdrawn, sleep until it has refilled."""
        now = trio.current_time()
        self._left = self._left_at(now)
        self._charged_at = now
        self._uncharged = 0.0
        if self._left > 0:
            await trio.lowlevel.checkpoint()
        else:
            overdraft = -self._left
            await trio.sleep(REST + overdraft / self._rate)

    async def spend(self, cost: float) -> None:
        """Add a cost, and rest if necessary."""
        if self.note(cost):
            await self.rest()

    def charge_early(self, now: float) -> None:
        """Charge the cost without a pause, because other tasks have just had their turn anyway.

        If that would overdraw the bucket, nothing changes, so that the next `rest` sleeps.
        """
        left = self._left_at(now)
        if left > 0:
            self._left = left
            self._charged_at = now
            self._uncharged = 0.0

    def _left_at(self, now: float) -> float:
        """Return what the bucket holds at `now`, after it has refilled and the uncharged cost is taken."""
        return min(self._burst, self._left + (now - self._charged_at) * self._rate) - self._uncharged


class ReceiveCredit:
    """Limits the memory for payloads that are being received, over all neighbors."""

    def __init__(self) -> None:
        self.used = 0
        self._waiting_line = trio.Lock()
        self._freed = trio.Event()

    @asynccontextmanager
    async def take(self, size: int) -> AsyncIterator[None]:
        """Reserve `size` bytes while the context lasts; wait for them in order of arrival."""
        limit = max(MAX_RECEIVING, MIN_PAYLOADS * size)
        others_are_waiting = self._waiting_line.locked()
        if others_are_waiting or self.used + size > limit:
            async with self._waiting_line:
                while self.used + size > limit:
                    await self._freed.wait()
        self.used += size
        try:
            yield
        finally:
            self.used -= size
            self._freed.set()
            self._freed = trio.Event()
