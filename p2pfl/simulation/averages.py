"""The invariant that nobody adopts an average that nobody computed.

It is checked by computing each average a second time, independently of the code of real peers. Uploads, results and
checkpoints are compared in one class, since each is only understood with the others.

A session is one attempt of a group to sum its members' vectors. These are cut into chunks. Members upload each chunk to
the member that sums it, and that one sends the chunk's result to all. The survivors are the members whose uploads are
in the sum. A peer's base is the last average that it adopted, and a checkpoint writes it to disk.
"""

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from itertools import product

import numpy as np
from numpy.typing import NDArray

from p2pfl.core.ids import Round
from p2pfl.core.machine import BulkReceived, Payload, Persist, Send, SendBulk, Vector
from p2pfl.core.statements import Commitments, Deal, SecondVote, Statement, Vote
from p2pfl.core.upload_log import Checkpoint
from p2pfl.core.wire import Chunk, Part, StatementMessage
from p2pfl.simulation.invariants import Check, InvariantViolated, PeerView, Step

HEADER = 4
"""The number of values before the parameters in a chunk without masks. The first one is the weight."""
_COPIES = Part.AVERAGE, Part.SUMMANDS, Part.FORWARDED
"""Parts that repeat what was sent before."""
Words = NDArray[np.int64]
_Upload = Vector | tuple[int, Words] | None
"""An unmasked chunk; or under masks its weight and words; None if a liar hides what it sends."""


def weighted_average(chunks: Sequence[Vector]) -> Vector:
    """Return the weighted average of uploaded chunks, computed independently of `p2pfl.gossip.round.chunks.averaged`.

    Args:
        chunks: float32 [1 + k] each: the weight, then k values.

    Returns:
        float32 [1 + k]: the sum of the weights, then the averages.
    """
    stacked = np.stack(chunks).astype(np.float64)
    total = stacked[:, 0].sum()
    values = (stacked[:, :1] * stacked[:, 1:]).sum(axis=0) / total
    return np.concatenate(([total], values)).astype(np.float32)


@dataclass(frozen=True)
class FixedPoint:
    """The integers ("words") in masked sums, computed independently of `p2pfl.crypto.masking.ring`.

    Attributes:
        clip: the largest absolute value of weight times parameter that a word represents.
        bits: the size of a word.
    """

    clip: float
    bits: int = 32

    def largest(self, members: int) -> int:
        """Return the largest word of one member: exact in float32, and small enough for the sum of all members."""
        largest: int = (2 ** (self.bits - 1) - 1) // members
        # float32 has 24 significant bits, so all lower ones must be 0.
        while int(np.float32(largest)) > largest or largest % 2 ** max(0, largest.bit_length() - 24):
            largest -= 1
        return largest

    def words(self, values: Vector, weight: int, members: int) -> Words:
        """Return what a member adds to a sum, int64 [k], for its values, float32 [k]."""
        largest = self.largest(members)
        exact = weight / 2**16 * largest / self.clip
        factor = np.float32(exact)
        if float(factor) > exact:
            factor = np.nextafter(factor, np.float32(0))
        words: Words = np.clip(np.rint(values * factor), -largest, largest).astype(np.int64)
        return words

    def average(self, words: Words, weight: int, members: int) -> Vector:
        """Return the average that a sum of words, int64 [k], stands for, float32 [k]."""
        return self.exact(words, weight, members).astype(np.float32)

    def exact(self, words: Words, weight: int, members: int) -> NDArray[np.float64]:
        """Return the same average, float64 [k]."""
        return words.astype(np.float64) * (self.clip / self.largest(members) / (weight / 2**16))

    def read(self, result: Payload) -> tuple[int, int, Words]:
        """Return the sum of weights, the number of contributors and the words that a result contains."""
        data = result.tobytes()
        # The header has 16 bytes. The lower half of its second word counts the contributors.
        weight, canary = np.frombuffer(data, "<u4", 2).tolist()
        return weight, canary % 2**16, np.frombuffer(data, f"<i{self.bits // 8}", offset=16).astype(np.int64)


@dataclass
class _Sums:
    """What is known about one session.

    Attributes:
        round: its round.
        members: the number of members; 0 while unknown.
        chunks: the number of chunks, one for each member that averages; 0 while unknown.
        uploads: by chunk and uploader, everything that it has uploaded, by the bytes that it sent.
        survivors: every set of survivors that somebody voted for.
        results: by chunk, a result that was found to be the average of the survivors' uploads, and that average.
        by_liars: the chunks whose result only a liar has sent.
        received: who has received which bytes as the result of which chunk. Members pass results on before their check.
        has_second_vote: whether members voted again, without one that was proven to have lied.
        base: the base of which uploads are changes, the same for all honest members; None if uploads are whole models,
            or while it is unknown.
    """

    round: Round
    members: int = 0
    chunks: int = 0
    uploads: dict[tuple[int, int], dict[bytes, _Upload]] = field(default_factory=dict)
    survivors: set[tuple[int, ...]] = field(default_factory=set)
    results: dict[int, tuple[bytes, Vector]] = field(default_factory=dict)
    by_liars: set[int] = field(default_factory=set)
    received: set[tuple[int, int, bytes]] = field(default_factory=set)
    has_second_vote: bool = False
    base: Vector | None = None


class AveragesComputed(Check):
    """Nobody adopts an average that nobody computed.

    Each result that an honest peer sends is the average of the uploads of some survivors that somebody voted for. There
    is one result for each chunk of a session. Each chunk of a new base is a result of one session, or is taken from the
    previous base or from an average that was released before.

    Args:
        initial: the common initial model, float32 [parameters].
        bounds: (parameters, members, chunk) -> the first index of the chunk, and the index after its last one.
        words: the words of masked sums of whole models. These sums must be exact.
        rounds: the number of rounds whose averages are checked. On an overlay, gossip follows, whose averages are not
            results of sessions.
        changes: the words of masked sums of changes.
        radius: how far from the initial model an average of a round may be. One that is farther is moved back to there.

    Attributes:
        medians_from: the first round whose results are the medians of the uploads.
    """

    watches_liars = True
    medians_from = math.inf

    def __init__(
        self,
        initial: Vector,
        bounds: Callable[[int, int, int], tuple[int, int]],
        words: FixedPoint = FixedPoint(1.0),
        rounds: float = math.inf,
        changes: FixedPoint = FixedPoint(1.0, 16),
        radius: Callable[[Round], float] = lambda _: math.inf,
    ) -> None:
        self._radius = radius
        self._rounds = rounds
        self._changes = changes
        self._bounds = bounds
        self._initial = initial
        self._words = words
        self._sessions: dict[bytes, _Sums] = {}
        self._bases: dict[int, Vector] = {}
        """By place, the base in a peer's last checkpoint."""
        self._released = {initial.tobytes()}
        """The bases that any peer may adopt, because they were found to be right."""

    def step(self, step: Step) -> None:
        """See `Check`."""
        match step.input:
            case BulkReceived(_, Chunk(part=Part.RESULT) as got, payload):
                self._of(got.round, got.session).received.add((step.peer.place, got.chunk, bytes(payload)))
        for effect in step.effects:
            if isinstance(effect, SendBulk):
                if isinstance(effect.message, Chunk) and effect.message.part not in _COPIES:
                    self._see_chunk(step.peer, effect.message, effect.payload)
            elif isinstance(effect, Send):
                if isinstance(effect.message, StatementMessage):
                    self._see_statement(step.peer, effect.message.statement)
            elif isinstance(effect, Persist) and isinstance(effect.record, Checkpoint) and not step.peer.lying:
                self._checkpoint(step.peer, effect.record)

    def disk_lost(self, peer: PeerView) -> None:
        """See `Check`."""
        self._bases.pop(peer.place, None)

    def _of(self, round: Round, session: bytes) -> _Sums:
        return self._sessions.setdefault(session, _Sums(round))

    def _see_statement(self, peer: PeerView, statement: Statement) -> None:
        content = statement.content
        if isinstance(content, Vote):
            sums = self._of(content.round, content.session)
            sums.survivors.add(content.survivors)
            sums.has_second_vote = sums.has_second_vote or isinstance(content, SecondVote)
        elif isinstance(content, Deal):  # Under masks, the number of members is needed for the first upload.
            self._of(content.round, content.session).members = len(content.sealed)
        elif isinstance(content, Commitments):
            sums = self._of(content.round, content.session)
            sums.chunks = len(content.digests)
            if sums.chunks == 1 and statement.signer == peer.place:  # A star's center uploads to nobody.
                sums.uploads.setdefault((0, peer.place), {})[b""] = self._masked_upload(peer, 0, True, sums)

    def _see_chunk(self, peer: PeerView, chunk: Chunk, payload: Payload) -> None:
        """Remember an upload, or check a result that a peer sends."""
        sums = self._of(chunk.round, chunk.session)
        if chunk.part is Part.UPLOAD:
            sent = sums.uploads.setdefault((chunk.chunk, peer.place), {})
            bits = 32 if peer.changed_from() is None else self._changes.bits
            whole = payload.nbytes >= self._initial.nbytes * bits // 32  # The only chunk of a star.
            plain = np.asarray(payload, np.float32) if payload.dtype == np.float32 else None
            sent[payload.tobytes()] = self._masked_upload(peer, chunk.chunk, whole, sums) if plain is None else plain
            return
        # A liar may know enough to compute the sum that the others gave up for one without it.
        is_given_up = sums.has_second_vote and chunk.chunk in sums.by_liars and not peer.lying
        # An honest peer does not answer for a result that it only passes on.
        is_excused = peer.lying or (peer.place, chunk.chunk, payload.tobytes()) in sums.received
        if chunk.chunk in sums.results and not is_given_up:
            first_result, _ = sums.results[chunk.chunk]
            if payload.tobytes() != first_result and not is_excused:
                raise InvariantViolated(f"{peer.name} sends a second result of a chunk in round {chunk.round}")
        elif self._is_average(sums, chunk.chunk, payload):
            sums.results[chunk.chunk] = payload.tobytes(), self._average(payload, chunk.chunk, sums)
            (sums.by_liars.add if peer.lying else sums.by_liars.discard)(chunk.chunk)
        elif not peer.lying:
            raise InvariantViolated(f"{peer.name} sends a result in round {chunk.round} that no uploads give")

    def _masked_upload(self, peer: PeerView, chunk: int, whole: bool, sums: _Sums) -> _Upload:
        """Return what a peer adds to the masked sum of a chunk, or of the whole vector; None if a liar hides it."""
        vector = None if peer.lying else peer.contribution()
        if vector is None:
            return None
        base = peer.changed_from()
        if base is not None and sums.base is not None and base.tobytes() != sums.base.tobytes():
            raise InvariantViolated(
                f"{peer.name} uploads in round {sums.round} the change from another base than others"
            )
        sums.base = base if sums.base is None else sums.base
        first, end = self._bounds(len(vector), 1 if whole else sums.members, chunk)
        return peer.weight(), self._words_of(sums).words(vector[first:end], peer.weight(), sums.members)

    def _words_of(self, sums: _Sums) -> FixedPoint:
        return self._words if sums.base is None else self._changes

    def _average(self, result: Payload, chunk: int, sums: _Sums) -> Vector:
        """Return the values of the average that the result of a chunk stands for, float32 [k]."""
        if result.dtype == np.float32:
            return np.asarray(result[HEADER:], np.float32)
        weight, contributors, words = self._words_of(sums).read(result)
        most = contributors * self._words_of(sums).largest(sums.members)
        words = np.clip(words, -most, most)
        if sums.base is None:
            return self._words.average(words, weight, sums.members)
        first, end = self._bounds(len(sums.base), sums.chunks, chunk)
        change = self._changes.exact(words, weight, sums.members)
        return (sums.base[first:end].astype(np.float64) + change).astype(np.float32)

    def _is_average(self, sums: _Sums, chunk: int, result: Payload) -> bool:
        """Return whether a result follows from the uploads of some voted survivors; always if a liar hid its upload."""
        for survivors in sorted(sums.survivors):
            contents = [sums.uploads.get((chunk, place), {}) for place in survivors]
            for uploads in product(*(each.values() for each in contents)):
                if any(upload is None for upload in uploads) or self._is_sum(uploads, result, sums):
                    return True
        return False

    def _is_sum(self, uploads: Sequence[_Upload], result: Payload, sums: _Sums) -> bool:
        masked = [upload for upload in uploads if isinstance(upload, tuple)]
        plain = [upload for upload in uploads if isinstance(upload, np.ndarray)]
        if result.dtype == np.float32:
            if masked:
                return False
            right = weighted_average(plain)
            if sums.round >= self.medians_from:
                right[HEADER:] = np.median(np.stack(plain), axis=0)[HEADER:]
            return np.allclose(right, result, rtol=1e-6, atol=1e-30)
        weight, contributors, words = self._words_of(sums).read(result)
        has_right_header = weight == sum(alpha for alpha, _ in masked) and contributors == len(uploads)
        return not plain and has_right_header and np.array_equal(sum(each for _, each in masked), words)

    def _checkpoint(self, peer: PeerView, checkpoint: Checkpoint) -> None:
        """Check the base that a peer writes to disk: it is known, moved back by the norm bound, or made of results."""
        if checkpoint.round > self._rounds:
            return
        before = self._bases.get(peer.place, self._initial)
        self._bases[peer.place] = base = checkpoint.base
        if base is before or base.tobytes() in self._released or base.tobytes() == before.tobytes():
            return
        sessions = self._sessions.values()
        is_moved = self._is_moved_back(base, before, Round(checkpoint.round - 1))
        if is_moved or any(self._is_made_of(base, None, sums) for sums in sessions):
            self._released.add(base.tobytes())
            return
        # The peer may have caught up with a released average since its last checkpoint.
        others = [np.frombuffer(released, np.float32) for released in sorted(self._complete_averages())]
        if not any(self._is_made_of(base, each, sums) for each in (before, *others) for sums in sessions):
            raise InvariantViolated(f"{peer.name} adopts a base in round {checkpoint.round - 1} that nobody computed")

    def _is_moved_back(self, base: Vector, before: Vector, round: Round) -> bool:
        """Return whether a base can be an average that was moved towards the last base and the initial model.

        `p2pfl.simulation.distance` checks how far. The peer may have caught up with such an average before, and chunks
        may be lost. So each value must lie between those of the averages, the last base and the initial model.
        """
        if math.isinf(self._radius(round)):
            return False
        low = np.minimum(before, self._initial)
        high = np.maximum(before, self._initial)
        is_far = False
        for sums in self._sessions.values():
            average = before.copy()
            for chunk, (_, values) in sums.results.items():
                average[slice(*self._bounds(len(base), sums.chunks, chunk))] = values
            low, high = np.minimum(low, average), np.maximum(high, average)
            is_far = is_far or bool(np.linalg.norm(average - before) > np.linalg.norm(base - before))
        return is_far and bool(np.allclose(base, np.clip(base, low, high), 1e-4))

    def _complete_averages(self) -> set[bytes]:
        """Return the averages of all sessions of which every result is known, and the initial model."""
        whole = {self._initial.tobytes()}
        for sums in self._sessions.values():
            if sums.chunks and len(sums.results) == sums.chunks:
                whole.add(np.concatenate([sums.results[chunk][1] for chunk in range(sums.chunks)]).tobytes())
        return whole

    def _is_made_of(self, base: Vector, before: Vector | None, sums: _Sums) -> bool:
        """Return whether each chunk of `base` is a result of the session or, if given, the same chunk of `before`."""
        for chunk in range(sums.chunks):
            part = slice(*self._bounds(len(base), sums.chunks, chunk))
            result = sums.results.get(chunk)
            computed = result is not None and base[part].tobytes() == result[1].tobytes()
            kept = before is not None and base[part].tobytes() == before[part].tobytes()
            if not (computed or kept):
                return False
        return sums.chunks > 0
