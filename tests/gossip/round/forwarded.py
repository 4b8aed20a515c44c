"""Watches how members forward the statements that others lack."""

from p2pfl.core.wire import Chunk, Message, Part, Want, Withheld
from tests.gossip.round.liars import LIAR, letters
from tests.gossip.tampering import observe
from tests.pump import GroupPump

ROUNDS = 6
Sent = list[tuple[int, int, Message]]


def is_forwarding(message: Message) -> bool:
    return isinstance(message, Withheld) or (isinstance(message, Want | Chunk) and message.part is Part.FORWARDED)


def watch(pump: GroupPump) -> Sent:
    """Return a list that grows by each message of forwarding."""
    sent: Sent = []
    observe(pump, lambda *each: is_forwarding(each[2]) and sent.append(each))
    return sent


def assert_all_stay(pump: GroupPump) -> None:
    assert letters(pump, ROUNDS) == dict.fromkeys(pump.nodes.keys() - {LIAR}, "f" * ROUNDS)
