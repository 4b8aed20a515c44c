"""The state of one link, which opening, writing and reading share: a break on one lane takes down all."""

from collections import deque
from typing import Protocol

import trio

from p2pfl.core.errors import RemoteError
from p2pfl.core.ids import PeerId, Seconds
from p2pfl.core.machine import Block
from p2pfl.core.wire import (
    Message,
)
from p2pfl.node.network.budget import Allowance
from p2pfl.node.network.transport import LaneKind, OutgoingLane

MAX_CONTROL, MAX_BULK = 256, 4
"""Most messages queued for a neighbor that reads slowly. Beyond that the oldest are dropped, because newer messages
replace them."""


class LinkEvents(Protocol):
    """The receiver of link events."""

    def link_up(self, peer: PeerId) -> None:
        """Handle a link that is up now."""

    def link_down(self, peer: PeerId, reason: str) -> None:
        """Handle the loss of a link that was up."""

    def message(self, peer: PeerId, message: Message) -> None:
        """Handle a message without a payload."""

    def offer(self, peer: PeerId, message: Message) -> bool:
        """Return whether to receive the payload of `message`; otherwise it is skipped."""

    def bulk(self, peer: PeerId, message: Message, payload: Block) -> None:
        """Handle a message with its payload."""

    def fault(self, peer: PeerId, error: RemoteError) -> None:
        """Handle something invalid from a neighbor, whose link is closed."""


class Link:
    """The state of the link to one neighbor."""

    def __init__(self, peer: PeerId, sought: bool, version: int, events: LinkEvents) -> None:
        self.peer = peer
        self._events = events
        self.version = version
        self.sought = sought
        self.retry = trio.Event()
        self.incoming: dict[LaneKind, trio.CancelScope] = {}
        self.allowance = Allowance()
        self.greeted = False
        self.outgoing: trio.CancelScope | None = None
        self.up = False
        self.came_up = False
        self.banned_until = Seconds(0.0)
        self.queues: dict[LaneKind, deque[tuple[Message, memoryview | None, bytes]]] = {
            LaneKind.CONTROL: deque(maxlen=MAX_CONTROL),
            LaneKind.BULK: deque(maxlen=MAX_BULK),
        }
        self.idle = {kind: trio.lowlevel.ParkingLot() for kind in LaneKind}
        """Where the writer of each lane waits for messages, so that a message wakes no other task."""
        self.lanes: dict[LaneKind, OutgoingLane] = {}
        self.writing = 0
        self.sending = 0
        """Bytes of the payload that is being written."""
        self.changed = trio.Event()

    @property
    def unsent(self) -> int:
        """Bytes of payloads that have not left yet."""
        return self.sending + sum(len(payload or b"") for _, payload, _ in self.queues[LaneKind.BULK])

    def notify(self) -> None:
        """Wake all tasks that wait for a change of this link."""
        self.changed.set()
        self.changed = trio.Event()

    @property
    def is_banned(self) -> bool:
        """Whether the neighbor is ignored for having broken the protocol."""
        return self.banned_until > 0 and self.banned_until > trio.current_time()

    def retry_now(self) -> None:
        """Skip the pause before the next attempt."""
        self.retry.set()
        self.notify()

    def take_down(self, reason: str) -> None:
        """Drop what is queued, end the outgoing lanes, and report the loss if the link was up."""
        for queue in self.queues.values():
            queue.clear()
        if self.outgoing is not None:
            self.outgoing.cancel()
        if self.up:
            self.up = False
            self._events.link_down(self.peer, reason)
        self.notify()
