"""Recount: decides on a result by comparing it with the uploads, if checksums did not show that it is their sum.

Members cut their vectors into *chunks*, and *upload* each chunk to the member that sums it. That member, the *signer*,
signs the sum as the chunk's *result*. The members in the sum are the *survivors*. `check.py` tests all results by
checksums, in a first *run*, and in a second one for results that were made again. Usually that settles them.

But checksums are missing if a survivor dies, and a lying signer could wait for that. So `check.py` hands each result
that remains in doubt to this file:

1. A few survivors, the *recounters*, fetch the chunk's uploads and add them up again. Each signs which results it
   has found right (`recounter.py`).
2. Every member counts these signatures (`_decide`). A result counts once more members than may collude vouch for it,
   its signer among them. Otherwise it is *given up*, and another member may sum the chunk again.

From `averaging.protection = 3` on, a member that finds a result false signs that (`FalseSum`), and so is a *witness*.
Then all survivors compare this result, and enough witnesses convict its signer.

Nothing here does I/O. The session calls `advance` again and again, and carries out the effects that it returns.
Deadlines are counted in *stages*; a stage is the time that one step of the protocol may take.
"""

from collections.abc import Callable
from typing import NamedTuple

from p2pfl.core.machine import Effect
from p2pfl.core.statements import Result, Statement
from p2pfl.crypto.masking.masks import Mask
from p2pfl.gossip.round.blame.conviction import witnesses_needed
from p2pfl.gossip.round.check_verdicts import CheckResult
from p2pfl.gossip.round.checks.comparisons import witnesses_against
from p2pfl.gossip.round.checks.exchange import FIRST_RUN
from p2pfl.gossip.round.checks.recounter import Recounter, confirmations_needed
from p2pfl.gossip.round.checks.rulings import Rulings
from p2pfl.gossip.round.context import Context
from p2pfl.gossip.round.deadlines import Wait
from p2pfl.gossip.round.gates import Certificate
from p2pfl.gossip.round.payloads.chunk_store import ChunkStore
from p2pfl.gossip.round.sum_check import CHALLENGES, CHECKSUMS, RECOUNTS

COMPARE_STAGES = 4
"""The stages after which a recounter signs what it has found so far."""
DECIDE_STAGES = 6
"""The stages after which a result that too few recounters have found right is given up."""
EXTRA_VECTORS = 2
"""While uploads still come in, both deadlines are put off, by at most the time to transfer so many whole vectors."""


class _Answers(NamedTuple):
    """The members that have found a result right, and those that lacked the uploads to compare it."""

    confirming: set[int]
    unable: set[int]


class Recount:
    """Decides on the results that `Check` could not settle. For star-shaped groups, see `star_recount.py`.

    Args:
        context: the round's terms, deadlines and signed statements.
        holdings: the uploads and results that this peer has received.
        certificate: the agreed list of the survivors.
        rulings: carries out each decision. Its `doubts` are the chunks to decide on. Those that
            checksums or witnesses have disagreed with are also in its set `contradicted`.
    """

    def __init__(self, context: Context, holdings: ChunkStore, certificate: Certificate, rulings: Rulings) -> None:
        self.context = context
        self.holdings = holdings
        self.enrolled = certificate.enrolled
        self.survivors = certificate.survivors
        self._rulings = rulings
        self._recounter = Recounter(context, holdings, certificate, rulings)

    def advance(self, masks: tuple[Mask, ...] | None, own_chunk: Callable[[int], list[Effect]]) -> list[Effect]:
        """Compare the results that are this peer's part, and decide on all as far as possible.

        Args:
            masks: to take off the survivors' sum; None until they are known, and for a peer that is not in the session.
            own_chunk: puts this peer's own chunk of this number among the uploads.
        """
        effects: list[Effect] = []
        for run in range(len(RECOUNTS)):
            chunks = [chunk for chunk, doubt in self._rulings.doubts.items() if doubt.run == run]
            if not chunks or not self._rulings.is_judged(run):  # A recount begins when its run of the check is over.
                continue
            self._set_deadlines(run)
            effects += self._show_checksums()
            if masks is not None:
                effects += self._recounter.advance(chunks, run, masks, own_chunk)
            for chunk in chunks:
                effects += self._decide(chunk, run)
        self.holdings.recounts.chunks &= self._rulings.doubts.keys()  # Decided chunks need no more uploads.
        return effects

    def _set_deadlines(self, run: int) -> None:
        context = self.context
        stage = context.deadlines.step_timeout
        context.set_for_transfer(Wait.RECOUNT, self.enrolled, COMPARE_STAGES * stage, EXTRA_VECTORS, run)
        others_lag = 0.0
        if context.terms.guards.keeps_step:  # `averaging.protection = 4`
            # A liar can make this peer stop waiting for checksums early, by seeming dead to it alone. The other members
            # begin their recount only at the deadline for checksums, so add the time that is left until then.
            others_lag = context.deadlines.left(Wait.VERDICTS, run)
        context.set_for_transfer(Wait.RECOUNTED, self.enrolled, others_lag + DECIDE_STAGES * stage, EXTRA_VECTORS, run)

    def _show_checksums(self) -> list[Effect]:
        """If a result is contradicted, forward all signed checksums to the survivors, at most once a stage.

        A liar may have signed other checksums for other members. Whoever gets both versions can prove its lie.
        """
        context = self.context
        deadlines = context.deadlines
        if not self._rulings.contradicted:
            return []
        if not context.traffic.may_answer((context.terms.me, "checksums"), deadlines.now, deadlines.step_timeout):
            return []
        return context.show((*CHALLENGES, *CHECKSUMS), self.enrolled.id, self.survivors)

    def compared(self, chunk: int, run: int, *, is_right: bool) -> None:
        """Take the outcome of this peer's comparison of a result with the uploads."""
        self._recounter.compared(chunk, run, is_right=is_right)

    def _signed(self, chunk: int) -> Statement:
        """Return the signed result of a chunk."""
        return self.context.statements.signed(Result, self.enrolled.id)[chunk]

    def _witnesses(self, chunk: int) -> list[Statement]:
        return witnesses_against(self.context, self._signed(chunk))

    # Deciding

    def _decide(self, chunk: int, run: int) -> list[Effect]:
        """Adopt a result, give it up, or go on waiting. The first rule that applies decides.

        1. Enough witnesses have found it false: convict its signer.
        2. This peer has found it false: give it up, whatever the others say.
        3. Enough others have found it right: adopt it. This is the usual end.
        4. Late checksums show that it is right: adopt it.
        5. Nobody will find it right any more: give it up.
        """
        witnesses = self._witnesses(chunk)
        # More witnesses are needed than may collude, so that liars cannot frame an honest signer.
        if len(witnesses) >= witnesses_needed(self.context.terms):
            self._convict_signer(chunk, witnesses)
            return []
        if self._recounter.has_found_false(chunk, run):
            if not self._may_others_need_upload(chunk, run):  # Ending the check would drop this peer's upload.
                self._rulings.give_up(chunk)
            return []
        answers = self._answers(chunk, run)
        if len(answers.confirming) >= confirmations_needed(self.context):
            return self._adopt(chunk, run, answers.confirming)
        if chunk not in self._rulings.contradicted and self._rulings.passes_late(chunk):
            self._rulings.close(chunk, CheckResult.PASSED)
            return []
        is_over = self.context.deadlines.is_over(Wait.RECOUNTED, run)
        if is_over or self._can_nobody_compare(chunk, run, answers):
            self._rulings.give_up(chunk)
        return []

    def _convict_signer(self, chunk: int, witnesses: list[Statement]) -> None:
        self.context.accuse((self._signed(chunk), *witnesses))
        self._rulings.contradicted.add(chunk)
        self._rulings.give_up(chunk)

    def _may_others_need_upload(self, chunk: int, run: int) -> bool:
        """Return whether others may still be comparing a result, for which they need this peer's upload."""
        if self.context.deadlines.is_over(Wait.RECOUNTED, run):
            return False
        answered = self.context.statements.of(RECOUNTS[run], self.enrolled.id).keys()
        do_all_survivors_compare = bool(self._witnesses(chunk))
        return do_all_survivors_compare or any(who not in answered for who in self._recounter.recounters(chunk, run))

    def _answers(self, chunk: int, run: int) -> _Answers:
        """Return what the recounters have signed about a result."""
        recounts = self.context.statements.of(RECOUNTS[run], self.enrolled.id)
        digest = self.holdings.results.digests()[chunk]
        judges = set(self.enrolled.members) - {self._signed(chunk).signer}  # A signer cannot confirm its own result.
        answers = _Answers(confirming=set(), unable=set())
        for who in judges.intersection(recounts):
            right_digests = recounts[who].digests  # by chunk; a liar may have signed too few
            if chunk < len(right_digests) and right_digests[chunk] == digest:
                answers.confirming.add(who)
            if recounts[who].unchecked & (1 << chunk):  # It has a bit for each chunk.
                answers.unable.add(who)
        return answers

    def _adopt(self, chunk: int, run: int, confirming: set[int]) -> list[Effect]:
        """Let a result count that these members have found right.

        The verdict is `AGREED` if they agree with the signer against the checksums, and `COMPARED` otherwise.
        """
        context = self.context
        # `contradicted` lists chunks, not results. After a replacement, the entry may be that of the earlier result.
        replaces_refuted_result = chunk in self.holdings.results.refuted
        overrules_checksums = chunk in self._rulings.contradicted and not replaces_refuted_result
        self._rulings.close(chunk, CheckResult.AGREED if overrules_checksums else CheckResult.COMPARED)
        # Forward the confirmations, so that the others can adopt it too: a liar may have confirmed to this peer alone.
        signed = context.statements.signed(RECOUNTS[run], self.enrolled.id)
        return context.pass_on([signed[who] for who in sorted(confirming - {context.terms.me})], self.survivors)

    def _can_nobody_compare(self, chunk: int, run: int, answers: _Answers) -> bool:
        """Return whether waiting is useless, because two survivors are gone, and their uploads with them.

        A recounter can infer one missing upload, but not two. The deadline would end this wait too, but members that
        run release 0.2.0 would begin the next round before it. If the signer may have cheated, this peer still waits.
        """
        have_enough_tried = len(answers.confirming | answers.unable) >= confirmations_needed(self.context)
        return have_enough_tried and not self._may_signer_have_cheated(chunk, run) and self._are_two_gone(chunk, run)

    def _may_signer_have_cheated(self, chunk: int, run: int) -> bool:
        is_replacement = run > FIRST_RUN  # An earlier result of this chunk was refuted.
        may_have_blocked_check = chunk in self._rulings.withheld
        is_contradicted = chunk in self._rulings.contradicted or bool(self._witnesses(chunk))
        return is_replacement or may_have_blocked_check or is_contradicted

    def _are_two_gone(self, chunk: int, run: int) -> bool:
        """Return whether at least two survivors are gone: dead before they signed checksums, or convicted of a lie.

        The result's signer never counts as dead. If it is convicted, the answer is no, whoever else is gone.
        """
        context = self.context
        with_checksums = context.statements.of(CHECKSUMS[run], self.enrolled.id).keys()
        silent = self._recounter.silent(chunk, run) - with_checksums
        # A member that is already in a later round is silent, too, but not dead.
        dead = {who for who in silent if not context.is_here(who) and not context.is_ahead(who)}
        convicted = context.convictions.keys() & self.survivors
        if self._signed(chunk).signer in convicted:
            return False
        return len(dead | convicted) >= 2
