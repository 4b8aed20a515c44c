"""Tells each member which others are connected directly, so that it can choose forwarders.

A member signs the list of its neighbors, and subscribes to the lists that they hold. The list with the highest number
counts. See docs/design/forwarding.md.
"""

from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Annotated, ClassVar, NamedTuple

import trio
from pydantic import Field

from p2pfl.core.canonical import canonical
from p2pfl.core.errors import Malformed, StreamReset
from p2pfl.core.ids import PeerId
from p2pfl.core.untrusted import MAX_MEMBERS
from p2pfl.crypto.identity import SIGNATURE_BYTES, Identity, verify_signature
from p2pfl.gossip.paths import Paths
from p2pfl.node.network.budget import Allowance
from p2pfl.node.network.requests import decode, encode, read_frame, write_frame
from p2pfl.node.network.transport import DuplexStream

PROTOCOL = "/p2pfl/neighbors/1"
DOMAIN = "p2pfl/neighbors/1"
LENGTH_BYTES = 2
MAX_LISTS, MAX_BYTES = 64, 16 * 1024
"""The most lists in a message, and the bytes that they take among `MAX_MEMBERS`."""
PAUSE_PER_NEIGHBOR = 0.02
"""Seconds between two messages to a subscriber, for each neighbor. So a member sends about 50 a second at most."""
RATE, BURST = 200.0, 2.0 * MAX_MEMBERS
"""The lists that are read from one neighbor, per second and at once. Guesses."""

Place = Annotated[int, Field(ge=0, lt=MAX_MEMBERS)]
"""A member's position in the roster."""
Signature = Annotated[bytes, Field(min_length=SIGNATURE_BYTES, max_length=SIGNATURE_BYTES)]


class NeighborList(NamedTuple):
    """A member's signed neighbors: a bit for each place in the roster, little endian."""

    member: Place
    sequence: Annotated[int, Field(ge=0, lt=1 << 62)]
    neighbors: Annotated[bytes, Field(max_length=MAX_MEMBERS // 8)]
    signature: Signature

    def has(self, place: int) -> bool:
        return bool(int.from_bytes(self.neighbors, "little") >> place & 1)


@dataclass(frozen=True)
class Lists:
    """What is new to a subscriber."""

    kind: ClassVar[int] = 0
    lists: Annotated[tuple[NeighborList, ...], Field(min_length=1, max_length=MAX_LISTS)]


class LinkMap:
    """The newest list of each member.

    Args:
        identity: this member's key.
        charter: the charter's hash.
        roster: its members, in its order.
        sequence: higher than the number of any earlier list of this member, such as the milliseconds since 1970.
        on_change: called after `paths` has changed.
    """

    def __init__(
        self, identity: Identity, charter: bytes, roster: Sequence[PeerId], sequence: int, on_change: Callable[[], None]
    ) -> None:
        self.paths = Paths(identity.peer_id)
        self._identity = identity
        self._charter = charter
        self._roster = roster
        self._places = {peer: place for place, peer in enumerate(roster)}
        self._sequence = sequence
        self._on_change = on_change
        self._neighbors: Collection[PeerId] = ()
        self._lists: dict[int, NeighborList] = {}
        self._allowances = {peer: Allowance(RATE, BURST) for peer in roster}
        self._changed = trio.Event()

    def set_own(self, neighbors: Collection[PeerId]) -> None:
        """Sign this member's neighbors anew."""
        self._neighbors = neighbors
        self._sequence += 1
        bits = sum(1 << self._places[peer] for peer in neighbors).to_bytes((len(self._roster) + 7) // 8, "little")
        signature = self._identity.sign(DOMAIN, canonical([self._charter, self._sequence, bits]))
        self._store(NeighborList(self._places[self._identity.peer_id], self._sequence, bits, signature))

    def learn(self, listed: NeighborList, sender: PeerId) -> None:
        """Store a list if it is new.

        Raises:
            RemoteError: the list is invalid.
        """
        if listed.member >= len(self._roster):
            raise Malformed("sent the neighbors of somebody who is not a member", sender)
        held = self._lists.get(listed.member)
        if held is not None and listed.sequence <= held.sequence:
            return
        member = self._roster[listed.member]
        signed = canonical([self._charter, listed.sequence, listed.neighbors])
        verify_signature(member, DOMAIN, signed, listed.signature)
        if member == self._identity.peer_id:  # It is from before a restart, and the clock was set back since.
            self._sequence = max(self._sequence, listed.sequence)
            self.set_own(self._neighbors)
        else:
            self._store(listed)

    def _store(self, listed: NeighborList) -> None:
        self._lists[listed.member] = listed
        member = self._roster[listed.member]
        neighbors = {peer for peer, place in self._places.items() if listed.has(place)}
        if member in self._neighbors and neighbors:  # It does not list a command that only visits, but serves it.
            neighbors.add(self._identity.peer_id)
        self.paths.set_neighbors(member, neighbors)
        self._changed.set()
        self._changed = trio.Event()
        self._on_change()

    async def follow(self, stream: DuplexStream, *, wants_all: bool) -> None:
        """Read a neighbor's lists until the stream ends; with `wants_all`, also those of this member's neighbors.

        Raises:
            RemoteError: the neighbor sent something invalid.
            StreamReset: the stream broke.
        """
        await stream.write(bytes([wants_all]))
        while (body := await read_frame(stream, MAX_BYTES, LENGTH_BYTES)) is not None:
            for listed in decode(body, stream.peer, Lists).lists:
                await self._allowances[stream.peer].spend(1.0)
                self.learn(listed, stream.peer)

    async def serve(self, stream: DuplexStream) -> None:
        """Send a subscriber all lists, and then each new one, until the stream ends."""
        wants_all = bytearray(1)
        await stream.read_into(memoryview(wants_all))
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._publish, stream, bool(wants_all[0]))
            with suppress(StreamReset):
                await stream.read_into(memoryview(bytearray(1)))
            nursery.cancel_scope.cancel()

    async def _publish(self, stream: DuplexStream, wants_all: bool) -> None:
        subscriber, me = self._places[stream.peer], self._places[self._identity.peer_id]
        sent: dict[int, NeighborList] = {}
        with suppress(StreamReset):
            while True:
                # The subscriber gets its neighbors' lists from them. So a clique sends n² lists, and not n³.
                held = self._lists.values()
                due = (each for each in held if wants_all or each.member == me or not each.has(subscriber))
                news = tuple(each for each in due if sent.get(each.member) is not each)[:MAX_LISTS]
                if not news:
                    await self._changed.wait()
                    continue
                sent.update((each.member, each) for each in news)
                await write_frame(stream, encode(Lists(news)), LENGTH_BYTES)
                await trio.sleep(PAUSE_PER_NEIGHBOR * len(self._neighbors))
