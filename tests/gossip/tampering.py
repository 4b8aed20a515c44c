"""Picks, signs and drops the messages of a `GroupPump`, and computes the average to expect.

A lie that is never told would pass most tests. So a test fails at its end if one of its hooks has never acted.
"""

from collections.abc import Callable

import numpy as np

from p2pfl.core.ids import Round
from p2pfl.core.machine import Vector
from p2pfl.core.statements import Content, Statement, decode_statement, encode_body
from p2pfl.core.wire import Message, StatementMessage
from tests.pump import FastKeyring, GroupPump

AWAITED: set[object] = set()
"""The lies and faults of the running test that have not happened yet. `conftest.py` checks that none is left."""


def expect(what: object) -> None:
    """Let the test fail unless `happened` is called with this hook or description."""
    AWAITED.add(what)


def happened(what: object) -> None:
    AWAITED.discard(what)


def must_change(lie: Callable) -> Callable:
    """Wrap a hook that must, at least once, return something else than its last argument."""
    expect(lie)

    def noting(*given):
        told = lie(*given)
        if told != given[-1]:
            happened(lie)
        return told

    return noting


def expect_statement(pump: GroupPump, liar: int, kind: type, is_false: Callable[[Content], bool]) -> None:
    """Let the test fail unless the liar sends such a statement of its own."""
    expect(is_false)

    def see(sender: int, _: int, message: Message) -> None:
        if says(message, kind) and sender == message.statement.signer == liar and is_false(message.statement.content):
            happened(is_false)

    observe(pump, see)


def says(message: Message, kind: type) -> bool:
    return isinstance(message, StatementMessage) and isinstance(message.statement.content, kind)


def die_at(pump: GroupPump, place: int, kind: type, round: int = 0) -> None:
    """Kill a member at the moment when it sends its first statement of a kind."""

    def drop(sender: int, receiver: int, message: Message) -> bool:
        mine = isinstance(message, StatementMessage) and message.statement.signer == place
        if pump.nodes[place].alive and sender == place and mine and says(message, kind) and message.round == round:
            pump.kill(place)
        return not pump.nodes[place].alive and sender == place

    chain(pump, drop)


def chain(pump: GroupPump, drop: Callable[[int, int, Message], bool], *, required: bool = True) -> None:
    """Also drop the messages for which `drop` is true. Unless it is only a precaution, one is required."""
    before = pump.drop
    if required:
        expect(drop)

    def either(*sent) -> bool:
        if before(*sent):
            return True
        if is_dropped := drop(*sent):
            happened(drop)
        return is_dropped

    pump.drop = either


def observe(pump: GroupPump, see: Callable[[int, int, Message], object]) -> None:
    """Show `see` the messages that no earlier hook drops."""
    before = pump.drop

    def seeing(*sent) -> bool:
        if not (is_dropped := before(*sent)):
            see(*sent)
        return is_dropped

    pump.drop = seeing


def mean(pump: GroupPump, places: tuple[int, ...], start: Vector, round: int = 0) -> Vector:
    stepped = [pump.step(place, Round(round), start).astype(np.float64) for place in places]
    return (sum(stepped) / len(stepped)).astype(np.float32)  # type: ignore[union-attr]


def signed(who: int, content: Content) -> Statement:
    body = encode_body(content)
    return decode_statement(who, body, FastKeyring(who).sign(body))
