"""The lock of a connection's writers."""

import trio
from trio.testing import wait_all_tasks_blocked

from p2pfl.node.libp2p.write_lock import Turn


def test_tasks_get_the_turn_in_order_unless_they_are_cancelled() -> None:
    turn, served = Turn(), list[int]()

    async def write(number: int, scope: trio.CancelScope) -> None:
        with scope:
            async with turn:
                served.append(number)
                await trio.lowlevel.checkpoint()
                served.append(number)

    async def main() -> None:
        scopes = [trio.CancelScope() for _ in range(3)]
        assert turn.take_now()
        async with trio.open_nursery() as nursery:
            for number, scope in enumerate(scopes):
                nursery.start_soon(write, number, scope)
                await wait_all_tasks_blocked()
            scopes[1].cancel()
            turn.release()
            assert not turn.take_now(), "it belongs to the first that waited"
        assert turn.take_now()

    trio.run(main)
    assert served == [0, 0, 2, 2]
