"""A check in the simulator: each sum that a peer sends must be the sum of what the members uploaded.

`averages.py` shows a `Results` all that the simulated peers send and receive. It computes each sum again, independently
of the code of real peers. A peer is known by its *place*, its index among all members.

A *session* is one attempt of a group to sum its members' vectors:

1. The vectors are cut into chunks, one for each member. In a *star*, there is only one chunk, which its center sums.
2. Each member *uploads* each chunk to the member that sums it, and signs the digests of its chunks (`Commitments`).
3. The members vote on the *survivors*: those whose uploads go into the sum. If one is proven to have lied, they vote a
   second time, without it.
4. The sum of each chunk, its *result*, is sent to all.

A session sums in one of three ways:

    plain            uploads and results are float32 values, which are read as they are sent
    masked models    they are masked integers (*words*), so the simulated peer is asked what is under its masks
    masked changes   the same, but the words are changes from the members' last average, their *base*
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from itertools import product
from typing import NamedTuple

import numpy as np

from p2pfl.core.ids import Round
from p2pfl.core.machine import BulkReceived, Effect, Input, Payload, Send, SendBulk, Vector
from p2pfl.core.statements import Commitments, Deal, SecondVote, Statement, Vote
from p2pfl.core.wire import Chunk, Part, StatementMessage
from p2pfl.simulation.fixed_point import FixedPoint, Words
from p2pfl.simulation.invariants import InvariantViolated, PeerView

HEADER = 4
"""The number of values before the parameters in a chunk without masks. The first one is the weight."""
_COPIES = Part.AVERAGE, Part.SUMMANDS, Part.FORWARDED
"""The kinds of chunks that only repeat what was sent before. They need no check."""
_NEVER_SENT = b""
"""The key in `SessionFacts.uploads` for the upload of a star's center, which sums it itself and so sends no bytes."""


class _MaskedUpload(NamedTuple):
    """What a member adds to a masked sum, before the masks: its weight, and its words, int64 [k]."""

    weight: int
    words: Words


_Upload = Vector | _MaskedUpload | None
"""An upload of one chunk: as it was sent if there are no masks; None if a liar hides what it sends."""


class _Result(NamedTuple):
    """The sum of one chunk: the bytes that were sent, and the average that they stand for, float32 [k]."""

    data: bytes
    values: Vector


class _UploadKey(NamedTuple):
    """Which chunk, from the member at which place."""

    chunk: int
    uploader: int


class _Receipt(NamedTuple):
    """The peer at the place `receiver` has received these bytes as the result of a chunk."""

    receiver: int
    chunk: int
    data: bytes


def weighted_average(chunks: Sequence[Vector]) -> Vector:
    """Return the weighted average of uploaded chunks, computed independently of `p2pfl.gossip.round.chunks.averaged`.

    Args:
        chunks: float32 [1 + k] each: the weight, then k values. The rest of the header is averaged like any value.

    Returns:
        float32 [1 + k]: the sum of the weights, then the averages.
    """
    stacked = np.stack(chunks).astype(np.float64)
    total = stacked[:, 0].sum()
    values = (stacked[:, :1] * stacked[:, 1:]).sum(axis=0) / total
    return np.concatenate(([total], values)).astype(np.float32)


@dataclass
class SessionFacts:
    """What is known about one session.

    Attributes:
        round: its round.
        members: the number of members; 0 while unknown.
        chunks: the number of chunks; 0 while unknown.
        uploads: for each chunk and uploader, all versions of the upload. Each maps the sent bytes to their content.
        survivors: every set of survivors that somebody voted for, as places.
        results: by chunk, a result that was found to be the average of the survivors' uploads.
        by_liars: the chunks whose result only a liar has sent.
        received: the results that peers have received. A peer may pass one on before it has checked it.
        has_second_vote: whether members voted again, without one that was proven to have lied.
        base: where changes are summed, the average from which all honest members measure theirs; else None.
    """

    round: Round
    members: int = 0
    chunks: int = 0
    uploads: dict[_UploadKey, dict[bytes, _Upload]] = field(default_factory=dict)
    survivors: set[tuple[int, ...]] = field(default_factory=set)
    results: dict[int, _Result] = field(default_factory=dict)
    by_liars: set[int] = field(default_factory=set)
    received: set[_Receipt] = field(default_factory=set)
    has_second_vote: bool = False
    base: Vector | None = None

    @property
    def is_complete(self) -> bool:
        """Whether the result of every chunk is known."""
        return 0 < self.chunks == len(self.results)

    @property
    def sums_changes(self) -> bool:
        """Whether the masked uploads are changes from `base`, and not whole models."""
        return self.base is not None

    def average(self) -> Vector:
        """Return the whole average of a complete session, float32 [parameters]."""
        return np.concatenate([self.results[chunk].values for chunk in range(self.chunks)])


def _is_plain(payload: Payload) -> bool:
    """Return whether an upload or a result has no masks."""
    return bool(payload.dtype == np.float32)


class Results:
    """Follows all sessions, and raises `InvariantViolated` if an honest peer sends a result that no uploads give.

    Args:
        parameters: how many values a vector has.
        bounds: (parameters, chunks, chunk) -> the first index of the chunk, and the index after its last one.
        of_models: converts between values and words, for masked models.
        of_changes: the same for masked changes.
        medians_from: from this round on, a plain result is the median of the uploads, and not their average.

    Attributes:
        sessions: what is known of each session, by its id.
    """

    def __init__(
        self,
        parameters: int,
        bounds: Callable[[int, int, int], tuple[int, int]],
        of_models: FixedPoint,
        of_changes: FixedPoint,
        medians_from: float,
    ) -> None:
        self._parameters = parameters
        self._bounds = bounds
        self._of_models = of_models
        self._of_changes = of_changes
        self._medians_from = medians_from
        self.sessions: dict[bytes, SessionFacts] = {}

    def see_input(self, peer: PeerView, input: Input) -> None:
        """Note a result that a peer receives."""
        match input:
            case BulkReceived(_, Chunk(part=Part.RESULT) as chunk, payload):
                facts = self._session(chunk.round, chunk.session)
                facts.received.add(_Receipt(peer.place, chunk.chunk, bytes(payload)))

    def see_effect(self, peer: PeerView, effect: Effect) -> None:
        """Note a statement or an upload that a peer sends, or check its result."""
        if isinstance(effect, Send) and isinstance(effect.message, StatementMessage):
            self._see_statement(peer, effect.message.statement)
        elif isinstance(effect, SendBulk) and isinstance(effect.message, Chunk) and effect.message.part not in _COPIES:
            chunk = effect.message
            facts = self._session(chunk.round, chunk.session)
            if chunk.part is Part.UPLOAD:
                self._see_upload(peer, chunk.chunk, effect.payload, facts)
            else:
                self._verify_result(peer, chunk, effect.payload, facts)

    def _session(self, round: Round, session: bytes) -> SessionFacts:
        return self.sessions.setdefault(session, SessionFacts(round))

    def _encoding_of(self, facts: SessionFacts) -> FixedPoint:
        return self._of_changes if facts.sums_changes else self._of_models

    # Statements and uploads

    def _see_statement(self, peer: PeerView, statement: Statement) -> None:
        content = statement.content
        if isinstance(content, Vote):
            facts = self._session(content.round, content.session)
            facts.survivors.add(content.survivors)
            facts.has_second_vote = facts.has_second_vote or isinstance(content, SecondVote)
        elif isinstance(content, Deal):
            # A masked session begins with deals, which have an entry for each member. The encoding of words depends on
            # the number of members, and this tells it before the first upload.
            self._session(content.round, content.session).members = len(content.sealed)
        elif isinstance(content, Commitments):
            facts = self._session(content.round, content.session)
            facts.chunks = len(content.digests)
            is_star = facts.chunks == 1
            if is_star and statement.signer == peer.place:  # The center sends no upload, only this commitment to it.
                _note_base(peer, facts)
                uploads = facts.uploads.setdefault(_UploadKey(chunk=0, uploader=peer.place), {})
                uploads[_NEVER_SENT] = self._under_masks(peer, facts, chunk=0, chunks=1)

    def _see_upload(self, peer: PeerView, chunk: int, payload: Payload, facts: SessionFacts) -> None:
        uploads = facts.uploads.setdefault(_UploadKey(chunk, peer.place), {})
        if _is_plain(payload):
            uploads[payload.tobytes()] = np.asarray(payload, np.float32)
            return
        _note_base(peer, facts)
        # `facts.chunks` may be unknown yet. A star has one chunk, and any other group one for each member.
        chunks = 1 if self._is_whole_vector(peer, payload) else facts.members
        uploads[payload.tobytes()] = self._under_masks(peer, facts, chunk=chunk, chunks=chunks)

    def _is_whole_vector(self, peer: PeerView, payload: Payload) -> bool:
        """Return whether a masked upload is long enough to have a word for each parameter."""
        uploads_whole_model = peer.changed_from() is None
        bits = 32 if uploads_whole_model else self._of_changes.bits
        return payload.nbytes >= self._parameters * bits // 8

    def _under_masks(self, peer: PeerView, facts: SessionFacts, *, chunk: int, chunks: int) -> _MaskedUpload | None:
        """Return what a peer adds to the masked sum of a chunk; None if it hides that, as a liar does."""
        vector = None if peer.lying else peer.contribution()
        if vector is None:
            return None
        first, end = self._bounds(len(vector), chunks, chunk)
        words = self._encoding_of(facts).words(vector[first:end], peer.weight(), facts.members)
        return _MaskedUpload(peer.weight(), words)

    # Results

    def _verify_result(self, peer: PeerView, chunk: Chunk, payload: Payload, facts: SessionFacts) -> None:
        """Check that the first result of a chunk follows from the uploads, and that later ones are the same."""
        number = chunk.chunk
        # After a second vote, honest members sum without the liar. The liar may have sent the correct sum for the first
        # vote by then, which is no reason to refuse theirs.
        replaces_that_of_liar = facts.has_second_vote and number in facts.by_liars and not peer.lying
        if number in facts.results and not replaces_that_of_liar:
            _verify_repeated_result(peer, chunk, payload, facts)
        else:
            self._verify_first_result(peer, chunk, payload, facts)

    def _verify_first_result(self, peer: PeerView, chunk: Chunk, payload: Payload, facts: SessionFacts) -> None:
        """Record a result if it follows from the uploads. A false one is ignored if a liar sends it."""
        number = chunk.chunk
        if not self._follows_from_uploads(payload, number, facts):
            if peer.lying:
                return
            raise InvariantViolated(f"{peer.name} sends a result in round {chunk.round} that no uploads give")
        facts.results[number] = _Result(payload.tobytes(), self._average(payload, number, facts))
        if peer.lying:
            facts.by_liars.add(number)
        else:
            facts.by_liars.discard(number)

    def _follows_from_uploads(self, result: Payload, chunk: int, facts: SessionFacts) -> bool:
        """Return whether a result is the sum for some set of survivors that got a vote.

        If a survivor is a liar that hides its upload, the sum cannot be checked, and counts as correct.
        """
        is_sum = self._is_plain_sum if _is_plain(result) else self._is_masked_sum
        for survivors in sorted(facts.survivors):
            # A member may have sent several versions of its upload, so each choice of one for each survivor is tried.
            versions = [facts.uploads.get(_UploadKey(chunk, place), {}).values() for place in survivors]
            for uploads in product(*versions):
                if any(upload is None for upload in uploads) or is_sum(uploads, result, facts):
                    return True
        return False

    def _is_plain_sum(self, uploads: Sequence[_Upload], result: Payload, facts: SessionFacts) -> bool:
        plain = [upload for upload in uploads if isinstance(upload, np.ndarray)]
        if len(plain) < len(uploads):
            return False
        right = weighted_average(plain)
        if facts.round >= self._medians_from:
            right[HEADER:] = np.median(np.stack(plain), axis=0)[HEADER:]
        return np.allclose(right, result, rtol=1e-6, atol=1e-30)

    def _is_masked_sum(self, uploads: Sequence[_Upload], result: Payload, facts: SessionFacts) -> bool:
        masked = [upload for upload in uploads if isinstance(upload, _MaskedUpload)]
        if len(masked) < len(uploads):
            return False
        weight, contributors, words = self._encoding_of(facts).read(result)
        has_right_header = weight == sum(each.weight for each in masked) and contributors == len(uploads)
        return has_right_header and np.array_equal(sum(each.words for each in masked), words)

    def _average(self, result: Payload, chunk: int, facts: SessionFacts) -> Vector:
        """Return the values of the average that the result of a chunk stands for, float32 [k]."""
        if _is_plain(result):
            return np.asarray(result[HEADER:], np.float32)
        fixed_point = self._encoding_of(facts)
        weight, contributors, words = fixed_point.read(result)
        # Honest words cannot add up to more than this. A liar's can.
        largest_sum = contributors * fixed_point.largest(facts.members)
        words = np.clip(words, -largest_sum, largest_sum)
        if facts.base is None:  # Masked models.
            return fixed_point.average(words, weight, facts.members)
        first, end = self._bounds(len(facts.base), facts.chunks, chunk)
        change = fixed_point.exact(words, weight, facts.members)
        return (facts.base[first:end].astype(np.float64) + change).astype(np.float32)


def _verify_repeated_result(peer: PeerView, chunk: Chunk, payload: Payload, facts: SessionFacts) -> None:
    """Check that an honest peer sends the recorded result of a chunk, unless it only passes on what it has received."""
    data = payload.tobytes()
    is_passed_on = _Receipt(peer.place, chunk.chunk, data) in facts.received
    if data != facts.results[chunk.chunk].data and not peer.lying and not is_passed_on:
        raise InvariantViolated(f"{peer.name} sends a second result of a chunk in round {chunk.round}")


def _note_base(peer: PeerView, facts: SessionFacts) -> None:
    """Learn a session's base from the first honest member that uploads a change, and check that of the others."""
    if peer.lying or peer.contribution() is None:
        return
    base = peer.changed_from()
    if facts.base is None:
        facts.base = base
    elif base is not None and base.tobytes() != facts.base.tobytes():
        raise InvariantViolated(f"{peer.name} uploads in round {facts.round} the change from another base than others")
