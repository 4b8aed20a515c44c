"""Sends messages to a peer's neighbors.

A *link* is the connection to one neighbor (`link.py`). It has two outgoing streams, its *lanes*. The control lane
carries plain messages. The bulk lane carries messages with a *payload*, such as a chunk of a model.

`send` and `send_bulk` put a message into the queue of a lane. From there it leaves in one of two ways:

* Each lane has a task that runs `write`. It sleeps in `link.idle_writers`, a trio `ParkingLot`, until its queue has
  something, and can send anything.
* Waking that task costs more than sending a small message. So the peer's main loop calls `hold` before the protocol
  sends, and `flush` after it. `flush` writes small messages at once, and wakes the task only for what is left.
"""

from collections import deque
from collections.abc import Mapping, Sequence

import trio

from p2pfl.core.errors import StreamReset
from p2pfl.core.ids import PeerId, Seconds
from p2pfl.core.wire import (
    Chunk,
    Message,
    digest,
    encode_header,
)
from p2pfl.node.network.budget import send_seconds
from p2pfl.node.network.framing import (
    SMALL_PAYLOAD,
    whole_frame,
    write_bulk,
    write_message,
)
from p2pfl.node.network.link import Link, Queued
from p2pfl.node.network.transport import LaneKind, OutgoingLane, Transport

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


class LinkWriter:
    """Sends messages on a peer's links."""

    def __init__(self, links: Mapping[PeerId, Link], transport: Transport) -> None:
        self._links = links
        self._transport = transport
        self._payload_written = trio.Event()
        """Set, and replaced, whenever the write of a payload has ended."""
        self._lanes_to_flush: dict[tuple[Link, LaneKind], None] | None = None
        """Between `hold` and `flush`, the lanes that got messages, as an ordered set; else None."""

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
            deadline = trio.current_time() + send_seconds(message)
            if abs(deadline - time_limit.deadline) > DEADLINE_STEP:
                time_limit.deadline = deadline
            try:
                if payload is None:
                    # The messages that wait behind this one go out with it, in one system call.
                    further = [queue.popleft().message for _ in range(min(len(queue), MAX_JOINED - 1))]
                    await write_message(lane, message, *further, version=link.version)
                else:
                    link.bytes_being_written = len(payload)
                    await write_bulk(lane, message, payload, payload_digest, link.version)
            finally:
                link.running_writes -= 1
                if payload is not None:
                    link.bytes_being_written = 0
                    self._payload_written.set()
                    self._payload_written = trio.Event()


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
