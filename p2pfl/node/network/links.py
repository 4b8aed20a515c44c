"""Keeps the links to a peer's neighbors up, with exponential backoff, and sends and receives on them.

Incoming lanes are always read, so a slow round never blocks a sender. Address records (`Whereabouts`) are stored and
forwarded here, and do not reach the protocol.

Each lane has a task that can handle any message. Waking it costs more than a small message does, so small ones bypass
it: outgoing between `hold` and `flush`, incoming through `_take_small_messages`.
"""

import random
from collections import deque
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from typing import NamedTuple

import trio

from p2pfl.core.errors import Malformed, RemoteError, StreamReset, TransportError
from p2pfl.core.ids import PeerId, Seconds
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
    read_message,
    read_payload,
    skip_payload,
    whole_frame,
    write_bulk,
    write_message,
)
from p2pfl.node.network.link import Link, LinkEvents, Queued
from p2pfl.node.network.transfers import Direction, Meter
from p2pfl.node.network.transport import IncomingLane, LaneKind, OutgoingLane, Routes, Transport

MAX_JOINED = 16
"""Most messages without a payload in one write. They have a few hundred bytes each, and at most 40 KiB."""
DEADLINE_STEP = Seconds(0.5)
"""A write's deadline is set anew only if it moves by more than this. A guess: 1 % of the time that a write may take."""
STALLED = Seconds(0.25)
"""How long `make_room` watches for progress. A guess."""
FEW_BYTES = 64 * 1024
"""If fewer bytes are sent in `STALLED` seconds, `make_room` assumes that the receivers read nothing. A guess."""

_EncodedMessages = dict[tuple[int, int], tuple[Message, bytes]]
"""Encoded messages by their `id` and the protocol version, because most go to several neighbors. The message is kept
with its bytes, so that no other object can get its `id`."""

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


class _Ending(NamedTuple):
    """Why an incoming lane ended, and whether the neighbor closed it in an orderly way."""

    reason: str
    is_clean: bool = False


class Links:
    """All links of a peer.

    Args:
        transport: the peer's connections.
        directory: the other members, and their addresses.
        hello: returns this peer's greeting.
        events: is told what happens on the links.
        sought: the members that the protocol seeks from the start.
        versions: the protocol versions that this peer understands.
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
        self._routes = transport if isinstance(transport, Routes) else None
        self._directory = directory
        self._hello = hello
        self._events = events
        self._leaving = False
        self._is_paused = False
        self._nursery: trio.Nursery | None = None
        self._links = {peer: Link(peer, peer in sought, versions.lowest, events) for peer in directory.members}
        self._dial_slots = trio.Semaphore(max(2, len(self._links) // LARGE))
        """With `LARGE` members or more, limits the dials at the same time: one for each `LARGE` others, at least 2."""
        # Only to spread attempts in time; the protocol does not depend on it.
        self._jitter = random.Random(transport.identity)  # noqa: S311
        self._versions = versions
        self._payload_written = trio.Event()
        """Set, and replaced, whenever the write of a payload has ended."""
        self._lanes_to_flush: dict[tuple[Link, LaneKind], None] | None = None
        """Between `hold` and `flush`, the lanes that got messages, as an ordered set; else None."""
        self._payload_memory = ReceiveCredit()
        self.meters: list[Meter] = []
        """The payloads that a lane's task is writing or reading."""
        self._near_pause: set[Allowance] = set()
        """The allowances whose uncharged cost is half a `SLICE` or more; see `note_other_tasks_ran`."""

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

    def stop_reading(self) -> None:
        """End the incoming lanes after `leave`, and accept no more, because the transport goes on."""
        self._is_paused = True
        for link in self._links.values():
            for reading in link.incoming.values():
                reading.cancel()

    def ban(self, peer: PeerId, reason: str) -> None:
        """Close the link to a neighbor that broke the protocol, and ignore it for `PENALTY` seconds."""
        link = self._links.get(peer)
        if link is None or link.is_banned:
            return
        link.banned_until = Seconds(trio.current_time() + PENALTY)
        link.take_down(reason)
        if self._nursery is not None:
            self._nursery.start_soon(self._disconnect_later, peer)

    def pause(self, reason: str) -> None:
        """Close all links, and neither open nor accept one until `resume`."""
        if not self._is_paused:
            self._is_paused = True
            for peer in self._links:
                self.drop(peer, reason)

    def resume(self) -> None:
        self._is_paused = False
        for link in self._links.values():
            link.retry_now()

    def drop(self, peer: PeerId, reason: str) -> None:
        """Close the link to a silent neighbor, and open it again at once."""
        link = self._links.get(peer)
        if link is not None:
            link.take_down(reason)
            if self._nursery is not None:
                self._nursery.start_soon(self._transport.disconnect, peer)

    def reroute(self, peer: PeerId) -> None:
        """Ask for another path to a neighbor that is silent or too slow, since a forwarder may be the cause."""
        if self._routes is not None and self._nursery is not None and not self._leaving:
            self._nursery.start_soon(self._routes.reroute, peer)

    async def _disconnect_later(self, peer: PeerId) -> None:
        # Our Hello may tell the neighbor what is wrong, for example its version, so it gets the time to arrive.
        await trio.sleep(GRACE)
        await self._transport.disconnect(peer)

    @contextmanager
    def _metered(self, link: Link, direction: Direction, message: Message) -> Iterator[Meter]:
        meter = Meter(link.peer, direction, "model data", payload_length(message), trio.current_time())
        self.meters.append(meter)
        try:
            yield meter
        finally:
            self.meters.remove(meter)

    # Opening

    async def _keep_up(self, link: Link) -> None:
        """Open a link whenever either end wants it, with growing pauses after attempts that fail."""
        pause = FIRST_PAUSE
        while True:
            await trio.sleep_until(link.banned_until)
            while self._is_paused or not _is_wanted(link):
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
                await self._await_retry(link)

    async def _await_retry(self, link: Link) -> None:
        """Wait until a neighbor that has restarted connects to us, or until a forwarder has come."""

        async def retry_on_path(routes: Routes) -> None:
            await routes.await_path(link.peer)
            link.retry_now()

        async with trio.open_nursery() as nursery:
            if self._routes is not None and not self._transport.is_connected(link.peer):
                nursery.start_soon(retry_on_path, self._routes)
            await link.retry.wait()
            nursery.cancel_scope.cancel()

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
            if self._is_paused:  # since the dial began
                return
            with trio.CancelScope() as scope:
                link.outgoing_scope = scope
                link.lanes = lanes
                await self._await_hello(link, lanes[LaneKind.CONTROL])
                self._mark_up(link)
                async with trio.open_nursery() as nursery:
                    for kind, lane in lanes.items():
                        nursery.start_soon(self._write_lane, link, kind, lane)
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
                self.send(link.peer, record)
            self._events.link_up(link.peer)

    # Sending

    def send(self, peer: PeerId, message: Message) -> None:
        """Queue a message without a payload. It is dropped if the link is down."""
        self._queue(peer, LaneKind.CONTROL, Queued(message))

    def send_bulk(self, peers: Sequence[PeerId], message: Message, payload: memoryview) -> None:
        """Queue a message with a payload, which must not change from now on. It is dropped if the link is down."""
        # The digest is computed once for all receivers. A `Chunk` has one only in old versions of the protocol, so it
        # is left empty here, and `write_bulk` computes it if a receiver needs it.
        payload_digest = b"" if isinstance(message, Chunk) else digest(payload)
        for peer in peers:
            self._queue(peer, LaneKind.BULK, Queued(message, payload, payload_digest))

    def _queue(self, peer: PeerId, kind: LaneKind, item: Queued) -> None:
        link = self._links.get(peer)
        if link is not None and link.up:
            link.queues[kind].append(item)
            if self._lanes_to_flush is None:
                link.idle_writers[kind].unpark_all()
            else:
                self._lanes_to_flush[link, kind] = None

    async def make_room(self, size: int) -> None:
        """Wait until the unsent payloads have at most `size` bytes in all, or until sending has stalled."""
        while sum(link.unsent_bytes for link in self._links.values()) > size:
            before = self._transport.bytes_out
            with trio.move_on_after(STALLED) as waiting:
                await self._payload_written.wait()
            if waiting.cancelled_caught and self._transport.bytes_out - before < FEW_BYTES:
                return

    def hold(self) -> None:
        """Collect what is sent until `flush`, which must be called before any other task runs."""
        self._lanes_to_flush = {}

    def flush(self) -> None:
        """Write the small messages collected since `hold` at once, and wake their lane's task for the others.

        Writing here takes half the time of waking the task.
        """
        lanes = self._lanes_to_flush or {}
        self._lanes_to_flush = None
        encoded: _EncodedMessages = {}
        for link, kind in lanes:
            queue = link.queues[kind]
            is_task_idle = len(link.idle_writers[kind]) > 0
            if not queue or not is_task_idle:
                continue  # A busy task empties the queue itself.
            if len(queue) <= MAX_JOINED:
                if kind is LaneKind.CONTROL:
                    _write_messages_now(link.lanes[kind], queue, link.version, encoded)
                else:
                    _write_payloads_now(link.lanes[kind], queue, link.version)
            if queue:
                link.idle_writers[kind].unpark_all()

    async def _write_lane(self, link: Link, kind: LaneKind, lane: OutgoingLane) -> None:
        """Write what is queued for a lane, until the link goes down."""
        try:
            is_stuck = False
            while not is_stuck:
                is_stuck = await self._write_until_deadline(link, kind, lane)
            self.reroute(link.peer)
            link.take_down("reads nothing")
        except StreamReset as error:
            # Not raised: both writers of a broken connection fail, and the first failure cancels the other writer.
            link.take_down(str(error))

    async def _write_until_deadline(self, link: Link, kind: LaneKind, lane: OutgoingLane) -> bool:
        """Write messages as they come, until a deadline passes; return whether that has interrupted a write.

        For speed, all messages share one cancel scope. Each message moves its deadline on, and nothing clears it. So
        the deadline passes in one of two cases. During a write, it means that the neighbor does not read: True. While
        the lane is idle, it means nothing: False, and the caller begins again with a new scope.
        """
        queue = link.queues[kind]
        is_writing = False
        with trio.CancelScope() as time_limit:
            while True:
                while not queue:
                    await link.idle_writers[kind].park()
                if time_limit.cancel_called:  # The deadline passed just as the task woke up.
                    break
                is_writing = True
                await self._write_queued(link, queue, lane, time_limit)
                is_writing = False
                link.notify()  # Others may wait for the queue to be empty.
        return is_writing

    async def _write_queued(
        self, link: Link, queue: deque[Queued], lane: OutgoingLane, time_limit: trio.CancelScope
    ) -> None:
        """Write until the queue is empty. Each message moves the deadline of `time_limit` on."""
        while queue:
            message, payload, payload_digest = queue.popleft()
            link.running_writes += 1
            # A scope or a deadline for each message would add a quarter to the cost of a small one.
            deadline = trio.current_time() + send_seconds(message, len(self._links))
            if abs(deadline - time_limit.deadline) > DEADLINE_STEP:
                time_limit.deadline = deadline
            try:
                if payload is None:
                    # The messages that wait behind this one go out with it, in one system call.
                    further = [queue.popleft().message for _ in range(min(len(queue), MAX_JOINED - 1))]
                    await write_message(lane, message, *further, version=link.version)
                else:
                    link.bytes_being_written = len(payload)
                    with self._metered(link, "sending", message) as meter:
                        await write_bulk(lane, message, payload, payload_digest, link.version, count=meter.add)
            finally:
                link.running_writes -= 1
                if payload is not None:
                    link.bytes_being_written = 0
                    self._payload_written.set()
                    self._payload_written = trio.Event()

    # Receiving

    async def accept(self, kind: LaneKind, lane: IncomingLane) -> None:
        """Read an incoming lane until it ends. This is the transport's `LaneHandler`."""
        link = self._links.get(lane.peer)
        if link is None or link.is_banned or self._is_paused:
            await lane.reset()
            return
        reading = trio.CancelScope()
        if kind in link.incoming:
            link.incoming[kind].cancel()  # the new lane replaces the old one
        link.incoming[kind] = reading
        link.retry_now()  # the neighbor is there, so our outgoing lanes can be opened
        ending = await self._read_to_end(link, kind, lane, reading)
        await lane.reset()
        if link.incoming.get(kind) is not reading:
            return  # the neighbor opened a newer lane of this kind
        del link.incoming[kind]
        link.notify()
        if kind is LaneKind.CONTROL:
            link.greeted = False
        # If one lane is closed cleanly, the last messages on the other may still be on their way.
        if not ending.is_clean or not link.incoming:
            link.take_down(ending.reason)

    async def _read_to_end(self, link: Link, kind: LaneKind, lane: IncomingLane, reading: trio.CancelScope) -> _Ending:
        """Read a lane within the scope `reading`, and return how it ended."""
        with reading:
            try:
                await self._read(link, kind, lane, reading)
            except RemoteError as error:
                self._events.fault(link.peer, error)
                return _Ending(error.reason)
            except TransportError as error:
                return _Ending(str(error))
            return _Ending("closed by the neighbor", is_clean=True)
        # `reading` was cancelled, as by the deadline for a payload.
        if trio.current_time() >= reading.deadline:
            self.reroute(link.peer)
        return _Ending("sent an announced payload too slowly")

    async def _read(self, link: Link, kind: LaneKind, lane: IncomingLane, reading: trio.CancelScope) -> None:
        """Pass on the messages of a lane until it is closed or the neighbor is banned."""
        if kind is LaneKind.CONTROL and not await self._read_hello(link, lane):
            return
        is_bulk_lane = kind is LaneKind.BULK
        max_header = MAX_HEADER_BYTES if is_bulk_lane else MAX_MESSAGE_BYTES
        take = partial(self._take_small_messages, link, is_bulk_lane, max_header, reading)
        while not link.is_banned:
            lane.divert(take)  # Small messages go to `take` while this task waits for the next header.
            message = await read_message(lane, max_header, link.allowance, self._versions)
            if message is None:
                break
            has_payload = payload_length(message) > 0
            if has_payload != is_bulk_lane:
                raise Malformed(f"sent a message of the wrong kind on its {kind} lane", link.peer)
            if isinstance(message, Whereabouts):
                self._pass_on_addresses(link, message)
            elif not has_payload:
                self._events.message(link.peer, message)
            else:
                await self._offer_payload(link, lane, message, reading)

    async def _offer_payload(self, link: Link, lane: IncomingLane, message: Message, reading: trio.CancelScope) -> None:
        """Read or skip a payload, as the protocol wishes. The protocol learns of its end in any case."""
        has_arrived = False
        try:
            if self._events.offer(link.peer, message):
                await self._read_payload(link, lane, message, reading)
                has_arrived = True
            elif not link.is_banned:
                await skip_payload(lane, message, link.allowance)
        finally:
            if not has_arrived:
                self._events.skipped(link.peer)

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

    async def _read_payload(self, link: Link, lane: IncomingLane, message: Message, reading: trio.CancelScope) -> None:
        """Read an accepted payload when there is memory for it, and pass it on. If it is late, `reading` ends."""
        async with self._payload_memory.take(payload_length(message)):
            reading.deadline = trio.current_time() + receive_seconds(message, len(self._links))
            with self._metered(link, "receiving", message) as meter:
                payload = await read_payload(lane, message, count=meter.add)
            reading.deadline = float("inf")
        self._events.bulk(link.peer, message, payload)

    def _take_small_messages(
        self, link: Link, is_bulk_lane: bool, max_header: int, reading: trio.CancelScope, data: memoryview
    ) -> int:
        """Pass on the small, whole messages at the start of `data`, and return their length in bytes.

        `_read` gets the rest: from the first message that is large, incomplete, invalid or an address record.
        """
        taken = 0
        while taken < len(data) and not reading.cancel_called and not link.is_banned:
            frame = first_frame(data[taken:], max_header, link.allowance, self._versions)
            if frame is None:
                break
            message, payload, length = frame
            if bool(payload) != is_bulk_lane or isinstance(message, Whereabouts):
                break
            taken += length
            if not is_bulk_lane:
                self._events.message(link.peer, message)
            elif self._events.offer(link.peer, message):
                self._events.bulk(link.peer, message, memoryview(bytearray(payload)))
            else:  # The payload is refused, but receiving it has cost time.
                link.allowance.note(len(payload) / SKIPPED_BYTES)
                self._events.skipped(link.peer)
        if link.is_banned:
            reading.cancel()
            return len(data)  # all of it is discarded
        if not link.allowance.has_room(SLICE / 2):
            self._near_pause.add(link.allowance)
        return taken

    def note_other_tasks_ran(self) -> None:
        """Charge the allowances that are close to a `SLICE` now, which saves their lanes the next pause.

        That pause only serves to let other tasks run, and the protocol's event loop calls this when they just have. A
        neighbor whose bucket is empty still has to wait.
        """
        while self._near_pause:
            self._near_pause.pop().charge_early(trio.current_time())

    def _pass_on_addresses(self, link: Link, record: Whereabouts) -> None:
        """Store an address record, and pass it on if it is new.

        Raises:
            RemoteError: the record is invalid.
        """
        news = self._directory.learn(record, link.peer, Seconds(trio.current_time()))
        if news is None:
            return
        for other in self._links.values():
            # Usually `news` is `record`. But if that was an outdated record of our own address, `news` replaces it, and
            # the sender needs it, too.
            has_sent_it = other is link and news is record
            if other.up and not has_sent_it:
                self.send(other.peer, news)
        moved = self._links.get(PeerId(news.member))
        if moved is not None and not moved.up:
            moved.retry_now()
        elif moved is not None and self._routes is not None and self._nursery is not None and not self._leaving:
            self._nursery.start_soon(self._tell_addresses, moved)

    async def _tell_addresses(self, link: Link) -> None:
        """Give the transport a connected member's new addresses, at which it may find a way without forwarders."""
        with suppress(TransportError):
            await self._dial(link)


def _is_wanted(link: Link) -> bool:
    """Return whether this peer seeks the member, or the member has opened its side of the link."""
    return link.sought or LaneKind.CONTROL in link.incoming


async def _end_lanes(lanes: Iterable[OutgoingLane], reset: bool) -> None:
    """Close or reset lanes at the same time, within `CLOSE_TIMEOUT`, even if cancelled."""
    with trio.CancelScope(shield=True), trio.move_on_after(CLOSE_TIMEOUT):
        async with trio.open_nursery() as nursery:
            for lane in lanes:
                nursery.start_soon(lane.reset if reset else lane.close)


def _write_messages_now(lane: OutgoingLane, queue: deque[Queued], version: int, encoded: _EncodedMessages) -> None:
    """Write the whole queue of a control lane in one piece, or nothing if that means waiting."""
    parts = []
    for queued in queue:
        message = queued.message
        key = (id(message), version)
        if key not in encoded:
            encoded[key] = message, encode_header(message, version)
        _, frame = encoded[key]
        parts.append(frame)
    if lane.write_now(b"".join(parts)):
        queue.clear()


def _write_payloads_now(lane: OutgoingLane, queue: deque[Queued], version: int) -> None:
    """Write the queue of a bulk lane up to the first payload that is large, or that would have to wait."""
    for message, payload, payload_digest in tuple(queue):
        if payload is None or len(payload) > SMALL_PAYLOAD:
            return
        if not lane.write_now(whole_frame(message, payload, payload_digest, version)):
            return
        queue.popleft()
