"""Both ends of yamux connections and streams, in virtual time."""

import functools
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import Any

import trio
import trio.testing
from libp2p.abc import IMuxedConn

from p2pfl.node.libp2p.streams import YamuxStream
from p2pfl.node.libp2p.yamux import YamuxConnection

HANG = 24 * 3600.0
"""Virtual seconds after which a test hangs."""


def virtual(function: Callable[..., Awaitable[None]]) -> Callable[..., None]:
    """Run an async test in virtual time."""

    @functools.wraps(function)
    def run(*args: Any, **kwargs: Any) -> None:
        async def guarded() -> None:
            with trio.fail_after(HANG):
                await function(*args, **kwargs)

        trio.run(guarded, clock=trio.testing.MockClock(autojump_threshold=0))

    return run


@asynccontextmanager
async def started(*connections: IMuxedConn) -> AsyncIterator[None]:
    """Connections that run, and are closed in the end."""
    async with trio.open_nursery() as nursery:
        for connection in connections:
            nursery.start_soon(connection.start)
            await connection.event_started.wait()
        yield
        for connection in connections:
            nursery.start_soon(connection.close)


async def streams(here: YamuxConnection, there: YamuxConnection) -> tuple[YamuxStream, YamuxStream]:
    """Both ends of a new stream."""
    mine = await here.open_stream()
    return mine, await there.accept_stream()


async def receive(stream: YamuxStream, size: int) -> bytes:
    buffer = bytearray(size)
    filled = await stream.receive_into(memoryview(buffer))
    return bytes(buffer[:filled])
