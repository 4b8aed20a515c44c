"""Reduce: sum the survivors' chunks, send the results to the group, and put the average together from them.

Before this stage, each member has cut its vector into chunks and *uploaded* each chunk to the member that sums it, the
chunk's *aggregator*. The group has also agreed on the *survivors*, the members whose vectors are in the sum. Now:

1. `sum`: each aggregator sums its chunk. If it is gone or late, the next member does, its *deputy*.
2. `release`: it signs the hash of this *result*, and sends the result to all.
3. `decode`: each member decodes the results into the average. If sums are checked, a result first waits for a verdict.

The stage does no heavy work itself. It returns a `Compute` effect, and the session passes the answer to `release` or
`decoded`. All stages keep their data in one `Holdings`, in which a result moves through these collections:

    arrived -> unchecked -> (`checks/check.py` gives a verdict) -> arrived -> decoding -> results

A session sums whole models, or their changes from the last average, the *base*. Changes are rounded to short integers.
What that loses of this peer's change is its *residual*.
"""

from collections.abc import Callable
from functools import partial
from typing import Any

import numpy as np

from p2pfl.core.errors import RemoteError
from p2pfl.core.machine import Bytes, Compute, Effect, Payload, Vector
from p2pfl.core.statements import Commitments, Headers, Result
from p2pfl.core.wire import Part
from p2pfl.crypto.masking.layout import Layout
from p2pfl.crypto.masking.masks import Mask
from p2pfl.crypto.masking.sum_header import Totals
from p2pfl.gossip.round.check_verdicts import Verdict
from p2pfl.gossip.round.chunks import Format, Hashed, bounds, digest
from p2pfl.gossip.round.context import Context
from p2pfl.gossip.round.contribution import Contribution
from p2pfl.gossip.round.deadlines import Wait
from p2pfl.gossip.round.gates import Certificate
from p2pfl.gossip.round.holdings import Holdings
from p2pfl.gossip.round.missing_results import is_hopeless
from p2pfl.gossip.round.plain_sum import combined
from p2pfl.gossip.round.secure_sum import sum_chunk
from p2pfl.gossip.round.steps import Step


class Reduce:
    """The fifth stage of a round: from the certified survivors to their average."""

    def __init__(self, context: Context, holdings: Holdings, certificate: Certificate) -> None:
        self.context = context
        self.holdings = holdings
        self.certificate = certificate
        self.enrolled = certificate.enrolled
        self._average: Vector | None = None
        self._decoded: dict[int, tuple[Totals, float]] = {}
        """By chunk: the totals in the result's header, and the result's squared distance to this peer's vector."""
        # `deadlines.stage` is the time for one step of the protocol. Taking masks off takes two more steps.
        deadlines = context.deadlines
        deadlines.cancel(Wait.CERTIFY)
        unmasking = 0 if context.masks is None else 2 * deadlines.stage
        deadlines.set(Wait.REVEALS, deadlines.stage)
        context.set_for_transfer(Wait.DEPUTY, self.enrolled, unmasking + 2 * deadlines.stage, vectors=0.5)
        context.await_results(self.enrolled)

    # Sums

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

    def _sum_as_deputy(
        self, chunk: int, masks: tuple[Mask, ...] | None, add_upload: Callable[[int], list[Effect]]
    ) -> list[Effect]:
        """Sum another member's chunk, once that member is gone or its result is overdue."""
        holdings = self.holdings
        context = self.context
        aggregator, _ = self.enrolled.holders(chunk)
        is_unlinked = aggregator not in context.linked
        is_gone = context.deadlines.lasts(Wait.ORPHANED, is_unlinked, context.deadlines.stage)  # for a whole step
        # An aggregator may also sign its result and then send it to nobody.
        is_orphaned = not holdings.has_result(chunk) and (is_gone or context.deadlines.is_over(Wait.DEPUTY))
        if is_orphaned and not holdings.is_deputy:
            holdings.is_deputy = True
            context.deadlines.restart(Wait.REPEAT)  # Ask for the uploads at once.
        if not holdings.is_deputy:
            return []
        effects: list[Effect] = []
        if (chunk, context.terms.me) not in holdings.uploads and not holdings.is_summed(chunk):
            effects += add_upload(chunk)
        return effects + self._sum(chunk, masks)

    def _show_commitments(self) -> list[Effect]:
        """Send the survivors' signed hashes of their uploads to members whose result names other uploads.

        A survivor may have signed two versions of its upload. With both signatures, those members can prove it.
        """
        context = self.context
        deadlines = self.context.deadlines
        differing = sorted(self.holdings.differing)
        self.holdings.differing = set()
        receivers = [
            who for who in differing if context.traffic.may_answer((who, "summands"), deadlines.now, deadlines.stage)
        ]
        return context.show((Commitments, Headers), self.enrolled.id, receivers)

    def _sum(self, chunk: int, masks: tuple[Mask, ...] | None) -> list[Effect]:
        """Sum a chunk, unless this peer has done so, or still lacks an upload or the masks."""
        context = self.context
        holdings = self.holdings
        enrolled = self.enrolled
        survivors = self.certificate.survivors
        # An upload is *whole* if it is here and matches the hash that its sender has signed.
        if holdings.is_summed(chunk) or not all(holdings.is_whole(chunk, who) for who in survivors):
            return []
        mask_terms = None if context.masks is None else context.masks.of(enrolled.base)
        if mask_terms is not None and masks is None:  # The survivors have not yet revealed the keys of the masks.
            return []
        holdings.summing.add(chunk)
        # A masked sum is written over the first upload. So those that a later check may need are sorted to the end.
        me = context.terms.me
        needed_again = (me, enrolled.other_holder(chunk, me) if context.is_checked else None)
        order = survivors if mask_terms is None else sorted(survivors, key=lambda who: who in needed_again)
        parts: list[Any] = [holdings.uploads[chunk, who].payload for who in order]
        holdings.forget_uploads(chunk)
        members = len(enrolled.members)
        parameters = context.terms.parameters
        chunks = len(enrolled.aggregators)

        def summed() -> tuple[Payload, bytes] | None:
            """Return the result and its hash; None if the uploads do not add up to a valid sum."""
            if mask_terms is None or masks is None:
                average = combined(parts, takes_median=context.terms.takes_median)
                return average, digest(average)
            layout = Layout(parameters, chunks, mask_terms.bits)
            if context.are_uploads_shown:  # The center of a star may need all uploads again.
                parts[0] = parts[0].copy()
            try:
                result = sum_chunk(mask_terms, mask_terms.ring(members), layout, chunk, parts, masks)
            except RemoteError:
                return None
            return result, digest(result)

        return [Compute(context.key(Step.REDUCE, chunk), summed, sum(part.nbytes for part in parts))]

    def release(self, chunk: int, result: Payload, commitment: bytes) -> list[Effect]:
        """Sign a result that this peer has summed, and send it to the group. `commitment` is its hash."""
        context = self.context
        session = self.enrolled.id
        signed = context.statements.of(Result, session).get(chunk)
        if signed is not None and signed.digest != commitment:
            # Aggregator and deputy disagree. This peer's result replaces the other one only if just the signature of
            # that has arrived, and members can recompute the sum. Otherwise the check finds out who is right.
            is_only_signed = not self.holdings.has_result(chunk) and chunk not in self.holdings.verdicts
            if not context.is_recounted or not is_only_signed:
                return []
            self.holdings.set_aside(chunk)
            signed = None
        self.holdings.arrived[chunk] = Hashed(result, commitment)
        effects: list[Effect] = []
        if signed is None:
            summands = self.holdings.summands(chunk) or b""  # a hash of the uploads that were summed
            effects += context.publish(Result(context.terms.round, session, chunk, commitment, summands))
        for who in context.terms.group:
            effects += context.send_chunk(who, session, Part.RESULT, chunk, result)
        return effects

    # The average

    def decode(self, own: Contribution) -> list[Effect]:
        """Decode the results that are here, are what was signed, and need no check or have passed it.

        Args:
            own: what this peer uploaded. To save memory it is overwritten: a model by the average, a change by its
                residual.
        """
        context = self.context
        holdings = self.holdings
        enrolled = self.enrolled
        effects: list[Effect] = []
        survivors = self.certificate.survivors
        if context.base_digest is None or context.lacks_base(enrolled):
            return []
        residual_weight = own.weight if self._leaves_residual(own) else None
        base = context.base if enrolled.base else None
        compared = own.vector if self._is_comparable(own) else None
        for chunk, result in context.statements.of(Result, enrolled.id).items():
            if chunk not in holdings.arrived or chunk in holdings.decoding or chunk in holdings.results:
                continue
            payload, commitment = holdings.arrived.pop(chunk)
            # Anybody may pass on a result, so only the signed bytes count.
            if commitment != result.digest or holdings.is_lost(chunk):
                continue
            if self._hold_for_check(chunk, payload, commitment):
                continue
            holdings.decoding.add(chunk)
            out = self._average_array(own)
            decode = partial(
                _decoded, enrolled.format, out, chunk, payload, len(survivors), compared, base, residual_weight
            )
            effects.append(Compute(context.key(Step.DECODE, chunk), decode, payload.nbytes))
        return effects

    def _leaves_residual(self, own: Contribution) -> bool:
        """Return whether this peer keeps a residual. It does if its change is in the sum, and has no noise."""
        is_in_sum = own.is_sent and self.context.terms.me in self.certificate.survivors
        return is_in_sum and own.is_change and self.context.noise is None

    def _is_comparable(self, own: Contribution) -> bool:
        """Return whether this peer's vector and the sum are both models or both changes, and have no noise."""
        return self.context.noise is None and own.is_change == bool(self.enrolled.base)

    def _hold_for_check(self, chunk: int, result: Payload, commitment: bytes) -> bool:
        """Put a result among the unchecked ones if it still has to pass a check; return whether it has to."""
        holdings = self.holdings
        is_adopted_by_others = chunk in holdings.settled
        if not self.context.is_checked or is_adopted_by_others:
            return False
        if self._is_confirmed_by_deputy(chunk, commitment):
            holdings.verdicts.setdefault(chunk, Verdict.AGREED)
        # Results are also held back until members have proven that their updates are not too long.
        if chunk in holdings.verdicts and not holdings.are_held_back:
            return False
        holdings.unchecked[chunk] = result
        holdings.forget(chunk)
        return True

    def _is_confirmed_by_deputy(self, chunk: int, commitment: bytes) -> bool:
        """Return whether the aggregator's result failed the check by checksums, and its deputy now has the same.

        Then the result is right, and some member has sent a false checksum.
        """
        refuted = self.holdings.refuted.get(chunk)
        if refuted is None or refuted.rival is not None:  # `rival` is who signed a different result.
            return False
        aggregator, _ = self.enrolled.holders(chunk)
        return refuted.signer == aggregator and refuted.digest == commitment

    def _average_array(self, own: Contribution) -> Vector:
        """Return where the average is written: over this peer's model if all of that is sent, else a new array."""
        if self._average is None:
            vector = own.vector if own.is_sent and not own.is_change else None
            if vector is None or not vector.flags.writeable:
                vector = np.empty(self.context.terms.parameters, np.float32)
            self._average = vector
        return self._average

    def decoded(self, chunk: int, answer: object) -> None:
        """Take the answer of `_decoded`: keep the result, or reject it if it is no valid sum."""
        holdings = self.holdings
        holdings.decoding.discard(chunk)
        if not isinstance(answer, tuple):
            self._reject(chunk)
            return
        result, totals, distance = answer
        holdings.results[chunk] = result
        self._decoded[chunk] = (totals, distance)
        holdings.forget(chunk)

    def _reject(self, chunk: int) -> None:
        """Treat a chunk's result as never received, and accept no further result of its signer, for any chunk."""
        holdings = self.holdings
        session = self.enrolled.id
        signed = self.context.statements.signed(Result, session).get(chunk)
        if self.context.is_recounted:  # The chunk has its verdict, so another result would pass without a check.
            holdings.rejected |= {(chunk, who) for who in self.enrolled.holders(chunk)}
        if signed is not None:
            holdings.rejected |= {(each, signed.signer) for each in holdings.chunks}
            self.context.statements.forget(Result, session, chunk)

    @property
    def is_released(self) -> bool:
        """Whether all results are here, so that the average is complete."""
        return len(self.holdings.results) == len(self.enrolled.aggregators)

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
        chunks = len(self.enrolled.aggregators)
        return [slice(*bounds(self.context.terms.parameters, chunks, chunk)) for chunk in self.holdings.results]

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
        if not self._decoded:
            return None
        totals, _ = self._decoded[min(self._decoded)]
        return totals

    def distance(self, own: Contribution) -> float | None:
        """Return the root mean square distance of this peer's vector to the average; None if it is unknown."""
        if not self.is_released or own.vector is None or not self._is_comparable(own):
            return None
        return float(np.sqrt(sum(squared for _, squared in self._decoded.values()) / self.context.terms.parameters))

    # After the round, for members that ask for the results

    def results(self) -> tuple[Payload, ...]:
        """Return the results of all chunks, in order; none before all are here."""
        return tuple(self.holdings.results[chunk] for chunk in self.holdings.chunks) if self.is_released else ()

    def keep_results(self, data: Bytes) -> None:
        """Replace the results in memory by the same bytes, which may be mapped from a file."""
        start = 0
        for chunk in self.holdings.chunks:
            end = start + self.enrolled.format.size(chunk)
            self.holdings.results[chunk] = self.enrolled.format.read(data[start:end])
            start = end

    def retire(self) -> None:
        """Forget the average; it can be decoded from the results."""
        self._average = None

    # Giving up

    def is_hopeless(self) -> bool:
        """Return whether this peer should stop waiting for the missing results, because nobody can make them."""
        return is_hopeless(self.context, self.holdings, self.certificate)


def _decoded(
    form: Format,
    out: Vector,
    chunk: int,
    result: Payload,
    survivors: int,
    own: Vector | None,
    base: Vector | None,
    residual_weight: int | None,
) -> tuple[Payload, Totals, float] | None:
    """Decode a result into its part of the average.

    Args:
        form: how the session's results are written.
        out: float32 [parameters], the average.
        chunk: the result's number.
        result: the chunk's sum, as it was sent.
        survivors: how many members are in the sum.
        own: float32 [parameters], what this peer contributed; None if it cannot be compared with the average.
        base: float32 [parameters], if the result is a sum of changes from it.
        residual_weight: the weight with which `own` was rounded, if it is to be replaced by its residual; else None.

    Returns:
        The result, what its header says, and the squared distance of `own` to it; None if it cannot be a sum.
    """
    try:
        totals, distance = form.decode_into(out, chunk, result, survivors, own, base)
    except RemoteError:
        return None
    if residual_weight is not None and own is not None and form.ring is not None:
        part = own[slice(*bounds(form.parameters, form.chunks, chunk))]
        form.ring.leave_residual(part, residual_weight)
        unit = form.units(base, chunk)
        if unit is not None:  # The change was divided by this before it was rounded.
            part *= unit
    return result, totals, distance
