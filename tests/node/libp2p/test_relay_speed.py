"""How fast a model gets through a relay over a long distance: in virtual time, so only links and windows limit it."""

from collections import deque

import trio
from libp2p.peer.id import ID
from libp2p.stream_muxer.exceptions import MuxedStreamEOF

from p2pfl.node.libp2p.relay import copy_stream
from p2pfl.node.libp2p.streams import YamuxStream
from p2pfl.node.libp2p.yamux import YamuxConnection
from tests.node.libp2p.yamux_pairs import receive, started, streams, virtual

ROUND_TRIP = 0.2
RATE = 27 * 1024 * 1024
"""Bytes per second of each link."""
SIZE = 50_000_000
SHARE = 0.7
"""Least speed through a relay, as a share of the direct one."""


class End:
    """One end of a connection with a latency and a rate."""

    def __init__(self, latency: float, is_initiator: bool) -> None:
        self.latency, self.is_initiator = latency, is_initiator
        self.other = self
        self._free_at = 0.0
        self._arriving: deque[tuple[float, bytes]] = deque()
        self._arrived = trio.Event()

    async def write(self, data: bytes) -> None:
        await trio.lowlevel.checkpoint()
        self._free_at = max(self._free_at, trio.current_time()) + len(data) / RATE
        self.other._arriving.append((self._free_at + self.latency, data))
        self.other._arrived.set()

    async def read(self, n: int | None = None) -> bytes:
        while not self._arriving:
            self._arrived = trio.Event()
            await self._arrived.wait()
        await trio.sleep_until(self._arriving[0][0])
        return self._arriving.popleft()[1]

    async def close(self) -> None:
        await self.write(b"")

    def get_remote_address(self) -> None:
        return None


class Through:
    """A stream through a relay, as the connection inside sees it."""

    def __init__(self, stream: YamuxStream, is_initiator: bool) -> None:
        self.stream, self.is_initiator = stream, is_initiator
        stream.muxed_conn.widen(stream)

    async def read(self, n: int | None = None) -> bytes:
        try:
            return await self.stream.read(n)
        except MuxedStreamEOF:
            return b""

    async def write(self, data: bytes) -> None:
        await self.stream.write(data)

    async def close(self) -> None:
        await self.stream.close()

    def get_remote_address(self) -> None:
        return None


def connected(latency: float) -> tuple[YamuxConnection, YamuxConnection]:
    ends = End(latency, True), End(latency, False)
    ends[0].other, ends[1].other = ends[1], ends[0]
    return YamuxConnection(ends[0], ID(b"b")), YamuxConnection(ends[1], ID(b"a"))  # type: ignore[arg-type]


async def seconds(sender: YamuxConnection, receiver: YamuxConnection) -> float:
    """Return the virtual seconds in which a model arrives on a new stream."""
    mine, yours = await streams(sender, receiver)
    async with trio.open_nursery() as nursery:
        nursery.start_soon(mine.write, bytes(SIZE))
        await receive(yours, 1)
        began = trio.current_time()
        await receive(yours, SIZE - 1)
    return trio.current_time() - began


@virtual
async def test_a_relay_takes_little_of_the_speed_of_a_long_link() -> None:
    near, far = connected(ROUND_TRIP / 2)
    async with started(near, far):
        direct = await seconds(near, far)
    (seeker, here), (there, hidden) = connected(ROUND_TRIP / 4), connected(ROUND_TRIP / 4)
    async with started(seeker, here, there, hidden), trio.open_nursery() as nursery:
        for left, right in ((seeker, here), (here, seeker), (there, hidden), (hidden, there)):
            for _ in range(2):  # the lanes of the links to the relay, which have most of the windows
                await streams(left, right)
        (first, entry), (leaving, last) = await streams(seeker, here), await streams(there, hidden)
        for stream in (entry, leaving):
            stream.muxed_conn.widen(stream)
        nursery.start_soon(copy_stream, entry, leaving)
        nursery.start_soon(copy_stream, leaving, entry)
        ends = Through(first, True), Through(last, False)
        inside = [YamuxConnection(end, ID(b"x")) for end in ends]  # type: ignore[arg-type]
        async with started(*inside):
            for sender, receiver in (inside, inside[::-1]):
                assert direct / await seconds(sender, receiver) >= SHARE
        nursery.cancel_scope.cancel()
