"""Pumps in which a member lies, or tells each receiver something else."""

from collections.abc import Callable
from dataclasses import replace
from typing import Any

import numpy as np
import pytest

from p2pfl.core.errors import P2pflError
from p2pfl.core.ids import Round
from p2pfl.core.machine import Bytes, Effect, Received, Send
from p2pfl.core.statements import Content, decode_statement, encode_body
from p2pfl.core.trace import MemberConvicted
from p2pfl.core.wire import Chunk, Message, Part, StatementMessage
from p2pfl.crypto.masking.masked_vector import MaskedVector
from p2pfl.crypto.masking.sum_header import HEADER_BYTES, HEADER_WORD
from p2pfl.gossip.round.masking.session_secrets import Secrets
from p2pfl.gossip.round.secure_sum import masked_chunk
from tests.gossip.round.false_sums import Audited, Star
from tests.gossip.tampering import chain, mean, must_change, signed
from tests.pump import FastKeyring, GroupPump, Node

LIAR = 1


class Federation(Audited):
    """One group of all members, in which those in `lies_told` say something else than their machines."""

    lies_told: dict[int, Callable[[Content], Content]]

    def __init__(self, members: int, **charter: object) -> None:
        self.lies_told = {}
        super().__init__(members, 2 * members, group_size=members, **charter)

    def start(self) -> None:
        self.lies_told = {place: must_change(lie) for place, lie in self.lies_told.items()}
        super().start()

    def carry_out(self, place: int, node: Node, effect: Effect) -> None:
        message = effect.message if isinstance(effect, Send) else None
        if place in self.lies_told and isinstance(message, StatementMessage) and message.statement.signer == place:
            body = encode_body(self.lies_told[place](message.statement.content))
            signed = decode_statement(place, body, FastKeyring(place).sign(body))
            effect = replace(effect, message=replace(message, statement=signed))
        super().carry_out(place, node, effect)

    def honest(self, *others: int) -> list[Node]:
        """Return the members that are alive, but for these."""
        return [node for place, node in self.nodes.items() if node.alive and place not in others]

    def holds(self, node: Node, *survivors: int) -> bool:
        """Return whether a member has adopted the mean of these in round 0."""
        return np.allclose(node.adopted[Round(0)], mean(self, survivors, self.initial), rtol=1e-4, atol=1e-3)

    def errors_of(self, *liars: int) -> set[P2pflError | None]:
        return {node.error for node in self.honest(*liars)}


def is_upload(message: Message) -> bool:
    return isinstance(message, Chunk) and message.part is Part.UPLOAD


class Protected(Federation):
    """A federation whose members convict liars."""

    def convicted(self, *liars: int) -> set[tuple[str, str]]:
        """Return whom the honest members convicted of what; all of them must have found the same."""
        found = {
            frozenset((event.member, event.lie) for event in node.events if isinstance(event, MemberConvicted))
            for node in self.honest(*liars)
        }
        assert len(found) == 1, found
        return set(found.pop())

    def run_rounds(self, rounds: int, *liars: int) -> None:
        self.run(until=lambda: all(len(node.rounds) >= rounds for node in self.honest(*liars)), limit=1000)


def send_wrong_header(patch: pytest.MonkeyPatch, word: int, chunks: Callable[[int], bool], liar: int = LIAR) -> None:
    """Let the liar add one to a word of the masked headers of some chunks."""
    liars, hide = list[object](), Secrets.mask

    def hidden(self: Secrets, *arguments: Any, **options: Any) -> MaskedVector:
        made = hide(self, *arguments, **options)
        if self._me == liar:
            liars.append(made)
        return made

    def chunk(vector: MaskedVector, index: int) -> Bytes:
        made = masked_chunk(vector, index)
        if any(vector is each for each in liars) and chunks(index):
            made[:HEADER_BYTES].view(HEADER_WORD)[word] += 1
        return made

    patch.setattr(Secrets, "mask", hidden)
    patch.setattr("p2pfl.gossip.round.stages.upload.masked_chunk", chunk)


class ProtectedStar(Star, Protected):
    """The same on a fixed graph, where a center sums alone and passes on what its leaves say."""


def tell(pump: Protected, receiver: int, content: Content, signer: int = LIAR) -> list:
    message = StatementMessage(pump.charter.hash(), content.round, signed(signer, content))
    return pump.feed(receiver, Received(pump.roster[signer], message))


def tell_apart(pump: GroupPump, told: Callable[[int, Content], Content | None]) -> None:
    """Let the liar sign for each receiver what `told` makes of its statement, or send nothing."""
    told = must_change(told)

    def drop(sender: int, receiver: int, message: Message) -> bool:
        if not isinstance(message, StatementMessage) or not message.statement.signer == sender == LIAR:
            return False
        if (content := told(receiver, message.statement.content)) is not None:
            changed = replace(message, statement=signed(LIAR, content))
            pump.queue.append((receiver, Received(pump.roster[LIAR], changed)))
        return True

    chain(pump, drop)


def letters(pump: GroupPump, rounds: int) -> dict[int, str]:
    """Run so many rounds, and return the first letters of each honest member's outcomes."""
    honest = {who: node for who, node in pump.nodes.items() if who != LIAR}
    pump.start()
    pump.run(until=lambda: all(node.machine.round >= rounds for node in honest.values()))
    return {who: "".join(each.outcome[0] for each in node.rounds[:rounds]) for who, node in honest.items()}
