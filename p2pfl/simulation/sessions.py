"""Records what simulated peers put into their sums, so that `results.py` can compute each sum again.

A *session* is one attempt of a group to sum its members' vectors. A peer's *place* is its index among all members.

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

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import NamedTuple

import numpy as np

from p2pfl.core.ids import Round
from p2pfl.core.machine import Payload, Vector
from p2pfl.core.statements import Commitments, Deal, SecondVote, Statement, Vote
from p2pfl.simulation.fixed_point import FixedPoint, Words
from p2pfl.simulation.invariants import InvariantViolated, PeerView

_NEVER_SENT = b""
"""The key in `SessionFacts.uploads` for the upload of a star's center, which sums it itself and so sends no bytes."""


class MaskedUpload(NamedTuple):
    """What a member adds to a masked sum, before the masks: its weight, and its words, int64 [k]."""

    weight: int
    words: Words


Upload = Vector | MaskedUpload | None
"""An upload of one chunk: as it was sent if there are no masks; None if a liar hides what it sends."""


class Result(NamedTuple):
    """The sum of one chunk: the bytes that were sent, and the average that they stand for, float32 [k]."""

    data: bytes
    values: Vector


class UploadKey(NamedTuple):
    """Which chunk, from the member at which place."""

    chunk: int
    uploader: int


class Receipt(NamedTuple):
    """The peer at the place `receiver` has received these bytes as the result of a chunk."""

    receiver: int
    chunk: int
    data: bytes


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
    uploads: dict[UploadKey, dict[bytes, Upload]] = field(default_factory=dict)
    survivors: set[tuple[int, ...]] = field(default_factory=set)
    results: dict[int, Result] = field(default_factory=dict)
    by_liars: set[int] = field(default_factory=set)
    received: set[Receipt] = field(default_factory=set)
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


def is_plain(payload: Payload) -> bool:
    """Return whether an upload or a result has no masks."""
    return bool(payload.dtype == np.float32)


class Sessions:
    """Follows the statements and uploads of all sessions.

    Args:
        parameters: how many values a vector has.
        bounds: (parameters, chunks, chunk) -> the first index of the chunk, and the index after its last one.
        of_models: converts between values and words, for masked models.
        of_changes: the same for masked changes.

    Attributes:
        by_id: what is known of each session.
    """

    def __init__(
        self,
        parameters: int,
        bounds: Callable[[int, int, int], tuple[int, int]],
        of_models: FixedPoint,
        of_changes: FixedPoint,
    ) -> None:
        self._parameters = parameters
        self.bounds = bounds
        self._of_models = of_models
        self._of_changes = of_changes
        self.by_id: dict[bytes, SessionFacts] = {}

    def facts_of(self, round: Round, session: bytes) -> SessionFacts:
        """Return what is known of a session, which may be a new one."""
        return self.by_id.setdefault(session, SessionFacts(round))

    def encoding_of(self, facts: SessionFacts) -> FixedPoint:
        """Return what converts between values and the words of a masked session."""
        return self._of_changes if facts.sums_changes else self._of_models

    def see_statement(self, peer: PeerView, statement: Statement) -> None:
        """Note what a signed statement that a peer sends tells about its session."""
        content = statement.content
        if isinstance(content, Vote):
            facts = self.facts_of(content.round, content.session)
            facts.survivors.add(content.survivors)
            facts.has_second_vote = facts.has_second_vote or isinstance(content, SecondVote)
        elif isinstance(content, Deal):
            # A masked session begins with deals, which have an entry for each member. The encoding of words depends on
            # the number of members, and this tells it before the first upload.
            self.facts_of(content.round, content.session).members = len(content.sealed)
        elif isinstance(content, Commitments):
            facts = self.facts_of(content.round, content.session)
            facts.chunks = len(content.digests)
            is_star = facts.chunks == 1
            if is_star and statement.signer == peer.place:
                self._note_unsent_upload(peer, facts)

    def _note_unsent_upload(self, peer: PeerView, facts: SessionFacts) -> None:
        """Note what a member of a star has committed to. Only this shows the center's upload, which is never sent."""
        _note_base(peer, facts)
        uploads = facts.uploads.setdefault(UploadKey(chunk=0, uploader=peer.place), {})
        uploads[_NEVER_SENT] = self._under_masks(peer, facts, chunk=0, chunks=1)

    def see_upload(self, peer: PeerView, chunk: int, payload: Payload, facts: SessionFacts) -> None:
        """Note the content of a chunk that a peer uploads."""
        uploads = facts.uploads.setdefault(UploadKey(chunk, peer.place), {})
        if is_plain(payload):
            uploads[payload.tobytes()] = np.asarray(payload, np.float32)
            return
        _note_base(peer, facts)
        # `facts.chunks` may be unknown yet. A star has one chunk, and any other group one for each member.
        chunks = 1 if self._is_only_chunk(peer, payload) else facts.members
        uploads[payload.tobytes()] = self._under_masks(peer, facts, chunk=chunk, chunks=chunks)

    def _is_only_chunk(self, peer: PeerView, payload: Payload) -> bool:
        """Return whether a masked upload is the only chunk of its vector: it has a word for each parameter."""
        uploads_change = peer.changed_from() is not None
        bits_per_word = self._of_changes.bits if uploads_change else 32
        whole_vector_bytes = self._parameters * bits_per_word // 8
        return payload.nbytes >= whole_vector_bytes  # An upload also has a header.

    def _under_masks(self, peer: PeerView, facts: SessionFacts, *, chunk: int, chunks: int) -> MaskedUpload | None:
        """Return what a peer adds to the masked sum of a chunk; None if it hides that, as a liar does."""
        vector = None if peer.lying else peer.contribution()
        if vector is None:
            return None
        first, end = self.bounds(len(vector), chunks, chunk)
        words = self.encoding_of(facts).words(vector[first:end], peer.weight(), facts.members)
        return MaskedUpload(peer.weight(), words)


def _note_base(peer: PeerView, facts: SessionFacts) -> None:
    """Learn a session's base from the first honest member that uploads a change, and check that of the others.

    A whole model among changes needs no check here. Its upload has another length, so the receiver accuses an honest
    member, which `HonestUnharmed` reports.
    """
    if peer.lying or peer.contribution() is None:
        return
    base = peer.changed_from()
    if facts.base is None:
        facts.base = base
    elif base is not None and base.tobytes() != facts.base.tobytes():
        raise InvariantViolated(f"{peer.name} uploads in round {facts.round} the change from another base than others")
