"""What links tell and ask a transport whose connections may lead through other members."""

from typing import Any

import pytest
import trio
from trio.testing import MockClock

from p2pfl.core.ids import PeerId, Round
from p2pfl.core.wire import Chunk, Part
from p2pfl.node.network.links import LONGEST_PAUSE, PATIENCE
from tests.memory import MemoryLane, MemoryNetwork, MemoryTransport
from tests.node.network.watched import CHARTER, PEERS, living

LEFT, RIGHT = PEERS[:2]
ADDRESSES: Any = dict.fromkeys((LEFT, RIGHT), ("memory",))


class Routed(MemoryTransport):
    def __init__(self, network: MemoryNetwork, peer: PeerId) -> None:
        super().__init__(network, peer)
        self.has_path, self.rerouted = trio.Event(), trio.Event()

    async def await_path(self, peer: PeerId) -> None:
        await self.has_path.wait()

    async def reroute(self, peer: PeerId) -> None:
        self.rerouted.set()


def test_a_new_path_ends_the_pause_between_dials() -> None:
    async def run() -> None:
        network = MemoryNetwork()
        transport = Routed(network, LEFT)
        async with living(transport, ADDRESSES) as watch:
            await trio.sleep(20 * LONGEST_PAUSE)
            async with living(MemoryTransport(network, RIGHT), ADDRESSES, sought=()):
                transport.has_path.set()
                with trio.fail_after(PATIENCE + 0.1):
                    await watch.until(lambda: bool(watch.up))

    trio.run(run, clock=MockClock(autojump_threshold=0))


@pytest.mark.parametrize("is_accepted", [True, False], ids=["by the receiver", "by the sender"])
def test_another_path_is_asked_for_after_a_missed_transfer(is_accepted: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    size, write = 300_000, MemoryLane.write

    async def throttled(lane: MemoryLane, data: bytes) -> None:
        await write(lane, data[:1000])
        if len(data) > 1000:
            await trio.sleep_forever()

    async def run() -> None:
        network = MemoryNetwork()
        left, right = Routed(network, LEFT), Routed(network, RIGHT)
        async with living(left, ADDRESSES) as sender, living(right, ADDRESSES) as receiver:
            receiver.offer = lambda *_: is_accepted
            await sender.until(lambda: bool(sender.up))
            chunk = Chunk(CHARTER, Round(0), bytes(32), Part.UPLOAD, 0, size)
            sender.links.send_bulk([RIGHT], chunk, memoryview(bytes(size)))
            with trio.fail_after(3600):
                await (right if is_accepted else left).rerouted.wait()

    monkeypatch.setattr(MemoryLane, "write", throttled)
    trio.run(run, clock=MockClock(autojump_threshold=0))
