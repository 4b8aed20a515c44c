"""The exchange of checksums: what this peer signs and computes for the check of a sum, and how long it waits.

Vectors are summed in chunks, and a chunk's signed sum is its *result*. The members in the sum are its *survivors*.
`check.py` drives one `Exchange` through at most two *runs*; the second is for results that replace refuted ones.
Once the results of a run are here, it has three steps:

1. `_challenge`: each survivor signs a nonce, in its *challenge*.
2. `_multiply`: all nonces together give random words. A checksum is a chunk's inner product with these.
3. `_sign_checksums`: each survivor signs its checksums, in a statement called `Products`.

A peer that is not in the sum signs nothing, and only computes the checksums of the results. The mathematics is in
`p2pfl.gossip.round.audit`. Deadlines are counted in *stages*, the usual wait for an answer.
"""

import hashlib
from collections.abc import Mapping
from dataclasses import replace

from p2pfl.core.machine import Compute, Effect
from p2pfl.core.statements import DIGEST_BYTES, Adopted, Content, Products, Result
from p2pfl.crypto.masking.masked_vector import MaskedVector
from p2pfl.gossip.round.audit import CHALLENGES, CHECKSUMS, RECOUNTS, Finding, challenge_key, verdict_of
from p2pfl.gossip.round.checks.checksum_work import checksum_work
from p2pfl.gossip.round.chunks import Checksums
from p2pfl.gossip.round.deadlines import VERDICT_STAGES, Wait
from p2pfl.gossip.round.masking.session_secrets import Secrets
from p2pfl.gossip.round.payloads.holdings import Holdings
from p2pfl.gossip.round.steps import Step

FIRST_RUN, SECOND_RUN = 0, 1

MULTIPLY = Step.MULTIPLY, Step.MULTIPLY_AGAIN
"""By run, the name of its computations."""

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

    def __init__(self, holdings: Holdings, secrets: Secrets | None) -> None:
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
        """Chunks that the others check in their second run and this peer, which came later, in its first."""

    def begin_run(self, chunks: set[int], waited: float) -> None:
        """Begin to check these chunks. Others may get the results as much later as this peer has `waited` for them."""
        self.chunks = chunks
        for wait, stages in ((Wait.CHECKSUMS, CHECKSUM_STAGES), (Wait.VERDICTS, VERDICT_STAGES)):
            seconds = waited + stages * self.context.deadlines.stage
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
        signed = context.statements.signed(Result, session)
        # A bit for each chunk whose result here is not signed by its aggregator.
        by_deputy = sum(1 << chunk for chunk, each in signed.items() if each.signer != self.enrolled.holders(chunk)[0])
        challenge = kind(context.terms.round, session, self.holdings.results.digests(), bytes(DIGEST_BYTES), by_deputy)
        if context.masks is None:
            # A sum in the clear has no source of entropy. But nobody can predict a signature that is never sent.
            nonce = hashlib.sha256(context.sign(challenge).signature).digest()
        else:
            nonce = context.masks.entropy(DIGEST_BYTES)
        return context.publish(replace(challenge, nonce=nonce))

    def _has_signed(self, kind: type[Content]) -> bool:
        return self.context.terms.me in self.context.statements.signed(kind, self.enrolled.id)

    def _multiply(self, pending: set[int], masked: MaskedVector | None, *, is_in_sum: bool) -> list[Effect]:
        """Start to compute the checksums of each chunk whose random words are known. `multiplied` takes them."""
        effects: list[Effect] = []
        for chunk in sorted(pending - self.signers.keys()):
            key_and_signer = self._key_and_signer(chunk, self.run)
            if key_and_signer is None and not is_in_sum:  # The others may be in their second run.
                key_and_signer = self._key_and_signer(chunk, SECOND_RUN)
                if key_and_signer is not None:
                    self._of_second_run.add(chunk)
            if key_and_signer is None:
                continue
            if self.holdings.awaits_center():  # This peer needs the upload of a star's center for its checksums.
                continue
            key, signer = key_and_signer
            self.signers[chunk] = signer
            size = 2 * self.holdings.results.unchecked[chunk].nbytes
            work = checksum_work(self.holdings, chunk, key, signer, masked, self._secrets)
            effects.append(Compute(self.context.key(MULTIPLY[self.run], chunk), work, size))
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
        is_late = is_time_over or self._are_silent_gone(Wait.CHALLENGERS_GONE, CHALLENGES[self.run])
        are_all_computed = computed.keys() >= pending
        if not are_all_computed and not is_late:
            return []
        by_chunk = [computed.get(chunk, Checksums()) for chunk in self.holdings.chunks]  # empty if not computed
        own = tuple(each.own for each in by_chunk)
        of_signers = tuple(each.signer for each in by_chunk)  # what this peer computes in place of results' signers
        return self.context.publish(kind(self.context.terms.round, self.enrolled.id, own, of_signers))

    # What the checksums show

    def signer(self, chunk: int) -> int:
        """Return who counts as the signer of a chunk's result in this run."""
        signed = self.context.statements.signed(Result, self.enrolled.id)[chunk]
        return self.signers.get(chunk, signed.signer)

    def products(self, chunk: int) -> Mapping[int, Products]:
        """Return, by member, the signed checksums with which this run compares a chunk's result."""
        run = SECOND_RUN if chunk in self._of_second_run else self.run
        return self.context.statements.of(CHECKSUMS[run], self.enrolled.id)

    def finding(self, chunk: int, signer: int, run: int, products: Mapping[int, Products]) -> Finding | None:
        """Compare signed checksums with the one that this peer computed of the result; None if one is missing."""
        ring = self.enrolled.format.ring
        bits = None if ring is None else ring.bits  # A sum in the clear has no ring.
        computed = self._computed[run].get(chunk)
        of_result = None if computed is None else computed.result
        other = self.holdings.other_holder(chunk, signer)
        return verdict_of(bits, chunk, signer, other, self.holdings.survivors, products, of_result)

    # The wait for the others' checksums

    def is_time_over(self, *, is_in_sum: bool) -> bool:
        """Return whether checksums that are still missing are waited for no more."""
        kind = CHECKSUMS[self.run]
        if self.context.deadlines.is_over(Wait.VERDICTS, self.run):
            return True
        if is_in_sum and not self._has_signed(kind):
            return False
        return (
            self._are_silent_gone(Wait.TELLERS_GONE, kind) or self._have_others_adopted() or self._do_others_recount()
        )

    def _are_silent_gone(self, wait: Wait, kind: type[Content]) -> bool:
        """Return whether all survivors that have not signed this kind of statement were gone for a stage."""
        signed = self.context.statements.signed(kind, self.enrolled.id)
        silent = [who for who in self.holdings.survivors if who not in signed and who != self.context.terms.me]
        return self.context.are_gone(silent, wait, self.run)

    @property
    def _follows_faster_members(self) -> bool:
        """Whether the charter's protections let this peer cut its wait short when faster members have moved on."""
        return self.context.is_recounted and self.context.terms.guards.keeps_step

    def _have_others_adopted(self) -> bool:
        """Return whether more members than may collude signed what they adopted at least a stage ago.

        Their stages may be much shorter than this peer's, and they would begin the next session without it.
        """
        context = self.context
        terms = self.context.terms
        adopters = context.statements.of(Adopted, self.enrolled.id).keys() & self.enrolled.members
        are_enough = self._follows_faster_members and len(adopters) > max(1, terms.colluders)
        return context.deadlines.lasts(Wait.OTHERS_ADOPTED, are_enough, context.deadlines.stage, self.run)

    def _do_others_recount(self) -> bool:
        """Return whether only one survivor's checksums are missing, and another member has already recounted.

        That member may have much shorter stages than this peer, and would give up a result that this peer is too slow
        to confirm.
        """
        if not self._follows_faster_members:
            return False
        statements = self.context.statements
        session = self.enrolled.id
        silent = set(self.holdings.survivors) - statements.signed(CHECKSUMS[self.run], session).keys()
        recounters = statements.signed(RECOUNTS[self.run], session).keys()
        return len(silent) == 1 and bool(recounters - silent)
