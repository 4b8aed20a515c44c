"""Reads the incoming lanes: messages go to the protocol, and address records to the other neighbors."""

from collections.abc import Mapping
from functools import partial

import trio

from p2pfl.core.errors import Malformed, RemoteError, TransportError
from p2pfl.core.ids import PeerId, Seconds
from p2pfl.core.wire import (
    MAX_HEADER_BYTES,
    MAX_MESSAGE_BYTES,
    Hello,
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
from p2pfl.node.network.link_state import Link, LinkEvents
from p2pfl.node.network.link_writer import LinkWriter
from p2pfl.node.network.transport import IncomingLane, LaneKind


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
        self._links, self._writer, self._directory = links, writer, directory
        self._events, self._versions = events, versions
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
        reason = "sent an announced payload too slowly"
        with reading:
            try:
                await self._read(link, kind, lane, reading)
                reason = "closed by the neighbor"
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
        if reason != "closed by the neighbor" or not link.incoming:
            link.take_down(reason)

    async def _read(self, link: Link, kind: LaneKind, lane: IncomingLane, reading: trio.CancelScope) -> None:
        if kind is LaneKind.CONTROL and not await self._read_hello(link, lane):
            return
        max_header = MAX_HEADER_BYTES if kind is LaneKind.BULK else MAX_MESSAGE_BYTES
        take = partial(self._take, link, kind is LaneKind.BULK, max_header, reading)
        while not link.is_banned:
            lane.divert(take)
            found = await read_bulk_header(lane, max_header, link.allowance, self._versions)
            if found is None:
                break
            message, is_hashed = found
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
        """Pass on the ordinary messages at the start of `data`, and return their length; `_read` gets the rest."""
        taken = 0
        while taken < len(data) and not reading.cancel_called and not link.is_banned:
            found = first_frame(data[taken:], max_header, link.allowance, self._versions)
            if found is None:
                break
            message, payload, length = found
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
            if other.up and (other is not link or news is not record):
                self._writer.send(other.peer, news)
        moved = self._links.get(PeerId(news.member))
        if moved is not None and not moved.up:
            moved.retry_now()
