"""How the driver hands over the messages that arrive in one turn of the loop, and paces the chunks that it cuts."""

import numpy as np
import pytest
import trio
from trio.testing import MockClock, wait_all_tasks_blocked

from p2pfl.core.errors import Malformed
from p2pfl.core.ids import PeerId, Round, Seconds
from p2pfl.core.machine import Compute, Computed, Disconnect, Effect, Input, LinkUp, Received, SendBulk
from p2pfl.core.statements import Vote, decode_statement, encode_body
from p2pfl.core.wire import Chunk, Message, Part, Ping, StatementMessage
from p2pfl.node.driver import THREAD_BYTES, Driver, Hooks
from p2pfl.node.network.links import STALLED
from p2pfl.node.worker_threads import WorkerThreads, computed
from tests.memory import MemoryLane, MemoryNetwork, MemoryTransport, run_trio
from tests.node.drivers import AddOne, nowhere
from tests.pump import identities

ME, HONEST, LIAR = (identity.peer_id for identity in identities(3))
CHARTER = bytes(32)
VOTE = StatementMessage(CHARTER, Round(0), decode_statement(1, encode_body(Vote(Round(0), bytes(32), (1,))), b""))
PING = Ping(CHARTER, Round(0))


class Listener:
    """A machine that keeps its messages, and drops the liar at its first."""

    def __init__(self) -> None:
        self.received: list[Received] = []

    def handle(self, input: Input, now: Seconds) -> list[Effect]:
        if not isinstance(input, Received):
            return []
        self.received.append(input)
        return [Disconnect(LIAR, Malformed("lied"))] if input.peer == LIAR else []


def handed_over(*messages: tuple[PeerId, Message]) -> list[Received]:
    machine, hooks = Listener(), Hooks(lambda _: None, lambda *_: None, nowhere)
    driver = Driver(machine, MemoryTransport(MemoryNetwork(), ME), {}, CHARTER, AddOne(), hooks)

    async def main() -> None:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(driver.run, ["memory"])
            await wait_all_tasks_blocked()
            for peer, message in messages:
                driver.message(peer, message)
            await wait_all_tasks_blocked()
            nursery.cancel_scope.cancel()

    run_trio(main)
    return machine.received


def test_messages_keep_their_order_and_the_last_of_a_turn_says_so() -> None:
    found = handed_over((HONEST, VOTE), (HONEST, PING), (HONEST, VOTE), (HONEST, VOTE))
    assert [each.message for each in found] == [VOTE, PING, VOTE, VOTE]
    assert [each.has_more for each in found] == [True, True, True, False]


def test_waiting_messages_of_a_disconnected_neighbor_are_dropped() -> None:
    found = handed_over((LIAR, VOTE), (LIAR, VOTE), (HONEST, VOTE), (LIAR, PING))
    assert [each.peer for each in found] == [LIAR, HONEST]


class Uploader:
    """A machine that cuts a chunk for each neighbor in turn, once all their links are up."""

    def __init__(self, neighbors: list[PeerId], size: int) -> None:
        self.neighbors = neighbors
        self.chunk = np.zeros(size, np.uint8)
        self.links = 0
        self.sent = 0

    def handle(self, input: Input, now: Seconds) -> list[Effect]:
        cut = Compute("cut", lambda: None, self.chunk.nbytes, is_sent=True)
        self.links += isinstance(input, LinkUp)
        if isinstance(input, LinkUp) and self.links == len(self.neighbors):
            return [cut]
        if not isinstance(input, Computed):
            return []
        message = Chunk(CHARTER, Round(0), bytes(32), Part.UPLOAD, self.sent, self.chunk.nbytes)
        send = SendBulk((self.neighbors[self.sent],), message, self.chunk)
        self.sent += 1
        return [send, cut] if self.sent < len(self.neighbors) else [send]


@pytest.mark.parametrize(("mebibytes", "side_by_side"), [(1, 5), (12, 3), (40, 2)])
def test_chunks_wait_side_by_side_up_to_a_limit_and_stalled_links_hold_up_no_other(
    mebibytes: int, side_by_side: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    me, *neighbors = (identity.peer_id for identity in identities(6))
    uploader = Uploader(neighbors, mebibytes * THREAD_BYTES)
    network, hooks = MemoryNetwork(), Hooks(lambda _: None, lambda *_: None, nowhere)
    write = MemoryLane.write

    async def stall_on_payloads(lane: MemoryLane, data: bytes | bytearray | memoryview) -> None:
        await (trio.sleep_forever() if len(data) > 10_000 else write(lane, data))

    async def compute_at_once(threads: WorkerThreads, effect: Compute) -> None:
        threads._feed(computed(effect))  # The clock would jump while a thread works.

    monkeypatch.setattr(MemoryLane, "write", stall_on_payloads)
    monkeypatch.setattr(WorkerThreads, "compute", compute_at_once)

    async def main() -> None:
        async with trio.open_nursery() as nursery:
            for peer in (*neighbors, me):
                machine, others = (uploader, neighbors) if peer == me else (Uploader([], 0), [me])
                addresses = dict.fromkeys(others, ("memory",))
                driver = Driver(machine, MemoryTransport(network, peer), addresses, CHARTER, AddOne(), hooks)
                nursery.start_soon(driver.run, ["memory"])
            with trio.fail_after(60):
                while not uploader.sent:
                    await trio.sleep(STALLED / 4)
            await wait_all_tasks_blocked()
            assert uploader.sent == side_by_side
            await trio.sleep(3 * STALLED)
            assert uploader.sent == len(neighbors)
            nursery.cancel_scope.cancel()

    trio.run(main, clock=MockClock(autojump_threshold=0))
