"""Checks that the members' training scripts agree on values that must be equal, such as the order of their classes.

A script declares these with `p2pfl.join(same={"classes": ["cat", "dog"]})`. Before it first trains, its peer exchanges
salted hashes of each key and value with its neighbors, and if one differs, with every member that it reaches. A member
that starts later does the same. A hash hides only a value that cannot be guessed.

A peer is *outvoted* if its value has no majority among the members who declare the key. Its script then ends, so that
none of its updates is averaged, and it waits for a corrected one; the others warn. There is one exception: while some
members are silent, a single differing member outvotes nobody. Otherwise a liar could end the scripts one by one.

What a model says of itself (`described.py`) travels in the same message. Nobody is expected to give it.
"""

from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass
from functools import partial
from typing import Annotated, ClassVar, NamedTuple

import trio
from pydantic import Field

from p2pfl.core.charter import Charter
from p2pfl.core.ids import PeerId
from p2pfl.node.jobs.training.hash_exchange import HashExchange, salted
from p2pfl.node.jobs.training.script.channel import MAX_SAME_KEYS
from p2pfl.node.jobs.training.script.described import Described, described_in, sendable
from p2pfl.node.network.requests import Hash
from p2pfl.node.network.transport import DuplexStream, PeerTransport

PROTOCOL = "/p2pfl/same/1"


@dataclass(frozen=True)
class SameHashes:
    """The request and its answer: for each key of `same` its hash, and that of its value."""

    kind: ClassVar[int] = 1
    pairs: Annotated[tuple[tuple[Hash, Hash], ...], Field(max_length=MAX_SAME_KEYS)]


class _Votes(NamedTuple):
    """The names of the other members, by their value for one key. The `silent` are away, or do not declare it."""

    agreeing: list[str]
    differing: list[str]
    silent: list[str]

    @property
    def has_majority(self) -> bool:
        """Whether most members who give the key have this peer's value."""
        return 1 + len(self.agreeing) > len(self.differing)

    @property
    def is_outvoted(self) -> bool:
        """Whether this peer's script has to end."""
        is_inconclusive = len(self.differing) == 1 and len(self.silent) > 0
        return not self.has_majority and not is_inconclusive


class SameValues:
    """Exchanges hashes with the other members, and counts their votes. Only trio's thread uses it."""

    def __init__(self, charter: Charter, transport: PeerTransport, neighbors: Collection[PeerId]) -> None:
        self._charter = charter
        self._salted = partial(salted, charter, PROTOCOL)
        self._exchange = HashExchange(transport, PROTOCOL, SameHashes, self._message, self._take)
        self._members = {PeerId(each.peer_id): each for each in charter.members if each.peer_id != transport.identity}
        self._neighbors = {peer: self._members[peer].name for peer in neighbors}
        self._own: dict[str | Described, tuple[bytes, bytes]] = {}
        """For each key its hash, and that of its value."""
        self._received: dict[PeerId, dict[bytes, bytes]] = {}
        """For each member that has answered or asked, the hashes of its values by those of their keys."""
        self._has_asked = False
        """Whether `ask_all` has returned. Until then, votes are missing."""

    def give(self, digests: Mapping[str, str], described: Mapping[str, str] | None = None) -> None:
        """Take a script's digest of each value, by key; see `p2pfl.script.digests`. New values need new votes."""
        own: dict[str | Described, tuple[bytes, bytes]] = {
            key: (self._salted(key), self._salted(key, digest)) for key, digest in digests.items()
        }
        # Members would drop a longer message, and with it the values that the script has asked for.
        for each in described_in(sendable(described or {}, self._charter))[: MAX_SAME_KEYS - len(own)]:
            own[each] = (self._salted(*each.key), self._salted(*each.key, each.digest))
        if own != self._own:
            self._own = own
            self._received = {}
            self._has_asked = False

    def serve(self, on_news: Callable[[], None]) -> None:
        """Answer others from now on, and call `on_news` for each vote after `ask_all`. The transport must run."""

        async def answer(stream: DuplexStream) -> None:
            await self._exchange.answer(stream)
            if self._has_asked:
                on_news()

        self._exchange.transport.set_stream_handler(PROTOCOL, answer)

    async def ask_all(self) -> None:
        """Collect the votes, unless that is done."""
        if self._has_asked or not self._own:
            return
        await self._ask(self._neighbors)
        if any(self._votes(key).differing for key in self._own):  # Only now is it worth waiting for distant members.
            await self._ask(self._members.keys() - self._neighbors.keys())
        self._has_asked = True

    def fault(self) -> str | None:
        """Return why the script has to end if this peer is outvoted; else None."""
        for key in self._own:
            votes = self._votes(key)
            if not votes.is_outvoted:
                continue
            differing = ", ".join(votes.differing)
            if isinstance(key, str):
                return (
                    f"same[{key!r}] differs from that of {differing}; agree on one value, in one order, and start the "
                    "script again"
                )
            if key.ends_script:
                return f"{key.difference} {differing}; {key.advice}, and start the script again"
        return None

    def warnings(self) -> list[str]:
        """Return a line for each key whose value differs at some members, and for each that was not compared."""
        lines = []
        for key in self._own:
            votes = self._votes(key)
            differing = ", ".join(votes.differing)
            difference = f"same[{key!r}] differs at" if isinstance(key, str) else key.difference
            if differing and isinstance(key, Described) and not key.ends_script:
                lines.append(f"{difference} {differing}; {key.advice}")
            elif differing and votes.has_majority:
                lines.append(f"{difference} {differing}, whose script ends until it is corrected")
            elif differing:
                lines.append(f"{difference} {differing}; one of you is wrong, so compare the values now")
            silent = [name for name in votes.silent if name in self._neighbors.values()]
            if silent and isinstance(key, str):
                lines.append(f"same[{key!r}] was not compared with {', '.join(silent)}: not given there, or away")
        return lines

    def _votes(self, key: str | Described) -> _Votes:
        key_hash, own_value = self._own[key]
        votes = _Votes(agreeing=[], differing=[], silent=[])
        for peer, member in self._members.items():
            value = self._received.get(peer, {}).get(key_hash)
            if value is None:
                votes.silent.append(member.name)
            elif value == own_value:
                votes.agreeing.append(member.name)
            else:
                votes.differing.append(member.name)
        return votes

    async def _ask(self, peers: Collection[PeerId]) -> None:
        async with trio.open_nursery() as nursery:
            for peer in peers:
                nursery.start_soon(self._exchange.ask, peer, self._members[peer].addresses)

    def _message(self) -> SameHashes:
        return SameHashes(tuple(self._own.values()))

    def _take(self, peer: PeerId, message: SameHashes) -> None:
        if message.pairs:  # The vote of a script that has just been ended still counts against those that ran with it.
            self._received[peer] = dict(message.pairs)
