"""Reduce: sum this peer's chunks, send the signed results to all, and decode everybody's into the average.

Under a stored charter's `bits`, what rounding loses of this peer's change is its residual, which it adds to its next
change (error feedback). A halved session has none.

Methods take this peer's own contribution as `own`. To save memory, decoding overwrites its vector chunk by chunk: a
model with the average, and a change with its residual.
"""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, NamedTuple

import numpy as np

from p2pfl.core.errors import RemoteError
from p2pfl.core.machine import Bytes, Compute, Effect, Payload, Vector
from p2pfl.core.statements import Commitments, Headers, Result
from p2pfl.core.wire import Part
from p2pfl.crypto.masking.masks import Mask
from p2pfl.crypto.masking.sum_header import Totals
from p2pfl.gossip.round.check_verdicts import CheckResult
from p2pfl.gossip.round.chunk_format import Format
from p2pfl.gossip.round.chunks import Hashed, digest
from p2pfl.gossip.round.context import Context
from p2pfl.gossip.round.contribution import Contribution
from p2pfl.gossip.round.deadlines import Wait
from p2pfl.gossip.round.gates import Certificate
from p2pfl.gossip.round.missing_results import is_hopeless
from p2pfl.gossip.round.payloads.chunk_store import ChunkStore
from p2pfl.gossip.round.plain_sum import combined
from p2pfl.gossip.round.secure_sum import MaskTerms, sum_chunk
from p2pfl.gossip.round.steps import Step


class _Decoded(NamedTuple):
    """A valid result, the totals in its header, and its squared distance to that chunk of this peer's vector."""

    result: Payload
    totals: Totals
    squared_distance: float


class Reduce:
    """Builds the survivors' average from the results, which all stages keep in `holdings`."""

    def __init__(self, context: Context, holdings: ChunkStore, certificate: Certificate) -> None:
        self.context = context
        self.holdings = holdings
        self.certificate = certificate
        self.enrolled = certificate.enrolled
        self._average: Vector | None = None
        self._totals: dict[int, Totals] = {}
        self._squared_distances: dict[int, float] = {}
        self._set_deadlines()

    def _set_deadlines(self) -> None:
        """End the wait for votes. Begin those for the masks' secrets, for the aggregators, and for any results."""
        context = self.context
        deadlines = context.deadlines
        stage = deadlines.step_timeout
        deadlines.cancel(Wait.CERTIFY)
        deadlines.set(Wait.REVEALS, stage)
        # A deputy steps in if no result is under way after two steps, and two more if masks must come off.
        unmasking = 0 if context.masks is None else 2 * stage
        context.set_for_transfer(Wait.DEPUTY, self.enrolled, unmasking + 2 * stage, vectors=0.5)
        context.await_results(self.enrolled)

    # Summing, as an aggregator or a deputy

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
        """Send the survivors' commitments to members that have other ones.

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
        is_unlinked = aggregator not in self.context.linked and not self.context.is_busy(aggregator)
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
        layout = self.enrolled.format.layout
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
            # A member in an earlier round would refuse the result, which would still fill its link.
            is_behind = context.transfers.is_behind(context.terms.roster[who], context.terms.round)
            if who in self.enrolled.members or not is_behind:
                effects += context.send_chunk(who, session, Part.RESULT, chunk, result)
        return effects

    def _may_replace_result(self, chunk: int) -> bool:
        """Return whether this peer's sum of a chunk replaces a different one that the other holder has signed.

        It does while that sum has neither arrived nor been judged, provided that the members can recount.
        """
        results = self.holdings.results
        return self.context.is_recounted and not results.has(chunk) and chunk not in results.verdicts

    # Which results may be decoded

    def _admit(self, chunk: int, signed: Result) -> Payload | None:
        """Take a chunk's result out of `arrived`, and return it if it may be decoded now; else None.

        Where sums are checked, a result comes twice: it is first set aside in `unchecked`, and returns with a verdict.
        """
        results = self.holdings.results
        if chunk not in results.arrived or chunk in results.decoding or chunk in results.decoded:
            return None
        payload, digest = results.arrived.pop(chunk)
        # Anybody may pass on a result, so only the signed bytes count.
        if digest != signed.digest or results.is_lost(chunk):
            return None
        is_checked_by_others = chunk in self.holdings.choice.settled  # Other members have already adopted this result.
        if not self.context.is_checked or is_checked_by_others:
            return payload
        if self._is_confirmed_by_deputy(chunk, digest):
            results.verdicts.setdefault(chunk, CheckResult.AGREED)
        # Results that have passed are still held back while members prove that their updates are not too long.
        if chunk in results.verdicts and not results.are_held_back:
            return payload
        results.unchecked[chunk] = payload
        self.holdings.forget(chunk)  # frees the vectors that were summed, except those that the check needs
        return None

    def _is_confirmed_by_deputy(self, chunk: int, digest: bytes) -> bool:
        """Return whether the aggregator's result failed the check, and the deputy has now computed the very same one.

        Two members then agree on the sum. So it is right, and the check failed because somebody sent a false checksum.
        """
        refuted = self.holdings.results.refuted.get(chunk)
        if refuted is None or refuted.rival is not None:  # With a `rival`, somebody has signed a different sum.
            return False
        aggregator, _ = self.holdings.enrolled.holders(chunk)
        return refuted.signer == aggregator and refuted.digest == digest

    def _reject(self, chunk: int) -> None:
        """Drop a result that could not be decoded, and accept no further result of its signer, for any chunk."""
        # `holdings.choice.rejected` has the pairs (chunk, signer) whose results are no longer accepted.
        context = self.context
        session = self.holdings.enrolled.id
        signed = context.statements.signed(Result, session).get(chunk)
        if context.is_recounted:
            # With recounts, the results of aggregator and deputy can replace each other. But the chunk has its
            # verdict already, so the replacement would pass unchecked. Both are therefore rejected for this chunk.
            self.holdings.choice.rejected |= {(chunk, who) for who in self.holdings.enrolled.holders(chunk)}
        if signed is not None:
            self.holdings.choice.rejected |= {(each, signed.signer) for each in self.holdings.chunks}
            context.statements.forget(Result, session, chunk)

    # Decoding

    def decode(self, own: Contribution) -> list[Effect]:
        """Begin to decode the results that have arrived and are admitted."""
        context = self.context
        is_base_being_hashed = context.base_digest is None
        if is_base_being_hashed or context.lacks_base(self.enrolled):
            return []
        effects: list[Effect] = []
        for chunk, signed in context.statements.of(Result, self.enrolled.id).items():
            result = self._admit(chunk, signed)
            if result is not None:
                effects.append(self._start_decoding(chunk, result, own))
        return effects

    def _start_decoding(self, chunk: int, result: Payload, own: Contribution) -> Effect:
        self.holdings.results.decoding.add(chunk)
        work = partial(
            _decode_chunk,
            form=self.enrolled.format,
            out=self._average_array(own),
            chunk=chunk,
            result=result,
            survivors=len(self.certificate.survivors),
            own=own.vector if self._is_comparable(own) else None,
            base=self.context.base if self.enrolled.base else None,
            ranges=self.context.ranges,
            residual_weight=own.weight if self._leaves_residual(own) else None,
        )
        return Compute(self.context.key(Step.DECODE, chunk), work, result.nbytes)

    def _leaves_residual(self, own: Contribution) -> bool:
        """Return whether this peer keeps a residual. It does if its change is in the sum, and has no noise."""
        is_in_sum = own.is_sent and self.context.terms.me in self.certificate.survivors
        return is_in_sum and own.is_change and self.context.noise is None

    def _is_comparable(self, own: Contribution) -> bool:
        """Return whether this peer's vector and the sum are both models or both changes, and have no noise."""
        return self.context.noise is None and own.is_change == self.enrolled.carries_errors

    def _average_array(self, own: Contribution) -> Vector:
        """Return where the average is written: over this peer's model if all of that is sent, else a new array."""
        if self._average is None:
            vector = own.vector if own.is_sent and not own.is_change else None
            if vector is None or not vector.flags.writeable:
                vector = np.empty(self.context.terms.parameters, np.float32)
            self._average = vector
        return self._average

    def decoded(self, chunk: int, answer: object) -> None:
        """Take the answer of `_decode_chunk`: keep the result, or reject it if it is no valid sum."""
        holdings = self.holdings
        holdings.results.decoding.discard(chunk)
        if not isinstance(answer, _Decoded):
            self._reject(chunk)
            return
        holdings.results.decoded[chunk] = answer.result
        self._totals[chunk] = answer.totals
        self._squared_distances[chunk] = answer.squared_distance
        holdings.forget(chunk)  # frees the vectors that were summed

    # What the round has given

    @property
    def is_released(self) -> bool:
        """Whether all results are here, so that the average is complete."""
        return len(self.holdings.results.decoded) == len(self.enrolled.aggregators)

    @property
    def average(self) -> Vector | None:
        """The average, float32 [parameters]; None until it is complete."""
        return self._average if self.is_released else None

    def patch(self, base: Vector, own: Contribution) -> Vector:
        """Return a copy of the base, float32 [parameters], with the parts of the average that are here."""
        patched = base.copy()
        average = self._average_array(own)
        for part in self._parts():
            patched[part] = average[part]
        return patched

    def _parts(self) -> list[slice]:
        """Return the ranges of the vector whose results are decoded."""
        return [self.enrolled.format.place(chunk) for chunk in self.holdings.results.decoded]

    def residual(self, own: Contribution) -> Vector | None:
        """Return this peer's residual, with zeros for chunks that are not decoded; None if it keeps none."""
        if own.vector is None or not self._leaves_residual(own):
            return None
        if self.is_released:
            return own.vector
        kept: Vector = np.zeros_like(own.vector)  # a copy, because another part may be decoded meanwhile
        for part in self._parts():
            kept[part] = own.vector[part]
        return kept

    @property
    def totals(self) -> Totals | None:
        """The survivors' total weight and metrics, which each result's header has; None before the first result."""
        return self._totals[min(self._totals)] if self._totals else None

    def distance(self, own: Contribution) -> float | None:
        """Return the root mean square distance of this peer's vector to the average; None if it is unknown."""
        if not self.is_released or own.vector is None or not self._is_comparable(own):
            return None
        return float(np.sqrt(sum(self._squared_distances.values()) / self.context.terms.parameters))

    # After the round, for members that ask for the results

    def results(self) -> tuple[Payload, ...]:
        """Return the results of all chunks, in order; none before all are here."""
        return tuple(self.holdings.results.decoded[chunk] for chunk in self.holdings.chunks) if self.is_released else ()

    def keep_results(self, data: Bytes) -> None:
        """Replace the results in memory by the same bytes, which may be mapped from a file."""
        start = 0
        for chunk in self.holdings.chunks:
            end = start + self.enrolled.format.size(chunk)
            self.holdings.results.decoded[chunk] = self.enrolled.format.read(data[start:end])
            start = end

    def retire(self) -> None:
        """Forget the average; it can be decoded from the results."""
        self._average = None

    # Giving up

    def is_hopeless(self) -> bool:
        """Return whether this peer should stop waiting for the missing results, because nobody can make them."""
        return is_hopeless(self.context, self.holdings, self.certificate)


def _decode_chunk(
    form: Format,
    out: Vector,
    chunk: int,
    result: Payload,
    survivors: int,
    own: Vector | None,
    base: Vector | None,
    ranges: bytes,
    residual_weight: int | None,
) -> _Decoded | None:
    """Decode a result into its part of the average; return None if it cannot be a sum.

    Args:
        form: how the session's results are written.
        out: float32 [parameters], the average.
        chunk: the result's number.
        result: the chunk's sum, as it was sent.
        survivors: how many members are in the sum.
        own: float32 [parameters], what this peer contributed; None if it cannot be compared with the average.
        base: float32 [parameters], if the result is a sum of changes from it.
        ranges: the encoded ranges of that base, if the session is halved.
        residual_weight: the weight with which `own` was rounded, if it is to be replaced by its residual; else None.
    """
    try:
        totals, distance = form.decode_into(out, chunk, result, survivors, own, base, ranges)
    except RemoteError:
        return None
    if residual_weight is not None and own is not None and form.ring is not None:
        part = own[form.place(chunk)]
        form.ring.leave_residual(part, residual_weight)  # `ring` rounds values to integers.
        unit = form.units(base, chunk)
        if unit is not None:  # The change was divided by this before it was rounded.
            part *= unit
    return _Decoded(result, totals, distance)
