"""The exchange of checksums: what this peer signs and computes for the check of a sum.

Once the results of a run are here, each survivor signs a challenge, computes its checksums, and signs them
(`Products`). A peer that is not in the sum signs nothing, and only computes the checksums of the results.
"""

import hashlib
from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import partial

import numpy as np

from p2pfl.core.machine import Compute, Effect
from p2pfl.core.statements import DIGEST_BYTES, Adopted, Content, Products, Result
from p2pfl.crypto.masking.masked_vector import MaskedVector
from p2pfl.gossip.round import plain_sum
from p2pfl.gossip.round.chunks import Checksums
from p2pfl.gossip.round.deadlines import VERDICT_STAGES, Wait
from p2pfl.gossip.round.masked_checksums import OwnUpload, SignersUpload, multiply
from p2pfl.gossip.round.masking.session_secrets import Secrets
from p2pfl.gossip.round.payloads.chunk_store import ChunkStore
from p2pfl.gossip.round.second_vote import unmasking_statements
from p2pfl.gossip.round.steps import Step
from p2pfl.gossip.round.sum_check import CHALLENGES, CHECKSUMS, RECOUNTS, Finding, challenge_key, is_bound, verdict_of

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
            work = _checksum_work(self.holdings, chunk, key, signer, masked, self._secrets)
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
        is_late = is_time_over or _are_silent_gone(self.holdings, CHALLENGES[self.run], Wait.CHALLENGERS_GONE, self.run)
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
        return _is_waiting_useless(self.holdings, self.run)


def _is_waiting_useless(holdings: ChunkStore, run: int) -> bool:
    """Return whether the survivors whose checksums are missing are gone, or faster members have moved on.

    Others may have measured much shorter timeouts. If this peer always waited in full, it would fall behind them.
    """
    return (
        _are_silent_gone(holdings, CHECKSUMS[run], Wait.CHECKSUMMERS_GONE, run)
        or _have_others_adopted(holdings, run)
        or _do_others_recount(holdings, run)
    )


def _are_silent_gone(holdings: ChunkStore, kind: type[Content], timer: Wait, run: int) -> bool:
    """Return whether all survivors that have not signed this kind of statement gave no sign of life for a stage."""
    context = holdings.context
    signed = context.statements.signed(kind, holdings.enrolled.id)
    silent = [who for who in holdings.survivors if who not in signed and who != context.terms.me]
    return context.are_gone(silent, timer, run)


def _have_others_adopted(holdings: ChunkStore, run: int) -> bool:
    """Return whether so many members adopted a sum, a stage or more ago, that one of them is honest.

    They would begin the next round without this peer.
    """
    context = holdings.context
    adopters = context.statements.of(Adopted, holdings.enrolled.id).keys() & holdings.enrolled.members
    are_enough = context.is_recounted and len(adopters) > max(1, context.terms.colluders)
    return context.deadlines.lasts(Wait.OTHERS_ADOPTED, are_enough, context.deadlines.step_timeout, run)


def _do_others_recount(holdings: ChunkStore, run: int) -> bool:
    """Return whether only one survivor's checksums are missing, and another member has already recounted.

    That member would give up a right sum if this peer were too slow to confirm it.
    """
    if not holdings.context.is_recounted:
        return False
    statements = holdings.context.statements
    session = holdings.enrolled.id
    silent = set(holdings.survivors) - statements.signed(CHECKSUMS[run], session).keys()
    recounters = statements.signed(RECOUNTS[run], session).keys()
    return len(silent) == 1 and bool(recounters - silent)


def _checksum_work(
    holdings: ChunkStore, chunk: int, key: bytes, signer: int, masked: MaskedVector | None, secrets: Secrets | None
) -> Callable[[], Checksums]:
    """Return the computation of a chunk's checksums.

    Args:
        holdings: the session's payloads, with the chunk's result among the unchecked ones.
        chunk: the chunk's number.
        key: the seed of the random numbers by which a checksum multiplies the chunk.
        signer: who counts as the signer of the result.
        masked: the own vector under its masks; None unless it is in a masked sum.
        secrets: this peer's secrets; None without masks, or if it only follows the session.
    """
    masks = holdings.context.masks
    ring = holdings.enrolled.format.ring
    if masks is None or ring is None:
        return _plain_work(holdings, chunk, key, signer)
    layout = holdings.enrolled.format.layout
    result = np.asarray(holdings.results.unchecked[chunk], np.uint8)
    own_upload = None
    signers_upload = None
    if masked is not None and secrets is not None:
        own_upload = _own_upload(holdings, chunk, signer, masked, secrets)
        signers_upload = _signers_upload(holdings, chunk, signer, secrets)
    return partial(multiply, masks.suite, layout, chunk, key, result, own_upload, signers_upload)


def _plain_work(holdings: ChunkStore, chunk: int, key: bytes, signer: int) -> Callable[[], Checksums]:
    """Return that computation for a sum in the clear."""
    terms = holdings.context.terms
    if terms.takes_median:
        # A median is not linear, so members compute it again instead. Calling this class gives empty checksums.
        return Checksums
    signers_upload = None
    if holdings.other_holder(chunk, signer) == terms.me and holdings.uploads.is_whole(chunk, signer):
        signers_upload = holdings.uploads.hashed[chunk, signer].payload
    form = holdings.enrolled.format
    result = holdings.results.unchecked[chunk]
    own_upload = holdings.uploads.sent.get(chunk)
    return partial(plain_sum.multiply, form, chunk, len(holdings.survivors), key, result, own_upload, signers_upload)


def _own_upload(
    holdings: ChunkStore, chunk: int, signer: int, masked: MaskedVector, secrets: Secrets
) -> OwnUpload | None:
    """Return the inputs for the checksum of this peer's upload; None if the witness publishes that in its place.

    Each pair of survivors shares a mask, which hides their checksums and cancels in the sum of all. Usually the mask
    gives a short *pad*, which one of the two adds to its checksum, and the other subtracts.

    The masks shared with the signer are the exception. The witness cannot take them off the signer's upload, so the
    checksum that it publishes includes them. To cancel that, each other survivor computes its own checksum over a chunk
    that *keeps* the mask shared with the signer.
    """
    survivors = holdings.survivors
    witness = holdings.other_holder(chunk, signer)
    if not is_bound(survivors, signer, witness):
        # The signer or the witness is no survivor. So each survivor publishes its own checksum.
        return OwnUpload(masked, kept_masks=(), pad_masks=secrets.shared(survivors))
    if holdings.context.terms.me == signer:
        return None
    others = [who for who in survivors if who != signer]
    return OwnUpload(masked, kept_masks=secrets.shared([signer]), pad_masks=secrets.shared(others))


def _signers_upload(holdings: ChunkStore, chunk: int, signer: int, secrets: Secrets) -> SignersUpload | None:
    """Return the upload of a result's signer, if this peer is the witness and can compute its checksum."""
    certificate = holdings.certificate  # the members' votes on who the survivors are
    if certificate is None or signer not in certificate.survivors:
        return None
    is_witness = holdings.other_holder(chunk, signer) == holdings.context.terms.me
    if not is_witness or not holdings.uploads.is_whole(chunk, signer):
        return None
    # From the secrets that members revealed for unmasking, get the masks to take off the signer's upload.
    reveals, returned = unmasking_statements(holdings.context.statements, certificate)
    masks = secrets.recovery.leftover(reveals, returned, of=signer)
    if masks is None:
        return None
    return SignersUpload(np.asarray(holdings.uploads.hashed[chunk, signer].payload, np.uint8), masks)
