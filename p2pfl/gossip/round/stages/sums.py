"""Sums the chunks that are assigned to this peer, and sends the results to the group. It is a part of `reduce.py`.

Each member has cut its vector into chunks and *uploaded* each chunk to the member that sums it, the chunk's
*aggregator*. The group has also agreed on the *survivors*, the members whose vectors are in the sum. Now:

1. `sum`: each aggregator sums its chunk. If it is gone or late, the next member does, its *deputy*.
2. `release`: it signs the hash of this *result*, and sends the result to all.

Under masks, the keys that take the masks off the sum must have arrived first. Later, all members *check* the results.

The adding runs in the background: `sum` returns a `Compute` effect, and the session passes its answer to `release`.
"""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

from p2pfl.core.errors import RemoteError
from p2pfl.core.machine import Compute, Effect, Payload
from p2pfl.core.statements import Commitments, Headers, Result
from p2pfl.core.wire import Part
from p2pfl.crypto.masking.layout import Layout
from p2pfl.crypto.masking.masks import Mask
from p2pfl.gossip.round.chunks import Hashed, digest
from p2pfl.gossip.round.context import Context
from p2pfl.gossip.round.deadlines import Wait
from p2pfl.gossip.round.gates import Certificate
from p2pfl.gossip.round.payloads.chunk_store import ChunkStore
from p2pfl.gossip.round.plain_sum import combined
from p2pfl.gossip.round.secure_sum import MaskTerms, sum_chunk
from p2pfl.gossip.round.steps import Step


class Sums:
    """One peer's work as an aggregator and as a deputy.

    Args:
        context: the round's settings, deadlines and signed statements. It also sends messages.
        holdings: the uploads and results that this peer has.
        certificate: names the survivors, and the session (`enrolled`) with each chunk's aggregator and deputy.
    """

    def __init__(self, context: Context, holdings: ChunkStore, certificate: Certificate) -> None:
        self.context = context
        self.holdings = holdings
        self.certificate = certificate
        self.enrolled = certificate.enrolled

    def sum(self, masks: tuple[Mask, ...] | None, add_upload: Callable[[int], list[Effect]]) -> list[Effect]:
        """Sum the chunk that this peer aggregates, and the chunk that it is the deputy for if its aggregator fails.

        Args:
            masks: the masks to take off the sums; None until they are known, and if vectors are not masked.
            add_upload: adds this peer's own upload of a chunk to the holdings. A deputy needs that before it sums.
        """
        chunks = self.enrolled.own_chunks
        effects = self._show_commitments()
        if chunks:
            effects += self._sum(chunks[0], masks)
        if len(chunks) == 2:  # The second is the chunk of the member before this one, whose deputy this peer is.
            effects += self._sum_as_deputy(chunks[1], masks, add_upload)
        return effects

    def _show_commitments(self) -> list[Effect]:
        """Send the survivors' *commitments*, the signed hashes of their uploads, to members that have other ones.

        A result includes a hash of the commitments from which it was summed. If that differs from this peer's, a
        survivor may have signed two versions of its upload. With both signatures, the result's signer can prove that.
        """
        context = self.context
        now = context.deadlines.now
        pause = context.deadlines.step_timeout  # Nobody gets them more often than once in so many seconds.
        signers = sorted(self.holdings.choice.differing)  # of results with another hash of the commitments
        self.holdings.choice.differing = set()
        receivers = [who for who in signers if context.traffic.may_answer((who, "summands"), now, pause)]
        return context.show((Commitments, Headers), self.enrolled.id, receivers)

    def _sum_as_deputy(
        self, chunk: int, masks: tuple[Mask, ...] | None, add_upload: Callable[[int], list[Effect]]
    ) -> list[Effect]:
        """Sum another member's chunk, once that member is gone or its result is overdue."""
        holdings = self.holdings
        context = self.context
        # This peer is the deputy from the start, but `is_deputy` is set only once it takes the chunk over.
        if self._has_aggregator_failed(chunk) and not holdings.is_deputy:
            holdings.is_deputy = True
            context.deadlines.restart(Wait.REPEAT)  # Ask for the uploads at once.
        if not holdings.is_deputy:
            return []
        effects: list[Effect] = []
        has_own_upload = (chunk, context.terms.me) in holdings.uploads.hashed
        if not has_own_upload and not holdings.is_summed(chunk):
            effects += add_upload(chunk)
        return effects + self._sum(chunk, masks)

    def _has_aggregator_failed(self, chunk: int) -> bool:
        """Return whether a chunk's result is missing, and its aggregator has been unlinked for a while or is late."""
        deadlines = self.context.deadlines
        aggregator, _ = self.enrolled.holders(chunk)
        is_unlinked = aggregator not in self.context.linked
        is_gone = deadlines.lasts(Wait.ORPHANED, holds=is_unlinked, seconds=deadlines.step_timeout)
        # Only the payload counts, because an aggregator may sign its result and then send it to nobody.
        if self.holdings.results.has(chunk):
            return False
        return is_gone or deadlines.is_over(Wait.DEPUTY)

    def _sum(self, chunk: int, masks: tuple[Mask, ...] | None) -> list[Effect]:
        """Sum a chunk, unless this peer has done so, or still lacks an upload or the masks."""
        context = self.context
        holdings = self.holdings
        survivors = self.certificate.survivors
        # An upload is *whole* if it is here and matches its commitment.
        if holdings.is_summed(chunk) or not all(holdings.uploads.is_whole(chunk, who) for who in survivors):
            return []
        work: Callable[[], tuple[Payload, bytes] | None]
        if context.masks is None:
            uploads = self._take_uploads(chunk, survivors)
            work = partial(self._plain_result, uploads)
        else:
            mask_terms = context.masks.of(self.enrolled.base)
            if masks is None:  # The survivors have not yet revealed the keys of the masks.
                return []
            uploads = self._take_uploads(chunk, self._masked_order(chunk))
            work = partial(self._masked_result, chunk, uploads, mask_terms, masks)
        return [Compute(context.key(Step.REDUCE, chunk), work, sum(upload.nbytes for upload in uploads))]

    def _masked_order(self, chunk: int) -> list[int]:
        """Return the survivors in the order in which their masked uploads are added.

        The sum overwrites the first upload. So two that the check may need come last: this peer's own, and that of the
        chunk's other holder, which is the deputy or the aggregator.
        """
        me = self.context.terms.me
        other_holder = self.enrolled.other_holder(chunk, me) if self.context.is_checked else None
        return sorted(self.certificate.survivors, key=lambda who: who in (me, other_holder))

    def _take_uploads(self, chunk: int, uploaders: Sequence[int]) -> list[Any]:
        """Return these members' uploads of a chunk. The holdings note that it is being summed, and may free them."""
        self.holdings.summing.add(chunk)
        uploads = [self.holdings.uploads.hashed[chunk, who].payload for who in uploaders]
        self.holdings.forget_uploads(chunk)
        return uploads

    def _plain_result(self, uploads: list[Any]) -> tuple[Payload, bytes]:
        """Return the mean or the median of unmasked uploads, and its hash. This runs in the background."""
        average = combined(uploads, takes_median=self.context.terms.takes_median)
        return average, digest(average)

    def _masked_result(
        self, chunk: int, uploads: list[Any], mask_terms: MaskTerms, masks: tuple[Mask, ...]
    ) -> tuple[Payload, bytes] | None:
        """Return the sum of masked uploads and its hash; None if that sum is invalid. This runs in the background."""
        layout = Layout(self.context.terms.parameters, len(self.enrolled.aggregators), mask_terms.bits)
        if self.context.are_uploads_shown:  # This peer may have to show all uploads later, so none is overwritten.
            uploads[0] = uploads[0].copy()
        try:
            result = sum_chunk(mask_terms, mask_terms.ring(len(self.enrolled.members)), layout, chunk, uploads, masks)
        except RemoteError:
            return None
        return result, digest(result)

    def release(self, chunk: int, result: Payload, result_digest: bytes) -> list[Effect]:
        """Sign a result that this peer has summed, and send it to the group. `result_digest` is its hash."""
        context = self.context
        session = self.enrolled.id
        signed = context.statements.of(Result, session).get(chunk)  # The other holder may have signed one already.
        if signed is not None and signed.digest != result_digest:
            if not self._may_replace_result(chunk):
                return []  # The check finds out who is right.
            self.holdings.choice.set_aside(chunk)
            signed = None
        self.holdings.results.arrived[chunk] = Hashed(result, result_digest)
        effects: list[Effect] = []
        if signed is None:
            # The hash of the commitments to the uploads that were summed; see `_show_commitments`.
            summands = self.holdings.choice.summands(chunk, self.holdings.certificate) or b""
            effects += context.publish(Result(context.terms.round, session, chunk, result_digest, summands))
        for who in context.terms.group:
            effects += context.send_chunk(who, session, Part.RESULT, chunk, result)
        return effects

    def _may_replace_result(self, chunk: int) -> bool:
        """Return whether this peer's sum of a chunk replaces a different one that the other holder has signed.

        It does while that sum has neither arrived nor been judged, provided that the members can *recount*: settle the
        dispute by adding up the uploads themselves.
        """
        results = self.holdings.results
        return self.context.is_recounted and not results.has(chunk) and chunk not in results.verdicts
