"""Checks that the members' training scripts agree on values that must be equal, such as the order of their classes.

A script declares these with `p2pfl.join(same={"classes": ["cat", "dog"]})`. Before it first trains, its peer exchanges
salted hashes of each key and value with every member that it reaches. A member that starts later does the same, so each
pair compares. A peer whose script declares nothing takes no part. A hash hides only a value that cannot be guessed.

A peer is *outvoted* if its value has no majority among the members who declare the key. It then ends at once, so that
none of its updates is averaged; the others warn, and go on. There is one exception: while some members are silent, a
single differing member outvotes nobody. Otherwise a liar could end the peers one by one, as they start.
"""

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Annotated, ClassVar, NamedTuple

import trio
from pydantic import Field

from p2pfl.core.charter import Charter
from p2pfl.core.errors import InvalidConfig, RemoteError, TransportError
from p2pfl.core.ids import PeerId, Round, Seconds
from p2pfl.core.machine import Trained, Vector
from p2pfl.core.trace import Event, Note
from p2pfl.crypto.suite import suite
from p2pfl.node.jobs.training.script_channel import MAX_SAME_KEYS
from p2pfl.node.network.requests import Hash, decode, encode, read_answer, write_frame
from p2pfl.node.network.transport import DuplexStream, PeerTransport
from p2pfl.node.worker_threads import Worker

PROTOCOL = "/p2pfl/same/1"
ASK_SECONDS = Seconds(20.0)
"""How long a peer tries to reach a member. A guess; whoever is not up yet will ask in turn."""
_MAX_FRAME = 128 * MAX_SAME_KEYS
_LENGTH_BYTES = 2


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
        """Whether this peer has to end."""
        is_inconclusive = len(self.differing) == 1 and len(self.silent) > 0
        return not self.has_majority and not is_inconclusive


class SameValues:
    """Exchanges hashes with the other members, and counts their votes.

    Args:
        digests: the script's digest of each value, by key; see `p2pfl.node.script.digests`.
        charter: the training's charter.
        transport: the peer's network.
    """

    def __init__(self, digests: Mapping[str, str], charter: Charter, transport: PeerTransport) -> None:
        def salted(*texts: str) -> bytes:
            return suite(charter.security.suite).hash(charter.hash() + "\0".join((PROTOCOL, *texts)).encode())

        self._transport = transport
        self._members = {PeerId(each.peer_id): each for each in charter.members if each.peer_id != transport.identity}
        self._own = {key: (salted(key), salted(key, digest)) for key, digest in digests.items()}
        """For each key its hash, and that of its value."""
        self._received: dict[PeerId, dict[bytes, bytes]] = {}
        """For each member that has answered or asked, the hashes of its values by those of their keys."""
        self.has_asked = False
        """Whether `ask_all` has returned. Until then, votes are missing, so `_answer` does not end the peer."""

    def serve(self, end: Callable[[InvalidConfig], None]) -> None:
        """Answer others from now on, and call `end` if their hashes outvote this peer. The transport must run."""
        self._transport.set_stream_handler(PROTOCOL, partial(self._answer, end))

    async def ask_all(self) -> None:
        """Exchange hashes with each member that can be reached."""
        with trio.move_on_after(ASK_SECONDS):
            async with trio.open_nursery() as nursery:
                for peer in self._members:
                    nursery.start_soon(self._ask, peer)
        self.has_asked = True

    def error(self) -> InvalidConfig | None:
        """Return the error with which this peer ends if it is outvoted; else None."""
        for key in self._own:
            votes = self._votes(key)
            if votes.is_outvoted:
                return InvalidConfig(
                    f"p2pfl.join: same[{key!r}] differs from that of {', '.join(votes.differing)}; agree on one value, "
                    "in one order, and start the script again"
                )
        return None

    def warnings(self) -> list[str]:
        """Return a line for each key whose value differs at some members, and for each that was not compared."""
        lines = []
        for key in self._own:
            votes = self._votes(key)
            differing = ", ".join(votes.differing)
            if differing and votes.has_majority:
                lines.append(f"same[{key!r}] differs at {differing}, whose peer should end for that reason")
            elif differing:
                lines.append(f"same[{key!r}] differs at {differing}; one of you is wrong, so compare the values now")
            if votes.silent:
                lines.append(f"same[{key!r}] was not compared with {', '.join(votes.silent)}: not given there, or away")
        return lines

    def _votes(self, key: str) -> _Votes:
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

    async def _ask(self, peer: PeerId) -> None:
        with suppress(RemoteError, TransportError):  # The member is away, or its script gives nothing.
            await self._transport.connect(peer, self._members[peer].addresses, ASK_SECONDS)
            stream = await self._transport.open_stream(peer, PROTOCOL)
            try:
                await self._send(stream)
                await self._receive(stream)
            finally:
                with trio.CancelScope(shield=True):
                    await stream.reset()

    async def _answer(self, end: Callable[[InvalidConfig], None], stream: DuplexStream) -> None:
        with trio.move_on_after(ASK_SECONDS), suppress(RemoteError, TransportError):
            await self._receive(stream)
            await self._send(stream)
            await stream.read_into(memoryview(bytearray(1)))  # until the other has the answer, and ends the stream
        # End now, and not only before the next round: a finished update could otherwise be averaged with this member.
        if self.has_asked and (error := self.error()) is not None:
            end(error)

    async def _send(self, stream: DuplexStream) -> None:
        await write_frame(stream, encode(SameHashes(tuple(self._own.values()))), _LENGTH_BYTES)

    async def _receive(self, stream: DuplexStream) -> None:
        body = await read_answer(stream, _MAX_FRAME, _LENGTH_BYTES)
        self._received[stream.peer] = dict(decode(body, stream.peer, SameHashes).pairs)


class ComparingWorker:
    """Wraps the `Worker` that trains, and raises before a round's training if this peer is outvoted.

    `warn` is given each warning once.
    """

    def __init__(self, worker: Worker, same: SameValues, warn: Callable[[str], None]) -> None:
        self._worker = worker
        self._same = same
        self._warn = warn
        self._warned: set[str] = set()

    def train(self, round: Round, vector: Vector, seconds: float, mixed: bool) -> tuple[Trained, Sequence[Event]]:
        """Compare, and then make a round's local steps. The driver calls this in a thread of trio's."""
        if not self._same.has_asked:
            trio.from_thread.run(self._same.ask_all)
        if (error := self._same.error()) is not None:
            raise error
        new_warnings = [line for line in self._same.warnings() if line not in self._warned]
        self._warned.update(new_warnings)
        for line in new_warnings:
            self._warn(line)
        trained, events = self._worker.train(round, vector, seconds, mixed)
        return trained, [*map(Note, new_warnings), *events]
