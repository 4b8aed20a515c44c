"""Reduce: put the average together from the sums of its chunks.

The group has agreed on the *survivors*, the members whose vectors are in the sum. Each chunk of these vectors is summed
by one member, its *aggregator*, or by that member's *deputy*, who signs this *result* and sends it to all (`sums.py`).
Here each member decodes the results into the average. If sums are checked, a result first waits for a verdict.

`decode` returns `Compute` effects, and the session passes their answers to `decoded`. All stages keep their data in one
`Holdings`, in which a result moves through these collections:

    arrived -> unchecked -> (`checks/check.py` gives a verdict) -> arrived -> decoding -> results

A session sums whole models, or their changes from the last average, the *base*. Changes are rounded to short integers.
What that loses of this peer's change is its *residual*.
"""

from functools import partial

import numpy as np

from p2pfl.core.errors import RemoteError
from p2pfl.core.machine import Bytes, Compute, Effect, Payload, Vector
from p2pfl.core.statements import Result
from p2pfl.crypto.masking.sum_header import Totals
from p2pfl.gossip.round.check_verdicts import Verdict
from p2pfl.gossip.round.chunk_format import Format
from p2pfl.gossip.round.chunks import bounds
from p2pfl.gossip.round.context import Context
from p2pfl.gossip.round.contribution import Contribution
from p2pfl.gossip.round.deadlines import Wait
from p2pfl.gossip.round.gates import Certificate
from p2pfl.gossip.round.missing_results import is_hopeless
from p2pfl.gossip.round.payloads.holdings import Holdings
from p2pfl.gossip.round.stages.sums import Sums
from p2pfl.gossip.round.steps import Step


class Reduce:
    """The fifth stage of a round: from the certified survivors to their average."""

    def __init__(self, context: Context, holdings: Holdings, certificate: Certificate) -> None:
        self.context = context
        self.holdings = holdings
        self.certificate = certificate
        self.enrolled = certificate.enrolled
        self.sums = Sums(context, holdings, certificate)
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
            if (
                chunk not in holdings.results.arrived
                or chunk in holdings.results.decoding
                or chunk in holdings.results.decoded
            ):
                continue
            payload, commitment = holdings.results.arrived.pop(chunk)
            # Anybody may pass on a result, so only the signed bytes count.
            if commitment != result.digest or holdings.results.is_lost(chunk):
                continue
            if self._hold_for_check(chunk, payload, commitment):
                continue
            holdings.results.decoding.add(chunk)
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
        is_adopted_by_others = chunk in holdings.choice.settled
        if not self.context.is_checked or is_adopted_by_others:
            return False
        if self._is_confirmed_by_deputy(chunk, commitment):
            holdings.results.verdicts.setdefault(chunk, Verdict.AGREED)
        # Results are also held back until members have proven that their updates are not too long.
        if chunk in holdings.results.verdicts and not holdings.results.are_held_back:
            return False
        holdings.results.unchecked[chunk] = result
        holdings.forget(chunk)
        return True

    def _is_confirmed_by_deputy(self, chunk: int, commitment: bytes) -> bool:
        """Return whether the aggregator's result failed the check by checksums, and its deputy now has the same.

        Then the result is right, and some member has sent a false checksum.
        """
        refuted = self.holdings.results.refuted.get(chunk)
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
        holdings.results.decoding.discard(chunk)
        if not isinstance(answer, tuple):
            self._reject(chunk)
            return
        result, totals, distance = answer
        holdings.results.decoded[chunk] = result
        self._decoded[chunk] = (totals, distance)
        holdings.forget(chunk)

    def _reject(self, chunk: int) -> None:
        """Treat a chunk's result as never received, and accept no further result of its signer, for any chunk."""
        holdings = self.holdings
        session = self.enrolled.id
        signed = self.context.statements.signed(Result, session).get(chunk)
        if self.context.is_recounted:  # The chunk has its verdict, so another result would pass without a check.
            holdings.choice.rejected |= {(chunk, who) for who in self.enrolled.holders(chunk)}
        if signed is not None:
            holdings.choice.rejected |= {(each, signed.signer) for each in holdings.chunks}
            self.context.statements.forget(Result, session, chunk)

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
        chunks = len(self.enrolled.aggregators)
        return [slice(*bounds(self.context.terms.parameters, chunks, chunk)) for chunk in self.holdings.results.decoded]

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
