"""Opens the links to a peer's neighbors, and opens them again when they break. `p2pfl.node.driver` runs this.

A *link* is two one-way streams in each direction, called *lanes* (see `transport`). Its state is in `link`;
`link_writer` sends on it, and `link_reader` receives. This file has one task for each member, which repeats:

1. Wait until the protocol *seeks* the member, or the member has opened a link by itself.
2. Connect. The peer with the smaller id dials; the other waits a little, and then dials too.
3. Open both outgoing lanes, send `Hello`, and wait for the neighbor's `Hello`. Now the link is *up*.
4. Write queued messages until the link is taken down.
5. Pause, twice as long after each attempt that did not get the link up.
"""

import random
from collections.abc import Callable, Collection, Iterable

import trio

from p2pfl.core.errors import StreamReset, TransportError
from p2pfl.core.ids import PeerId, Seconds
from p2pfl.core.terms import LARGE
from p2pfl.core.wire import (
    SPOKEN,
    Hello,
    Versions,
)
from p2pfl.node.network.budget import send_seconds
from p2pfl.node.network.discovery import Directory
from p2pfl.node.network.framing import (
    write_message,
)
from p2pfl.node.network.link import Link, LinkEvents
from p2pfl.node.network.link_reader import LinkReader
from p2pfl.node.network.link_writer import LinkWriter
from p2pfl.node.network.transport import LaneKind, OutgoingLane, Transport

DIAL_TIMEOUT = Seconds(10.0)
PATIENCE = Seconds(2.0)
"""How long the peer with the larger id waits to be dialed. A guess: several times the duration of a dial."""
FIRST_PAUSE = Seconds(0.1)
"""The pause before a link that was up is opened again. Each attempt that fails doubles it."""
LONGEST_PAUSE = Seconds(30.0)
"""Where the doubling ends. Each pause is also shortened at random, by up to half."""
MIN_PAUSE = Seconds(0.05)
"""Shortest pause between two attempts, even if the neighbor has just connected."""
HELLO_PAUSE = Seconds(0.5)
"""How often a neighbor that has not greeted is greeted again. A guess: well below `PATIENCE`."""
PENALTY = Seconds(60.0)
"""How long a neighbor that broke the protocol is ignored."""
GRACE = Seconds(1.0)
"""How long to wait before connections are closed, so that the last messages arrive. A guess: many round trips."""
FLUSH_TIMEOUT, CLOSE_TIMEOUT = Seconds(5.0), Seconds(2.0)
"""How long a leaving peer waits for queued messages to be sent, and for lanes to close. Guesses."""


class Links:
    """All links of a peer.

    Args:
        transport: the peer's connections.
        directory: the other members, and their addresses.
        hello: returns this peer's greeting.
        events: is told what happens on the links.
        sought: the members that the protocol seeks from the start.
        versions: the protocol versions that this peer understands.

    Attributes:
        writer: sends on the links.
        reader: receives on them.
    """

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
        self._links = {peer: Link(peer, peer in sought, versions.lowest, events) for peer in directory.members}
        self._dial_slots = trio.Semaphore(max(2, len(self._links) // LARGE))
        """With `LARGE` members or more, limits the dials at the same time: one for each `LARGE` others, at least 2."""
        # Only to spread attempts in time; the protocol does not depend on it.
        self._jitter = random.Random(transport.identity)  # noqa: S311
        self.writer = LinkWriter(self._links, transport)
        self.reader = LinkReader(self._links, self.writer, directory, events, versions)

    async def maintain(self) -> None:
        """Open the links to sought members, and reopen them when they break, until cancelled."""
        async with trio.open_nursery() as self._nursery:
            nursery = self._nursery
            for link in self._links.values():
                nursery.start_soon(self._keep_up, link)

    def seek(self, peer: PeerId) -> None:
        """Keep a link to this member from now on."""
        link = self._links.get(peer)
        if link is not None:
            link.sought = True
            link.retry_now()

    def forsake(self, peer: PeerId) -> None:
        """Close the link to this member, and do not open another."""
        link = self._links.get(peer)
        if link is not None:
            link.sought = False
            self.drop(peer, "not needed any more")

    def hint(self, peer: PeerId, address: str) -> None:
        """Store a member's address from the local network, and try it soon."""
        is_new = self._directory.hint(peer, address)
        link = self._links.get(peer)
        if is_new and link is not None and not link.up:
            link.retry_now()

    async def leave(self) -> None:
        """Send all queued messages, close all lanes, and wait a little until the neighbors have closed theirs.

        Without waiting, the connection might be closed while data from the neighbor is unread. TCP then discards data
        on its way to the neighbor, and it would miss our last messages.
        """
        with trio.move_on_after(FLUSH_TIMEOUT):
            for link in self._links.values():
                while link.up and link.has_unsent_messages:
                    await link.changed.wait()
        self._leaving = True
        for link in self._links.values():
            if link.outgoing_scope is not None:
                link.outgoing_scope.cancel()
        with trio.move_on_after(GRACE):
            for link in self._links.values():
                while link.incoming:
                    await link.changed.wait()

    def ban(self, peer: PeerId, reason: str) -> None:
        """Close the link to a neighbor that broke the protocol, and ignore it for `PENALTY` seconds."""
        link = self._links.get(peer)
        if link is None or link.is_banned:
            return
        link.banned_until = Seconds(trio.current_time() + PENALTY)
        link.take_down(reason)
        if self._nursery is not None:
            self._nursery.start_soon(self._disconnect_later, peer)

    def drop(self, peer: PeerId, reason: str) -> None:
        """Close the link to a silent neighbor, and open it again at once."""
        link = self._links.get(peer)
        if link is not None:
            link.take_down(reason)
            if self._nursery is not None:
                self._nursery.start_soon(self._transport.disconnect, peer)

    async def _disconnect_later(self, peer: PeerId) -> None:
        # Our Hello may tell the neighbor what is wrong, for example its version, so it gets the time to arrive.
        await trio.sleep(GRACE)
        await self._transport.disconnect(peer)

    # Outgoing lanes

    async def _keep_up(self, link: Link) -> None:
        """Open a link whenever either end wants it, with growing pauses after attempts that fail."""
        pause = FIRST_PAUSE
        while True:
            await trio.sleep_until(link.banned_until)
            while not _is_wanted(link):
                await link.changed.wait()
            link.came_up = False
            link.retry = trio.Event()
            if self._leaving:
                return
            try:
                await self._run_outgoing(link)
            except TransportError as error:
                link.take_down(str(error))
            pause = FIRST_PAUSE if link.came_up else Seconds(min(2 * pause, LONGEST_PAUSE))
            await trio.sleep(MIN_PAUSE)
            with trio.move_on_after(max(0.0, pause * self._jitter.uniform(0.5, 1.0) - MIN_PAUSE)):
                # A neighbor that restarts connects to us long before our next attempt.
                await link.retry.wait()

    async def _run_outgoing(self, link: Link) -> None:
        """Connect, open the outgoing lanes, and write to them until the link is taken down."""
        if not self._transport.is_connected(link.peer):
            if not link.sought:
                return
            await self._connect(link)
        lanes: dict[LaneKind, OutgoingLane] = {}
        is_cancelled = False
        try:
            await self._open_lanes(link, lanes)
            with trio.CancelScope() as scope:
                link.outgoing_scope = scope
                link.lanes = lanes
                await self._await_hello(link, lanes[LaneKind.CONTROL])
                self._mark_up(link)
                async with trio.open_nursery() as nursery:
                    for kind, lane in lanes.items():
                        nursery.start_soon(self.writer.write, link, kind, lane)
        except trio.Cancelled:
            is_cancelled = True
            raise
        finally:
            link.outgoing_scope = None
            link.lanes = {}
            is_peer_leaving = is_cancelled or self._leaving  # then close cleanly, so that everything arrives
            await _end_lanes(lanes.values(), reset=not is_peer_leaving)

    async def _connect(self, link: Link) -> None:
        """Dial a neighbor. One with a smaller id first gets the time to dial this peer."""
        if self._transport.identity >= link.peer:
            with trio.move_on_after(PATIENCE):
                await self._await_connection(link)
        members = len(self._links) + 1
        if members < LARGE:
            await self._dial(link)
        else:
            await self._dial_in_turn(link)

    async def _dial_in_turn(self, link: Link) -> None:
        """Dial a few members at a time. On a busy machine, handshakes that all begin at once all time out."""
        has_slot = False

        async def end_if_dialed(scope: trio.CancelScope) -> None:
            await self._await_connection(link)
            scope.cancel()

        try:
            # Wait for a free slot, or until the neighbor has dialed this peer, whichever comes first.
            async with trio.open_nursery() as waits:
                waits.start_soon(end_if_dialed, waits.cancel_scope)
                await self._dial_slots.acquire()
                has_slot = True
                waits.cancel_scope.cancel()
            if has_slot:
                await self._dial(link)
        finally:
            if has_slot:
                self._dial_slots.release()

    async def _dial(self, link: Link) -> None:
        await self._transport.connect(link.peer, self._directory.addresses(link.peer), DIAL_TIMEOUT)

    async def _await_connection(self, link: Link) -> None:
        while not self._transport.is_connected(link.peer):
            await link.changed.wait()

    async def _open_lanes(self, link: Link, lanes: dict[LaneKind, OutgoingLane]) -> None:
        """Open both lanes and greet. They are put into `lanes`, so that the caller can end them after an error too."""
        try:
            for kind in LaneKind:
                lanes[kind] = await self._transport.open(link.peer, kind)
            await write_message(lanes[LaneKind.CONTROL], self._hello())
        except TransportError:
            # A connection that accepts no lanes is dead, even if TCP has not noticed; the next attempt dials again.
            await self._transport.disconnect(link.peer)
            raise

    async def _await_hello(self, link: Link, lane: OutgoingLane) -> None:
        """Wait for the neighbor's `Hello`, and make sure that the lanes still lead to it.

        They may lead to a program that has ended since, and only a write shows that. A link that came up on such lanes
        would fall at once, and a round would begin without the neighbor. So this peer repeats its own `Hello` until one
        write has succeeded after the neighbor's has arrived. Ordinarily that takes a single pass.
        """
        is_confirmed = False
        while not is_confirmed:
            with trio.move_on_after(HELLO_PAUSE):
                while not link.greeted:
                    await link.changed.wait()
            had_greeted_before_write = link.greeted
            hello = self._hello()
            with trio.move_on_after(send_seconds(hello)) as writing:
                await write_message(lane, hello)
            if writing.cancelled_caught:
                raise StreamReset(f"{link.peer} reads nothing")
            is_confirmed = had_greeted_before_write and link.greeted

    def _mark_up(self, link: Link) -> None:
        """Tell the protocol that the link is up, unless it was taken down meanwhile."""
        if link.outgoing_scope is not None and not link.outgoing_scope.cancel_called:
            link.up = True
            link.came_up = True
            for record in self._directory.records():
                self.writer.send(link.peer, record)
            self._events.link_up(link.peer)


def _is_wanted(link: Link) -> bool:
    """Return whether this peer seeks the member, or the member has opened its side of the link."""
    return link.sought or LaneKind.CONTROL in link.incoming


async def _end_lanes(lanes: Iterable[OutgoingLane], reset: bool) -> None:
    """Close or reset lanes at the same time, within `CLOSE_TIMEOUT`, even if cancelled."""
    with trio.CancelScope(shield=True), trio.move_on_after(CLOSE_TIMEOUT):
        async with trio.open_nursery() as nursery:
            for lane in lanes:
                nursery.start_soon(lane.reset if reset else lane.close)
