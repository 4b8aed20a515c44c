"""The building blocks of simulated lies, with which tests check that honest peers withstand a dishonest one.

A peer's protocol is a state machine without I/O: for each input it returns *effects*, such as `Send`. A simulated liar
runs the honest machine, and rewrites these effects before the simulator carries them out. Many messages carry a
*statement*, which is a content with the signature of its author.

A `Way` describes one kind of lie. Its functions get a `Liar` with the peer's state, and may use the helpers at the end
of this file. The lies themselves are in the other files of this package, and `simulation/liars.py` lists them.
"""

import random
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace

from p2pfl.core.ids import PeerId
from p2pfl.core.machine import Effect, Payload, Send, SendBulk, Vector
from p2pfl.core.statements import Content, Statement, encode_body
from p2pfl.core.wire import StatementMessage
from p2pfl.gossip.round.session import AggregationRound

Sign = Callable[[bytes], bytes]
OLD_MESSAGES = 50
"""The number of latest messages from which the lies `replay` and `stale` choose."""


class Liar:
    """The state of a lying peer that the lies may read and change. `liars.LyingMachine` is the subclass that runs.

    Args:
        place: the peer's index in the list of all members.
        against: the peers to lie to; empty for all peers.
        sign: makes the peer's signatures; None if its protocol has none.
        draw: the source of randomness.
        stage: for the lie `mute`, the kind of statement after which the peer falls silent.

    Attributes:
        sent: the latest messages, which the peer may send again.
        silent: whether the peer has fallen silent.
        true_payloads: the payloads as they were before it falsified them, by the digests of the falsified ones.
    """

    def __init__(
        self, place: int, against: frozenset[PeerId], sign: Sign | None, draw: random.Random, stage: str = ""
    ) -> None:
        self.place = place
        self.against = against
        self.sign = sign
        self.draw = draw
        self.stage = stage
        self.sent: deque[Effect] = deque(maxlen=OLD_MESSAGES)
        self.silent = False
        self.true_payloads: dict[bytes, Payload] = {}

    @property
    def session(self) -> AggregationRound | None:
        """The group's sum in which the peer takes part now; None if there is none. The subclass overrides this."""
        return None

    @property
    def members(self) -> tuple[int, ...]:
        """The members of that session; none before the peer has joined one."""
        return () if self.session is None else self.session.enrolled

    def is_against(self, peer: PeerId) -> bool:
        """Return whether to lie to this peer."""
        return not self.against or peer in self.against


def as_they_are(liar: Liar, effects: list[Effect]) -> list[Effect]:
    """Return the effects unchanged. This is the default of `Way.tell`, for lies that only use its other fields."""
    del liar
    return effects


@dataclass(frozen=True)
class Way:
    """One way to lie. It sets one or more of `tell`, `session` and `learn`.

    Attributes:
        does: describes the lie, as the end of a sentence that begins with the peer's name.
        tell: gets the effects of the honest machine, and returns those to carry out instead.
        session: a subclass of `AggregationRound` that deviates from the protocol, for the machine to use in its place.
        learn: gets the vector that local training gave, and returns the one to contribute instead.
    """

    does: str
    tell: Callable[[Liar, list[Effect]], list[Effect]] = as_they_are
    session: type[AggregationRound] = AggregationRound
    learn: Callable[[Liar, Vector], Vector] | None = None


def each_message(effects: Sequence[Effect], change: Callable[[Send | SendBulk], list[Effect]]) -> list[Effect]:
    """Replace each message by those that `change` returns."""
    changed: list[Effect] = []
    for effect in effects:
        changed += change(effect) if isinstance(effect, Send | SendBulk) else [effect]
    return changed


def resigned(liar: Liar, message: StatementMessage, content: Content) -> StatementMessage:
    """Return the message with another content. The liar signs it if its protocol has signatures."""
    body = encode_body(content)
    signature = liar.sign(body) if liar.sign is not None else message.statement.signature
    return replace(message, statement=Statement(message.statement.signer, body, signature, content))


def each_own(liar: Liar, effects: list[Effect], change: Callable[[Content], Content | None]) -> list[Effect]:
    """Apply `change` to the content of each statement that the liar has signed and sends to a peer that it lies to.

    `change` returns the same object to leave the message alone, another content to replace it, or None to drop it.
    """

    def changed(effect: Send | SendBulk) -> list[Effect]:
        message = effect.message
        if (
            not isinstance(effect, Send)
            or not isinstance(message, StatementMessage)
            or not liar.is_against(effect.peer)
            or message.statement.signer != liar.place
        ):
            return [effect]
        new_content = change(message.statement.content)
        if new_content is message.statement.content:
            return [effect]
        return [] if new_content is None else [Send(effect.peer, resigned(liar, message, new_content))]

    return each_message(effects, changed)
