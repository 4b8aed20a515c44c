"""Builds a circuit through members, hop by hop, and copies its bytes. See docs/design/forwarding.md.

The source signs the whole path. Each forwarder passes that request on, over a direct connection that it has already,
and then copies both directions. So circuits are never nested, and nobody can make a forwarder dial.
"""

import math
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from enum import IntEnum
from itertools import pairwise
from typing import Annotated, ClassVar

import trio
from libp2p.abc import INetConn
from libp2p.custom_types import TProtocol
from libp2p.network.stream.net_stream import NetStream
from libp2p.protocol_muxer.multiselect_client import MultiselectClient
from libp2p.protocol_muxer.multiselect_communicator import MultiselectCommunicator
from pydantic import Field

from p2pfl.core.canonical import canonical
from p2pfl.core.errors import BadSignature, StreamReset, TransportError, Unreachable
from p2pfl.core.ids import PeerId
from p2pfl.crypto.identity import Identity, verify_signature
from p2pfl.gossip.paths import MAX_FORWARDERS, Path
from p2pfl.node.libp2p.circuits import ANSWER_DEADLINE, BULK_BYTES, widen
from p2pfl.node.libp2p.guard import reset
from p2pfl.node.libp2p.lanes import MuxedDuplexStream
from p2pfl.node.libp2p.reasons import explain
from p2pfl.node.libp2p.relay import copy_stream
from p2pfl.node.network.link_map import Place, Signature
from p2pfl.node.network.requests import decode, encode, read_answer, write_frame

PROTOCOL = "/p2pfl/forward/1"
DOMAIN = "p2pfl/forward/1"
LENGTH_BYTES, MAX_BYTES = 2, 512

MAX_CIRCUITS = 4096
"""The most circuits through and to a member. The center of a star of 64 members has 1,953, or up to twice that."""
MAX_OF_SOURCE, MAX_ON_PATH = 256, 3
"""The most of them from one source, and on one path. So a forwarder that replays a source's requests to 63 targets does
not use up that source's share."""
MAX_WIDE = 128
"""The most directions of circuits that get the window `Limits.forwarded` at a forwarder: 512 MiB together."""
OPENING = 6
"""The most circuits that are being opened on a connection. Until its request is read, each is an ordinary stream."""
SECONDS_PER_HOP = 1.0
"""What each forwarder adds to the time for an answer: three round trips. A guess."""
STUCK_SECONDS = 60.0
"""A circuit ends if its next hop takes no piece for so long, as a connection does (`Limits.stuck`)."""
DRAIN_SECONDS = 10.0
"""How long the last bytes of a circuit may take once one direction has ended. A guess."""


class Answer(IntEnum):
    """The first byte that comes back: the target's consent, or anybody's refusal."""

    OPEN = 0
    NO_LINK = 1
    FULL = 2
    INVALID = 3


_REASONS: dict[int, str] = {
    Answer.NO_LINK: "a link on the path is gone",
    Answer.FULL: "a member on the path carries too many connections",
}


@dataclass(frozen=True)
class Request:
    """Asks for a circuit along `members`, from the source to the target. See `ForwardingTerms` for `is_visit`."""

    kind: ClassVar[int] = 0
    members: Annotated[tuple[Place, ...], Field(min_length=3, max_length=MAX_FORWARDERS + 2)]
    is_visit: bool
    signature: Signature

    def valid(self) -> bool:
        return len(set(self.members)) == len(self.members)  # A loop would multiply the source's traffic.


@dataclass(eq=False)
class Neighbor:
    """A direct connection to a member that forwards."""

    connection: INetConn
    opening: trio.Semaphore = field(default_factory=lambda: trio.Semaphore(OPENING))


Arrival = Callable[[NetStream, PeerId, Path, bool], Awaitable[None]]
"""Runs a circuit that ends here, given its stream, its source, the path back to it, and `Request.is_visit`."""


class Hops:
    """One member's part in circuits.

    Attributes:
        neighbors: the connections on which circuits may leave, the newest last. The caller keeps them up to date.
        forwarded: how many circuits pass through this member.
        bulk_at: when one of them last carried more than small messages.
    """

    def __init__(self, identity: Identity, charter: bytes, roster: Sequence[PeerId], arrive: Arrival) -> None:
        self._identity = identity
        self._charter = charter
        self._roster = roster
        self._arrive = arrive
        self._admitted: Counter[tuple[int, ...]] = Counter()
        self._wide: set[NetStream] = set()
        self.neighbors: dict[PeerId, list[Neighbor]] = {}
        self.forwarded = 0
        self.bulk_at = -math.inf

    async def open(self, path: Path, target: PeerId, *, is_visit: bool) -> NetStream:
        """Return a stream that leads to the target, if the forwarders are honest. Only the handshake proves that.

        Raises:
            Unreachable: a member has refused, or no answer has come in time.
        """
        members = tuple(map(self._roster.index, (self._identity.peer_id, *path, target)))
        request = Request(members, is_visit, self._identity.sign(DOMAIN, self._signed(members, is_visit)))
        stream = await self._pass_on(path[0], request)
        reason = "no answer"
        with trio.move_on_after(ANSWER_DEADLINE + SECONDS_PER_HOP * len(path)), suppress(StreamReset):
            answer = bytearray(1)
            if await duplex(stream).read_into(memoryview(answer)):
                if answer[0] == Answer.OPEN:
                    return stream
                reason = _REASONS.get(answer[0], "a member on the path refuses")
        await reset(stream)
        raise Unreachable(reason)

    async def serve(self, stream: NetStream) -> None:
        """Forward or accept the circuit that a member asks for, until it ends; or refuse it at once.

        Raises:
            Exception: the request is malformed or late, or the stream broke. The host then resets the stream.
        """
        asking = duplex(stream)
        with trio.fail_after(ANSWER_DEADLINE):
            request = decode(await read_answer(asking, MAX_BYTES, LENGTH_BYTES), asking.peer, Request)
        answer = self._admission(request, asking.peer)
        if answer is not Answer.OPEN:
            await _refuse(stream, answer)
            return
        stream.muxed_conn.carry(stream.muxed_stream)
        members = [self._roster[place] for place in request.members]
        self._admitted[request.members] += 1
        try:
            if members[-1] == self._identity.peer_id:
                await asking.write(bytes([Answer.OPEN]))
                await self._arrive(stream, members[0], tuple(reversed(members[1:-1])), request.is_visit)
            else:
                await self._forward(stream, members[members.index(self._identity.peer_id) + 1], request)
        finally:
            self._admitted[request.members] -= 1
            if not self._admitted[request.members]:
                del self._admitted[request.members]

    def _signed(self, members: tuple[int, ...], is_visit: bool) -> bytes:
        return canonical([self._charter, list(members), is_visit])

    def _admission(self, request: Request, previous: PeerId) -> Answer:
        if max(request.members) >= len(self._roster):
            return Answer.INVALID
        members = [self._roster[place] for place in request.members]
        if (previous, self._identity.peer_id) not in pairwise(members):
            return Answer.INVALID
        try:  # Forgery: a member could use up another's share of circuits, or name a false path to the target.
            verify_signature(members[0], DOMAIN, self._signed(request.members, request.is_visit), request.signature)
        except BadSignature:
            return Answer.INVALID
        of_source = sum(count for path, count in self._admitted.items() if path[0] == request.members[0])
        has_its_share = of_source >= MAX_OF_SOURCE or self._admitted[request.members] >= MAX_ON_PATH
        return Answer.FULL if has_its_share or self._admitted.total() >= MAX_CIRCUITS else Answer.OPEN

    async def _pass_on(self, peer: PeerId, request: Request) -> NetStream:
        """Open a circuit's stream to a neighbor, and send the request.

        Raises:
            Unreachable: there is no such neighbor, or it does not take the stream.
        """
        if peer in self.neighbors:
            neighbor = self.neighbors[peer][-1]
            with trio.move_on_after(ANSWER_DEADLINE), suppress(TransportError):
                async with neighbor.opening:
                    stream = await open_on(neighbor.connection, PROTOCOL)
                    stream.muxed_conn.carry(stream.muxed_stream)
                    await write_frame(duplex(stream), encode(request), LENGTH_BYTES)
                    return stream
        raise Unreachable(_REASONS[Answer.NO_LINK])

    async def _forward(self, stream: NetStream, peer: PeerId, request: Request) -> None:
        try:
            onward = await self._pass_on(peer, request)
        except Unreachable:
            await _refuse(stream, Answer.NO_LINK)
            return
        self.forwarded += 1
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._copy, stream, onward, nursery.cancel_scope)
                nursery.start_soon(self._copy, onward, stream, nursery.cancel_scope)
        finally:
            self.forwarded -= 1
            self._wide -= {stream, onward}
            await reset(onward)

    async def _copy(self, source: NetStream, sink: NetStream, circuit: trio.CancelScope) -> None:
        def on_piece(size: int) -> None:
            if size >= BULK_BYTES:
                self.bulk_at = trio.current_time()
                if len(self._wide) < MAX_WIDE:
                    self._wide.add(source)
                    widen(source)

        await copy_stream(source.muxed_stream, sink.muxed_stream, on_piece, STUCK_SECONDS)
        circuit.deadline = trio.current_time() + DRAIN_SECONDS


def duplex(stream: NetStream) -> MuxedDuplexStream:
    return MuxedDuplexStream(PeerId(str(stream.muxed_conn.peer_id)), stream)


async def open_on(connection: INetConn, protocol: str) -> NetStream:
    """Open a stream on this very connection; libp2p's host would choose one.

    Raises:
        Unreachable: the connection has ended, or the peer does not take the stream.
    """
    try:
        stream = await connection.new_stream()
        try:
            lines = MultiselectCommunicator(stream)
            await MultiselectClient().select_one_of([TProtocol(protocol)], lines, ANSWER_DEADLINE)
        except BaseException:
            await reset(stream)
            raise
    except Exception as error:  # libp2p raises many types
        raise Unreachable(explain(error)) from error
    return stream


async def _refuse(stream: NetStream, answer: Answer) -> None:
    asking = duplex(stream)
    await asking.write(bytes([answer]))
    await asking.close()
