"""The exchange of checksums: what this peer signs and computes for the check of a sum.

Vectors are summed in chunks. A chunk's *result* is its sum, signed by the chunk's *aggregator* or, if that fails, by
its *deputy*. The members whose vectors are in the sum are its *survivors*.

`check.py` drives one `Exchange` through at most two *runs*; the second is for results that replace refuted ones.
Once the results of a run are here, it has three steps:

1. `_challenge`: each survivor signs a nonce, in its *challenge*.
2. `_multiply`: all nonces together give random words. A checksum is a chunk's inner product with these.
3. `_sign_checksums`: each survivor signs its checksums, in a statement called `Products`.

A peer that is not in the sum signs nothing, and only computes the checksums of the results. The mathematics is in
`p2pfl.gossip.round.sum_check`. Deadlines are counted in *stages*, the usual wait for an answer.
"""

import hashlib
from collections.abc import Mapping
from dataclasses import replace

from p2pfl.core.machine import Compute, Effect
from p2pfl.core.statements import DIGEST_BYTES, Content, Products, Result
from p2pfl.crypto.masking.masked_vector import MaskedVector
from p2pfl.gossip.round.checks.checksum_wait import are_silent_gone, is_waiting_useless
from p2pfl.gossip.round.checks.checksum_work import checksum_work
from p2pfl.gossip.round.chunks import Checksums
from p2pfl.gossip.round.deadlines import VERDICT_STAGES, Wait
from p2pfl.gossip.round.masking.session_secrets import Secrets
from p2pfl.gossip.round.payloads.chunk_store import ChunkStore
from p2pfl.gossip.round.steps import Step
from p2pfl.gossip.round.sum_check import CHALLENGES, CHECKSUMS, Finding, challenge_key, verdict_of

FIRST_RUN, SECOND_RUN = 0, 1

MULTIPLY = Step.MULTIPLY, Step.MULTIPLY_AGAIN
"""By run, the name of its computations. `CHALLENGES` and `CHECKSUMS` likewise have its kinds of statements."""

CHECKSUM_STAGES = 6
"""Stages after which a survivor signs the checksums that it has, even if it could not compute all of them."""


class Exchange:
    """One peer's part in the exchange of checksums for one sum.

    Attributes:
        run: `FIRST_RUN` or `SECOND_RUN`.
        chunks: the chunks that this run checks; None while their results are awaited.
        signers: by chunk, the signer of its result, once its random words are known. Two members may have signed the
            same result; then the survivors' challenges decide which of them counts, so that all agree.
    """

    def __init__(self, holdings: ChunkStore, secrets: Secrets | None) -> None:
        self.context = holdings.context
        self.holdings = holdings
        self.enrolled = holdings.enrolled
        self.run = FIRST_RUN
        self.chunks: set[int] | None = None
        self.signers: dict[int, int] = {}
        self._secrets = secrets
        self._computed: dict[int, dict[int, Checksums]] = {FIRST_RUN: {}, SECOND_RUN: {}}
        """By run and chunk, the checksums that this peer has computed."""
        self._of_second_run: set[int] = set()
        """At a peer that is not in the sum: the chunks whose first result it has missed. It checks the replacement in
        its own first run, against the statements of the survivors' second run."""

    def begin_run(self, chunks: set[int], waited: float) -> None:
        """Begin to check these chunks, and set the deadlines.

        `waited` is the seconds for which this peer has waited for the results. Other members may wait as long again, so
        the deadlines are later by that much.
        """
        self.chunks = chunks
        for wait, stages in ((Wait.CHECKSUMS, CHECKSUM_STAGES), (Wait.VERDICTS, VERDICT_STAGES)):
            seconds = waited + stages * self.context.deadlines.step_timeout
            # While payloads still come in, the deadline is put off by at most the time for half a vector.
            self.context.set_for_transfer(wait, self.enrolled, seconds, vectors=0.5, run=self.run)

    def go_to_second_run(self) -> None:
        """End the first run, and await the results that replace refuted ones."""
        self.run = SECOND_RUN
        self.chunks = None
        self.signers = {}

    def retire(self) -> None:
        """Forget the secrets."""
        self._secrets = None

    # The three steps

    def advance(self, pending: set[int], masked: MaskedVector | None, *, is_in_sum: bool) -> list[Effect]:
        """Make each step of this run that has become possible.

        Args:
            pending: the chunks of this run on which nothing is decided.
            masked: this peer's vector under its masks; None unless it is in a masked sum.
            is_in_sum: whether this peer is a survivor.
        """
        if not is_in_sum:
            return self._multiply(pending, masked, is_in_sum=False)
        return self._challenge() + self._multiply(pending, masked, is_in_sum=True) + self._sign_checksums(pending)

    def _challenge(self) -> list[Effect]:
        """Sign a nonce, which goes into the random words."""
        context = self.context
        session = self.enrolled.id
        kind = CHALLENGES[self.run]
        if self._has_signed(kind):
            return []
        digests = self.holdings.results.digests()
        challenge = kind(context.terms.round, session, digests, nonce=bytes(DIGEST_BYTES), by_deputy=self._by_deputy())
        if context.masks is None:
            # A sum in the clear has no source of entropy. So sign the challenge while its nonce is still zeros: that
            # signature is never sent, and nobody can predict it.
            nonce = hashlib.sha256(context.sign(challenge).signature).digest()
        else:
            nonce = context.masks.entropy(DIGEST_BYTES)
        return context.publish(replace(challenge, nonce=nonce))

    def _by_deputy(self) -> int:
        """Return a bit mask: bit i is set if the result of chunk i that this peer has is signed by the deputy."""
        bits = 0
        for chunk, result in self.context.statements.signed(Result, self.enrolled.id).items():
            aggregator, _ = self.enrolled.holders(chunk)
            if result.signer != aggregator:
                bits |= 1 << chunk
        return bits

    def _has_signed(self, kind: type[Content]) -> bool:
        return self.context.terms.me in self.context.statements.signed(kind, self.enrolled.id)

    def _multiply(self, pending: set[int], masked: MaskedVector | None, *, is_in_sum: bool) -> list[Effect]:
        """Start to compute the checksums of each chunk whose random words are known. `multiplied` takes them."""
        effects: list[Effect] = []
        for chunk in sorted(pending - self.signers.keys()):
            key_and_signer = self._key_and_signer(chunk, self.run)
            if key_and_signer is None and not is_in_sum:  # The survivors may be in their second run already.
                key_and_signer = self._key_and_signer(chunk, SECOND_RUN)
                if key_and_signer is not None:
                    self._of_second_run.add(chunk)
            if key_and_signer is None:
                continue
            # In a star, one center sums for all. If this peer has to compute the checksum of the center's own vector,
            # it waits until that vector is here.
            if self.holdings.awaits_center():
                continue
            key, signer = key_and_signer
            self.signers[chunk] = signer
            bytes_read = 2 * self.holdings.results.unchecked[chunk].nbytes  # the result, and this peer's own chunk
            work = checksum_work(self.holdings, chunk, key, signer, masked, self._secrets)
            effects.append(Compute(self.context.key(MULTIPLY[self.run], chunk), work, bytes_read))
        return effects

    def _key_and_signer(self, chunk: int, run: int) -> tuple[bytes, int] | None:
        """Return the key of a chunk's random words and the result's signer; None until they are known."""
        session = self.enrolled.id
        statements = self.context.statements
        result = statements.of(Result, session).get(chunk)
        if result is None:
            return None
        suite = None if self.context.masks is None else self.context.masks.suite
        holders = self.enrolled.holders(chunk)
        return challenge_key(suite, session, run, result, self.holdings.survivors, holders, statements)

    def multiplied(self, chunk: int, checksums: Checksums) -> None:
        """Take the checksums of a chunk of this run."""
        self._computed[self.run][chunk] = checksums

    def _sign_checksums(self, pending: set[int]) -> list[Effect]:
        """Sign the checksums once all are computed, or those that are when the time is over."""
        kind = CHECKSUMS[self.run]
        computed = self._computed[self.run]
        if self._has_signed(kind):
            return []
        is_time_over = self.context.deadlines.is_over(Wait.CHECKSUMS, self.run)
        is_late = is_time_over or are_silent_gone(self.holdings, CHALLENGES[self.run], Wait.CHALLENGERS_GONE, self.run)
        are_all_computed = computed.keys() >= pending
        if not are_all_computed and not is_late:
            return []
        by_chunk = [computed.get(chunk, Checksums()) for chunk in self.holdings.chunks]  # empty if not computed
        own = tuple(each.own for each in by_chunk)
        # A result's signer could fit its own checksum to a false sum, so another holder of its chunk computes that.
        of_signers = tuple(each.signer for each in by_chunk)
        return self.context.publish(kind(self.context.terms.round, self.enrolled.id, own, of_signers))

    # What the checksums show

    def signer(self, chunk: int) -> int:
        """Return who counts as the signer of a chunk's result in this run."""
        signed = self.context.statements.signed(Result, self.enrolled.id)[chunk]
        return self.signers.get(chunk, signed.signer)

    def signed_checksums(self, chunk: int) -> Mapping[int, Products]:
        """Return, by member, the signed checksums with which this run compares a chunk's result."""
        run = SECOND_RUN if chunk in self._of_second_run else self.run
        return self.context.statements.of(CHECKSUMS[run], self.enrolled.id)

    def finding(self, chunk: int, signer: int, run: int, checksums: Mapping[int, Products]) -> Finding | None:
        """Compare signed checksums with the one that this peer computed of the result; None if one is missing."""
        ring = self.enrolled.format.ring
        bits = None if ring is None else ring.bits  # A sum in the clear has no ring.
        computed = self._computed[run].get(chunk)
        of_result = None if computed is None else computed.result
        other = self.holdings.other_holder(chunk, signer)
        return verdict_of(bits, chunk, signer, other, self.holdings.survivors, checksums, of_result)

    def is_time_over(self, *, is_in_sum: bool) -> bool:
        """Return whether this peer stops waiting for the checksums that are still missing."""
        if self.context.deadlines.is_over(Wait.VERDICTS, self.run):
            return True
        if is_in_sum and not self._has_signed(CHECKSUMS[self.run]):  # The others still need this peer's own.
            return False
        return is_waiting_useless(self.holdings, self.run)
