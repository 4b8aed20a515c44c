"""One member's exchange of the sums of a study, one after the other. `machine.py` calls it, and keeps the time.

Each member hides its numbers, as 64-bit *words*, under masks that cancel in the sum. A sum has one or two stages, named
after the `Topic` of their messages:

1. `UPLOAD`: each member sends its masked words. A small sum goes whole to everybody, and is then complete.
2. `RESULT`: a large sum is cut into a *piece* for each member, who adds it up and sends that result to all.

The message with an upload or a result is called a *part*. Its field `round` is the number of the sum. Its `body` is the
sender's *tag*: the id of the attempt, and a hash over the sums so far. An *attempt* is one run of the study. It begins
when a member has everybody's public key, and a new one begins whenever a member restarts.

A part arrives in two steps: its header is *offered*, and its payload follows if this member accepts it. Faster members
may offer parts of the next sum, whose size this member does not know before it has computed its own words.
"""

import numpy as np

from p2pfl.core import machine as m
from p2pfl.core.ids import PeerId
from p2pfl.core.wire import JobMessage
from p2pfl.gossip.exact_sum.attempt import Masked
from p2pfl.gossip.exact_sum.messages import Topic, attempt_of
from p2pfl.gossip.exact_sum.parts import FIRST_SUM, Part, PartKey, Parts
from p2pfl.gossip.exact_sum.party import Party
from p2pfl.gossip.exact_sum.study import Array
from p2pfl.gossip.exact_sum.words import add_words

EARLY_BYTES = 32 << 20
"""How many bytes this member accepts, from all others together, for a sum whose size it does not know yet."""


class SumExchange:
    """Sends this member's parts, takes those of the others, and adds them up.

    Attributes:
        attempt_id: empty before the first attempt.
        number: the number of the present sum.
        stage: `UPLOAD` or `RESULT`; None while this member has not computed its words for the present sum.
    """

    def __init__(self, party: Party) -> None:
        self._party = party
        self.attempt_id = b""
        self.number = FIRST_SUM
        self.stage: Topic | None = None
        self._tag = b""
        self._pieces: list[Array] = []
        """This member's masked words, whole or in pieces. The piece that it adds up is replaced by the result."""
        self._parts = Parts()
        self._refused_senders: set[PeerId] = set()
        """The members whose early upload `answer_offer` has refused. `upload` asks them to send it again."""

    def begin_attempt(self, attempt_id: bytes) -> None:
        """Begin anew with the first sum."""
        self.attempt_id = attempt_id
        self.number = FIRST_SUM
        self.stage = None
        self._parts.begin_attempt(attempt_id)

    def end_sum(self) -> None:
        """Go on to the next sum."""
        self.number += 1
        self.stage = None
        self._parts.begin_sum(self.number)

    # Sending

    def upload(self, masked: Masked) -> list[m.Effect]:
        """Send this member's masked words."""
        others = self._party.others
        self._tag = self.attempt_id + masked.chain
        self._pieces = masked.pieces
        self.stage = Topic.UPLOAD
        uploads = [self._send_part(peer, Topic.UPLOAD, self._piece_for(peer)) for peer in others]
        requests = [self.request(peer, Topic.UPLOAD) for peer in others if peer in self._refused_senders]
        self._refused_senders = set()
        return [*uploads, *requests]

    def send_result(self, result: Array) -> list[m.Effect]:
        """Send all others the total of the piece that this member has added up."""
        self._pieces[self._party.roster.index(self._party.me)] = result
        self.stage = Topic.RESULT
        return [self._send_part(peer, Topic.RESULT, result) for peer in self._party.others]

    def send_again(self, part: PartKey) -> list[m.Effect]:
        """Repeat a part, if it was sent and is still kept."""
        sending = self._parts.sent.get(part)
        return [] if sending is None else [sending]

    def request(self, peer: PeerId, topic: Topic) -> m.Effect:
        """Ask a member to repeat its message of this topic."""
        return m.Send(peer, self._party.message(self.number, Topic.WANT, bytes([topic])))

    def _send_part(self, peer: PeerId, topic: Topic, words: Array) -> m.Effect:
        header = self._party.message(self.number, topic, self._tag, length=words.nbytes)
        sending = m.SendBulk((peer,), header, words.view(np.uint8).ravel())
        self._parts.sent[PartKey(peer, self.number, topic)] = sending
        return sending

    def _piece_for(self, peer: PeerId) -> Array:
        """Return the piece of this member's words that `peer` adds up: all of them, if the sum is not cut."""
        return self._pieces[self._party.roster.index(peer)] if len(self._pieces) > 1 else self._pieces[0]

    # Receiving

    def is_wanted(self, header: JobMessage) -> bool:
        """Return whether an honest member can send this part now, and this one has not added it up yet."""
        is_upload = header.topic == Topic.UPLOAD
        if attempt_of(header.body) != self.attempt_id:  # The sender may have begun a new attempt before this member.
            return is_upload and header.round == FIRST_SUM
        if header.topic == Topic.RESULT:  # Nobody has a result before this member has uploaded.
            return self._has_uploaded_for(header)
        is_for_present_sum = header.round == self.number and self.stage is not Topic.RESULT
        is_for_next_sum = header.round == self.number + 1
        return is_upload and (is_for_present_sum or is_for_next_sum)

    def has_wrong_size(self, sender: PeerId, header: JobMessage) -> bool:
        """Return whether an offered part differs in size from this member's own."""
        if not self._has_uploaded_for(header):
            return False
        return header.length != self._matching_piece(sender, header.topic).nbytes

    def answer_offer(self, sender: PeerId, header: JobMessage) -> m.Effect:
        """Accept a wanted part, unless it is large and its size cannot be checked yet."""
        if self._has_uploaded_for(header):
            return m.AcceptBulk()
        # A refused part has to be sent twice. So accept a modest size, or up to twice that of the previous sum.
        last_bytes = self._piece_for(self._party.me).nbytes if self._pieces else 0
        if header.length > max(EARLY_BYTES // len(self._party.others), 2 * last_bytes):
            self._refused_senders.add(sender)
            return m.RefuseBulk("its size is not known yet")
        return m.AcceptBulk()

    def add(self, sender: PeerId, header: JobMessage, payload: m.Block) -> None:
        """Keep a wanted part."""
        self._parts.add(PartKey(sender, header.round, header.topic), Part(header.body, payload))

    def _has_uploaded_for(self, header: JobMessage) -> bool:
        """Return whether a part is of the present sum, and this member has uploaded and so knows the sum's size."""
        is_of_this_sum = attempt_of(header.body) == self.attempt_id and header.round == self.number
        return is_of_this_sum and self.stage is not None

    def _matching_piece(self, sender: PeerId, topic: int) -> Array:
        """Return the piece of this member's words whose shape a received part must have.

        An upload is for the piece that this member adds up, and a result for the piece that its sender adds up.
        """
        return self._piece_for(self._party.me if topic == Topic.UPLOAD else sender)

    # Adding up

    def missing(self, stage: Topic) -> list[PeerId]:
        """Return the members whose part for a stage of the present sum has not come."""
        return [peer for peer in self._party.others if not self._parts.has(PartKey(peer, self.number, stage))]

    def add_up(self, stage: Topic) -> Array:
        """Return the total of the uploads, or the joined results. No part may be missing.

        Raises:
            Differs: a member's part has another tag or size than this member's.
        """
        party = self._party
        words = {party.me: self._piece_for(party.me)}  # In the stage `RESULT`, this piece already holds its result.
        for peer in party.others:
            part = self._parts.pop(PartKey(peer, self.number, stage))
            expected = self._matching_piece(peer, stage)
            if part.tag != self._tag or len(part.payload) != expected.nbytes:
                raise Differs(peer)
            words[peer] = np.frombuffer(part.payload, "<u8").reshape(expected.shape)
        if stage is Topic.RESULT:
            return np.concatenate([words[peer] for peer in party.roster])
        return add_words(words[party.me], [words[peer] for peer in party.others])

    @property
    def needs_results(self) -> bool:
        """Whether the stage `RESULT` is still to come, because this member adds up only a piece of the uploads."""
        return self.stage is Topic.UPLOAD and len(self._pieces) > 1


class Differs(Exception):
    """The member `peer` has seen other sums than this one."""

    def __init__(self, peer: PeerId) -> None:
        super().__init__(peer)
        self.peer = peer
