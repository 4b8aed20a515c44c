"""Upload: send chunk i of this peer's vector to the i-th aggregator, and sign the commitments to all chunks.

The chunk that this peer sums itself goes to its deputy.

Each method returns a computation or a write to disk. When that is done, the round calls the next method:

1. `begin`, and under masks then `hide`. They record on disk that the update is spent before any byte leaves, because
   after a crash it must not enter a second sum.
2. `cut_next` and `send` in turn, once for each chunk.
3. Only if a chunk is needed again: `send_again` or `give_to_deputy`, and under masks then `masked_again`.

Under masks a chunk is masked when it is sent, and may then be forgotten to save memory. A chunk that is masked again
leaves only if it matches its commitment: other values under the same masks would show the difference.
"""

from functools import partial

import numpy as np

from p2pfl.core.errors import OutOfTurn
from p2pfl.core.machine import Compute, Effect, Payload, Persist, Vector
from p2pfl.core.statements import Advert, Commitments, Headers
from p2pfl.core.upload_log import Uploading
from p2pfl.core.wire import Part
from p2pfl.crypto.masking.half_words import Ranges
from p2pfl.crypto.masking.masked_vector import MaskedVector
from p2pfl.crypto.masking.sum_header import HEADER_BYTES, Metrics
from p2pfl.gossip.round.anonymity_sets import AnonymitySets
from p2pfl.gossip.round.chunks import Hashed, cut, digest
from p2pfl.gossip.round.context import Context
from p2pfl.gossip.round.contribution import Contribution
from p2pfl.gossip.round.deadlines import Wait
from p2pfl.gossip.round.enrolled import Enrolled
from p2pfl.gossip.round.gates import ReadyCertificate
from p2pfl.gossip.round.longest_update import shortened
from p2pfl.gossip.round.masking.session_secrets import Secrets
from p2pfl.gossip.round.payloads.chunk_store import ChunkStore
from p2pfl.gossip.round.secure_sum import masked_chunk
from p2pfl.gossip.round.steps import Step


class Upload:
    """The second stage of a round: this peer's own vector.

    Attributes:
        vector: float32 [parameters], the result of local training; None before. Its memory is reused once the upload
            has begun: it then holds the change from the base if the session `carries_errors`. In other sessions,
            the average is written over it part by part.
        clipped: how many of its values were too large for masking, and were clipped.
        is_change: whether it is the change from the base.
        is_spent: whether any of it may have left this peer in this round, so that the update must not be used again.
        is_sent: whether all chunks have left.
        longest: the L2 norm to which the update is clipped, if members must prove that limit; else 0.
        masked: the vector under its masks, while chunks may still have to be masked, or their sums checked.
    """

    def __init__(self, context: Context, weight: int, base: Vector | None) -> None:
        """Prepare to upload.

        Args:
            context: what the round's stages share.
            weight: this peer's weight, in units of 1 / WEIGHT_ONE.
            base: float32 [parameters], the last average. Noise for differential privacy hides only the vector's
                difference from it, and it stands in for an update that a sum would not hide. None if the round
                needs neither.
        """
        self.context = context
        self.vector: Vector | None = None
        self.clipped = 0
        self.is_change = False
        self.is_spent = False
        self.is_sent = False
        self.longest = context.terms.max_update
        self.masked: MaskedVector | None = None
        self._weight = weight
        self._metrics = Metrics()
        self._base = base
        self._is_testing_ranges = False
        self._commitments: dict[int, bytes] = {}
        """By chunk that was sent, its hash."""
        self._headers: dict[int, bytes] = {}
        """By chunk, its masked header."""
        self._masking_again_for: dict[int, set[int]] = {}
        """The chunks that are being masked again, and which members want each; none if only this peer does."""

    @property
    def contribution(self) -> Contribution:
        """What the later stages need to know of the own vector."""
        return Contribution(self.vector, self._weight, self.is_change, self.is_sent)

    def take(self, vector: Vector, metrics: Metrics) -> None:
        """Take what local training gave: float32 [parameters], and its loss and steps."""
        self.vector = vector
        self._metrics = metrics

    def test_ranges(self) -> list[Effect]:
        """Start to compute `context.suits_ranges`, once the vector is here."""
        context = self.context
        if self._is_testing_ranges or self.vector is None or not context.ranges:
            return []
        if context.halves is None or context.base is None:
            raise OutOfTurn("a round has ranges, but no sum in 16 bits")
        self._is_testing_ranges = True
        ranges = Ranges.decode(context.ranges)
        suits = partial(context.halves.suits, self.vector, context.base, ranges, self._weight, len(context.terms.group))
        return [Compute(context.key(Step.SUITS), suits, self.vector.nbytes)]

    def stop(self) -> None:
        """Send no more: this peer follows another session from now on. What was spent stays spent."""
        self.is_sent = False
        self.masked = None
        self._commitments = {}
        self._masking_again_for = {}

    # The first upload

    def begin(self, began: ReadyCertificate, holdings: ChunkStore, secrets: Secrets | None) -> list[Effect]:
        """Begin to upload, unless that happened before, or the others wait no longer.

        Args:
            began: the proof that all members of the session are ready.
            holdings: that session's chunks.
            secrets: the keys of this peer's masks; None without masks.
        """
        context = self.context
        enrolled = began.enrolled
        vector = self.vector
        is_late = context.deadlines.is_over(Wait.COLLECT) or holdings.certificate is not None
        # An update is sent once. If it were in two sums of different members, their difference could show it.
        if self.is_spent or vector is None or is_late:
            return []
        self.is_spent = True
        self.is_change = enrolled.carries_errors
        if secrets is None:
            return [self._persist(enrolled.id)]
        return [self._masking(vector, enrolled, secrets)]

    def _masking(self, vector: Vector, enrolled: Enrolled, secrets: Secrets) -> Compute:
        """Return the computation that clips and masks the vector. Its result goes to `hide`."""
        context = self.context
        last_average = context.last_average
        if self._base is not None and self._would_be_exposed(enrolled):
            vector = self._base.copy()
            self._metrics = Metrics()
        # A sum of changes takes the difference from the base. In a sum of whole models, only the noise needs an origin.
        origin_of_noise = None if context.noise is None else self._base
        origin = context.base if enrolled.base else origin_of_noise
        chunks = len(enrolled.aggregators)
        max_norm = self.longest

        def mask() -> MaskedVector:
            sent = shortened(vector, last_average, max_norm) if max_norm and last_average is not None else vector
            return secrets.mask(
                sent, self._weight, self._metrics, chunks, base_digest=enrolled.base, base=origin, ranges=context.ranges
            )

        return Compute(context.key(Step.MASK), mask, vector.nbytes, is_slow=context.noise is not None)

    def _would_be_exposed(self, enrolled: Enrolled) -> bool:
        """Return whether too many members have stopped, or may have, for the sum to hide this peer's update."""
        terms = self.context.terms
        if terms.may_stop and not self._do_enough_share_base(enrolled):
            return True
        return terms.me in AnonymitySets.of(enrolled, self.context.statements).cover.exposed

    def _do_enough_share_base(self, enrolled: Enrolled) -> bool:
        """Return whether enough members have announced the same base as this peer to hide its update in a sum.

        A member with another base may have stopped training. It then uploads a known model, which an attacker can
        subtract from the sum. `AnonymitySets` later checks that enough members with this base are really in the sum.
        """
        adverts = self.context.statements.of(Advert, enrolled.attempt)
        with_same_base = [who for who in enrolled.members if adverts[who].base == self.context.base_digest]
        return len(with_same_base) >= self.context.terms.min_survivors

    def hide(self, masked: MaskedVector, session: bytes) -> list[Effect]:
        """Store the masked vector that the computation of `begin` has returned, and record that the update is spent."""
        self.masked = masked
        self.clipped = masked.clipped
        # Share the masked vector's memory. With noise it holds int32 words, which the view does not convert.
        if masked.layout.values == self.context.terms.parameters:  # Halved words are fewer, and the model stays.
            self.vector = masked.values.view(np.float32)
        return [self._persist(session)]

    def _persist(self, session: bytes) -> Effect:
        """Record that the update is spent, and how much of the privacy budget with it, before anything leaves."""
        noise = self.context.noise
        rho = 0.0 if noise is None else noise.rho
        return Persist(self.context.key(Step.UPLOADING), Uploading(self.context.terms.round, session, rho))

    def cut_next(self, holdings: ChunkStore) -> list[Effect]:
        """Cut the next chunk. Members begin with different chunks, so that no aggregator gets all at once."""
        context = self.context
        enrolled = holdings.enrolled
        vector = self.vector
        masked = self.masked
        me = context.terms.me
        certificate = holdings.certificate
        if vector is None or (certificate is not None and me not in certificate.survivors):
            return []  # nobody waits for the rest
        chunks = len(enrolled.aggregators)
        first_chunk = enrolled.members.index(me) + 1
        chunks_sent = len(self._commitments)
        chunk = (first_chunk + chunks_sent) % chunks
        weight = self._weight
        metrics = self._metrics

        def cut_one() -> tuple[Payload, bytes]:
            part: Payload = (
                cut(vector, chunks, chunk, weight, metrics) if masked is None else masked_chunk(masked, chunk)
            )
            return part, digest(part)

        return [Compute(context.key(Step.CUT, chunk), cut_one, vector.nbytes // chunks, is_sent=True)]

    def send(self, holdings: ChunkStore, chunk: int, payload: Payload, commitment: bytes) -> list[Effect]:
        """Send a chunk that was cut, and cut the next one; after the last, sign the commitments to all."""
        context = self.context
        enrolled = holdings.enrolled
        self._commitments[chunk] = commitment
        self._headers[chunk] = payload.data.cast("B")[:HEADER_BYTES].tobytes()
        # Where sums are checked, the masked vector stays for the checks, and can give the chunk again. Elsewhere the
        # chunk itself is kept, and the masked vector is dropped after the last one.
        keeps_masked_vector = context.is_checked and self.masked is not None
        if not keeps_masked_vector:
            holdings.uploads.sent[chunk] = payload
        aggregator, deputy = enrolled.holders(chunk)
        if aggregator == context.terms.me:
            holdings.uploads.hashed[chunk, aggregator] = Hashed(payload, commitment)
        receiver = deputy if aggregator == context.terms.me else aggregator
        effects = context.send_chunk(receiver, enrolled.id, Part.UPLOAD, chunk, payload)
        if len(self._commitments) < len(enrolled.aggregators):
            return effects + self.cut_next(holdings)
        self.is_sent = True
        if not context.is_checked:
            self.masked = None
        return effects + self._sign_commitments(holdings)

    def _sign_commitments(self, holdings: ChunkStore) -> list[Effect]:
        """Sign the hashes of all chunks, and under masks their headers."""
        context = self.context
        round = context.terms.round
        session = holdings.enrolled.id
        effects: list[Effect] = []
        if context.are_headers_signed:
            headers = tuple(self._headers[chunk] for chunk in holdings.chunks)
            effects += context.publish(Headers(round, session, headers))
        digests = tuple(self._commitments[chunk] for chunk in holdings.chunks)
        return effects + context.publish(Commitments(round, session, digests))

    # Chunks that are needed again

    def can_send_again(self, holdings: ChunkStore, chunk: int) -> bool:
        """Return whether a chunk was sent, and is here or can be masked again."""
        return chunk in self._commitments and (chunk in holdings.uploads.sent or self._can_mask_again(holdings, chunk))

    def _can_mask_again(self, holdings: ChunkStore, chunk: int) -> bool:
        """Return whether this part of the vector is intact. Once its sum is here, the average may overwrite it."""
        results = holdings.results
        has_sum = chunk in results.decoded or chunk in results.decoding or chunk in results.verdicts
        return self.context.is_checked and self.masked is not None and chunk in self._commitments and not has_sum

    def send_again(self, holdings: ChunkStore, chunk: int, receiver: int) -> list[Effect]:
        """Send a chunk again to a member that asks for it."""
        if chunk in holdings.uploads.sent:
            payload = holdings.uploads.sent[chunk]
            return self.context.send_chunk(receiver, holdings.enrolled.id, Part.UPLOAD, chunk, payload)
        return self._mask_again(holdings, chunk, {receiver})

    def give_to_deputy(self, holdings: ChunkStore, chunk: int) -> list[Effect]:
        """Add this peer's own chunk to the summands, when it has to sum that chunk as the deputy of a failed member."""
        if chunk in holdings.uploads.sent:
            holdings.uploads.hashed[chunk, self.context.terms.me] = Hashed(
                holdings.uploads.sent[chunk], self._commitments[chunk]
            )
            return []
        return self._mask_again(holdings, chunk, set())

    def _mask_again(self, holdings: ChunkStore, chunk: int, receivers: set[int]) -> list[Effect]:
        """Start to mask a chunk again, unless that is under way. `masked_again` will send it to the `receivers`."""
        masked = self.masked
        if masked is None or not self._can_mask_again(holdings, chunk):
            return []
        is_begun = chunk in self._masking_again_for
        self._masking_again_for.setdefault(chunk, set()).update(receivers)

        def mask() -> tuple[Payload, bytes]:
            part = masked_chunk(masked, chunk)
            return part, digest(part)

        size = holdings.enrolled.format.size(chunk)
        return [] if is_begun else [Compute(self.context.key(Step.AGAIN, chunk), mask, size)]

    def masked_again(self, holdings: ChunkStore, chunk: int, payload: Payload, commitment: bytes) -> list[Effect]:
        """Send or keep a chunk that was masked again, if it is exactly what was sent before."""
        receivers = self._masking_again_for.pop(chunk, None)
        # Two different chunks under the same masks would show their difference.
        if receivers is None or commitment != self._commitments.get(chunk) or chunk in holdings.results.decoded:
            return []
        # Keep it if this peer sums that chunk, or repeats its sum to check the aggregator.
        if chunk in holdings.enrolled.own_chunks or chunk in holdings.recounts.chunks:
            holdings.uploads.sent[chunk] = payload
        session = holdings.enrolled.id
        effects: list[Effect] = []
        for who in sorted(receivers):
            effects += self.context.send_chunk(who, session, Part.UPLOAD, chunk, payload)
        return effects

    def retire(self) -> None:
        """Forget the vector."""
        self.vector = self.masked = self._base = None
