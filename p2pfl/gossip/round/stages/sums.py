"""Sums the chunks that are assigned to this peer, and sends the results to the group. It is a part of `reduce.py`.

Each member has cut its vector into chunks and *uploaded* each chunk to the member that sums it, the chunk's
*aggregator*. The group has also agreed on the *survivors*, the members whose vectors are in the sum. Now:

1. `sum`: each aggregator sums its chunk. If it is gone or late, the next member does, its *deputy*.
2. `release`: it signs the hash of this *result*, and sends the result to all.

The adding runs in the background: `sum` returns a `Compute` effect, and the session passes its answer to `release`.
"""

from collections.abc import Callable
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
from p2pfl.gossip.round.payloads.holdings import Holdings
from p2pfl.gossip.round.plain_sum import combined
from p2pfl.gossip.round.secure_sum import sum_chunk
from p2pfl.gossip.round.steps import Step


class Sums:
    """One peer's work as an aggregator and as a deputy. `holdings` has the uploads, and `certificate` the survivors."""

    def __init__(self, context: Context, holdings: Holdings, certificate: Certificate) -> None:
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
        """Send the survivors' signed hashes of their uploads to members whose result names other uploads.

        A survivor may have signed two versions of its upload. With both signatures, those members can prove it.
        """
        context = self.context
        deadlines = self.context.deadlines
        differing = sorted(self.holdings.choice.differing)
        self.holdings.choice.differing = set()
        receivers = [
            who for who in differing if context.traffic.may_answer((who, "summands"), deadlines.now, deadlines.stage)
        ]
        return context.show((Commitments, Headers), self.enrolled.id, receivers)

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
        is_orphaned = not holdings.results.has(chunk) and (is_gone or context.deadlines.is_over(Wait.DEPUTY))
        if is_orphaned and not holdings.is_deputy:
            holdings.is_deputy = True
            context.deadlines.restart(Wait.REPEAT)  # Ask for the uploads at once.
        if not holdings.is_deputy:
            return []
        effects: list[Effect] = []
        if (chunk, context.terms.me) not in holdings.uploads.hashed and not holdings.is_summed(chunk):
            effects += add_upload(chunk)
        return effects + self._sum(chunk, masks)

    def _sum(self, chunk: int, masks: tuple[Mask, ...] | None) -> list[Effect]:
        """Sum a chunk, unless this peer has done so, or still lacks an upload or the masks."""
        context = self.context
        holdings = self.holdings
        enrolled = self.enrolled
        survivors = self.certificate.survivors
        # An upload is *whole* if it is here and matches the hash that its sender has signed.
        if holdings.is_summed(chunk) or not all(holdings.uploads.is_whole(chunk, who) for who in survivors):
            return []
        mask_terms = None if context.masks is None else context.masks.of(enrolled.base)
        if mask_terms is not None and masks is None:  # The survivors have not yet revealed the keys of the masks.
            return []
        holdings.summing.add(chunk)
        # A masked sum is written over the first upload. So those that a later check may need are sorted to the end.
        me = context.terms.me
        needed_again = (me, enrolled.other_holder(chunk, me) if context.is_checked else None)
        order = survivors if mask_terms is None else sorted(survivors, key=lambda who: who in needed_again)
        parts: list[Any] = [holdings.uploads.hashed[chunk, who].payload for who in order]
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
            is_only_signed = not self.holdings.results.has(chunk) and chunk not in self.holdings.results.verdicts
            if not context.is_recounted or not is_only_signed:
                return []
            self.holdings.choice.set_aside(chunk)
            signed = None
        self.holdings.results.arrived[chunk] = Hashed(result, commitment)
        effects: list[Effect] = []
        if signed is None:
            # A hash of the uploads that were summed.
            summands = self.holdings.choice.summands(chunk, self.holdings.certificate) or b""
            effects += context.publish(Result(context.terms.round, session, chunk, commitment, summands))
        for who in context.terms.group:
            effects += context.send_chunk(who, session, Part.RESULT, chunk, result)
        return effects
