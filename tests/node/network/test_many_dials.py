"""Among many members, a peer dials a few at a time."""

from types import SimpleNamespace
from unittest.mock import Mock

import pytest
import trio
import trio.testing

from p2pfl.node.network.links import Links


@pytest.mark.parametrize(("others", "at_once"), [(14, 14), (39, 2), (255, 15)])
def test_handshakes_take_turns(others, at_once):
    dialed, members = [], [f"peer-{number}" for number in range(others)]

    async def connect(peer, *_):
        dialed.append(peer)
        await trio.sleep_forever()

    async def main():
        transport = SimpleNamespace(identity="me", is_connected=lambda _: False, connect=connect)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(Links(transport, Mock(members=members), Mock(), Mock(), members).maintain)
            await trio.testing.wait_all_tasks_blocked()
            nursery.cancel_scope.cancel()

    trio.run(main, clock=trio.testing.MockClock())
    assert len(dialed) == at_once
