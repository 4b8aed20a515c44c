"""Reduce: sum the survivors' chunks, send the results to the group, and put the average together from them.

Each aggregator sums its chunk, signs the result and sends it to all. If an aggregator is gone or late, its deputy sums
the chunk, too. A result is decoded into its part of the average only if it is what was signed and, where results are
checked, only after its check.
"""

from collections.abc import Callable
from functools import partial
from typing import Any

import numpy as np

from p2pfl.core.errors import RemoteError
from p2pfl.core.machine import Bytes, Compute, Effect, Payload, Vector
from p2pfl.core.statements import Commitments, Headers, Result, ReturnedShares, Reveal
from p2pfl.core.wire import Part
from p2pfl.crypto.masking.layout import Layout
from p2pfl.crypto.masking.masks import Mask
from p2pfl.crypto.masking.sum_header import Totals
from p2pfl.gossip.round.audit import Verdict
from p2pfl.gossip.round.chunks import Format, bounds, digest
from p2pfl.gossip.round.context import Context, Step
from p2pfl.gossip.round.deadlines import Wait
from p2pfl.gossip.round.holdings import Holdings
from p2pfl.gossip.round.plain_sum import combined
from p2pfl.gossip.round.rules import Certificate, Contribution, threshold
from p2pfl.gossip.round.secure_sum import sum_chunk
from p2pfl.gossip.round.survivors import acknowledged, is_summable


class Reduce:
    """The fifth stage of a round: from the certified survivors to their average."""

    def __init__(self, context: Context, holdings: Holdings, certificate: Certificate) -> None:
        self.context = context
        self.holdings = holdings
        self.certificate = certificate
        self.enrolled = certificate.enrolled
        self._average: Vector | None = None
        self._decoded: dict[int, tuple[Totals, float]] = {}
        """What results' headers say, and the squared distance of the own contribution to them."""
        deadlines = context.deadlines
        deadlines.cancel(Wait.CERTIFY)
        unmasking = 0 if context.masks is None else 2 * deadlines.stage
        deadlines.set(Wait.REVEALS, deadlines.stage)
        context.set_for_transfer(Wait.DEPUTY, self.enrolled, unmasking + 2 * deadlines.stage, vectors=0.5)
        context.await_results(self.enrolled)

    # Sums

    def sum(self, masks: tuple[Mask, ...] | None, own_chunk: Callable[[int], list[Effect]]) -> list[Effect]:
        """Sum the chunk that this peer aggregates, and the chunk that it is the deputy for if its aggregator fails.

        Args:
            masks: to take off the sums; None until they are known, and without masks.
            own_chunk: puts this peer's own chunk of this number among the uploads, for the deputy's sum.
        """
        holdings = self.holdings
        context = self.context
        chunks = self.enrolled.own_chunks
        effects = self._show_summands()
        if chunks:
            effects += self._sum(chunks[0], masks)
        if len(chunks) < 2:
            return effects
        before = chunks[1]  # the chunk of the member before this one, whose deputy this peer is
        # An aggregator may also sign its result and then send it to nobody.
        aggregator, _ = self.enrolled.holders(before)
        is_unlinked = aggregator not in context.linked
        is_gone = context.deadlines.lasts(Wait.ORPHANED, is_unlinked, context.deadlines.stage)
        is_orphaned = not holdings.has_result(before) and (is_gone or context.deadlines.is_over(Wait.DEPUTY))
        if is_orphaned and not holdings.is_deputy:
            holdings.is_deputy = True
            context.deadlines.restart(Wait.REPEAT)
        if not holdings.is_deputy:
            return effects
        if (before, context.terms.me) not in holdings.uploads and not holdings.is_summed(before):
            effects += own_chunk(before)
        return effects + self._sum(before, masks)

    def _show_summands(self) -> list[Effect]:
        """Show members that summed other uploads what the survivors signed for this peer: one may have signed twice."""
        context = self.context
        deadlines = self.context.deadlines
        differing = sorted(self.holdings.differing)
        self.holdings.differing = set()
        due = [
            who for who in differing if context.traffic.may_answer((who, "summands"), deadlines.now, deadlines.stage)
        ]
        return context.show((Commitments, Headers), self.enrolled.id, due)

    def _sum(self, chunk: int, masks: tuple[Mask, ...] | None) -> list[Effect]:
        """Sum a chunk, if this peer has not yet and holds all that it takes."""
        context = self.context
        holdings = self.holdings
        enrolled = self.enrolled
        survivors = self.certificate.survivors
        # Substitution: only uploads that match their signed commitments enter a sum.
        if holdings.is_summed(chunk) or not all(holdings.is_whole(chunk, who) for who in survivors):
            return []
        terms = None if context.masks is None else context.masks.of(enrolled.base)
        if terms is not None and masks is None:
            return []
        holdings.summing.add(chunk)
        # A masked sum is written over the first upload, so that must not be one that this peer may need again.
        me = context.terms.me
        kept = (me, enrolled.other_holder(chunk, me) if context.is_checked else None)
        order = survivors if terms is None else sorted(survivors, key=kept.__contains__)
        parts: list[Any] = [holdings.uploads[chunk, who][0] for who in order]
        holdings.forget_uploads(chunk)
        members = len(enrolled.members)
        parameters = context.terms.parameters
        chunks = len(enrolled.aggregators)

        def summed() -> tuple[Payload, bytes] | None:
            if terms is None or masks is None:
                average = combined(parts, takes_median=context.terms.takes_median)
                return average, digest(average)
            layout = Layout(parameters, chunks, terms.bits)
            if context.are_uploads_shown:
                parts[0] = parts[0].copy()
            try:
                result = sum_chunk(terms, terms.ring(members), layout, chunk, parts, masks)
            except RemoteError:
                return None
            return result, digest(result)

        return [Compute(context.key(Step.REDUCE, chunk), summed, sum(part.nbytes for part in parts))]

    def release(self, chunk: int, result: Payload, commitment: bytes) -> list[Effect]:
        """Sign a result that this peer made, and send it to the group."""
        context = self.context
        session = self.enrolled.id
        signed = context.statements.of(Result, session).get(chunk)
        if signed is not None and signed.digest != commitment:
            if not context.is_recounted or self.holdings.has_result(chunk) or chunk in self.holdings.verdicts:
                return []  # the other holder signed another result; the check finds out who is right
            self.holdings.set_aside(chunk)
            signed = None
        self.holdings.arrived[chunk] = (result, commitment)
        effects: list[Effect] = []
        if signed is None:
            summands = self.holdings.summands(chunk) or b""
            effects += context.state(Result(context.terms.round, session, chunk, commitment, summands))
        for who in context.terms.group:
            effects += context.send_chunk(who, session, Part.RESULT, chunk, result)
        return effects

    # The average

    def decode(self, own: Contribution) -> list[Effect]:
        """Decode the results that are here, are what was signed, and need no check or have passed it.

        Args:
            own: what this peer uploaded. The average is written over it, unless it is a change: then what did not fit
                into the words that were summed is left there.
        """
        context = self.context
        holdings = self.holdings
        enrolled = self.enrolled
        effects: list[Effect] = []
        survivors = self.certificate.survivors
        if context.base_digest is None or context.lacks_base(enrolled):
            return []
        is_summed = own.is_change and own.is_sent and context.terms.me in survivors and context.noise is None
        weight = own.weight if is_summed else None
        is_comparable = context.noise is None and own.is_change == bool(enrolled.base)
        base = context.base if enrolled.base else None
        compared = own.vector if is_comparable else None
        for chunk, result in context.statements.of(Result, enrolled.id).items():
            if chunk not in holdings.arrived or chunk in holdings.decoding or chunk in holdings.results:
                continue
            payload, commitment = holdings.arrived.pop(chunk)
            # Substitution: anybody may pass on a result, so only the signed bytes count.
            if commitment == result.digest and not self._must_wait(chunk, payload, commitment):
                holdings.decoding.add(chunk)
                out = self._take_place(own)
                decode = partial(_decoded, enrolled.format, out, chunk, payload, len(survivors), compared, base, weight)
                effects.append(Compute(context.key(Step.DECODE, chunk), decode, payload.nbytes))
        return effects

    def _must_wait(self, chunk: int, result: Payload, commitment: bytes) -> bool:
        """Return whether a result must not be adopted, or not before it is checked; then it is kept for the check."""
        holdings = self.holdings
        if not self.context.is_checked or holdings.is_lost(chunk) or chunk in holdings.settled:
            return holdings.is_lost(chunk)
        refuted = holdings.refuted.get(chunk)
        is_same = refuted is not None and refuted.digest == commitment and refuted.rival is None
        aggregator, _ = self.enrolled.holders(chunk)
        if refuted is not None and is_same and refuted.signer == aggregator:
            # The deputy got what the aggregator got, so the refutation came from a false checksum.
            holdings.verdicts.setdefault(chunk, Verdict.AGREED)
        if chunk in holdings.verdicts and not holdings.are_held_back:
            return False
        holdings.unchecked[chunk] = result
        holdings.forget(chunk)
        return True

    def _take_place(self, own: Contribution) -> Vector:
        """Return where the average is written: over the own model, if all of it has left this peer."""
        if self._average is None:
            vector = own.vector if own.is_sent and not own.is_change else None
            if vector is None or not vector.flags.writeable:
                vector = np.empty(self.context.terms.parameters, np.float32)
            self._average = vector
        return self._average

    def decoded(self, chunk: int, answer: object) -> None:
        """Keep a result that was decoded. One that cannot be a sum counts as not received, and its signer as a liar."""
        holdings = self.holdings
        session = self.enrolled.id
        holdings.decoding.discard(chunk)
        if isinstance(answer, tuple):
            result, totals, distance = answer
            holdings.results[chunk] = result
            self._decoded[chunk] = (totals, distance)
            holdings.forget(chunk)
            return
        signed = self.context.statements.signed(Result, session).get(chunk)
        if self.context.is_recounted:  # The verdict was on this result, and must not let another one through.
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
        average = self._take_place(own)
        for part in self._parts():
            patched[part] = average[part]
        return patched

    def _parts(self) -> list[slice]:
        chunks = len(self.enrolled.aggregators)
        return [slice(*bounds(self.context.terms.parameters, chunks, chunk)) for chunk in self.holdings.results]

    def residual(self, own: Contribution) -> Vector | None:
        """Return what of the own change did not fit into the words that were summed; see `Session.residual`."""
        is_summed = own.is_change and own.is_sent and self.context.terms.me in self.certificate.survivors
        if own.vector is None or not is_summed or self.context.noise is not None:
            return None
        if self.is_released:
            return own.vector
        kept: Vector = np.zeros_like(own.vector)  # a copy, because another part may be decoded meanwhile
        for part in self._parts():
            kept[part] = own.vector[part]
        return kept

    @property
    def totals(self) -> Totals | None:
        """What the results' headers say of all survivors together; None before the first result."""
        return self._decoded[min(self._decoded)][0] if self._decoded else None

    def distance(self, own: Contribution) -> float | None:
        """Return the root mean square distance of the own contribution to the average; see `Session.distance`."""
        is_comparable = own.vector is not None and self.context.noise is None
        if not self.is_released or not is_comparable or own.is_change != bool(self.enrolled.base):
            return None
        return float(np.sqrt(sum(squared for _, squared in self._decoded.values()) / self.context.terms.parameters))

    # For others, later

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

    # What is lost

    def is_hopeless(self) -> bool:
        """Return whether nobody could make the missing results, and nobody could for as long as making them takes."""
        context = self.context
        holdings = self.holdings
        deadlines = self.context.deadlines
        if deadlines.now < context.traffic.quiet_at + deadlines.stage:  # Payloads still come, so the wait begins anew.
            return deadlines.lasts(Wait.HOPELESS, False, 0.0)
        members = self.enrolled.members
        survivors = self.certificate.survivors
        session = self.enrolled.id
        lists = acknowledged(context.statements, session)
        results = context.statements.signed(Result, session)
        # Members in a later round still send results, but sum nothing any more.
        able = frozenset(who for who in context.reached if who == context.terms.me or context.heard_at(who) > -np.inf)
        aggregators = self.enrolled.aggregators
        missing = [chunk for chunk in holdings.chunks if not holdings.has_result(chunk) and not holdings.is_lost(chunk)]
        is_lost = not any(
            is_summable(chunk, survivors, lists, aggregators, context.reached if chunk in results else able)
            for chunk in missing
        )
        if context.masks is not None:  # The masks stay on if a reveal is missing, and fewer than T can return shares.
            reveals = context.statements.signed(Reveal, session)
            givers = able.union(context.statements.signed(ReturnedShares, session)).intersection(members)
            stays_masked = not reveals.keys() >= set(survivors) and len(givers) < threshold(len(members))
            is_lost = is_lost or stays_masked
        # A link can come back, but an excluded member does not.
        rest = frozenset(members).difference(context.convictions)
        is_final = bool(missing) and len(rest) < len(members)
        is_final = is_final and not any(is_summable(chunk, survivors, lists, aggregators, rest) for chunk in missing)
        stages = 2 if is_final else 10
        return deadlines.lasts(Wait.HOPELESS, is_lost, stages * deadlines.stage)


def _decoded(
    layout: Format,
    out: Vector,
    chunk: int,
    result: Payload,
    survivors: int,
    own: Vector | None,
    base: Vector | None,
    weight: int | None,
) -> tuple[Payload, Totals, float] | None:
    """Decode a result into its part of the average.

    Args:
        layout: how the session's results are written.
        out: float32 [parameters], the average.
        chunk: the result's number.
        result: the chunk's sum, as it was sent.
        survivors: how many members are in the sum.
        own: float32 [parameters], what this peer contributed; None if it cannot be compared with the average.
        base: float32 [parameters], if the result is a sum of changes from it.
        weight: this peer's weight, if its change is in the sum; then `own` keeps what did not fit into the words.

    Returns:
        The result, what its header says, and the squared distance of `own` to it; None if it cannot be a sum.
    """
    try:
        totals, distance = layout.decode_into(out, chunk, result, survivors, own, base)
    except RemoteError:
        return None
    if weight is not None and own is not None and layout.ring is not None:
        part = own[slice(*bounds(layout.parameters, layout.chunks, chunk))]
        layout.ring.leave_residual(part, weight)
        if (unit := layout.units(base, chunk)) is not None:
            part *= unit
    return result, totals, distance
