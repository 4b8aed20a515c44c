"""The state of a peer's links, which opening, writing and reading share: a break on one lane takes down all."""

import random
from collections import deque
from collections.abc import Callable, Collection
from typing import Protocol

import trio

from p2pfl.core.errors import RemoteError
from p2pfl.core.ids import PeerId, Seconds
from p2pfl.core.machine import Block
from p2pfl.core.wire import (
    SPOKEN,
    Hello,
    Message,
    Versions,
)
from p2pfl.node.network.budget import Allowance, ReceiveCredit
from p2pfl.node.network.discovery import Directory
from p2pfl.node.network.transport import LaneKind, OutgoingLane, Transport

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

    def __init__(self, peer: PeerId, sought: bool, version: int) -> None:
        self.peer = peer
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


class LinkState:
    """The state of `p2pfl.node.network.links.Links`."""

    def __init__(
        self,
        transport: Transport,
        directory: Directory,
        hello: Callable[[], Hello],
        events: LinkEvents,
        sought: Collection[PeerId],
        versions: Versions = SPOKEN,
    ) -> None:
        self._transport = transport
        self._directory = directory
        self._hello = hello
        self._events = events
        self._leaving = False
        self._nursery: trio.Nursery | None = None
        self._credit = ReceiveCredit()
        self._payload_left = trio.Event()
        self._versions = versions
        self._tired: set[Allowance] = set()
        """The allowances that will soon ask for a rest."""
        self._held: dict[tuple[Link, LaneKind], None] | None = None
        """Between `hold` and `flush`, the lanes that got messages, in order."""
        self._links = {peer: Link(peer, peer in sought, versions.lowest) for peer in directory.members}
        # Only to spread attempts in time; the protocol does not depend on it.
        self._jitter = random.Random(transport.identity)  # noqa: S311

    @staticmethod
    def _retry_now(link: Link) -> None:
        """Skip the pause before the next attempt."""
        link.retry.set()
        link.notify()

    def _take_down(self, link: Link, reason: str) -> None:
        for queue in link.queues.values():
            queue.clear()
        if link.outgoing is not None:
            link.outgoing.cancel()
        if link.up:
            link.up = False
            self._events.link_down(link.peer, reason)
        link.notify()


def is_banned(link: Link) -> bool:
    """Return whether the neighbor is ignored for having broken the protocol."""
    return link.banned_until > 0 and link.banned_until > trio.current_time()
