"""Queues messages for neighbors, and writes them to the outgoing lanes."""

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
from p2pfl.node.network.link_state import Link
from p2pfl.node.network.transport import LaneKind, OutgoingLane, Transport

MAX_JOINED = 16
"""Most messages without a payload in one write. They have a few hundred bytes each, and at most 40 KiB."""
DEADLINE_STEP = Seconds(0.5)
"""By how much the deadline for sending a message may be off. A guess: a hundredth of the time for it."""
STALLED, FEW_BYTES = Seconds(0.25), 64 * 1024
"""If fewer bytes leave this peer in this time, the receivers of waiting payloads read nothing. Guesses."""


class LinkWriter:
    """Sends messages on a peer's links."""

    def __init__(self, links: Mapping[PeerId, Link], transport: Transport) -> None:
        self._links, self._transport = links, transport
        self._payload_left = trio.Event()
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

    def _queue(self, peer: PeerId, kind: LaneKind, item: tuple[Message, memoryview | None, bytes]) -> None:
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
        """Write small messages at once, which takes half the time of waking their lane's task; leave it the others."""
        held, self._held = self._held, None
        frames: dict[tuple[int, int], tuple[Message, bytes]] = {}  # Most messages go to several neighbors.
        for link, kind in held or ():
            queue, version, parts = link.queues[kind], link.version, []
            if not queue or not link.idle[kind]:
                continue
            lane = link.lanes[kind]
            for message, payload, trailer in tuple(queue) if len(queue) <= MAX_JOINED else ():
                if payload is None:
                    if (key := (id(message), version)) not in frames:
                        frames[key] = message, encode_header(message, version)
                    parts.append(frames[key][1])
                elif len(payload) <= SMALL_PAYLOAD and lane.write_now(whole_frame(message, payload, trailer, version)):
                    queue.popleft()
                else:
                    break
            if parts and lane.write_now(b"".join(parts)):
                queue.clear()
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
        queue = link.queues[kind]
        try:
            is_writing = False
            while not is_writing:  # The deadline of the last message may pass while there is nothing to write.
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
            link.take_down("reads nothing")
        except StreamReset as error:
            # Not raised: both writers of a broken connection fail, and the first failure cancels the other writer.
            link.take_down(str(error))

    async def _write_queued(
        self,
        link: Link,
        queue: deque[tuple[Message, memoryview | None, bytes]],
        lane: OutgoingLane,
        progress: trio.CancelScope,
    ) -> None:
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
                    further = [queue.popleft()[0] for _ in range(min(len(queue), MAX_JOINED - 1))]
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
