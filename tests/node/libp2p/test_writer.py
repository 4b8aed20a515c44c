"""Frames are as large as the speed of their connection allows."""

from collections.abc import Sequence
from types import SimpleNamespace
from typing import Any

import trio
from trio.testing import MockClock

from p2pfl.node.libp2p.limits import Limits
from p2pfl.node.libp2p.yamux import SMALLEST_FRAME, FrameWriter
from tests.node.libp2p.memory_channel import RecordChannel


def test_frames_and_the_sockets_queue_grow_and_shrink_with_the_speed() -> None:
    clock, limits = MockClock(), Limits()
    stream: Any = SimpleNamespace(stream_id=1, reserve_window=lambda size: size)

    class Paced(RecordChannel):
        rate = 0.0

        async def write_vec(self, parts: Sequence[Any]) -> None:
            clock.jump(sum(map(len, parts)) / self.rate)

    async def write() -> None:
        channel: Any = Paced(True, None, None)
        writer, data = FrameWriter(channel, limits, print), memoryview(bytes(8 << 20))
        for rate, frames, size in [
            (1e7, 300, limits.frame),
            (4e7, 300, limits.fast_frame),
            (2e8, 300, limits.fastest_frame),
            (1e6, 2, limits.frame),
            (1e4, 2, SMALLEST_FRAME),
            (1e7, 5, limits.frame),
        ]:
            channel.rate = rate
            assert [await writer.write_data(stream, data) for _ in range(frames)][-1] == size
            assert channel.is_fast == (size > limits.frame)

    trio.run(write, clock=clock)
