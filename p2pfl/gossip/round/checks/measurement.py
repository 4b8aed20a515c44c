"""Computes the random projections from which `lengths.py` estimates how long the updates in a masked sum are.

An *update* is a member's model less the *base*, the model from which all began the round. The *survivors* are the
members in the sum, and a *result* is the sum of one chunk of their vectors. A peer projects its own update and each
result. The work runs in the background (`projector.py`), and its answer comes back through `NormCheck`.

The random numbers follow from the seeds of all survivors' self masks. Each seed was committed to before the uploads,
and revealed after them, so nobody can fit an update to these numbers.
"""

from collections.abc import Sequence
from functools import partial

import numpy as np

from p2pfl.core.canonical import canonical
from p2pfl.core.machine import Bytes, Compute, Effect, Vector
from p2pfl.crypto.masking.layout import Layout
from p2pfl.crypto.masking.masked_vector import MaskedVector
from p2pfl.crypto.masking.projections import Words, add_up
from p2pfl.crypto.masking.sum_header import WEIGHT_ONE
from p2pfl.gossip.round.checks.projector import Projector
from p2pfl.gossip.round.gates import Certificate
from p2pfl.gossip.round.masking.session_secrets import Secrets
from p2pfl.gossip.round.payloads.chunk_store import ChunkStore
from p2pfl.gossip.round.second_vote import unmasking_statements
from p2pfl.gossip.round.secure_sum import MaskTerms
from p2pfl.gossip.round.steps import Step


def make_projector(
    holdings: ChunkStore, certificate: Certificate, masks: MaskTerms, secrets: Secrets, base: Vector
) -> Projector:
    """Derive the key of the random numbers from the survivors' seeds, and encode the base in words."""
    context = holdings.context
    enrolled = certificate.enrolled
    suite = masks.suite
    revealed = unmasking_statements(context.statements, certificate)
    seeds = [secrets.recovery.seed_of(who, *revealed) or b"" for who in certificate.survivors]
    common_seed = suite.hash(canonical([list(certificate.survivors), *seeds]))
    key = suite.hkdf(common_seed, enrolled.id, canonical(["p2pfl/lengths/1", suite.name]), suite.key_bytes)
    layout = Layout(context.terms.parameters, len(holdings.chunks), masks.bits)
    ring = masks.ring(len(enrolled.members))
    # This only encodes the base like an upload. `Projector` reads it without the masks.
    base_words = MaskedVector(suite, ring, layout, base, WEIGHT_ONE, secrets.shared(enrolled.members))
    return Projector(suite, layout, key, base_words)


class Measurement:
    """The projections that one peer computes for the sum of so many `survivors`."""

    def __init__(self, holdings: ChunkStore, projector: Projector, survivors: int) -> None:
        self.context = holdings.context
        self.holdings = holdings
        self._projector = projector
        self._survivors = survivors
        self._digests: dict[int, bytes] = {}
        """By chunk, the digest of the result whose projection was started last."""
        self._projections: dict[int, Words] = {}
        """By chunk, the projection of the updates in that result, once it is computed."""

    def project_update(self, masked: MaskedVector, size: int) -> Effect:
        """Start to project this peer's update, of `size` bytes. The answer has a projection for each chunk."""

        def project() -> tuple[list[Words], bytes]:
            no_digest = b""  # Every answer is a pair of projections and a digest, but only results have digests.
            return self._projector.of_update(masked, self.holdings.chunks), no_digest

        return Compute(self.context.key(Step.PROJECT), project, size)

    def project_results(self) -> list[Effect]:
        """Start to project each result that is new, or that has replaced an earlier one."""
        effects: list[Effect] = []
        digests = self.holdings.results.digests()
        for chunk, payload in self.holdings.results.unchecked.items():
            if self._digests.get(chunk) != digests[chunk]:
                self._digests[chunk] = digests[chunk]
                self._projections.pop(chunk, None)
                task = partial(self._project_result, chunk, np.asarray(payload, np.uint8), digests[chunk])
                effects.append(Compute(self.context.key(Step.PROJECT, chunk), task, payload.nbytes))
        return effects

    def _project_result(self, chunk: int, result: Bytes, digest: bytes) -> tuple[Words, bytes]:
        return self._projector.of_sum(chunk, result, self._survivors), digest

    def take(self, chunk: int, projection: Words, digest: bytes) -> None:
        """Keep the projection of the result with this digest, unless another result has replaced it."""
        if self._digests.get(chunk) == digest:
            self._projections[chunk] = projection

    def of_sum(self, chunks: Sequence[int]) -> Words | None:
        """Return the projection of all survivors' updates over these chunks; None until all are computed."""
        if not all(chunk in self._projections for chunk in chunks):
            return None
        return add_up([self._projections[chunk] for chunk in chunks])
