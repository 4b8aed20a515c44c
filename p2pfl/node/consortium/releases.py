"""Finds each member's release of p2pfl, so that `propose` can draft terms that all invited members can read.

Linked members are asked over the doctor's protocol, which every release answers. Members may reach only their
neighbors, so these pass on what they know of the others. Every answer is only a claim.
"""

from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import Annotated, ClassVar, NamedTuple

import trio
from pydantic import Field

from p2pfl.core.charter import BaseCharter, Member
from p2pfl.core.errors import RemoteError, TransportError
from p2pfl.core.ids import PeerId
from p2pfl.core.untrusted import MAX_MEMBERS
from p2pfl.node.monitoring import doctor_protocol
from p2pfl.node.network.budget import Allowance
from p2pfl.node.network.requests import PRINTABLE, decode, encode, read_answer, write_frame, write_last_frame
from p2pfl.node.network.transport import DuplexStream, PeerTransport

PROTOCOL = "/p2pfl/releases/1"
POLL_SECONDS = 0.2
TIMEOUT_SECONDS = 20.0
"""For one answer; after that, the member is asked again."""
REFRESH_SECONDS = 2.0
"""How often one of the linked members is asked about those that were never linked. A guess."""
RATE, BURST = 1.0, 8.0
"""The answers that a member gets, per second and at once."""

_LONGEST_RELEASE = 32
_MAX_FRAME = 256 * MAX_MEMBERS
_LENGTH_BYTES = 4


class Heard(NamedTuple):
    """A member's release, and over how many links that claim has come."""

    name: str
    hops: Annotated[int, Field(ge=1)]
    release: Annotated[str, Field(min_length=1, max_length=_LONGEST_RELEASE), PRINTABLE]


@dataclass(frozen=True)
class KnownReleases:
    """What the sender knows of other members. The question is an empty one."""

    kind: ClassVar[int] = 0
    members: Annotated[tuple[Heard, ...], Field(max_length=MAX_MEMBERS)] = ()


class Releases:
    """Asks on each new link, since an upgrade restarts the member's peer."""

    def __init__(self) -> None:
        self._named: dict[str, str] = {}
        self._passed_on: dict[str, tuple[str, Heard]] = {}
        """For each member, the claim that has come the shortest way through others, and who passed it on."""
        self._allowances: dict[str, Allowance] = {}

    @property
    def received(self) -> dict[str, str]:
        """The release that each member has last named since this peer's start, to this peer or else to others."""
        return {heard.name: heard.release for heard in self._known()}

    def _known(self) -> tuple[Heard, ...]:
        # Slander: what a member has said itself counts before what others say of it.
        indirect = (heard for _, heard in self._passed_on.values() if heard.name not in self._named)
        return (*(Heard(name, 1, release[:_LONGEST_RELEASE]) for name, release in self._named.items()), *indirect)

    async def keep(self, transport: PeerTransport, charter: BaseCharter, linked: Callable[[], set[str]]) -> None:
        """Ask and answer until cancelled. `linked` returns the names of the connected members."""
        self._allowances = {member.peer_id: Allowance(RATE, BURST) for member in charter.members}
        transport.set_stream_handler(PROTOCOL, self._answer)
        asked: set[str] = set()

        async def ask(member: Member) -> None:
            with trio.move_on_after(TIMEOUT_SECONDS):
                with suppress(RemoteError, TransportError):
                    self._named[member.name] = await _release_of(transport, PeerId(member.peer_id))
                    return
                await trio.sleep_forever()
            asked.discard(member.name)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._ask_about_others, transport, charter, linked)
            while True:
                connected = linked()
                for member in charter.members:
                    if member.name in connected and member.name not in asked:
                        nursery.start_soon(ask, member)
                asked = set(connected)
                await trio.sleep(POLL_SECONDS)

    async def _ask_about_others(
        self, transport: PeerTransport, charter: BaseCharter, linked: Callable[[], set[str]]
    ) -> None:
        """Ask the linked members in turn, while there is a member that has not named its release to this peer."""
        others = {each.name: PeerId(each.peer_id) for each in charter.members if each.peer_id != transport.identity}
        asked_at = dict.fromkeys(others, -1.0)
        while others.keys() - self._named.keys():
            await trio.sleep(REFRESH_SECONDS)
            connected = linked() & others.keys()
            if not connected:
                continue
            name = min(connected, key=asked_at.__getitem__)
            asked_at[name] = trio.current_time()
            answer = await _known_to(transport, others[name])
            current = connected - {name}
            kept = {of: (source, heard) for of, (source, heard) in self._passed_on.items() if source in current}
            for heard in answer:
                # A claim that runs in a circle ends once its way is longer than any path.
                longest = kept[heard.name][1].hops - 1 if heard.name in kept else len(others)
                if heard.name in others and heard.hops < longest:
                    kept[heard.name] = (name, heard._replace(hops=heard.hops + 1))
            self._passed_on = kept

    async def _answer(self, stream: DuplexStream) -> None:
        if stream.peer not in self._allowances:
            return
        with trio.move_on_after(TIMEOUT_SECONDS):
            await self._allowances[stream.peer].spend(1.0)
            await _read(stream)
            await write_last_frame(stream, encode(KnownReleases(self._known())), _LENGTH_BYTES)


async def _release_of(transport: PeerTransport, peer: PeerId) -> str:
    stream = await transport.open_stream(peer, doctor_protocol.PROTOCOL)
    try:
        return (await doctor_protocol.ask_info(stream)).release
    finally:
        await stream.reset()


async def _known_to(transport: PeerTransport, peer: PeerId) -> tuple[Heard, ...]:
    """Return what a member knows of the others; nothing if it does not answer, as releases before 0.5.0 do not."""
    with suppress(RemoteError, TransportError), trio.move_on_after(TIMEOUT_SECONDS):
        stream = await transport.open_stream(peer, PROTOCOL)
        try:
            await write_frame(stream, encode(KnownReleases()), _LENGTH_BYTES)
            return await _read(stream)
        finally:
            await stream.reset()
    return ()


async def _read(stream: DuplexStream) -> tuple[Heard, ...]:
    return decode(await read_answer(stream, _MAX_FRAME, _LENGTH_BYTES), stream.peer, KnownReleases).members
