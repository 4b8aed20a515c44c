"""Exchanges `contact` of `peer.toml`, whom to call at a member, whenever a link comes up or the setting changes.

It names a person and changes with the staff, so it is in no signed record.
The news of scripts (`script_news.py`) goes the same way. Peers before 0.12 do not confirm it.
"""

from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import Annotated, ClassVar

import trio
from pydantic import Field

from p2pfl.core.config import MAX_CONTACT
from p2pfl.core.errors import RemoteError, TransportError
from p2pfl.core.ids import PeerId
from p2pfl.node.consortium.ledger_file import LedgerFile
from p2pfl.node.consortium.member_lines import MAX_LINE
from p2pfl.node.consortium.script_news import MAX_JOBS, News, ScriptNews
from p2pfl.node.network.requests import decode, encode, read_answer, write_frame
from p2pfl.node.network.transport import DuplexStream, PeerTransport

PROTOCOL = "/p2pfl/contact/1"
POLL_SECONDS = 1.0
"""How often the links, the setting and the scripts are checked for changes."""
TIMEOUT_SECONDS = 20.0
"""Seconds for a contact to be sent and confirmed."""
RETRY_SECONDS = 600.0
"""The longest pause before a member gets a message again that it has not confirmed. Pauses double up to this."""

_MAX_FRAME = MAX_JOBS * (4 * MAX_LINE + 64)
"""In bytes: up to 4 for each character in UTF-8, and room for the encoding of the message."""
_LENGTH_BYTES = 2


@dataclass(frozen=True)
class Contact:
    """The sender's contact; empty if it gives none. The receiver confirms with an empty one."""

    kind: ClassVar[int] = 1
    text: Annotated[str, Field(max_length=MAX_CONTACT)]


class Contacts:
    """Sends this member's contact, and takes those of the others.

    Attributes:
        received: the contact that each member has last sent since this peer's start. Show it as text.
        scripts: the news of scripts.
    """

    def __init__(self, file: LedgerFile) -> None:
        self._file = file
        self.received: dict[str, str] = {}
        self.scripts = ScriptNews(file)

    async def keep(self, transport: PeerTransport, linked: Callable[[], set[str]]) -> None:
        """Exchange contacts with all other members, until cancelled. `linked` returns the names of the connected."""
        transport.set_stream_handler(PROTOCOL, self._receive)
        async with trio.open_nursery() as nursery:
            for member in self._file.charter.members:
                if member.name != self._file.me:
                    nursery.start_soon(self._send_updates, transport, member.name, PeerId(member.peer_id), linked)
            while True:
                self.scripts.look()
                await trio.sleep(POLL_SECONDS)

    async def _send_updates(
        self, transport: PeerTransport, name: str, peer: PeerId, linked: Callable[[], set[str]]
    ) -> None:
        """Send this member's contact and news to one other member, again after each new link and each change."""
        deliveries: dict[int, _Delivery] = {}  # by kind, on the present link
        while True:
            if name in linked():
                for message in (Contact(self._file.home.config.contact), self.scripts.for_member(name)):
                    await deliveries.setdefault(message.kind, _Delivery()).offer(transport, peer, message)
            else:
                deliveries.clear()
            await trio.sleep(POLL_SECONDS)

    async def _receive(self, stream: DuplexStream) -> None:
        name = next((member.name for member in self._file.charter.members if member.peer_id == stream.peer), None)
        if name is None:
            return
        with trio.move_on_after(TIMEOUT_SECONDS):
            message = decode(await read_answer(stream, _MAX_FRAME, _LENGTH_BYTES), stream.peer, Contact, News)
            if isinstance(message, News):
                self.scripts.take(name, message)
            elif isinstance(message, Contact):
                self.received[name] = " ".join(message.text.split())
            await write_frame(stream, encode(Contact("")), _LENGTH_BYTES)
            # Nothing more is sent, so this read waits until the sender has the answer and ends the stream.
            await stream.read_into(memoryview(bytearray(1)))


@dataclass
class _Delivery:
    """What a member has confirmed of one kind of message, and when to try again."""

    confirmed: Contact | News | None = None
    pause: float = POLL_SECONDS
    not_before: float = 0.0

    async def offer(self, transport: PeerTransport, peer: PeerId, message: Contact | News) -> None:
        if message == self.confirmed or trio.current_time() < self.not_before:
            return
        if await _send(transport, peer, message):
            self.confirmed = message
            self.pause = POLL_SECONDS
        else:
            self.confirmed = None  # It may have arrived all the same.
            self.not_before = trio.current_time() + self.pause
            self.pause = min(2 * self.pause, RETRY_SECONDS)


async def _send(transport: PeerTransport, peer: PeerId, message: Contact | News) -> bool:
    """Send a message; return whether the member has confirmed it."""
    with suppress(RemoteError, TransportError), trio.move_on_after(TIMEOUT_SECONDS):
        stream = await transport.open_stream(peer, PROTOCOL)
        try:
            await write_frame(stream, encode(message), _LENGTH_BYTES)
            await read_answer(stream, _MAX_FRAME, _LENGTH_BYTES)
            return True
        finally:
            await stream.reset()
    return False
