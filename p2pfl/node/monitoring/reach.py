"""Finds the members that a chain of connections leads to, to tell them from absent ones.

It is a depth-first search. The question names the members that are found already, so each member is asked once. An
answer is only a claim, which changes reports and warnings, and nothing else.
"""

import random
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Annotated, ClassVar

import trio
from pydantic import Field

from p2pfl.core.charter import BaseCharter
from p2pfl.core.errors import RemoteError, StreamReset, TransportError
from p2pfl.core.ids import PeerId
from p2pfl.core.untrusted import MAX_MEMBERS
from p2pfl.node.network.budget import Allowance
from p2pfl.node.network.requests import decode, encode, read_answer, write_frame, write_last_frame
from p2pfl.node.network.transport import DuplexStream, PeerTransport

PROTOCOL = "/p2pfl/reach/1"
LENGTH_BYTES = 2
MAX_BYTES = 4 * MAX_MEMBERS
SEARCH_SECONDS = 20.0
"""The longest search. A guess."""
RETURN_SECONDS = 0.2
"""What each member in a chain keeps back for its answer, so that a silent one does not hide those before it."""
RETRY_SECONDS = 1.0
RATE, BURST = 1.0, 64.0
"""The searches that a member may start or pass on, per second and at once. Guesses."""
PAUSE_PER_MEMBER = 5.0
"""The mean seconds between a standing peer's searches, per member. So each is asked about once in that time."""


@dataclass(frozen=True)
class Reached:
    """Question and answer: the places in the roster that are found, and the seconds that the search may still take."""

    kind: ClassVar[int] = 0
    places: Annotated[tuple[Annotated[int, Field(ge=0)], ...], Field(max_length=MAX_MEMBERS)]
    seconds: Annotated[float, Field(ge=0, le=SEARCH_SECONDS)] = 0.0


class Reach:
    """One member's part in searches. It uses the connections that exist, and dials nobody."""

    def __init__(self, transport: PeerTransport, roster: Sequence[PeerId]) -> None:
        self._transport = transport
        self._roster = roster
        self._allowances = {peer: Allowance(RATE, BURST) for peer in roster}

    async def connected(self) -> set[PeerId]:
        """Return the members that are connected to this one, directly or through others, and this one itself."""
        return {self._roster[place] for place in await self._search(Reached((), SEARCH_SECONDS))}

    async def serve(self, stream: DuplexStream) -> None:
        """Continue a member's search.

        Raises:
            RemoteError: the member sent something else.
            TransportError: the stream broke.
        """
        if stream.peer not in self._allowances:
            return
        with trio.move_on_after(SEARCH_SECONDS):
            await self._allowances[stream.peer].spend(1.0)
            places = await self._search(await _read(stream))
            await write_last_frame(stream, encode(Reached(places)), LENGTH_BYTES)

    async def _search(self, question: Reached) -> tuple[int, ...]:
        everybody = set(range(len(self._roster)))
        missing = everybody - {*question.places, self._roster.index(self._transport.identity)}
        linked = sorted(place for place in missing if self._transport.is_connected(self._roster[place]))
        missing -= set(linked)
        with trio.move_on_after(question.seconds) as scope:
            for place in linked:
                seconds = scope.deadline - trio.current_time() - RETURN_SECONDS
                if not missing or seconds <= 0:
                    break
                with suppress(RemoteError, TransportError):  # A faulty member must not end the search.
                    answer = await self._ask(self._roster[place], Reached(tuple(everybody - missing), seconds))
                    missing -= set(answer.places)
        return tuple(everybody - missing)

    async def _ask(self, peer: PeerId, question: Reached) -> Reached:
        try:
            return await self._ask_once(peer, question)
        except StreamReset:  # A member serves one stream of each other, so two doctors' searches can collide.
            await trio.sleep(RETRY_SECONDS)
            return await self._ask_once(peer, replace(question, seconds=max(0.0, question.seconds - RETRY_SECONDS)))

    async def _ask_once(self, peer: PeerId, question: Reached) -> Reached:
        stream = await self._transport.open_stream(peer, PROTOCOL)
        try:
            await write_frame(stream, encode(question), LENGTH_BYTES)
            return await _read(stream)
        finally:
            await stream.reset()


class IndirectMembers:
    """A standing peer's repeated search. It sends nothing while the peer is connected to all.

    Attributes:
        names: the members that the last search has found only through others.
    """

    def __init__(self) -> None:
        self.names: set[str] = set()

    async def keep(self, transport: PeerTransport, charter: BaseCharter) -> None:
        """Search until cancelled."""
        reach = Reach(transport, charter.roster())
        others = {PeerId(each.peer_id): each.name for each in charter.members if each.peer_id != transport.identity}
        self.names = set()
        while True:
            # Searches that run at the same time can collide.
            await trio.sleep(PAUSE_PER_MEMBER * len(charter.members) * random.uniform(0.5, 1.5))  # noqa: S311
            unlinked = {peer for peer in others if not transport.is_connected(peer)}
            self.names = {others[peer] for peer in unlinked & await reach.connected()}


async def _read(stream: DuplexStream) -> Reached:
    return decode(await read_answer(stream, MAX_BYTES, LENGTH_BYTES), stream.peer, Reached)
