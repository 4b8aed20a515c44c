"""Receives messages on a peer's links to its neighbors, and passes them on to the protocol as `LinkEvents`.

A link has two incoming *lanes*, or one-way streams. The control lane begins with a `Hello`, and carries messages
without a payload. The bulk lane carries those with a payload, which the protocol may accept or refuse. Both are always
read, so a slow round never blocks a neighbor that sends. A message is read in one of two ways:

* Each incoming lane has a task, `accept`, which can read anything.
* Waking that task costs more than a small message does. So while it waits for a header, the lane shows arriving data
  to `_take_small_messages`, which handles what it can at once, and leaves the rest to the task.

Records of members' addresses (`Whereabouts`) do not reach the protocol: they are stored, and sent to the other
neighbors.

Each neighbor has an `Allowance` (`budget.py`), a token bucket for the processor time that it causes. The cost of its
messages is added up. Whenever that sum reaches `SLICE`, the reader *charges* it to the bucket, and pauses so that other
tasks can run. If the bucket is empty, the pause lasts until it has refilled.
"""

from collections.abc import Mapping
from functools import partial
from typing import NamedTuple

import trio

from p2pfl.core.errors import Malformed, RemoteError, TransportError
from p2pfl.core.ids import PeerId, Seconds
from p2pfl.core.wire import (
    MAX_HEADER_BYTES,
    MAX_MESSAGE_BYTES,
    Hello,
    Message,
    Versions,
    Whereabouts,
    payload_length,
)
from p2pfl.node.network.budget import SKIPPED_BYTES, SLICE, Allowance, ReceiveCredit, receive_seconds
from p2pfl.node.network.discovery import Directory
from p2pfl.node.network.framing import (
    first_frame,
    read_bulk_header,
    read_message,
    read_payload,
    skip_payload,
)
from p2pfl.node.network.link import Link, LinkEvents
from p2pfl.node.network.link_writer import LinkWriter
from p2pfl.node.network.transport import IncomingLane, LaneKind


class _Ending(NamedTuple):
    """Why an incoming lane ended, and whether the neighbor closed it in an orderly way."""

    reason: str
    is_clean: bool = False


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
        self._payload_memory = ReceiveCredit()
        self._near_pause: set[Allowance] = set()
        """The allowances whose uncharged cost is half a `SLICE` or more; see `note_other_tasks_ran`."""

    async def accept(self, kind: LaneKind, lane: IncomingLane) -> None:
        """Read an incoming lane until it ends. This is the transport's `LaneHandler`."""
        link = self._links.get(lane.peer)
        if link is None or link.is_banned:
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
            header = await read_bulk_header(lane, max_header, link.allowance, self._versions)
            if header is None:
                break
            message, is_hashed = header  # If `is_hashed`, a digest follows the payload.
            has_payload = payload_length(message) > 0
            if has_payload != is_bulk_lane:
                raise Malformed(f"sent a message of the wrong kind on its {kind} lane", link.peer)
            if isinstance(message, Whereabouts):
                self._pass_on_addresses(link, message)
            elif not has_payload:
                self._events.message(link.peer, message)
            elif self._events.offer(link.peer, message):
                await self._read_payload(link, lane, message, reading, is_hashed=is_hashed)
            elif not link.is_banned:
                await skip_payload(lane, message, link.allowance, is_hashed=is_hashed)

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

    async def _read_payload(
        self, link: Link, lane: IncomingLane, message: Message, reading: trio.CancelScope, *, is_hashed: bool
    ) -> None:
        """Read an accepted payload when there is memory for it, and pass it on. If it is late, `reading` ends."""
        async with self._payload_memory.take(payload_length(message)):
            reading.deadline = trio.current_time() + receive_seconds(message)
            payload = await read_payload(lane, message, is_hashed=is_hashed)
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
                self._writer.send(other.peer, news)
        moved = self._links.get(PeerId(news.member))
        if moved is not None and not moved.up:
            moved.retry_now()
