"""Check: find out whether the results are the sums, before anybody adopts them.

`p2pfl.gossip.round.audit` explains the method. There are two runs. The first checks all results. If one is refuted, or
another result of the same chunk is signed, the chunk's deputy sums it again, and the second run checks what it made.

A run waits until the results are here. Then it takes four steps: each survivor signs a nonce (`_challenge`); the nonces
give the random words, with which it computes its checksums (`_multiply`); it signs these (`_tell_checksums`); and it
compares everybody's (`_judge`). A chunk ends with a verdict, as refuted, or in `Check.doubts`, for a recount.
"""

import hashlib
import math
from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import partial

import numpy as np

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
from p2pfl.crypto.masking.layout import Layout
from p2pfl.crypto.masking.masked_vector import MaskedVector
from p2pfl.gossip.round import plain_sum
from p2pfl.gossip.round.audit import (
    CHALLENGES,
    CHECKSUMS,
    OF_OWN,
    OF_RESULT,
    OF_SIGNER,
    RECOUNTS,
    Own,
    Refuted,
    Verdict,
    Vouched,
    challenge_key,
    is_bound,
    is_named,
    is_own_part_missing,
    multiply,
    verdict_of,
)
from p2pfl.gossip.round.context import Context, Step
from p2pfl.gossip.round.deadlines import VERDICT_STAGES, Wait
from p2pfl.gossip.round.holdings import Holdings
from p2pfl.gossip.round.session_secrets import Secrets
from p2pfl.gossip.round.statement_store import said_as

MULTIPLY = Step.MULTIPLY, Step.MULTIPLY_AGAIN
"""The computations of the two runs."""


class Check:
    """The stage between the sums and their adoption.

    A peer that only follows the session checks the results, too, but signs nothing.
    """

    def __init__(self, context: Context, holdings: Holdings, secrets: Secrets | None) -> None:
        self.context = context
        self.holdings = holdings
        self.enrolled = holdings.enrolled
        self._secrets = secrets
        self._masked: MaskedVector | None = None
        self._is_in_sum = False
        """Whether the own vector is in the sum; else this peer only looks on."""
        self._run = 0
        """0 in the first run, 1 in the second."""
        self._began_at: float | None = None
        """When this peer began to wait for the results of this run."""
        self._pending: set[int] | None = None
        """The chunks that this run checks; None before all their results are here."""
        self._signers: dict[int, int] = {}
        """By chunk of this run, whose result counts as signed; there from when the chunk is multiplied."""
        self._checksums: dict[int, tuple[bytes, bytes, bytes]] = {}
        """By chunk of this run, what `multiply` returned."""
        self._of_second_run: set[int] = set()
        """Chunks that the others check in their second run and this peer, which came later, in its first."""
        self._rivals: dict[int, Statement] = {}
        """By chunk, a signed result that contradicts the one that is held."""
        self.doubts: dict[int, tuple[int, int]] = {}
        """The chunks that checksums did not settle, each with its signer and the run; `recount` decides on these."""
        self.contradicted: set[int] = set()
        """Those of them whose result is contradicted by checksums or witnesses: somebody has lied."""
        self.withheld: set[int] = set()
        """The chunks among them whose check lacks only the signer's own part."""
        self._of_results: dict[tuple[int, int], bytes] = {}
        """By run and chunk, the checksum of the result, in case the survivors' checksums come late."""
        self._evidence: dict[int, list[Statement]] = {}
        """By chunk, the results that were refuted or contradicted, for members that hold another one."""

    # Results that contradict each other

    def contradicts(self, content: Result, signer: int) -> bool:
        """Return whether a holder signed another result than the one that is held, and either may be right."""
        is_of_session = content.session == self.enrolled.id and content.chunk in self.holdings.chunks
        if not self.context.is_checked or not is_of_session:
            return False
        held = self.context.statements.of(Result, content.session).get(content.chunk)
        signed = self.context.statements.signed(Result, content.session).get(content.chunk)
        is_spare = self.context.is_recounted and signed is not None and signed.signer != signer
        if signer not in self.enrolled.holders(content.chunk):
            return False
        if is_spare:  # The other holder's result is kept in reserve, whatever has been decided; see `add_rival`.
            return held is not None and held.digest != content.digest
        return self._is_rival(content, held)

    def _is_rival(self, content: Result, held: Result | None) -> bool:
        """Return whether a result differs from the one that is held, while nothing is decided on its chunk."""
        decided = self.holdings.verdicts, self.holdings.refuted, self.doubts
        is_settled = any(content.chunk in each for each in decided)
        return self._run == 0 and not is_settled and held is not None and held.digest != content.digest

    def add_rival(self, statement: Statement) -> None:
        """Keep a result that contradicts the one that is held; the next `advance` deals with it."""
        chunk = said_as(Result, statement).chunk
        held = self.context.statements.signed(Result, self.enrolled.id)[chunk]
        if self.context.is_recounted and held.signer != statement.signer:
            self.holdings.spare[chunk] = statement  # A signature alone casts no doubt: the check shows who lies.
        else:
            self._rivals[chunk] = statement

    def convicts(self, content: Result, signer: int) -> bool:
        """Return whether a result shows that the signer of a refuted result signed two."""
        refuted = self.holdings.refuted.get(content.chunk)
        is_open = refuted is not None and not refuted.is_proven and refuted.is_contradicted_by(content, signer)
        return is_open and content.session == self.enrolled.id

    def convict(self, chunk: int) -> None:
        """Note that the signer of a refuted result signed two."""
        refuted = self.holdings.refuted[chunk]
        self.holdings.refuted[chunk] = Refuted(refuted.signer, refuted.digest, refuted.signer)

    def results_of(self, chunk: int) -> list[Statement]:
        """Return all signed results of a chunk that this peer knows, whether they count or not."""
        held = self.context.statements.signed(Result, self.enrolled.id).get(chunk), self.holdings.spare.get(chunk)
        return [*(each for each in held if each is not None), *self._evidence.get(chunk, ())]

    def has_refuted(self, statement: Statement) -> bool:
        """Return whether this very result was refuted or contradicted."""
        return any(each.body == statement.body for evidence in self._evidence.values() for each in evidence)

    def _take_rivals(self) -> list[Effect]:
        """Give up results that are contradicted. Who is right comes out when the deputy's result is checked."""
        context = self.context
        session = self.enrolled.id
        effects: list[Effect] = []
        for chunk, rival in self._rivals.items():
            said = said_as(Result, rival)
            held = context.statements.signed(Result, session).get(chunk)
            if held is None or not self._is_rival(said, said_as(Result, held)):
                continue
            aggregator, _ = self.enrolled.holders(chunk)
            if rival.signer == aggregator and held.signer != aggregator:  # The deputy's result is here already.
                self._note(chunk, Refuted(rival.signer, said.digest, held.signer), rival)
                continue
            effects += self._refute(chunk, rival.signer)
            self._evidence[chunk].append(rival)
            if self.holdings.refuted[chunk].is_proven:
                effects += context.pass_on([held, rival], [who for who in context.terms.group if who != rival.signer])
            if rival.signer != held.signer:
                context.statements.add(rival)
        self._rivals = {}
        return effects

    def _show_rivals(self) -> list[Effect]:
        """Send results to members whose challenge names others, so that all know of both or of none."""
        context = self.context
        session = self.enrolled.id
        effects: list[Effect] = []
        results = context.statements.signed(Result, session)
        digests = self.holdings.result_digests()
        for who, challenge in context.statements.of(CHALLENGES[0], session).items():
            if challenge.digests == digests and not self._evidence:
                continue
            held = [*results.values(), *(each for evidence in self._evidence.values() for each in evidence)]
            not_named = [each for each in held if not is_named(challenge.digests, said_as(Result, each))]
            now = context.deadlines.now
            stage = context.deadlines.stage
            # Equivocation: a holder signs different results for different members, so that their challenges differ.
            if who != context.terms.me and not_named and context.traffic.may_answer((who, "rivals"), now, stage):
                effects += context.pass_on(not_named, [who])
        return effects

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
            masked: the own vector under its masks, if it is in the sum.
            decode: decodes results that passed the check.
            is_hopeless: tells whether missing results will never come.
            is_in_sum: whether the own vector is in a sum without masks.
        """
        context = self.context
        holdings = self.holdings
        deadlines = self.context.deadlines
        if not context.is_checked or holdings.certificate is None or self.is_over:
            return []
        self._masked = masked
        self._is_in_sum = is_in_sum if context.masks is None else masked is not None
        if self._began_at is None:
            self._began_at = deadlines.now
        effects = [*self._take_rivals(), *self._show_rivals()]
        if self._pending is None:  # This run has not begun.
            due = set(holdings.chunks) - holdings.verdicts.keys() - self.doubts.keys()
            if self._run == 0:  # What replaces a refuted result is checked in the second run.
                due -= holdings.refuted.keys()
            # Fitted result: a signer that knew the challenge first could make a false sum pass.
            if not due <= holdings.unchecked.keys() and not deadlines.is_over(Wait.RESULTS) and not is_hopeless():
                return effects
            if not due & holdings.unchecked.keys():
                self._end_run()
                return effects
            self._pending = due & holdings.unchecked.keys()
            # Others may get the results as much later as these took to arrive here.
            delay = deadlines.now - self._began_at
            context.set_for_transfer(
                Wait.CHECKSUMS, self.enrolled, delay + 6 * deadlines.stage, vectors=0.5, run=self._run
            )
            context.set_for_transfer(
                Wait.VERDICTS, self.enrolled, delay + VERDICT_STAGES * deadlines.stage, vectors=0.5, run=self._run
            )
        effects += [*self._challenge(), *self._multiply(), *self._tell_checksums(), *self._judge()]
        if not self.pending:
            self._end_run()
        return effects + decode()

    @property
    def pending(self) -> set[int]:
        """The chunks that are being checked."""
        return (self._pending or set()) - self.holdings.verdicts.keys() - self.doubts.keys()

    def lacks_challenges(self, chunk: int) -> bool:
        """Return whether a result is here to be checked, and its random words are not known."""
        return chunk in self.pending and chunk not in self._signers

    def is_judged(self, run: int) -> bool:
        """Return whether a run of the check is over."""
        return self._run > run or (self._run == run and self._pending is not None and not self.pending)

    @property
    def is_over(self) -> bool:
        """Whether all chunks have a verdict."""
        return len(self.holdings.verdicts) == len(self.holdings.chunks)

    def _end_run(self) -> None:
        if self._run + 1 < len(CHALLENGES):
            self._run += 1
            self._pending = None
            self._checksums = {}
            self._signers = {}
            self._began_at = None

    @property
    def _survivors(self) -> tuple[int, ...]:
        return () if self.holdings.certificate is None else self.holdings.certificate.survivors

    def _challenge(self) -> list[Effect]:
        """Sign a nonce, which goes into the random words."""
        context = self.context
        session = self.enrolled.id
        kind = CHALLENGES[self._run]
        if not self._is_in_sum or self._has_signed(kind):
            return []
        signed = context.statements.signed(Result, session)
        # A bit for each chunk whose result here is not signed by its aggregator.
        by_deputy = sum(1 << chunk for chunk, each in signed.items() if each.signer != self.enrolled.holders(chunk)[0])
        challenge = kind(context.terms.round, session, self.holdings.result_digests(), bytes(DIGEST_BYTES), by_deputy)
        if context.masks is None:  # There is no source of entropy, but nobody can predict a signature that is not sent.
            return context.state(replace(challenge, nonce=hashlib.sha256(context.sign(challenge).signature).digest()))
        return context.state(replace(challenge, nonce=context.masks.entropy(DIGEST_BYTES)))

    def _has_signed(self, kind: type[Content]) -> bool:
        return self.context.terms.me in self.context.statements.signed(kind, self.enrolled.id)

    def _multiply(self) -> list[Effect]:
        """Multiply chunks with the random words, as soon as these are known."""
        context = self.context
        effects: list[Effect] = []
        for chunk in sorted(self.pending - self._signers.keys()):
            drawn = self._drawn(chunk, self._run)
            if drawn is None and not self._is_in_sum:  # The others may be in their second run; see `_of_second_run`.
                drawn = self._drawn(chunk, len(CHALLENGES) - 1)
                if drawn is not None:
                    self._of_second_run.add(chunk)
            if drawn is None:
                continue
            key, signer = drawn
            if self.holdings.awaits_center():
                continue
            self._signers[chunk] = signer
            size = 2 * self.holdings.unchecked[chunk].nbytes
            effects.append(Compute(context.key(MULTIPLY[self._run], chunk), self._work(chunk, key, signer), size))
        return effects

    def _work(self, chunk: int, key: bytes, signer: int) -> Callable[[], tuple[bytes, bytes, bytes]]:
        """Return the computation of a chunk's checksums."""
        context = self.context
        holdings = self.holdings
        result = self.holdings.unchecked[chunk]
        if context.masks is not None and self._bits is not None:
            layout = Layout(context.terms.parameters, len(holdings.chunks), self._bits)
            parts = self._own_part(chunk, signer), self._vouched(chunk, signer)
            return partial(multiply, context.masks.suite, layout, chunk, key, np.asarray(result, np.uint8), *parts)
        if context.terms.takes_median:
            return lambda: (b"", b"", b"")  # It is not linear, so members compute it again.
        is_witness = holdings.other_holder(chunk, signer) == context.terms.me and holdings.is_whole(chunk, signer)
        own = holdings.sent.get(chunk)
        witnessed = holdings.uploads[chunk, signer][0] if is_witness else None
        return partial(
            plain_sum.multiply, self.enrolled.format, chunk, len(self._survivors), key, result, own, witnessed
        )

    @property
    def _bits(self) -> int | None:
        ring = self.enrolled.format.ring
        return None if ring is None else ring.bits

    def _drawn(self, chunk: int, run: int) -> tuple[bytes, int] | None:
        """Return the key of a chunk's random words and the result's signer; None until they are known."""
        session = self.enrolled.id
        statements = self.context.statements
        result = statements.of(Result, session).get(chunk)
        if result is None:
            return None
        suite = None if self.context.masks is None else self.context.masks.suite
        holders = self.enrolled.holders(chunk)
        return challenge_key(suite, session, run, result, self._survivors, holders, statements)

    def _own_part(self, chunk: int, signer: int) -> Own | None:
        """Return this peer's part in a chunk; None if it signed the result and the other holder tells its checksum."""
        me = self.context.terms.me
        masked = self._masked
        secrets = self._secrets
        survivors = self._survivors
        bound = is_bound(survivors, signer, self.holdings.other_holder(chunk, signer))
        if masked is None or secrets is None or (bound and me == signer):
            return None
        others = [who for who in survivors if not (bound and who == signer)]
        return Own(masked, secrets.shared([signer] if bound else []), secrets.shared(others))

    def _vouched(self, chunk: int, signer: int) -> Vouched | None:
        """Return the upload of a result's signer, if this peer is the other holder and tells its checksum."""
        secrets = self._secrets
        certificate = self.holdings.certificate
        is_mine = self.holdings.other_holder(chunk, signer) == self.context.terms.me and signer in self._survivors
        if not is_mine or not self._is_in_sum or secrets is None or certificate is None:
            return None
        if not self.holdings.is_whole(chunk, signer):
            return None
        masks = secrets.leftover(*self.context.revealed(certificate), of=signer)
        return None if masks is None else Vouched(np.asarray(self.holdings.uploads[chunk, signer][0], np.uint8), masks)

    def multiplied(self, step: str, chunk: int, checksums: tuple[bytes, bytes, bytes]) -> None:
        """Take the checksums of a chunk, unless the run that needed them is over."""
        if step == MULTIPLY[self._run] and chunk in self.pending:
            self._checksums[chunk] = checksums
            self._of_results[self._run, chunk] = checksums[OF_RESULT]

    def _tell_checksums(self) -> list[Effect]:
        """Sign the checksums once all are computed, or those that are when the time is over."""
        kind = CHECKSUMS[self._run]
        deadlines = self.context.deadlines
        chunks = self.holdings.chunks
        if not self._is_in_sum or self._has_signed(kind):
            return []
        is_over = deadlines.is_over(Wait.CHECKSUMS, self._run)
        is_late = is_over or self._are_silent_gone(Wait.CHALLENGERS_GONE, CHALLENGES[self._run])
        if not self._checksums.keys() >= self.pending and not is_late:
            return []
        made = [self._checksums.get(chunk, (b"", b"", b"")) for chunk in chunks]
        own = tuple(each[OF_OWN] for each in made)
        vouched = tuple(each[OF_SIGNER] for each in made)
        return self.context.state(kind(self.context.terms.round, self.enrolled.id, own, vouched))

    def _are_silent_gone(self, wait: Wait, kind: type[Content]) -> bool:
        """Return whether all survivors that have not signed this kind of statement were gone for a stage."""
        signed = self.context.statements.signed(kind, self.enrolled.id)
        silent = [who for who in self._survivors if who not in signed and who != self.context.terms.me]
        return self.context.are_gone(silent, wait, self._run)

    def _have_others_adopted(self) -> bool:
        """Return whether more members than may collude signed what they adopted at least a stage ago.

        Their stages may be much shorter than this peer's, and they would begin the next session without it.
        """
        context = self.context
        terms = self.context.terms
        adopters = context.statements.of(Adopted, self.enrolled.id).keys() & self.enrolled.members
        are_enough = context.is_recounted and terms.guards.keeps_step and len(adopters) > max(1, terms.colluders)
        return context.deadlines.lasts(Wait.OTHERS_ADOPTED, are_enough, context.deadlines.stage, self._run)

    def _do_others_compare(self, kind: type[Content]) -> bool:
        """Return whether one survivor alone has not signed this kind, and another has compared results without it.

        That one may have much shorter stages than this peer, and give up results for which it needs this peer's word.
        """
        context = self.context
        session = self.enrolled.id
        if not context.is_recounted or not context.terms.guards.keeps_step:
            return False
        silent = set(self._survivors) - context.statements.signed(kind, session).keys()
        return len(silent) == 1 and bool(context.statements.signed(RECOUNTS[self._run], session).keys() - silent)

    # Verdicts

    def _judge(self) -> list[Effect]:
        """Compare the checksums, and decide on each chunk as far as possible; on all once the time is over."""
        is_over = self._is_time_over()
        effects: list[Effect] = []
        for chunk in sorted(self.pending):
            effects += self._judge_chunk(chunk, is_over=is_over)
        return effects

    def _is_time_over(self) -> bool:
        """Return whether checksums that are still missing are waited for no more."""
        kind = CHECKSUMS[self._run]
        has_spoken = not self._is_in_sum or self._has_signed(kind)
        if self.context.deadlines.is_over(Wait.VERDICTS, self._run):
            return True
        return has_spoken and (
            self._are_silent_gone(Wait.TELLERS_GONE, kind)
            or self._have_others_adopted()
            or self._do_others_compare(kind)
        )

    def _judge_chunk(self, chunk: int, *, is_over: bool) -> list[Effect]:
        """Decide on one chunk, unless checksums are missing and the time for them is not over."""
        context = self.context
        session = self.enrolled.id
        signer = self._signers.get(chunk, context.statements.signed(Result, session)[chunk].signer)
        kind = CHECKSUMS[-1] if chunk in self._of_second_run else CHECKSUMS[self._run]
        said: Mapping[int, Products] = context.statements.of(kind, session)
        checksum = self._checksums[chunk][OF_RESULT] if chunk in self._checksums else None
        other = self.holdings.other_holder(chunk, signer)
        judged = verdict_of(self._bits, chunk, signer, other, self._survivors, said, checksum)
        # A checksum has not come, or a survivor has said that it cannot tell one.
        if judged is None or judged == (Verdict.INCOMPLETE, True):
            # The other holder may still say that it does not have the signer's upload.
            awaits_other = other in self._survivors and other not in said
            if not is_over and (judged is None or awaits_other):
                return []
            lacks_only_signers_part = is_own_part_missing(chunk, signer, other, self._survivors, said)
            return self._leave_open(
                chunk, is_signers_fault=lacks_only_signers_part and not self._is_excused(signer, other)
            )
        verdict, is_right = judged
        if is_right and verdict is Verdict.UNBOUND and context.is_recounted:
            self.doubts[chunk] = signer, self._run  # The signer could have hidden an error in its own checksum.
        elif is_right:
            self.close(chunk, verdict)
        elif context.is_recounted or context.are_uploads_shown:
            self.doubts[chunk] = signer, self._run  # The uploads will show whether the sum or a checksum is false.
            self.contradicted.add(chunk)
        else:
            return self._refute(chunk)
        return []

    def passes_late(self, chunk: int) -> bool:
        """Return whether checksums that came after the deadline show that a result in doubt is the sum."""
        signer, run = self.doubts[chunk]
        said = self.context.statements.of(CHECKSUMS[run], self.enrolled.id)
        other = self.holdings.other_holder(chunk, signer)
        judged = verdict_of(self._bits, chunk, signer, other, self._survivors, said, self._of_results.get((run, chunk)))
        return judged == (Verdict.PASSED, True) and chunk in self.holdings.unchecked

    def give_up(self, chunk: int) -> list[Effect]:
        """Give up a result that nobody found to be the sum of the uploads; its deputy may sum the chunk again."""
        if chunk in self.contradicted | self.withheld and chunk not in self.holdings.refuted:
            return self._refute(chunk, is_unchecked=chunk not in self.contradicted, is_first=True)
        self.close(chunk, Verdict.LOST)
        return []

    def _is_excused(self, signer: int, other: int | None) -> bool:
        """Return whether a signer may be honest, although only its own checksum is missing.

        A signer whose checksum nobody else tells may have died. If the other holder lacks its upload, its death
        explains nothing: a liar could leave just after it signed. But a holder that lacks the uploads of more members
        than may collude has a problem of its own.
        """
        context = self.context
        if other is not None and is_bound(self._survivors, signer, other):
            said = context.statements.of(Acknowledged, self.enrolled.id).get(other)
            missing = set(self._survivors).difference(() if said is None else said.uploaders)
            return len(missing) > max(1, context.terms.colluders)
        if context.is_here(signer):
            return False
        return signer not in context.linked or context.heard_at(signer) > -math.inf  # else it is in a later round

    def _leave_open(self, chunk: int, *, is_signers_fault: bool) -> list[Effect]:
        """End a check that cannot be completed.

        The result does not count if its signer may have prevented the check; then the chunk's deputy sums it again.
        Neither does a result that replaces a refuted one: somebody may have refuted the first one by a lie, to get this
        one adopted. Where another survivor's checksums are missing, it died, or it is itself the one that lies. With
        `averaging.protection`, members compare all such results with the uploads instead; see `recount`.
        """
        refuted = self.holdings.refuted.get(chunk)
        is_replacement = refuted is not None and not refuted.is_proven
        if self.context.is_recounted:
            signed = self.context.statements.signed(Result, self.enrolled.id)[chunk]
            self.doubts[chunk] = self._signers.get(chunk, signed.signer), self._run
            if is_signers_fault or self.context.masks is None:  # In the clear, a signer can show all uploads.
                self.withheld.add(chunk)
        elif self.context.are_uploads_shown:  # The center of a star can make any leaf look dead to the others.
            self.doubts[chunk] = self.enrolled.aggregators[chunk], self._run
            self.withheld.add(chunk)
        elif is_signers_fault or is_replacement:
            # Escape by silence: the signer of a false sum withholds its checksum, or slanders a sum to replace it.
            return self._refute(chunk, is_unchecked=is_signers_fault)
        else:
            self.close(chunk, Verdict.INCOMPLETE)
        return []

    def close(self, chunk: int, verdict: Verdict) -> None:
        """Keep a verdict, and let the result be decoded."""
        holdings = self.holdings
        doubt = self.doubts.pop(chunk, None)
        if holdings.is_lost(chunk) and verdict is not Verdict.SETTLED:
            return  # The sum may be right, but an update in it is too long.
        if doubt is not None and chunk in self.contradicted:  # Somebody signed wrong checksums, which the record says.
            signer, _ = doubt
            signed = self.context.statements.of(Result, self.enrolled.id).get(chunk)
            holdings.refuted.setdefault(chunk, Refuted(signer, b"" if signed is None else signed.digest))
        holdings.verdicts[chunk] = verdict
        holdings.forget(chunk)
        if chunk in holdings.unchecked and (not holdings.are_held_back or chunk in holdings.settled):
            holdings.arrived[chunk] = (holdings.unchecked.pop(chunk), self.holdings.result_digests()[chunk])

    def _note(self, chunk: int, refuted: Refuted, evidence: Statement) -> None:
        """Record that a result is refuted, and end its check."""
        self.holdings.refuted.setdefault(chunk, refuted)
        self.doubts.pop(chunk, None)
        self.holdings.rejected.add((chunk, refuted.signer))
        self._evidence.setdefault(chunk, []).append(evidence)
        if self._pending is not None:
            self._pending.discard(chunk)

    def _refute(
        self, chunk: int, rival: int | None = None, *, is_unchecked: bool = False, is_first: bool = False
    ) -> list[Effect]:
        """Give up a result. The chunk's deputy sums it again, as if the aggregator were gone.

        Args:
            chunk: the chunk's number.
            rival: who signed another result, which contradicts it; None if checksums do.
            is_unchecked: whether nothing contradicts it, and it could not be checked.
            is_first: whether it was checked in the first run, although that is over.
        """
        context = self.context
        holdings = self.holdings
        session = self.enrolled.id
        signed = context.statements.signed(Result, session)[chunk]
        signer = signed.signer if rival is not None else self._signers.get(chunk, signed.signer)
        aggregator, deputy = self.enrolled.holders(chunk)
        self._note(chunk, Refuted(signer, said_as(Result, signed).digest, rival, is_unchecked), signed)
        context.statements.forget(Result, session, chunk)
        context.traffic.signed_at.pop(chunk, None)
        holdings.arrived.pop(chunk, None)
        holdings.unchecked.pop(chunk, None)
        holdings.summing.discard(chunk)
        can_other_sum = signer == aggregator or (context.is_recounted and aggregator in context.linked)
        was_last_run = self._run > 0 and not is_first
        if was_last_run or not can_other_sum or aggregator == deputy:
            self.close(chunk, Verdict.LOST)
            return []
        context.deadlines.restart(Wait.DEPUTY)
        context.deadlines.restart(Wait.REPEAT)
        context.deadlines.cancel(Wait.RESULTS, Wait.HOPELESS)
        context.await_results(self.enrolled)
        return []

    def settle(self, chunk: int, digest: bytes) -> None:
        """Adopt the result that enough others have checked, whatever this peer found."""
        context = self.context
        holdings = self.holdings
        session = self.enrolled.id
        holdings.settled[chunk] = digest
        held = context.statements.of(Result, session).get(chunk)
        if held is not None and chunk in self.doubts and chunk in self.contradicted:
            signer, _ = self.doubts[chunk]
            holdings.refuted.setdefault(chunk, Refuted(signer, held.digest))
        if held is None or held.digest != digest:
            context.statements.forget(Result, session, chunk)
            holdings.unchecked.pop(chunk, None)
            holdings.arrived.pop(chunk, None)
            with_digest = (each for each in self.results_of(chunk) if said_as(Result, each).digest == digest)
            for each in with_digest:
                context.statements.add(each)
        is_here = chunk in holdings.unchecked
        self.close(chunk, Verdict.SETTLED)
        if is_here:  # Waiting longer than the others for lost chunks would cost this peer the next round.
            return
        context.deadlines.restart(Wait.REPEAT)
        context.deadlines.cancel(Wait.RESULTS, Wait.HOPELESS)
        context.await_results(self.enrolled)

    def retire(self) -> None:
        """Forget the secrets."""
        self._secrets = self._masked = None

    # The record

    @property
    def summary(self) -> str:
        """The worst verdict, after `refuted` if a result was refuted."""
        verdicts = set(self.holdings.verdicts.values())
        if not self.is_over:
            is_replaced = self.holdings.refuted.keys() <= self.holdings.verdicts.keys()
            verdicts.add(Verdict.LOST if self.context.is_recounted and not is_replaced else Verdict.INCOMPLETE)
        worst = next(each for each in reversed(Verdict) if each in verdicts)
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
