"""Check: find out by checksums whether the results are the sums, before anybody adopts them.

The members whose vectors are in a sum are its *survivors*. The vectors are summed in chunks. Two members may sum a
chunk and sign that *result*: its aggregator and its deputy, the chunk's *holders*. The signer of a result could hide a
false sum in its own checksum, so the other holder, which has the signer's upload, computes that checksum in its place.
`p2pfl.gossip.round.audit` has the mathematics. Deadlines are counted in *stages*, the usual wait for an answer.

`summation.py` calls `Check.advance` after each input. A *run* of the check waits until its results are here. Then:

1. `_challenge`: each survivor signs a nonce.
2. `_multiply`: all nonces together give random words. A checksum is a chunk's inner product with these.
3. `_tell_checksums`: each survivor signs its checksums.
4. `_judge`: the survivors' checksums must add up to that of the result.

Ordinarily they do, and the check ends after the first run. A chunk is `pending` until it leaves the run:

    with a verdict    `close`: it is in `holdings.verdicts`, and its result is decoded unless the verdict is `LOST`
    refuted           `_refute`: it is in `holdings.refuted`. The deputy sums the chunk again, for a second run
    in doubt          it is in `Check.doubts`. Members *recount* it: they compare the result with the uploads
                      themselves. Then `recount.py` or `star_recount.py` calls `close` or `give_up`

If checksums are wrong or missing, the charter decides which way a chunk goes. It is put in doubt in a group that
recounts (`context.is_recounted`), and in a *star*, where one center sums everything, if that center has to show the
uploads (`context.are_uploads_shown`). Without either protection, a result with wrong checksums is refuted at once.

A peer stores one result for each chunk, the *held* one. A signed result that differs from it is a *rival*. Whatever
this peer found, a result counts once enough others have checked it (`settle`).
"""

import hashlib
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from typing import NamedTuple

from p2pfl.core.machine import Compute, Effect
from p2pfl.core.statements import (
    DIGEST_BYTES,
    Acknowledged,
    Adopted,
    Content,
    Products,
    Result,
    Statement,
)
from p2pfl.crypto.masking.masked_vector import MaskedVector
from p2pfl.gossip.round.audit import (
    CHALLENGES,
    CHECKSUMS,
    RECOUNTS,
    Finding,
    challenge_key,
    has_digest_of,
    is_bound,
    is_own_part_missing,
    verdict_of,
)
from p2pfl.gossip.round.check_verdicts import Refuted, Verdict
from p2pfl.gossip.round.checks.checksum_work import checksum_work
from p2pfl.gossip.round.chunks import Checksums, Hashed
from p2pfl.gossip.round.context import Context
from p2pfl.gossip.round.deadlines import VERDICT_STAGES, Wait
from p2pfl.gossip.round.holdings import Holdings
from p2pfl.gossip.round.session_secrets import Secrets
from p2pfl.gossip.round.statement_store import content_as
from p2pfl.gossip.round.steps import Step

MULTIPLY = Step.MULTIPLY, Step.MULTIPLY_AGAIN
"""The computations of the two runs."""

FIRST_RUN, SECOND_RUN = 0, 1

CHECKSUM_STAGES = 6
"""Stages after which a survivor signs the checksums that it has, even if it could not compute all of them."""


class Doubt(NamedTuple):
    """A result that checksums did not settle: its signer as in `_Run.signers`, and the run that checked it."""

    signer: int
    run: int


@dataclass
class _Run:
    """One run of the check.

    Attributes:
        number: `FIRST_RUN` or `SECOND_RUN`.
        began_at: when this peer began to wait for the results; None before.
        chunks: the chunks that it checks; None while their results are awaited.
        signers: by chunk, the signer of its result, once its random words are known. Both holders may have signed the
            same result; then the survivors' challenges decide which of them counts, so that all agree.
        checksums: by chunk, the checksums that are computed.
    """

    number: int
    began_at: float | None = None
    chunks: set[int] | None = None
    signers: dict[int, int] = field(default_factory=dict)
    checksums: dict[int, Checksums] = field(default_factory=dict)


class Check:
    """The stage between the sums and their adoption.

    A peer whose vector is not in the sum checks the results, too, but signs nothing.

    Attributes:
        context: what all stages of the round share: terms, signed statements and deadlines.
        holdings: the session's uploads and results, with the verdicts on them.
        enrolled: the session, which is one attempt at the sum: its id, its members, and the holders of each chunk.
    """

    def __init__(self, context: Context, holdings: Holdings, secrets: Secrets | None) -> None:
        self.context = context
        self.holdings = holdings
        self.enrolled = holdings.enrolled
        self._secrets = secrets
        self._masked: MaskedVector | None = None
        self._is_in_sum = False
        """Whether the own vector is in the sum; else this peer only looks on."""
        self._run = _Run(FIRST_RUN)
        self._of_second_run: set[int] = set()
        """Chunks that the others check in their second run and this peer, which came later, in its first."""
        self._rivals: dict[int, Statement] = {}
        """By chunk, a signed result that contradicts the one that is held."""
        self.doubts: dict[int, Doubt] = {}
        """The chunks that checksums did not settle; `recount` decides on these."""
        self.contradicted: set[int] = set()
        """Those of them whose result is contradicted by checksums or witnesses: somebody has lied."""
        self.withheld: set[int] = set()
        """The chunks in doubt whose check lacks a part that their signer may have kept back."""
        self._result_checksums: dict[tuple[int, int], bytes] = {}
        """By run and chunk, the checksum of the result, in case the survivors' checksums come late."""
        self._evidence: dict[int, list[Statement]] = {}
        """By chunk, the results that were refuted or contradicted, for members that hold another one."""

    # One run

    def advance(
        self,
        masked: MaskedVector | None,
        decode: Callable[[], list[Effect]],
        is_hopeless: Callable[[], bool],
        *,
        is_in_sum: bool = False,
    ) -> list[Effect]:
        """Check the results that are here, once all are; then those that replace refuted ones.

        Args:
            masked: this peer's vector under its masks; None if it is not in the sum, or the sum has no masks.
            decode: decodes results that passed the check.
            is_hopeless: tells whether missing results will never come.
            is_in_sum: for a sum without masks, whether this peer's vector is in it.
        """
        context = self.context
        holdings = self.holdings
        deadlines = self.context.deadlines
        if not context.is_checked or holdings.certificate is None or self.is_over:
            return []
        self._masked = masked
        self._is_in_sum = is_in_sum if context.masks is None else masked is not None
        if self._run.began_at is None:
            self._run.began_at = deadlines.now
        effects = [*self._take_rivals(), *self._show_rivals()]
        if self._run.chunks is None:  # This run has not begun.
            awaited = self._awaited_chunks()
            arrived = awaited & holdings.unchecked.keys()
            # Wait for all results: a holder that saw the nonces before it signed could make a false sum pass.
            if arrived != awaited and not deadlines.is_over(Wait.RESULTS) and not is_hopeless():
                return effects
            if not arrived:
                self._end_run()
                return effects
            self._begin_run(arrived, waited=deadlines.now - self._run.began_at)
        effects += [*self._challenge(), *self._multiply(), *self._tell_checksums(), *self._judge()]
        if not self.pending:
            self._end_run()
        return effects + decode()

    def _awaited_chunks(self) -> set[int]:
        """Return the chunks that this run has to check. What replaces a refuted result is left to the second."""
        undecided = set(self.holdings.chunks) - self.holdings.verdicts.keys() - self.doubts.keys()
        return undecided - self.holdings.refuted.keys() if self._run.number == FIRST_RUN else undecided

    def _begin_run(self, chunks: set[int], waited: float) -> None:
        """Begin to check these chunks. Others may get the results as much later as this peer has `waited` for them."""
        self._run.chunks = chunks
        for wait, stages in ((Wait.CHECKSUMS, CHECKSUM_STAGES), (Wait.VERDICTS, VERDICT_STAGES)):
            seconds = waited + stages * self.context.deadlines.stage
            # While payloads still come in, the deadline is put off by at most the time for half a vector.
            self.context.set_for_transfer(wait, self.enrolled, seconds, vectors=0.5, run=self._run.number)

    @property
    def pending(self) -> set[int]:
        """The chunks that are being checked."""
        return (self._run.chunks or set()) - self.holdings.verdicts.keys() - self.doubts.keys()

    def lacks_challenges(self, chunk: int) -> bool:
        """Return whether a result is here to be checked, and its random words are not known."""
        return chunk in self.pending and chunk not in self._run.signers

    def is_judged(self, run: int) -> bool:
        """Return whether a run of the check is over."""
        return self._run.number > run or (self._run.number == run and self._run.chunks is not None and not self.pending)

    @property
    def is_over(self) -> bool:
        """Whether all chunks have a verdict."""
        return len(self.holdings.verdicts) == len(self.holdings.chunks)

    def _end_run(self) -> None:
        """Go on to the second run. That is the last one, so it stays the current run when it ends."""
        if self._run.number == FIRST_RUN:
            self._run = _Run(SECOND_RUN)

    def _challenge(self) -> list[Effect]:
        """Sign a nonce, which goes into the random words."""
        context = self.context
        session = self.enrolled.id
        kind = CHALLENGES[self._run.number]
        if not self._is_in_sum or self._has_signed(kind):
            return []
        signed = context.statements.signed(Result, session)
        # A bit for each chunk whose result here is not signed by its aggregator.
        by_deputy = sum(1 << chunk for chunk, each in signed.items() if each.signer != self.enrolled.holders(chunk)[0])
        challenge = kind(context.terms.round, session, self.holdings.result_digests(), bytes(DIGEST_BYTES), by_deputy)
        if context.masks is None:
            # A sum in the clear has no source of entropy. But nobody can predict a signature that is never sent.
            nonce = hashlib.sha256(context.sign(challenge).signature).digest()
        else:
            nonce = context.masks.entropy(DIGEST_BYTES)
        return context.publish(replace(challenge, nonce=nonce))

    def _has_signed(self, kind: type[Content]) -> bool:
        return self.context.terms.me in self.context.statements.signed(kind, self.enrolled.id)

    def _multiply(self) -> list[Effect]:
        """Start to compute the checksums of each chunk whose random words are known. `multiplied` takes them."""
        context = self.context
        effects: list[Effect] = []
        for chunk in sorted(self.pending - self._run.signers.keys()):
            key_and_signer = self._key_and_signer(chunk, self._run.number)
            if key_and_signer is None and not self._is_in_sum:
                # The others may be in their second run; see `_of_second_run`.
                key_and_signer = self._key_and_signer(chunk, SECOND_RUN)
                if key_and_signer is not None:
                    self._of_second_run.add(chunk)
            if key_and_signer is None:
                continue
            key, signer = key_and_signer
            if self.holdings.awaits_center():  # This peer computes the center's checksum, and lacks its upload.
                continue
            self._run.signers[chunk] = signer
            size = 2 * self.holdings.unchecked[chunk].nbytes
            work = checksum_work(self.holdings, chunk, key, signer, self._masked, self._secrets)
            effects.append(Compute(context.key(MULTIPLY[self._run.number], chunk), work, size))
        return effects

    @property
    def _bits(self) -> int | None:
        """The size of the masked words; None for a sum in the clear."""
        ring = self.enrolled.format.ring
        return None if ring is None else ring.bits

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

    def multiplied(self, step: str, chunk: int, checksums: Checksums) -> None:
        """Take the checksums of a chunk, unless the run that needed them is over."""
        if step == MULTIPLY[self._run.number] and chunk in self.pending:
            self._run.checksums[chunk] = checksums
            self._result_checksums[self._run.number, chunk] = checksums.result

    def _tell_checksums(self) -> list[Effect]:
        """Sign the checksums once all are computed, or those that are when the time is over."""
        kind = CHECKSUMS[self._run.number]
        deadlines = self.context.deadlines
        chunks = self.holdings.chunks
        if not self._is_in_sum or self._has_signed(kind):
            return []
        is_time_over = deadlines.is_over(Wait.CHECKSUMS, self._run.number)
        is_late = is_time_over or self._are_silent_gone(Wait.CHALLENGERS_GONE, CHALLENGES[self._run.number])
        are_all_computed = self._run.checksums.keys() >= self.pending
        if not are_all_computed and not is_late:
            return []
        by_chunk = [self._run.checksums.get(chunk, Checksums()) for chunk in chunks]  # empty if not computed
        own = tuple(each.own for each in by_chunk)
        of_signers = tuple(each.signer for each in by_chunk)  # for the chunks of which this peer is the other holder
        return self.context.publish(kind(self.context.terms.round, self.enrolled.id, own, of_signers))

    def _are_silent_gone(self, wait: Wait, kind: type[Content]) -> bool:
        """Return whether all survivors that have not signed this kind of statement were gone for a stage."""
        signed = self.context.statements.signed(kind, self.enrolled.id)
        silent = [who for who in self.holdings.survivors if who not in signed and who != self.context.terms.me]
        return self.context.are_gone(silent, wait, self._run.number)

    # Verdicts

    def _judge(self) -> list[Effect]:
        """Compare the checksums, and decide on each chunk as far as possible; on all once the time is over."""
        is_time_over = self._is_time_over()
        effects: list[Effect] = []
        for chunk in sorted(self.pending):
            effects += self._judge_chunk(chunk, is_time_over=is_time_over)
        return effects

    def _is_time_over(self) -> bool:
        """Return whether checksums that are still missing are waited for no more."""
        kind = CHECKSUMS[self._run.number]
        has_done_own_part = not self._is_in_sum or self._has_signed(kind)
        if self.context.deadlines.is_over(Wait.VERDICTS, self._run.number):
            return True
        return has_done_own_part and (
            self._are_silent_gone(Wait.TELLERS_GONE, kind)
            or self._have_others_adopted()
            or self._do_others_compare(kind)
        )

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
        return context.deadlines.lasts(Wait.OTHERS_ADOPTED, are_enough, context.deadlines.stage, self._run.number)

    def _do_others_compare(self, kind: type[Content]) -> bool:
        """Return whether only one survivor's checksums are missing, and another member has already recounted.

        That member may have much shorter stages than this peer, and would give up a result that this peer is too slow
        to confirm.
        """
        if not self._follows_faster_members:
            return False
        statements = self.context.statements
        session = self.enrolled.id
        silent = set(self.holdings.survivors) - statements.signed(kind, session).keys()
        recounters = statements.signed(RECOUNTS[self._run.number], session).keys()
        return len(silent) == 1 and bool(recounters - silent)

    def _judge_chunk(self, chunk: int, *, is_time_over: bool) -> list[Effect]:
        """Decide on one chunk, unless checksums are missing and the time for them is not over."""
        context = self.context
        session = self.enrolled.id
        signer = self._run.signers.get(chunk, context.statements.signed(Result, session)[chunk].signer)
        kind = CHECKSUMS[SECOND_RUN] if chunk in self._of_second_run else CHECKSUMS[self._run.number]
        products: Mapping[int, Products] = context.statements.of(kind, session)  # the signed checksums, by member
        checksum = self._run.checksums[chunk].result if chunk in self._run.checksums else None
        other = self.holdings.other_holder(chunk, signer)
        finding = verdict_of(self._bits, chunk, signer, other, self.holdings.survivors, products, checksum)
        if finding is None or finding.verdict is Verdict.INCOMPLETE:
            # Checksums have not come yet (None), or a survivor has said that it cannot compute one (`INCOMPLETE`).
            # Even then, wait for the other holder: it may still say that it does not have the signer's upload.
            awaits_other = other in self.holdings.survivors and other not in products
            if not is_time_over and (finding is None or awaits_other):
                return []
            lacks_only_signers_part = is_own_part_missing(chunk, signer, other, self.holdings.survivors, products)
            is_signers_fault = lacks_only_signers_part and not self._is_excused(signer, other)
            return self._leave_open(chunk, is_signers_fault=is_signers_fault)
        return self._decide(chunk, signer, finding)

    def _decide(self, chunk: int, signer: int, finding: Finding) -> list[Effect]:
        """Accept, doubt or refute a result for which all checksums are here."""
        context = self.context
        if finding.is_consistent:
            # `UNBOUND`: the signer computed its own checksum, and could have hidden an error in it.
            if finding.verdict is Verdict.UNBOUND and context.is_recounted:
                self.doubts[chunk] = Doubt(signer, self._run.number)
            else:
                self.close(chunk, finding.verdict)
            return []
        if context.is_recounted or context.are_uploads_shown:
            # The uploads will show whether the sum or a checksum is false.
            self.doubts[chunk] = Doubt(signer, self._run.number)
            self.contradicted.add(chunk)
            return []
        return self._refute(chunk)

    def _is_excused(self, signer: int, other: int | None) -> bool:
        """Return whether a signer may be honest, although its checksum is the only one that is missing."""
        context = self.context
        if other is not None and is_bound(self.holdings.survivors, signer, other):
            # The other holder had to compute that checksum, and lacks the signer's upload. The signer is excused only
            # if that holder lacks more uploads than liars could withhold, and so has a problem of its own.
            acknowledgement = context.statements.of(Acknowledged, self.enrolled.id).get(other)
            received = () if acknowledgement is None else acknowledgement.uploaders
            missing = set(self.holdings.survivors).difference(received)
            return len(missing) > max(1, context.terms.colluders)
        # The signer had to compute its checksum itself. It is excused if it seems to have died.
        has_gone_on = signer in context.linked and context.is_ahead(signer)
        return not context.is_here(signer) and not has_gone_on

    def _leave_open(self, chunk: int, *, is_signers_fault: bool) -> list[Effect]:
        """End the check of a chunk for which checksums are missing.

        Where members can recount, the chunk is put in doubt. Elsewhere its result counts unchecked, because a survivor
        may simply have died. There are two exceptions, in which it is refuted:

        - The signer may have prevented the check, to hide a false sum.
        - The result replaces a refuted one. A liar may have had the first one refuted, to get this one adopted.
        """
        refuted = self.holdings.refuted.get(chunk)
        is_replacement = refuted is not None and not refuted.is_proven
        if self.context.is_recounted:  # the ordinary case in groups
            signed = self.context.statements.signed(Result, self.enrolled.id)[chunk]
            self.doubts[chunk] = Doubt(self._run.signers.get(chunk, signed.signer), self._run.number)
            if is_signers_fault or self.context.masks is None:  # In the clear, a signer can show all uploads.
                self.withheld.add(chunk)
        elif self.context.are_uploads_shown:  # The center of a star can make any leaf look dead to the others.
            self.doubts[chunk] = Doubt(self.enrolled.aggregators[chunk], self._run.number)
            self.withheld.add(chunk)
        elif is_signers_fault or is_replacement:
            return self._refute(chunk, is_unchecked=is_signers_fault)
        else:
            self.close(chunk, Verdict.INCOMPLETE)
        return []

    def passes_late(self, chunk: int) -> bool:
        """Return whether checksums that came after the deadline show that a result in doubt is the sum."""
        signer, run = self.doubts[chunk]
        products = self.context.statements.of(CHECKSUMS[run], self.enrolled.id)
        other = self.holdings.other_holder(chunk, signer)
        finding = verdict_of(
            self._bits,
            chunk,
            signer,
            other,
            self.holdings.survivors,
            products,
            self._result_checksums.get((run, chunk)),
        )
        return finding == Finding(Verdict.PASSED, is_consistent=True) and chunk in self.holdings.unchecked

    def give_up(self, chunk: int) -> list[Effect]:
        """Give up a result that nobody found to be the sum of the uploads; its deputy may sum the chunk again."""
        if chunk in self.contradicted | self.withheld and chunk not in self.holdings.refuted:
            return self._refute(chunk, is_unchecked=chunk not in self.contradicted, was_first_run=True)
        self.close(chunk, Verdict.LOST)
        return []

    def close(self, chunk: int, verdict: Verdict) -> None:
        """Record the verdict on a chunk, and hand its result on to be decoded."""
        holdings = self.holdings
        doubt = self.doubts.pop(chunk, None)
        if holdings.is_lost(chunk) and verdict is not Verdict.SETTLED:
            return  # The sum may be right, but `lengths.py` has found an update in it that exceeds the allowed norm.
        if doubt is not None and chunk in self.contradicted:  # Somebody lied, so the round's record notes a refutation.
            signed = self.context.statements.of(Result, self.enrolled.id).get(chunk)
            holdings.refuted.setdefault(chunk, Refuted(doubt.signer, b"" if signed is None else signed.digest))
        holdings.verdicts[chunk] = verdict
        holdings.forget(chunk)
        # If members prove the norms of their updates, `lengths.py` hands the results on after that check.
        awaits_lengths = holdings.are_held_back and chunk not in holdings.settled
        if chunk in holdings.unchecked and not awaits_lengths:
            holdings.arrived[chunk] = Hashed(holdings.unchecked.pop(chunk), self.holdings.result_digests()[chunk])

    def _note_refuted(self, chunk: int, refuted: Refuted, evidence: Statement) -> None:
        """Record that a result is refuted, and end its check."""
        self.holdings.refuted.setdefault(chunk, refuted)
        self.doubts.pop(chunk, None)
        self.holdings.rejected.add((chunk, refuted.signer))
        self._evidence.setdefault(chunk, []).append(evidence)
        if self._run.chunks is not None:
            self._run.chunks.discard(chunk)

    def _refute(
        self, chunk: int, rival: int | None = None, *, is_unchecked: bool = False, was_first_run: bool = False
    ) -> list[Effect]:
        """Give up a result. The chunk's deputy sums it again, as if the aggregator were gone.

        Args:
            chunk: the chunk's number.
            rival: who signed another result, which contradicts it; None if checksums do.
            is_unchecked: whether nothing contradicts it, and it could not be checked.
            was_first_run: whether it was checked in the first run, although that is over.
        """
        context = self.context
        holdings = self.holdings
        session = self.enrolled.id
        signed = context.statements.signed(Result, session)[chunk]
        signer = signed.signer if rival is not None else self._run.signers.get(chunk, signed.signer)
        aggregator, deputy = self.enrolled.holders(chunk)
        self._note_refuted(chunk, Refuted(signer, content_as(Result, signed).digest, rival, is_unchecked), signed)
        context.statements.forget(Result, session, chunk)
        context.traffic.signed_at.pop(chunk, None)
        holdings.arrived.pop(chunk, None)
        holdings.unchecked.pop(chunk, None)
        holdings.summing.discard(chunk)
        can_other_sum = signer == aggregator or (context.is_recounted and aggregator in context.linked)
        was_last_run = self._run.number == SECOND_RUN and not was_first_run
        if was_last_run or not can_other_sum or aggregator == deputy:
            self.close(chunk, Verdict.LOST)
            return []
        context.deadlines.restart(Wait.DEPUTY)
        self._await_results_anew()
        return []

    def _await_results_anew(self) -> None:
        """Ask for missing results at once, and give them the whole time again."""
        self.context.deadlines.restart(Wait.REPEAT)
        self.context.deadlines.cancel(Wait.RESULTS, Wait.HOPELESS)
        self.context.await_results(self.enrolled)

    def settle(self, chunk: int, digest: bytes) -> None:
        """Adopt the result with this digest, which enough others have checked, whatever this peer found."""
        context = self.context
        holdings = self.holdings
        session = self.enrolled.id
        holdings.settled[chunk] = digest
        held = context.statements.of(Result, session).get(chunk)
        if held is not None and chunk in self.doubts and chunk in self.contradicted:
            holdings.refuted.setdefault(chunk, Refuted(self.doubts[chunk].signer, held.digest))
        if held is None or held.digest != digest:  # Drop the held result, and hold the settled one if it is known.
            context.statements.forget(Result, session, chunk)
            holdings.unchecked.pop(chunk, None)
            holdings.arrived.pop(chunk, None)
            with_digest = (each for each in self.results_of(chunk) if content_as(Result, each).digest == digest)
            for each in with_digest:
                context.statements.add(each)
        is_here = chunk in holdings.unchecked
        self.close(chunk, Verdict.SETTLED)
        if not is_here:  # Only then: waiting longer than the others for lost chunks would cost the next round.
            self._await_results_anew()

    def retire(self) -> None:
        """Forget the secrets."""
        self._secrets = None
        self._masked = None

    # Results that contradict each other

    def contradicts(self, content: Result, signer: int) -> bool:
        """Return whether a newly arrived result is a rival that still matters; the caller then calls `add_rival`."""
        chunk = content.chunk
        is_of_session = content.session == self.enrolled.id and chunk in self.holdings.chunks
        if not self.context.is_checked or not is_of_session or signer not in self.enrolled.holders(chunk):
            return False
        signed = self.context.statements.signed(Result, content.session).get(chunk)
        if signed is None:
            return False
        held = content_as(Result, signed)
        if self.context.is_recounted and signed.signer != signer:
            # The other holder's result can replace the held one later, so it matters even after a verdict.
            return held.digest != content.digest
        return self._is_rival(content, held)

    def _is_rival(self, content: Result, held: Result) -> bool:
        """Return whether a result differs from the one that is held, while nothing is decided on its chunk."""
        chunk = content.chunk
        is_decided = chunk in self.holdings.verdicts or chunk in self.holdings.refuted or chunk in self.doubts
        return self._run.number == FIRST_RUN and not is_decided and held.digest != content.digest

    def add_rival(self, statement: Statement) -> None:
        """Keep a result that contradicts the one that is held; the next `advance` deals with it."""
        chunk = content_as(Result, statement).chunk
        held = self.context.statements.signed(Result, self.enrolled.id)[chunk]
        if self.context.is_recounted and held.signer != statement.signer:
            # The two holders disagree, and the check will show which of them lies. Until then the rival is a reserve.
            self.holdings.spare[chunk] = statement
        else:
            self._rivals[chunk] = statement

    def convicts(self, content: Result, signer: int) -> bool:
        """Return whether a newly arrived result proves a lie: its signer also signed the refuted one of that chunk."""
        refuted = self.holdings.refuted.get(content.chunk)
        is_new_proof = refuted is not None and not refuted.is_proven and refuted.is_contradicted_by(content, signer)
        return is_new_proof and content.session == self.enrolled.id

    def convict(self, chunk: int) -> None:
        """Record the proof of `convicts`: the signer of the refuted result is also the signer of its rival."""
        refuted = self.holdings.refuted[chunk]
        self.holdings.refuted[chunk] = Refuted(refuted.signer, refuted.digest, rival=refuted.signer)

    def results_of(self, chunk: int) -> list[Statement]:
        """Return all signed results of a chunk that this peer knows, whether they count or not."""
        held = self.context.statements.signed(Result, self.enrolled.id).get(chunk)
        spare = self.holdings.spare.get(chunk)
        refuted = self._evidence.get(chunk, [])
        return [each for each in (held, spare, *refuted) if each is not None]

    def has_refuted(self, statement: Statement) -> bool:
        """Return whether this very result was refuted or contradicted."""
        return any(each.body == statement.body for evidence in self._evidence.values() for each in evidence)

    def _take_rivals(self) -> list[Effect]:
        """Refute each result that has a rival. Who is right comes out when the deputy's result is checked."""
        context = self.context
        session = self.enrolled.id
        effects: list[Effect] = []
        for chunk, rival in self._rivals.items():
            rival_result = content_as(Result, rival)
            held = context.statements.signed(Result, session).get(chunk)
            if held is None or not self._is_rival(rival_result, content_as(Result, held)):
                continue
            aggregator, _ = self.enrolled.holders(chunk)
            if rival.signer == aggregator and held.signer != aggregator:
                # The deputy's result is here already. It stays, and only the aggregator's is refuted.
                self._note_refuted(chunk, Refuted(rival.signer, rival_result.digest, held.signer), rival)
                continue
            effects += self._refute(chunk, rival.signer)
            self._evidence[chunk].append(rival)
            if self.holdings.refuted[chunk].is_proven:  # One member signed both results: show that to all others.
                effects += context.pass_on([held, rival], [who for who in context.terms.group if who != rival.signer])
            if rival.signer != held.signer:
                context.statements.add(rival)  # The other holder's result becomes the held one.
        self._rivals = {}
        return effects

    def _show_rivals(self) -> list[Effect]:
        """Send each member the signed results that its challenge does not list.

        A challenge lists the digests of the results that its signer holds. If a holder signs different results for
        different members, their challenges differ, and this lets all of them see both signatures.
        """
        context = self.context
        session = self.enrolled.id
        effects: list[Effect] = []
        results = context.statements.signed(Result, session)
        digests = self.holdings.result_digests()
        for who, challenge in context.statements.of(CHALLENGES[FIRST_RUN], session).items():
            if challenge.digests == digests and not self._evidence:
                continue
            signed_results = [*results.values(), *(each for evidence in self._evidence.values() for each in evidence)]
            unknown_there = [
                each for each in signed_results if not has_digest_of(challenge.digests, content_as(Result, each))
            ]
            now = context.deadlines.now
            stage = context.deadlines.stage
            # `may_answer` limits how often one member gets these.
            if who != context.terms.me and unknown_there and context.traffic.may_answer((who, "rivals"), now, stage):
                effects += context.pass_on(unknown_there, [who])
        return effects

    # The record

    @property
    def summary(self) -> str:
        """The worst verdict of all chunks, for the trace: "passed", or "refuted, passed" if a result was refuted."""
        verdicts = set(self.holdings.verdicts.values())
        if not self.is_over:
            is_replaced = self.holdings.refuted.keys() <= self.holdings.verdicts.keys()
            verdicts.add(Verdict.LOST if self.context.is_recounted and not is_replaced else Verdict.INCOMPLETE)
        worst = next(each for each in reversed(Verdict) if each in verdicts)  # `Verdict` goes from best to worst.
        is_refuted = any(not each.is_unchecked for each in self.holdings.refuted.values())
        return f"refuted, {worst}" if is_refuted else str(worst)

    @property
    def refutations(self) -> tuple[tuple[int, Refuted, Verdict | None], ...]:
        """Each chunk whose result was refuted, that result, and the verdict; None if another result took its place."""
        verdicts = self.holdings.verdicts
        digests = self.holdings.result_digests()
        return tuple(
            (chunk, each, verdicts.get(chunk) if each.digest == digests[chunk] else None)
            for chunk, each in sorted(self.holdings.refuted.items())
        )
