"""How a running peer takes part in a change of its charter.

It passes the draft of the next version on, and commits this member to a new salt in it; signing stays with people. When
all have signed, the peer stops at the end of its round, and goes on under the new charter.
"""

from collections.abc import Callable, Collection
from contextlib import suppress
from pathlib import Path

import trio

from p2pfl.core.charter import Charter, Member
from p2pfl.core.errors import InvalidConfig, P2pflError, RemoteError, TransportError
from p2pfl.core.ids import PeerId
from p2pfl.crypto.charter.guest_keys import seats
from p2pfl.crypto.charter.signatures import charter_faults
from p2pfl.crypto.keyring import Signer
from p2pfl.node.disk.change import continues, keep_change, pending
from p2pfl.node.disk.charter_file import parse_charter, save_charter
from p2pfl.node.disk.draft_desk import DraftDesk
from p2pfl.node.disk.home import Home, open_home
from p2pfl.node.disk.membership import join_charter
from p2pfl.node.disk.start_file import start_path
from p2pfl.node.disk.store import read_bytes
from p2pfl.node.joining.exchange import MissedSignatures
from p2pfl.node.joining.protocol import PROTOCOL, DraftServer, exchange, fetch_draft
from p2pfl.node.network.transport import PeerTransport

PERIOD = 5.0
"""Seconds between two looks at the draft, and at the others' copies. A guess: each costs milliseconds."""


class NextCharterWatcher:
    """Takes part in changes of the charter for a running peer.

    Args:
        home: the member.
        charter: the charter under which its peer runs.
        signer: the member's keys.
        transport: the peer's connections.
        sought: the members with whom the peer keeps a connection.
        stop: lets the peer leave at the end of its round.
        note: writes a line into the trace.

    Attributes:
        has_next_charter: whether the peer was stopped to go on under the next charter.
        absent: who was away then.
    """

    def __init__(
        self,
        home: Home,
        charter: Charter,
        signer: Signer,
        transport: PeerTransport,
        sought: Collection[PeerId],
        stop: Callable[[], None],
        note: Callable[[str], None],
    ) -> None:
        self._home, self._charter, self._signer = home, charter, signer
        self._transport, self._sought, self._stop, self._note = transport, sought, stop, note
        self._signatures = MissedSignatures(home, signer.identity)
        self._noted, self._is_over = "", False
        self._settings: tuple[bytes | None, Home] = None, home
        self.has_next_charter = False
        self.absent: frozenset[str] = frozenset()

    async def keep(self) -> None:
        """Look after the next charter until cancelled, or until the peer was stopped for it."""
        server = DraftServer(self._desk, self._start, self._charter)
        self._transport.set_stream_handler(PROTOCOL, server.serve, to_guests=True)
        while not self._is_over:
            try:
                await self._look()
            except (P2pflError, OSError) as error:
                self._tell(f"next charter: {error}")
            await trio.sleep(PERIOD)

    def _start(self) -> Path | None:
        return start_path(self._home.run_path)

    def _desk(self) -> DraftDesk | None:
        """Return the draft of the next charter, as `peer.toml` names it now."""
        path = self._home.path / self._home.file
        # Each visit needs this at both ends, and checking the settings takes far longer than reading them.
        content = read_bytes(path, "this peer's settings")
        if content != self._settings[0]:
            self._settings = content, open_home(path)
        desk = pending(self._settings[1])
        return None if desk is None or not continues(desk.read(), self._charter) else desk

    async def _look(self) -> None:
        await self._visit_all()
        desk = self._desk()
        if desk is None:
            return
        away = [peer for peer in self._sought if not self._transport.is_connected(peer)]
        await self._signatures.fetch(desk, away)
        draft, name = desk.read(), self._home.config.name
        if name in draft.awaited() and name in {member.name for member in draft.members}:
            with desk.changing():
                draft = join_charter(desk.read(), self._entry(draft))
                save_charter(desk.path, draft)
            self._tell(f"version {draft.version} of the charter waits for signatures: p2pfl sign")
        self._admit(draft, desk)
        if not charter_faults(draft):
            await self._visit_all()  # so that the others have the last signature too
            self._is_over = True
            self.has_next_charter = name in draft.names()
            self.absent = frozenset(
                member.name
                for member in self._charter.members
                if (peer := PeerId(member.peer_id)) in self._sought and not self._transport.is_connected(peer)
            )
            follows = "this peer changes to it" if self.has_next_charter else f"{name} leaves"
            self._tell(f"version {draft.version} of the charter is in force: {follows} after this round")
            self._stop()

    def _entry(self, draft: Charter) -> Member:
        home = open_home(self._home.path / self._home.file)  # `announce` may be new
        return home.entry(draft, self._signer.identity, self._signer.sm2_key)

    def _admit(self, draft: Charter, desk: DraftDesk) -> None:
        """Let new members connect, to pass the draft on and for nothing else."""
        guests = {PeerId(member.peer_id) for member in draft.members} - set(self._charter.roster())
        invitation = desk.invitation
        if invitation is not None and draft.awaited():
            guests |= seats(invitation.secret)
        self._transport.guests.clear()
        self._transport.guests.update(guests)

    async def _visit_all(self) -> None:
        async with trio.open_nursery() as nursery:
            for member in self._charter.members:
                peer = PeerId(member.peer_id)
                if peer != self._signer.identity.peer_id and self._transport.is_connected(peer):
                    nursery.start_soon(self._visit, peer, member.name)

    async def _visit(self, peer: PeerId, name: str) -> None:
        # Members of earlier releases do not know the protocol, and links break: the next look comes soon.
        with suppress(RemoteError, TransportError):
            stream = await self._transport.open_stream(peer, PROTOCOL)
            try:
                desk = self._desk()
                if desk is not None:
                    await exchange(stream, desk)
                elif text := await fetch_draft(stream):
                    keep_change(
                        open_home(self._home.path / self._home.file), parse_charter(text, f"the draft of {name}")
                    )
            except InvalidConfig as error:
                self._tell(f"next charter of {name}: {error}")
            finally:
                await stream.reset()

    def _tell(self, line: str) -> None:
        if line != self._noted:
            self._noted = line
            self._note(line)
