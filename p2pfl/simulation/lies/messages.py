"""Lies about any message: old, changed, held back, or in another member's name.

Simulations test the protocol with peers that misbehave. Such a peer runs the honest protocol, whose output is a list of
*effects*, such as `Send` for a message and `SendBulk` for a message with a payload. A *lie* is a function that gets
this list, and returns the effects that are carried out instead. The `Liar` has the peer's random generator (`draw`),
its victims (`is_against`), and what the lie remembers between calls. A *statement* is a signed message.
"""

from dataclasses import replace

import numpy as np

from p2pfl.core.ids import Round
from p2pfl.core.machine import Effect, Payload, Send, SendBulk
from p2pfl.core.statements import Advert
from p2pfl.core.wire import Hello, Ping, StatementMessage
from p2pfl.simulation.lies.liar import OLD_MESSAGES, Liar, each_message, resigned

FAR_AHEAD = 1000
"""How many rounds ahead the lie `future` claims to be."""
REPLAY_PROBABILITY = 0.3
STALE_PROBABILITY = 0.5


def replay(liar: Liar, effects: list[Effect]) -> list[Effect]:
    """Send old messages again."""
    liar.sent.extend(effect for effect in effects if isinstance(effect, Send | SendBulk))
    if liar.sent and liar.draw.random() < REPLAY_PROBABILITY:
        return [*effects, liar.draw.choice(liar.sent)]
    return list(effects)


def send_stale(liar: Liar, effects: list[Effect]) -> list[Effect]:
    """Send messages of earlier rounds again."""
    sent = [effect for effect in effects if isinstance(effect, Send | SendBulk)]
    room = OLD_MESSAGES - len(liar.sent)  # Only the very first messages are remembered.
    liar.sent.extend(sent[:room])
    if not sent:
        return effects
    current_round = sent[-1].message.round
    old = [each for each in liar.sent if isinstance(each, Send | SendBulk) and each.message.round < current_round]
    if old and liar.draw.random() < STALE_PROBABILITY:
        return [*effects, liar.draw.choice(old)]
    return effects


def send_nan(liar: Liar, effects: list[Effect]) -> list[Effect]:
    """Send payloads of NaN."""
    del liar
    return [
        replace(effect, payload=spoiled(effect.payload)) if isinstance(effect, SendBulk) else effect
        for effect in effects
    ]


def spoiled(payload: Payload) -> Payload:
    """Return a payload of NaN. A masked payload has integers, which cannot be NaN, so its bits are inverted."""
    return ~np.asarray(payload, np.uint8) if payload.dtype == np.uint8 else np.full_like(payload, np.nan)


def run_ahead(liar: Liar, effects: list[Effect]) -> list[Effect]:
    """Claim to be far ahead."""

    def change(effect: Send | SendBulk) -> list[Effect]:
        message = effect.message
        later = Round(message.round + FAR_AHEAD)
        if isinstance(message, StatementMessage):
            message = resigned(liar, message, replace(message.statement.content, round=later))
        return [replace(effect, message=replace(message, round=later))]

    return each_message(effects, change)


def flip_bits(liar: Liar, effects: list[Effect]) -> list[Effect]:
    """Flip a bit in each payload and signature."""

    def change(effect: Send | SendBulk) -> list[Effect]:
        if isinstance(effect, SendBulk):
            flipped = bytearray(effect.payload.tobytes())
            flipped[liar.draw.randrange(len(flipped))] ^= 1 << liar.draw.randrange(8)
            is_masked = effect.payload.dtype == np.uint8
            payload: Payload = np.frombuffer(flipped, np.uint8) if is_masked else np.frombuffer(flipped, np.float32)
            return [replace(effect, payload=payload)]
        if isinstance(effect.message, StatementMessage):
            statement = effect.message.statement
            wrong = bytes([statement.signature[0] ^ 1]) + statement.signature[1:] if statement.signature else b"?"
            return [replace(effect, message=replace(effect.message, statement=replace(statement, signature=wrong)))]
        return [effect]

    return each_message(effects, change)


def split_view(liar: Liar, effects: list[Effect]) -> list[Effect]:
    """Send the victims only greetings and pings, so that they see the liar alive but silent."""

    def change(effect: Send | SendBulk) -> list[Effect]:
        if isinstance(effect, Send):
            return [] if liar.is_against(effect.peer) and not isinstance(effect.message, Hello | Ping) else [effect]
        others = tuple(peer for peer in effect.peers if not liar.is_against(peer))
        return [replace(effect, peers=others)] if others else []

    return each_message(effects, change)


def fall_silent(liar: Liar, effects: list[Effect]) -> list[Effect]:
    """Behave until the first statement of the class `liar.stage`, such as "Vote", and then send only pings.

    Without a stage, the liar is silent from the start.
    """

    def change(effect: Send | SendBulk) -> list[Effect]:
        if isinstance(effect.message, Hello | Ping):
            return [effect]
        if liar.silent or not liar.stage:
            return []
        message = effect.message
        if isinstance(message, StatementMessage) and type(message.statement.content).__name__ == liar.stage:
            liar.silent = True  # Only the first receiver still gets this statement.
        return [effect]

    return each_message(effects, change)


def forge(liar: Liar, effects: list[Effect]) -> list[Effect]:
    """With each advert, by which a member joins a round, send a changed one that names another signer."""

    def change(effect: Send | SendBulk) -> list[Effect]:
        message = effect.message
        if not isinstance(effect, Send) or not isinstance(message, StatementMessage):
            return [effect]
        statement = message.statement
        content = message.statement.content
        if not isinstance(content, Advert):
            return [effect]
        false_keys = bytes(reversed(content.keys))
        forged = resigned(liar, message, replace(content, keys=false_keys))  # signed with the liar's own key
        other_member = statement.signer ^ 1  # swaps the places 0 and 1, 2 and 3, and so on
        misattributed = replace(forged.statement, signer=other_member)
        return [effect, Send(effect.peer, replace(forged, statement=misattributed))]

    return each_message(effects, change)
