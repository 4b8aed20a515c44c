"""A running peer's part in a change of its charter. It never signs: a person does that, with `p2pfl sign`.

Every few seconds it exchanges drafts with all connected members, and adds this member's commitment to each open one.
Once a draft binds this member, the peer stops at the end of its round, to switch versions or to leave.
"""

from collections.abc import Callable, Collection
from contextlib import suppress
from typing import NamedTuple

import trio

from p2pfl.core.charter import BaseCharter, Charter
from p2pfl.core.errors import InvalidConfig, P2pflError
from p2pfl.core.ids import PeerId
from p2pfl.crypto.keyring import Signer
from p2pfl.node.charter.averages import Averages
from p2pfl.node.charter.change_exchange import CHANGES, ChangeExchange
from p2pfl.node.charter.change_record import Change
from p2pfl.node.charter.draft_exchange import MissedSignatures
from p2pfl.node.charter.draft_server import DraftServer
from p2pfl.node.charter.drafts import SHORT_ID, Drafts
from p2pfl.node.charter.membership import join_charter
from p2pfl.node.charter.moves import new_addresses
from p2pfl.node.charter.protocol import PROTOCOL
from p2pfl.node.disk.charter_file import save_charter
from p2pfl.node.disk.home import Home, open_home
from p2pfl.node.disk.store import read_bytes
from p2pfl.node.network.transport import PeerTransport

PERIOD = 5.0
"""Seconds between two looks at the drafts, and at the others' copies. A guess: each costs milliseconds."""
MAX_NOTED = 1000
"""How many lines are remembered, so that each is noted only once."""


class _Settings(NamedTuple):
    """A cache: the bytes of `peer.toml` as last read, the member that they describe, and its store of drafts."""

    content: bytes
    home: Home
    drafts: Drafts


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
        absent: the names of the members that were not connected when it stopped.
    """

    def __init__(
        self,
        home: Home,
        charter: BaseCharter,
        signer: Signer,
        transport: PeerTransport,
        sought: Collection[PeerId],
        stop: Callable[[], None],
        note: Callable[[str], None],
    ) -> None:
        self._home = home
        self._charter = charter
        self._signer = signer
        self._transport = transport
        self._sought = sought
        self._stop = stop
        self._note = note
        self._missed_signatures: dict[str, MissedSignatures] = {}
        """By a draft's id, the helper that fetches its signatures from members that are not connected."""
        self._exchange = ChangeExchange(self._drafts, self._note_once)
        self._noted: set[str] = set()
        self._is_over = False
        self._settings = _Settings(b"", home, Drafts(home, charter))
        self.has_next_charter = False
        self.absent: frozenset[str] = frozenset()

    async def keep(self, hint: Callable[[PeerId, str], None] = lambda *_: None) -> None:
        """Answer other members, and look at the drafts periodically, until a draft binds this member.

        `hint` is called with a member and each new address that a draft has for it.
        """
        # If the charter has a training, members also ask for this peer's last average, to begin the next version.
        averages = Averages(self._home, self._charter) if isinstance(self._charter, Charter) else None
        server = DraftServer(self._exchange.single_draft, averages, self._charter)
        self._transport.set_stream_handler(PROTOCOL, server.serve, to_guests=True)
        self._transport.set_stream_handler(CHANGES, self._exchange.serve)
        while not self._is_over:
            try:
                for peer, addresses in new_addresses(self._current().home, self._drafts()).items():
                    for address in addresses:
                        hint(peer, address)
                await self._look()
            except (P2pflError, OSError) as error:
                self._note_once(f"next charter: {error}")
            await trio.sleep(PERIOD)

    def _current(self) -> _Settings:
        """Return the settings, read anew if `peer.toml` has changed. While the file is invalid, the last ones stay."""
        path = self._home.path / self._home.file
        try:
            # Every exchange of drafts calls this, and parsing the file takes far longer than comparing its bytes.
            content = read_bytes(path, "this peer's settings")
            if content != self._settings.content:
                home = open_home(path)
                self._settings = _Settings(content, home, Drafts(home, self._charter))
        except InvalidConfig as error:
            self._note_once(f"{error}; the charter cannot change until that is mended")
        return self._settings

    def _drafts(self) -> Drafts:
        return self._current().drafts

    async def _look(self) -> None:
        """Exchange the drafts, do this member's part in each, and stop the peer if one binds it."""
        await self._exchange_with_all()
        away = self._away()
        for change in self._drafts().all():
            with suppress(InvalidConfig):  # one member's draft must not keep this peer from looking after the others
                await self._do_own_part(change, away)
        # Those whom an open draft invites may connect in order to join it.
        guests = self._exchange.single_draft.guests()
        self._transport.guests.clear()
        self._transport.guests.update(guests)
        binding = self._drafts().settle()  # the highest version that binds this member
        if binding is None:
            self._warn_of_unbinding_versions()
        else:
            await self._stop_for(binding)

    def _away(self) -> list[PeerId]:
        return [peer for peer in self._sought if not self._transport.is_connected(peer)]

    def _warn_of_unbinding_versions(self) -> None:
        """Warn of each version that has all its signatures (the state "in force"), but does not bind this member."""
        name = self._home.config.name
        for change in self._drafts().all():
            if change.state == "in force":
                self._note_once(
                    f"warning: {', '.join(change.charter.names())} have signed a version {change.charter.version} "
                    f"without the key of {name}; at most half of the present members are in it, so this peer goes on"
                )

    async def _stop_for(self, binding: Change) -> None:
        """Let the peer end its round, to go on under this version or to leave."""
        await self._exchange_with_all()  # so that the others have the last signature too
        self._is_over = True
        self.has_next_charter = self._signer.identity.peer_id in binding.charter.roster()
        away = self._away()
        self.absent = frozenset(member.name for member in self._charter.members if member.peer_id in away)
        follows = "this peer changes to it" if self.has_next_charter else f"{self._home.config.name} leaves"
        self._note_once(f"version {binding.charter.version} of the charter is in force: {follows} after this round")
        self._stop()

    async def _do_own_part(self, change: Change, away: Collection[PeerId]) -> None:
        """Fetch a draft's last signatures if this member has signed it; else put this member's commitment into it."""
        home = self._current().home
        identity = self._signer.identity
        draft = change.charter
        label = f"version {draft.version} of the charter ({change.id[:SHORT_ID]})"
        if change.state in ("withdrawn", "refused"):
            self._note_once(f"{label} is {change.state}")

        entry = draft.member(home.config.name)
        is_listed_with_own_key = entry is not None and entry.peer_id == identity.peer_id
        has_signed = home.config.name in change.signed and identity.peer_id in draft.roster()
        if has_signed:
            # A member that seems away may already run under the draft, and so refuse this peer's usual connection.
            missed = self._missed_signatures.setdefault(change.id, MissedSignatures(home, identity))
            if away and self._charter.forwarding:  # Perhaps only a forwarder can be dialed, which is not sought.
                away = [peer for peer in self._charter.roster() if not self._transport.is_connected(peer)]
            await missed.fetch(change.store, away)
        elif change.state == "open" and is_listed_with_own_key:
            self._add_commitment(home, change)
            self._note_once(f"{label} waits for signatures: p2pfl sign")

    def _add_commitment(self, home: Home, change: Change) -> None:
        """Write this member's entry into a draft, if the commitment there is missing or somebody else made it up."""
        own_entry = home.entry(change.charter, self._signer.identity, self._signer.sm2_key)
        drafted_entry = change.charter.member(home.config.name)
        if drafted_entry is None or drafted_entry.salt_commitment != own_entry.salt_commitment:
            with change.store.changing():
                save_charter(change.store.path, join_charter(change.store.read(), own_entry))

    async def _exchange_with_all(self) -> None:
        """Exchange drafts with all connected members at once."""
        async with trio.open_nursery() as nursery:
            for peer in self._charter.roster():
                if peer != self._signer.identity.peer_id and self._transport.is_connected(peer):
                    nursery.start_soon(self._exchange.visit, self._transport, peer)

    def _note_once(self, line: str) -> None:
        """Note a line only once, although each look finds it again."""
        if line not in self._noted:
            if len(self._noted) >= MAX_NOTED:
                self._noted.clear()
            self._noted.add(line)
            self._note(line)
