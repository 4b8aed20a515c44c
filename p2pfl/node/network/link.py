"""The state of the link to one neighbor, and the events by which the protocol hears of it."""

from collections import deque
from typing import NamedTuple, Protocol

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


class Queued(NamedTuple):
    """A message that waits to be sent."""

    message: Message
    payload: memoryview | None = None
    digest: bytes = b""
    """The payload's digest, if it is computed already."""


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

    def skipped(self, peer: PeerId) -> None:
        """Handle the end of an offered payload that was refused, or has broken off."""

    def fault(self, peer: PeerId, error: RemoteError) -> None:
        """Handle something invalid from a neighbor, whose link is closed."""


class Link:
    """The state of the link to one neighbor."""

    def __init__(self, peer: PeerId, sought: bool, version: int, events: LinkEvents) -> None:
        self.peer = peer
        self._events = events
        self.changed = trio.Event()
        """Set, and replaced, by `notify`. Tasks that wait for any of the fields below wait for this."""

        # Opening
        self.sought = sought
        """Whether this peer wants the link. If not, it only follows when the neighbor opens one."""
        self.up = False
        """Whether the protocol was told that the link is up. Messages are queued only then."""
        self.came_up = False
        """Whether the current attempt to open the link got it up, even if it has broken since."""
        self.retry = trio.Event()
        """Set to end the pause before the next attempt."""
        self.banned_until = Seconds(0.0)
        """Until when the neighbor is ignored, by trio's clock; 0 if it never was."""

        # Receiving
        self.incoming: dict[LaneKind, trio.CancelScope] = {}
        """For each incoming lane that is being read, the scope whose cancellation ends the reading."""
        self.greeted = False
        """Whether the neighbor's `Hello` has arrived on its current control lane."""
        self.allowance = Allowance()
        """How much work the neighbor may still cause before it is slowed down."""

        # Sending
        self.version = version
        """The protocol version to write in: the lowest until the neighbor's `Hello` names its own."""
        self.lanes: dict[LaneKind, OutgoingLane] = {}
        """The outgoing lanes; empty while they are not open."""
        self.outgoing_scope: trio.CancelScope | None = None
        """Cancelling it ends both outgoing lanes; None while they are not open."""
        self.queues: dict[LaneKind, deque[Queued]] = {
            LaneKind.CONTROL: deque(maxlen=MAX_CONTROL),
            LaneKind.BULK: deque(maxlen=MAX_BULK),
        }
        self.idle_writers = {kind: trio.lowlevel.ParkingLot() for kind in LaneKind}
        """Where the task of each outgoing lane sleeps while its queue is empty."""
        self.running_writes = 0
        self.bytes_being_written = 0
        """The size of the payload that is being written."""

    @property
    def has_unsent_messages(self) -> bool:
        """Whether a message is queued, or being written."""
        return self.running_writes > 0 or any(self.queues.values())

    @property
    def unsent_bytes(self) -> int:
        """Bytes of payloads that have not left yet."""
        return self.bytes_being_written + sum(len(queued.payload or b"") for queued in self.queues[LaneKind.BULK])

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
        if self.outgoing_scope is not None:
            self.outgoing_scope.cancel()
        if self.up:
            self.up = False
            self._events.link_down(self.peer, reason)
        self.notify()
