"""Keeps links to neighbors, and sends and receives messages on them.

A link is up while this peer's two outgoing lanes are open and the neighbor's `Hello` has arrived on its control lane. A
link that breaks is opened again, after growing pauses. Of two peers the one with the smaller id dials; the other waits
for it a little, and then dials too, because the first may be unable to. Incoming lanes are always read, so a slow round
never blocks a neighbor that sends.

This peer keeps links to the members that the protocol seeks. Another member may also open a link, and keeps it as long
as it wants. Address records are stored and passed on here; the protocol does not see them.

A lane is a one-way stream (see `transport`): the control lane carries messages without a payload, the bulk lane those
with one. Each lane has a task that writes or reads it. Waking a task costs more than a small message does, so small
messages have a shortcut in each direction, `LinkWriter.flush` and `LinkReader._take`, which leaves to the lane's task
whatever it cannot finish at once.

`Link` has the state of one link, `LinkWriter` sends, `LinkReader` receives, and `Links` opens and closes them all.
"""

import random
from collections import deque
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from functools import partial
from typing import Protocol

import trio

from p2pfl.core.errors import Malformed, RemoteError, StreamReset, TransportError
from p2pfl.core.ids import PeerId, Seconds
from p2pfl.core.machine import Block
from p2pfl.core.terms import LARGE
from p2pfl.core.wire import (
    MAX_HEADER_BYTES,
    MAX_MESSAGE_BYTES,
    SPOKEN,
    Chunk,
    Hello,
    Message,
    Versions,
    Whereabouts,
    digest,
    encode_header,
    payload_length,
)
from p2pfl.node.network.budget import SKIPPED_BYTES, SLICE, Allowance, ReceiveCredit, receive_seconds, send_seconds
from p2pfl.node.network.discovery import Directory
from p2pfl.node.network.framing import (
    SMALL_PAYLOAD,
    first_frame,
    read_bulk_header,
    read_message,
    read_payload,
    skip_payload,
    whole_frame,
    write_bulk,
    write_message,
)
from p2pfl.node.network.transport import IncomingLane, LaneKind, OutgoingLane, Transport

MAX_CONTROL, MAX_BULK = 256, 4
"""Most messages queued for a neighbor that reads slowly. Beyond that the oldest are dropped, because newer messages
replace them."""


Queued = tuple[Message, memoryview | None, bytes]
"""A message that waits to be sent, its payload if it has one, and the payload's digest if that is computed already."""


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
    """The state of the link to one neighbor.

    Attributes:
        peer: the neighbor.
        version: the protocol version to write in: the lowest until the neighbor's `Hello` names its own.
        sought: whether this peer wants the link. If not, it only follows when the neighbor opens one.
        up: whether the protocol was told that the link is up. Messages are queued only then.
        greeted: whether the neighbor's `Hello` has arrived on its current control lane.
        came_up: whether the current attempt to open the link got it up, even if it has broken since.
        retry: set to end the pause before the next attempt.
        banned_until: until when the neighbor is ignored, by trio's clock; 0 if it never was.
        allowance: how much work the neighbor may still cause.
        incoming: for each incoming lane that is being read, the scope whose cancellation ends the reading.
        outgoing: the scope whose cancellation ends both outgoing lanes; None while they are not open.
        lanes: the outgoing lanes; empty while they are not open.
        queues: what waits to be written to each outgoing lane.
        idle: where the task of each outgoing lane waits for messages, so that a message wakes no other task.
        writing: how many outgoing lanes are in the middle of a write.
        sending: bytes of the payload that is being written.
        changed: set, and replaced, by `notify`.
    """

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
        self.queues: dict[LaneKind, deque[Queued]] = {
            LaneKind.CONTROL: deque(maxlen=MAX_CONTROL),
            LaneKind.BULK: deque(maxlen=MAX_BULK),
        }
        self.idle = {kind: trio.lowlevel.ParkingLot() for kind in LaneKind}
        self.lanes: dict[LaneKind, OutgoingLane] = {}
        self.writing = 0
        self.sending = 0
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


# Sending

MAX_JOINED = 16
"""Most messages without a payload in one write. They have a few hundred bytes each, and at most 40 KiB."""
DEADLINE_STEP = Seconds(0.5)
"""By how much the deadline for sending a message may be off. A guess: a hundredth of the time for it."""
STALLED, FEW_BYTES = Seconds(0.25), 64 * 1024
"""If fewer bytes leave this peer in this time, the receivers of waiting payloads read nothing. Guesses."""


_Frames = dict[tuple[int, int], tuple[Message, bytes]]
"""Encoded messages by their `id` and the protocol version, because most go to several neighbors. The message is kept
with its bytes, so that no other object can get its `id`."""


def _write_messages_now(lane: OutgoingLane, queue: deque[Queued], version: int, frames: _Frames) -> None:
    """Write the whole queue of a control lane in one piece, or nothing if that means waiting."""
    parts = []
    for message, _, _ in queue:
        key = (id(message), version)
        if key not in frames:
            frames[key] = message, encode_header(message, version)
        _, frame = frames[key]
        parts.append(frame)
    if lane.write_now(b"".join(parts)):
        queue.clear()


def _write_payloads_now(lane: OutgoingLane, queue: deque[Queued], version: int) -> None:
    """Write the queue of a bulk lane up to the first payload that is large, or that would have to wait."""
    for message, payload, trailer in tuple(queue):
        if payload is None or len(payload) > SMALL_PAYLOAD:
            return
        if not lane.write_now(whole_frame(message, payload, trailer, version)):
            return
        queue.popleft()


class LinkWriter:
    """Sends messages on a peer's links."""

    def __init__(self, links: Mapping[PeerId, Link], transport: Transport) -> None:
        self._links = links
        self._transport = transport
        self._payload_left = trio.Event()
        """Set, and replaced, whenever the write of a payload has ended."""
        self._held: dict[tuple[Link, LaneKind], None] | None = None
        """Between `hold` and `flush`, the lanes that got messages, in order."""

    def send(self, peer: PeerId, message: Message) -> None:
        """Queue a message without a payload. It is dropped if the link is down."""
        self._queue(peer, LaneKind.CONTROL, (message, None, b""))

    def send_bulk(self, peers: Sequence[PeerId], message: Message, payload: memoryview) -> None:
        """Queue a message with a payload, which must not change from now on. It is dropped if the link is down."""
        trailer = b"" if isinstance(message, Chunk) else digest(payload)  # only old peers need that of a chunk
        for peer in peers:
            self._queue(peer, LaneKind.BULK, (message, payload, trailer))

    def _queue(self, peer: PeerId, kind: LaneKind, item: Queued) -> None:
        link = self._links.get(peer)
        if link is not None and link.up:
            link.queues[kind].append(item)
            if self._held is None:
                link.idle[kind].unpark_all()
            else:
                self._held[link, kind] = None

    def hold(self) -> None:
        """Collect what is sent until `flush`, which must be called before any other task runs."""
        self._held = {}

    def flush(self) -> None:
        """Write the small messages collected since `hold` at once, and wake their lane's task for the others.

        Writing here takes half the time of waking the task.
        """
        held = self._held
        self._held = None
        frames: _Frames = {}
        for link, kind in held or ():
            queue = link.queues[kind]
            is_task_idle = bool(link.idle[kind])
            if not queue or not is_task_idle:
                continue  # A busy task empties the queue itself.
            if len(queue) <= MAX_JOINED:
                if kind is LaneKind.CONTROL:
                    _write_messages_now(link.lanes[kind], queue, link.version, frames)
                else:
                    _write_payloads_now(link.lanes[kind], queue, link.version)
            if queue:
                link.idle[kind].unpark_all()

    async def make_room(self, size: int) -> None:
        """Wait until payloads of at most `size` bytes wait to be sent, or until nothing more leaves this peer."""
        while sum(link.unsent for link in self._links.values()) > size:
            before = self._transport.bytes_out
            with trio.move_on_after(STALLED) as waiting:
                await self._payload_left.wait()
            if waiting.cancelled_caught and self._transport.bytes_out - before < FEW_BYTES:
                return

    async def write(self, link: Link, kind: LaneKind, lane: OutgoingLane) -> None:
        """Write what is queued for a lane, until the link goes down."""
        try:
            is_stuck = False
            while not is_stuck:
                is_stuck = await self._write_until_deadline(link, kind, lane)
            link.take_down("reads nothing")
        except StreamReset as error:
            # Not raised: both writers of a broken connection fail, and the first failure cancels the other writer.
            link.take_down(str(error))

    async def _write_until_deadline(self, link: Link, kind: LaneKind, lane: OutgoingLane) -> bool:
        """Write messages as they come, until the deadline of the latest passes; return whether it cut a write off.

        The deadline stays set after its message has left, so it may also pass harmlessly, while the lane is idle.
        """
        queue = link.queues[kind]
        is_writing = False
        with trio.CancelScope() as progress:
            while True:
                while not queue:
                    await link.idle[kind].park()
                if progress.cancel_called:
                    break
                is_writing = True
                await self._write_queued(link, queue, lane, progress)
                is_writing = False
                link.notify()
        return is_writing

    async def _write_queued(
        self, link: Link, queue: deque[Queued], lane: OutgoingLane, progress: trio.CancelScope
    ) -> None:
        """Write until the queue is empty, and move the deadline of `progress` along with each message."""
        while queue:
            message, payload, trailer = queue.popleft()
            link.writing += 1
            # A scope or a deadline for each message would add a quarter to the cost of a small one.
            deadline = trio.current_time() + send_seconds(message)
            if abs(deadline - progress.deadline) > DEADLINE_STEP:
                progress.deadline = deadline
            try:
                if payload is None:
                    # What the protocol says at once goes out in one record, with one system call.
                    joined = [queue.popleft() for _ in range(min(len(queue), MAX_JOINED - 1))]
                    further = [each for each, _, _ in joined]
                    await write_message(lane, message, *further, version=link.version)
                else:
                    link.sending = len(payload)
                    await write_bulk(lane, message, payload, trailer, link.version)
            finally:
                link.writing -= 1
                if payload is not None:
                    link.sending = 0
                    self._payload_left.set()
                    self._payload_left = trio.Event()


# Receiving: messages go to the protocol, and address records to the other neighbors.


class LinkReader:
    """Receives messages on a peer's links."""

    def __init__(
        self,
        links: Mapping[PeerId, Link],
        writer: LinkWriter,
        directory: Directory,
        events: LinkEvents,
        versions: Versions,
    ) -> None:
        self._links = links
        self._writer = writer
        self._directory = directory
        self._events = events
        self._versions = versions
        self._credit = ReceiveCredit()
        self._tired: set[Allowance] = set()
        """The allowances that will soon ask for a rest."""

    async def accept(self, kind: LaneKind, lane: IncomingLane) -> None:
        """Read an incoming lane until it ends. This is the transport's `LaneHandler`."""
        link = self._links.get(lane.peer)
        if link is None or link.is_banned:
            await lane.reset()
            return
        reading = trio.CancelScope()
        if kind in link.incoming:
            link.incoming[kind].cancel()
        link.incoming[kind] = reading
        link.retry_now()
        reason = "sent an announced payload too slowly"  # It stays if `reading` is cancelled, as by its deadline.
        is_closed_cleanly = False
        with reading:
            try:
                await self._read(link, kind, lane, reading)
                reason = "closed by the neighbor"
                is_closed_cleanly = True
            except RemoteError as error:
                self._events.fault(link.peer, error)
                reason = error.reason
            except TransportError as error:
                reason = str(error)
        await lane.reset()
        if link.incoming.get(kind) is not reading:
            return  # the neighbor opened a newer lane of this kind
        del link.incoming[kind]
        link.notify()
        if kind is LaneKind.CONTROL:
            link.greeted = False
        # If one lane is closed cleanly, the last messages on the other may still be on their way.
        if not is_closed_cleanly or not link.incoming:
            link.take_down(reason)

    async def _read(self, link: Link, kind: LaneKind, lane: IncomingLane, reading: trio.CancelScope) -> None:
        """Pass on the messages of a lane until it is closed or the neighbor is banned."""
        if kind is LaneKind.CONTROL and not await self._read_hello(link, lane):
            return
        max_header = MAX_HEADER_BYTES if kind is LaneKind.BULK else MAX_MESSAGE_BYTES
        take = partial(self._take, link, kind is LaneKind.BULK, max_header, reading)
        while not link.is_banned:
            # While we wait for a header, `_take` handles the small messages that arrive, without waking this task.
            lane.divert(take)
            header = await read_bulk_header(lane, max_header, link.allowance, self._versions)
            if header is None:
                break
            message, is_hashed = header
            is_bulk = payload_length(message) > 0
            if is_bulk != (kind is LaneKind.BULK):
                raise Malformed(f"sent a message of the wrong kind on its {kind} lane", link.peer)
            if isinstance(message, Whereabouts):
                self._learn(link, message)
            elif not is_bulk:
                self._events.message(link.peer, message)
            elif self._events.offer(link.peer, message):
                async with self._credit.take(payload_length(message)):
                    reading.deadline = trio.current_time() + receive_seconds(message)
                    payload = await read_payload(lane, message, is_hashed=is_hashed)
                    reading.deadline = float("inf")
                self._events.bulk(link.peer, message, payload)
                del payload  # or it would stay in memory until the next one has arrived
            elif not link.is_banned:
                await skip_payload(lane, message, link.allowance, is_hashed=is_hashed)

    def _take(self, link: Link, is_bulk: bool, max_header: int, reading: trio.CancelScope, data: memoryview) -> int:
        """Pass on the small, whole messages at the start of `data`, and return their length in bytes.

        `_read` gets the rest: from the first message that is large, incomplete, invalid or an address record.
        """
        taken = 0
        while taken < len(data) and not reading.cancel_called and not link.is_banned:
            frame = first_frame(data[taken:], max_header, link.allowance, self._versions)
            if frame is None:
                break
            message, payload, length = frame
            if bool(payload) != is_bulk or isinstance(message, Whereabouts):
                break
            taken += length
            if not is_bulk:
                self._events.message(link.peer, message)
            elif self._events.offer(link.peer, message):
                self._events.bulk(link.peer, message, memoryview(bytearray(payload)))
            else:
                link.allowance.note(len(payload) / SKIPPED_BYTES)
        if link.is_banned:
            reading.cancel()
            return len(data)
        if not link.allowance.has_room(SLICE / 2):
            self._tired.add(link.allowance)
        return taken

    def rested(self) -> None:
        """Note that a task runs that reads no lane, so that no lane has to pause for it."""
        while self._tired:
            self._tired.pop().rested(trio.current_time())

    async def _read_hello(self, link: Link, lane: IncomingLane) -> bool:
        """Read the first message of a control lane; return False if the lane was closed before it."""
        link.greeted = False
        message = await read_message(lane, versions=self._versions)
        if message is None:
            return False
        if not isinstance(message, Hello):
            raise Malformed("did not send Hello as its first message", link.peer)
        link.version = self._versions.common(message.versions)
        self._events.message(link.peer, message)
        if not link.is_banned:
            link.greeted = True
            link.notify()
        return True

    def _learn(self, link: Link, record: Whereabouts) -> None:
        """Store an address record, and pass it on if it is new.

        Raises:
            RemoteError: the record is invalid.
        """
        news = self._directory.learn(record, link.peer, Seconds(trio.current_time()))
        if news is None:
            return
        for other in self._links.values():
            has_sent_it = other is link and news is record
            if other.up and not has_sent_it:
                self._writer.send(other.peer, news)
        moved = self._links.get(PeerId(news.member))
        if moved is not None and not moved.up:
            moved.retry_now()


# Opening and closing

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

    Attributes:
        writer: sends on them.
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
        self._dials = trio.Semaphore(max(2, len(self._links) // LARGE))
        """Limits how many members of a large consortium are dialed at the same time."""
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
        if self._directory.hint(peer, address) and (link := self._links.get(peer)) is not None and not link.up:
            link.retry_now()

    async def leave(self) -> None:
        """Send all queued messages, close all lanes, and wait a little until the neighbors have closed theirs.

        Without waiting, the connection might be closed while data from the neighbor is unread. TCP then discards data
        on its way to the neighbor, and it would miss our last messages.
        """
        with trio.move_on_after(FLUSH_TIMEOUT):
            for link in self._links.values():
                while link.up and (link.writing or any(link.queues.values())):
                    await link.changed.wait()
        self._leaving = True
        for link in self._links.values():
            if link.outgoing is not None:
                link.outgoing.cancel()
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
            while not link.sought and LaneKind.CONTROL not in link.incoming:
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
            await self._await_dial(link)
            members = len(self._links) + 1
            if members < LARGE:
                await self._dial(link)
            else:
                await self._dial_in_turn(link)
        lanes: dict[LaneKind, OutgoingLane] = {}
        taken_down = True
        try:
            await self._open(link, lanes)
            with trio.CancelScope() as scope:
                link.outgoing = scope
                link.lanes = lanes
                await self._await_hello(link, lanes[LaneKind.CONTROL])
                self._mark_up(link)
                async with trio.open_nursery() as nursery:
                    for kind, lane in lanes.items():
                        nursery.start_soon(self.writer.write, link, kind, lane)
        except trio.Cancelled:
            taken_down = False  # this peer leaves: let everything arrive
            raise
        finally:
            link.outgoing = None
            link.lanes = {}
            await _end(lanes.values(), reset=taken_down and not self._leaving)

    async def _open(self, link: Link, lanes: dict[LaneKind, OutgoingLane]) -> None:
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
        would fall at once, and a round would begin without the neighbor.
        """
        # The loop ends only after a write that began when the neighbor had greeted already.
        was_greeted = False
        while not (was_greeted and link.greeted):
            with trio.move_on_after(HELLO_PAUSE):
                while not link.greeted:
                    await link.changed.wait()
            was_greeted = link.greeted
            hello = self._hello()
            with trio.move_on_after(send_seconds(hello)) as writing:
                await write_message(lane, hello)
            if writing.cancelled_caught:
                raise StreamReset(f"{link.peer} reads nothing")

    async def _dial(self, link: Link) -> None:
        await self._transport.connect(link.peer, self._directory.addresses(link.peer), DIAL_TIMEOUT)

    async def _dial_in_turn(self, link: Link) -> None:
        """Dial a few members at a time. On a busy machine, handshakes that all begin at once all time out."""
        has_turn = False

        async def end_if_dialed(scope: trio.CancelScope) -> None:
            await self._await_connection(link)
            scope.cancel()

        try:
            async with trio.open_nursery() as waits:
                waits.start_soon(end_if_dialed, waits.cancel_scope)
                await self._dials.acquire()
                has_turn = True
                waits.cancel_scope.cancel()
            if has_turn:
                await self._dial(link)
        finally:
            if has_turn:
                self._dials.release()

    async def _await_dial(self, link: Link) -> None:
        """Give a neighbor with a smaller id the time to dial this peer first."""
        if self._transport.identity >= link.peer:
            with trio.move_on_after(PATIENCE):
                await self._await_connection(link)

    async def _await_connection(self, link: Link) -> None:
        while not self._transport.is_connected(link.peer):
            await link.changed.wait()

    def _mark_up(self, link: Link) -> None:
        if link.outgoing is not None and not link.outgoing.cancel_called:
            link.up = link.came_up = True
            for record in self._directory.records():
                self.writer.send(link.peer, record)
            self._events.link_up(link.peer)


async def _end(lanes: Iterable[OutgoingLane], reset: bool) -> None:
    """Close or reset lanes at the same time, within `CLOSE_TIMEOUT`, even if cancelled."""
    with trio.CancelScope(shield=True), trio.move_on_after(CLOSE_TIMEOUT):
        async with trio.open_nursery() as nursery:
            for lane in lanes:
                nursery.start_soon(lane.reset if reset else lane.close)
