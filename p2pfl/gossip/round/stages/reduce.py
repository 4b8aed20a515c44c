"""Reduce: put the average together from the sums of its chunks.

The group has agreed on the *survivors*, the members whose vectors are in the sum. Each chunk of these vectors is summed
by one member, its *aggregator*, or by that member's *deputy*, who signs this *result* and sends it to all (`sums.py`).
Here each member decodes the results into the average, once `admission.py` lets them through. Decoding runs in the
background: `decode` returns `Compute` effects, and the session passes their answers to `decoded`.

A session sums whole models, or their changes from the last average, the *base*. Changes are rounded to short integers.
What that loses of this peer's change is its *residual*, which it adds to its next change.

Methods take this peer's own contribution as `own`. To save memory, decoding overwrites its vector chunk by chunk: a
model with the average, and a change with its residual.
"""

from functools import partial
from typing import NamedTuple

import numpy as np

from p2pfl.core.errors import RemoteError
from p2pfl.core.machine import Bytes, Compute, Effect, Payload, Vector
from p2pfl.core.statements import Result
from p2pfl.crypto.masking.sum_header import Totals
from p2pfl.gossip.round.chunk_format import Format
from p2pfl.gossip.round.chunks import bounds
from p2pfl.gossip.round.context import Context
from p2pfl.gossip.round.contribution import Contribution
from p2pfl.gossip.round.deadlines import Wait
from p2pfl.gossip.round.gates import Certificate
from p2pfl.gossip.round.missing_results import is_hopeless
from p2pfl.gossip.round.payloads.chunk_store import ChunkStore
from p2pfl.gossip.round.stages import admission
from p2pfl.gossip.round.stages.sums import Sums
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
        self.sums = Sums(context, holdings, certificate)
        self._average: Vector | None = None
        self._totals: dict[int, Totals] = {}
        self._squared_distances: dict[int, float] = {}
        self._set_deadlines()

    def _set_deadlines(self) -> None:
        """End the wait for votes. Begin those for the masks' secrets, for the aggregators, and for any results."""
        context = self.context
        deadlines = context.deadlines
        stage = deadlines.step_timeout  # the time for one step of the protocol
        deadlines.cancel(Wait.CERTIFY)
        deadlines.set(Wait.REVEALS, stage)
        # A deputy steps in if no result is under way after two steps, and two more if masks must come off.
        unmasking = 0 if context.masks is None else 2 * stage
        context.set_for_transfer(Wait.DEPUTY, self.enrolled, unmasking + 2 * stage, vectors=0.5)
        context.await_results(self.enrolled)

    def decode(self, own: Contribution) -> list[Effect]:
        """Begin to decode the results that have arrived and are admitted."""
        context = self.context
        is_base_being_hashed = context.base_digest is None
        if is_base_being_hashed or context.lacks_base(self.enrolled):
            return []
        effects: list[Effect] = []
        for chunk, signed in context.statements.of(Result, self.enrolled.id).items():
            result = admission.admit(self.holdings, chunk, signed)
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
            residual_weight=own.weight if self._leaves_residual(own) else None,
        )
        return Compute(self.context.key(Step.DECODE, chunk), work, result.nbytes)

    def _leaves_residual(self, own: Contribution) -> bool:
        """Return whether this peer keeps a residual. It does if its change is in the sum, and has no noise."""
        is_in_sum = own.is_sent and self.context.terms.me in self.certificate.survivors
        return is_in_sum and own.is_change and self.context.noise is None

    def _is_comparable(self, own: Contribution) -> bool:
        """Return whether this peer's vector and the sum are both models or both changes, and have no noise."""
        return self.context.noise is None and own.is_change == bool(self.enrolled.base)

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
            admission.reject(holdings, chunk)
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
        residual_weight: the weight with which `own` was rounded, if it is to be replaced by its residual; else None.
    """
    try:
        totals, distance = form.decode_into(out, chunk, result, survivors, own, base)
    except RemoteError:
        return None
    if residual_weight is not None and own is not None and form.ring is not None:
        part = own[slice(*bounds(form.parameters, form.chunks, chunk))]
        form.ring.leave_residual(part, residual_weight)  # `ring` rounds values to integers.
        unit = form.units(base, chunk)
        if unit is not None:  # The change was divided by this before it was rounded.
            part *= unit
    return _Decoded(result, totals, distance)
