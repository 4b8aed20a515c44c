"""How the driver hands over the messages that arrive in one turn of the loop."""

import trio
from trio.testing import wait_all_tasks_blocked

from p2pfl.core.errors import Malformed
from p2pfl.core.ids import PeerId, Round, Seconds
from p2pfl.core.machine import Disconnect, Effect, Input, Received
from p2pfl.core.statements import Vote, decode_statement, encode_body
from p2pfl.core.wire import Message, Ping, StatementMessage
from p2pfl.node.driver import Driver, Hooks
from tests.memory import MemoryNetwork, MemoryTransport, run_trio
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
