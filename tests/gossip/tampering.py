"""Picks, signs and drops the messages of a `GroupPump`, and computes the average to expect."""

from collections.abc import Callable

import numpy as np

from p2pfl.core.ids import Round
from p2pfl.core.machine import Vector
from p2pfl.core.statements import Content, Statement, decode_statement, encode_body
from p2pfl.core.wire import Message, StatementMessage
from tests.pump import FastKeyring, GroupPump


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


def chain(pump: GroupPump, drop: Callable[[int, int, Message], bool]) -> None:
    before = pump.drop
    pump.drop = lambda sender, receiver, message: before(sender, receiver, message) or drop(sender, receiver, message)


def mean(pump: GroupPump, places: tuple[int, ...], start: Vector, round: int = 0) -> Vector:
    stepped = [pump.step(place, Round(round), start).astype(np.float64) for place in places]
    return (sum(stepped) / len(stepped)).astype(np.float32)  # type: ignore[union-attr]


def signed(who: int, content: Content) -> Statement:
    body = encode_body(content)
    return decode_statement(who, body, FastKeyring(who).sign(body))
