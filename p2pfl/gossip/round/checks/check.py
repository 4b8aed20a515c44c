"""Check: find out by checksums whether the results are the sums, before anybody adopts them.

The checksums of the survivors' uploads must add up to that of the result. Otherwise:

    checksums are  with recounts  without
    wrong          put in doubt   refuted
    missing        put in doubt   counts, unless its signer may be to blame

A star has recounts if its center shows the uploads to the leaves.
"""

from collections.abc import Callable
from typing import NamedTuple

from p2pfl.core.machine import Effect
from p2pfl.core.statements import Acknowledged, Challenge, Result, Statement
from p2pfl.crypto.masking.masked_vector import MaskedVector
from p2pfl.gossip.round.check_verdicts import CheckResult, Refuted
from p2pfl.gossip.round.checks.exchange import FIRST_RUN, MULTIPLY, Exchange
from p2pfl.gossip.round.checks.rulings import Rulings
from p2pfl.gossip.round.chunks import Checksums
from p2pfl.gossip.round.context import Context
from p2pfl.gossip.round.deadlines import Wait
from p2pfl.gossip.round.masking.session_secrets import Secrets
from p2pfl.gossip.round.payloads.chunk_store import ChunkStore
from p2pfl.gossip.round.statement_store import content_as
from p2pfl.gossip.round.sum_check import CHALLENGES, Finding, has_digest_of, is_bound, is_own_part_missing


class Refutation(NamedTuple):
    """A refuted result of a chunk, and the verdict that this result got in the end; None if it was replaced."""

    chunk: int
    refuted: Refuted
    verdict: CheckResult | None


class Check:
    """The stage between the sums and their adoption. A peer that is not in the sum checks the results, too.

    Attributes:
        context: what all stages of the round share: terms, signed statements and deadlines.
        holdings: the session's uploads and results, with the verdicts on them.
        enrolled: the session, which is one attempt at the sum: its id, its members, and the holders of each chunk.
        rulings: what is decided on each chunk.
        rivals: deals with signed results that contradict each other.
    """

    def __init__(self, context: Context, holdings: ChunkStore, secrets: Secrets | None) -> None:
        self.context = context
        self.holdings = holdings
        self.enrolled = holdings.enrolled
        self._exchange = Exchange(holdings, secrets)
        self.rulings = Rulings(self._exchange)
        self.rivals = _Rivals(self._exchange, self.rulings)
        self._waits_since: dict[int, float] = {}
        """By run, when this peer began to wait for its results."""

    # The runs

    def advance(
        self,
        masked: MaskedVector | None,
        decode: Callable[[], list[Effect]],
        is_hopeless: Callable[[], bool],
        *,
        is_in_plain_sum: bool = False,
    ) -> list[Effect]:
        """Check the results that are here, once all are; then those that replace refuted ones.

        Args:
            masked: this peer's vector under its masks; None if it is not in the sum, or the sum has no masks.
            decode: decodes results that passed the check.
            is_hopeless: tells whether missing results will never come.
            is_in_plain_sum: whether this peer's vector is in a sum without masks. Under masks, `masked` says that.
        """
        exchange = self._exchange
        if not self.context.is_checked or self.holdings.certificate is None or self.is_over:
            return []
        is_in_sum = is_in_plain_sum if self.context.masks is None else masked is not None
        waits_since = self._waits_since.setdefault(exchange.run, self.context.deadlines.now)
        effects = self.rivals.advance()
        if not self._has_run_begun:
            self._try_to_begin_run(waits_since, is_hopeless)
        if not self._has_run_begun:
            return effects
        effects += exchange.advance(self.rulings.pending, masked, is_in_sum=is_in_sum)
        is_time_over = exchange.is_time_over(is_in_sum=is_in_sum)
        for chunk in sorted(self.rulings.pending):
            self._judge(chunk, is_time_over=is_time_over)
        if not self.rulings.pending:
            self._end_run()
        return effects + decode()

    @property
    def _has_run_begun(self) -> bool:
        return self._exchange.chunks is not None

    def _try_to_begin_run(self, waits_since: float, is_hopeless: Callable[[], bool]) -> None:
        """Begin the run once all its results are here, or no more will come. A run without results ends at once."""
        deadlines = self.context.deadlines
        awaited = self._awaited_chunks()
        arrived = awaited & self.holdings.results.unchecked.keys()
        # A holder that knew the checksum function before it signs could make a false sum pass. So wait for all.
        if arrived != awaited and not deadlines.is_over(Wait.RESULTS) and not is_hopeless():
            return
        if arrived:
            self._exchange.begin_run(arrived, waited=deadlines.now - waits_since)
        else:
            self._end_run()

    def _awaited_chunks(self) -> set[int]:
        """Return the chunks that this run has to check. What replaces a refuted result is left to the second."""
        undecided = set(self.holdings.chunks) - self.holdings.results.verdicts.keys() - self.rulings.doubts.keys()
        return undecided - self.holdings.results.refuted.keys() if self._exchange.run == FIRST_RUN else undecided

    def _end_run(self) -> None:
        """Go on to the second run. That is the last one, so it stays the current run when it ends."""
        if self._exchange.run == FIRST_RUN:
            self._exchange.go_to_second_run()

    def multiplied(self, step: str, chunk: int, checksums: Checksums) -> None:
        """Take the checksums of a chunk from the background computation named `step`, unless its run is over."""
        is_of_this_run = step == MULTIPLY[self._exchange.run]
        if is_of_this_run and chunk in self.rulings.pending:
            self._exchange.multiplied(chunk, checksums)

    @property
    def is_over(self) -> bool:
        """Whether all chunks have a verdict."""
        return len(self.holdings.results.verdicts) == len(self.holdings.chunks)

    def retire(self) -> None:
        """Forget the secrets."""
        self._exchange.retire()

    # Judging the checksums

    def _judge(self, chunk: int, *, is_time_over: bool) -> None:
        """Decide on one chunk, unless checksums are missing and the time for them is not over."""
        exchange = self._exchange
        survivors = self.holdings.survivors
        signer = exchange.signer(chunk)
        checksums = exchange.signed_checksums(chunk)
        finding = exchange.finding(chunk, signer, exchange.run, checksums)
        if finding is not None and finding.verdict is not CheckResult.INCOMPLETE:
            self._judge_complete(chunk, signer, finding)
            return
        # Checksums have not come yet (None), or a survivor has said that it cannot compute one (`INCOMPLETE`).
        # Even then, wait for the other holder: it may still say that it does not have the signer's upload.
        other = self.holdings.other_holder(chunk, signer)
        awaits_other = other in survivors and other not in checksums
        if not is_time_over and (finding is None or awaits_other):
            return
        lacks_only_signers_part = is_own_part_missing(chunk, signer, other, survivors, checksums)
        is_signers_fault = lacks_only_signers_part and not self._is_excused(signer, other)
        self._judge_incomplete(chunk, signer, is_signers_fault=is_signers_fault)

    def _judge_complete(self, chunk: int, signer: int, finding: Finding) -> None:
        """Accept, doubt or refute a result for which all checksums are here."""
        context = self.context
        rulings = self.rulings
        if finding.is_consistent:
            # `UNBOUND`: the signer computed its own checksum, and could have hidden an error in it.
            if finding.verdict is CheckResult.UNBOUND and context.is_recounted:
                rulings.doubt(chunk, signer)
            else:
                rulings.close(chunk, finding.verdict)
        elif context.is_recounted or context.are_uploads_shown:
            rulings.doubt(chunk, signer)  # The uploads will show whether the sum or a checksum is false.
            rulings.contradicted.add(chunk)
        else:
            rulings.refute(chunk)

    def _judge_incomplete(self, chunk: int, signer: int, *, is_signers_fault: bool) -> None:
        """End the check of a chunk for which checksums are missing.

        Where members can recount, the chunk is put in doubt. Elsewhere its result counts unchecked, because a survivor
        may simply have died. There are two exceptions, in which it is refuted:

        - The signer may have prevented the check, to hide a false sum.
        - The result replaces a refuted one whose signer is not proven to have lied. A liar may have had a true result
          refuted, to get this one adopted.
        """
        rulings = self.rulings
        refuted = self.holdings.results.refuted.get(chunk)
        may_replace_true_result = refuted is not None and not refuted.is_proven
        if self.context.is_recounted:  # the ordinary case in groups
            rulings.doubt(chunk, signer)
            # If the recount fails too, a `withheld` chunk is summed again by the other holder, and any other is lost.
            # Without masks a signer can show all uploads, so a failed recount counts as its fault.
            if is_signers_fault or self.context.masks is None:
                rulings.withheld.add(chunk)
        elif self.context.are_uploads_shown:  # A star's center relays all checksums, and may have held them back.
            rulings.doubt(chunk, self.enrolled.aggregators[chunk])
            rulings.withheld.add(chunk)
        elif is_signers_fault or may_replace_true_result:
            rulings.refute(chunk, is_unchecked=is_signers_fault)
        else:
            rulings.close(chunk, CheckResult.INCOMPLETE)

    def _is_excused(self, signer: int, other: int | None) -> bool:
        """Return whether a signer may be honest, although its checksum is the only one that is missing."""
        context = self.context
        if other is not None and is_bound(self.holdings.survivors, signer, other):
            # Both holders are survivors. So the other had to compute that checksum, and lacks the signer's upload. The
            # signer is excused if that holder lacks more uploads than liars could withhold, and so is itself at fault.
            acknowledgement = context.statements.of(Acknowledged, self.enrolled.id).get(other)
            received = () if acknowledgement is None else acknowledgement.uploaders
            missing = set(self.holdings.survivors).difference(received)
            return len(missing) > max(1, context.terms.colluders)
        # The signer had to compute its checksum itself. It is excused if it seems to have died.
        is_in_later_round = signer in context.linked and context.is_ahead(signer)
        return not context.is_here(signer) and not is_in_later_round

    # The record

    @property
    def summary(self) -> str:
        """The worst verdict of all chunks, for the trace: "passed", or "refuted, passed" if a result was refuted."""
        results = self.holdings.results
        verdicts = set(results.verdicts.values())
        if not self.is_over:  # The round has ended before the check, so the undecided chunks need a verdict too.
            awaits_replacement = any(chunk not in results.verdicts for chunk in results.refuted)
            verdicts.add(
                CheckResult.LOST if self.context.is_recounted and awaits_replacement else CheckResult.INCOMPLETE
            )
        worst = next(each for each in reversed(CheckResult) if each in verdicts)  # ordered from best to worst
        is_refuted = any(not each.is_unchecked for each in results.refuted.values())
        return f"refuted, {worst}" if is_refuted else str(worst)

    @property
    def refutations(self) -> tuple[Refutation, ...]:
        """The results that were refuted, in the order of their chunks."""
        results = self.holdings.results
        digests = results.digests()
        refutations = []
        for chunk, refuted in sorted(results.refuted.items()):
            is_replaced = refuted.digest != digests[chunk]
            refutations.append(Refutation(chunk, refuted, None if is_replaced else results.verdicts.get(chunk)))
        return tuple(refutations)


class _Rivals:
    """The rival results of one sum. Each shows that somebody lies.

    * If one member has signed both, its result is refuted, and all get the proof.
    * If each holder has signed one and the group can recount, the rival is kept as a spare.
    * Otherwise the aggregator's result is refuted, and the deputy's is checked in its place.
    """

    def __init__(self, exchange: Exchange, rulings: Rulings) -> None:
        self.context = exchange.context
        self.holdings = exchange.holdings
        self.enrolled = exchange.enrolled
        self._exchange = exchange
        self._rulings = rulings
        self._new: dict[int, Statement] = {}
        """By chunk, a rival that the next `advance` deals with."""

    def contradicts(self, content: Result, signer: int) -> bool:
        """Return whether a newly arrived result is a rival that still matters; the caller then calls `add`."""
        chunk = content.chunk
        is_of_session = content.session == self.enrolled.id and chunk in self.holdings.chunks
        if not self.context.is_checked or not is_of_session or signer not in self.enrolled.holders(chunk):
            return False
        stored = self._stored(chunk)
        if stored is None or content_as(Result, stored).digest == content.digest:
            return False
        # A spare can replace the stored result later, so it matters even when the check has decided.
        return self._is_spare(stored, signer) or self._is_undecided(chunk)

    def add(self, rival: Statement) -> None:
        """Keep a rival, as a spare or for the next `advance`."""
        chunk = content_as(Result, rival).chunk
        stored = self.context.statements.signed(Result, self.enrolled.id)[chunk]
        if self._is_spare(stored, rival.signer):
            self.holdings.choice.spare[chunk] = rival
        else:
            self._new[chunk] = rival

    def _stored(self, chunk: int) -> Statement | None:
        return self.context.statements.signed(Result, self.enrolled.id).get(chunk)

    def _is_spare(self, stored: Statement, rival_signer: int) -> bool:
        return self.context.is_recounted and stored.signer != rival_signer

    def _is_undecided(self, chunk: int) -> bool:
        """Return whether the check is in its first run, and has not accepted, refuted or doubted the chunk's result."""
        results = self.holdings.results
        is_decided = chunk in results.verdicts or chunk in results.refuted or chunk in self._rulings.doubts
        return self._exchange.run == FIRST_RUN and not is_decided

    def convicts(self, content: Result, signer: int) -> bool:
        """Return whether a newly arrived result proves a lie: its signer also signed the refuted one of that chunk."""
        refuted = self.holdings.results.refuted.get(content.chunk)
        is_new_proof = refuted is not None and not refuted.is_proven and refuted.is_contradicted_by(content, signer)
        return is_new_proof and content.session == self.enrolled.id

    def convict(self, chunk: int) -> None:
        """Record that the signer of a chunk's refuted result has also signed a rival, as `convicts` has shown."""
        refuted = self.holdings.results.refuted[chunk]
        liar = refuted.signer
        self.holdings.results.refuted[chunk] = Refuted(liar, refuted.digest, rival=liar)  # This makes it `is_proven`.

    def advance(self) -> list[Effect]:
        """Refute the results that have got a rival, and show members the results that they have not seen."""
        effects: list[Effect] = []
        for chunk, rival in self._new.items():
            effects += self._refute_one(chunk, rival)
        self._new = {}
        return effects + self._show_results()

    def _refute_one(self, chunk: int, rival: Statement) -> list[Effect]:
        """Refute the stored result or its rival, unless the check has dealt with the chunk since `add`."""
        context = self.context
        rival_digest = content_as(Result, rival).digest
        stored = self._stored(chunk)
        if stored is None or content_as(Result, stored).digest == rival_digest or not self._is_undecided(chunk):
            return []
        aggregator, _ = self.enrolled.holders(chunk)
        is_rival_overruled = rival.signer == aggregator and stored.signer != aggregator
        if is_rival_overruled:  # The stored result is the deputy's, and stays.
            self._rulings.note_refuted(chunk, Refuted(rival.signer, rival_digest, rival=stored.signer), rival)
            return []
        # Otherwise the stored result is refuted: it is the aggregator's, or its signer has also signed the rival.
        self._rulings.refute_by_rival(chunk, stored.signer, rival)
        if rival.signer != stored.signer:  # The deputy's result is the rival, and is stored from now on.
            context.statements.add(rival)
            return []
        others = [who for who in context.terms.group if who != rival.signer]
        return context.pass_on([stored, rival], others)  # One member has signed both.

    def _show_results(self) -> list[Effect]:
        """Send each member the signed results that it has not seen, so that all learn of a rival.

        A member begins its check with a `Challenge`, which lists the digests of the results that it has stored.
        """
        context = self.context
        deadlines = context.deadlines
        effects: list[Effect] = []
        own_digests = self.holdings.results.digests()
        for who, challenge in context.statements.of(CHALLENGES[FIRST_RUN], self.enrolled.id).items():
            has_seen_all = challenge.digests == own_digests and not self._rulings.evidence
            if has_seen_all or who == context.terms.me:
                continue
            unseen = self._results_missing_from(challenge)
            # `may_answer` lets a member get these at most once in a stage.
            if unseen and context.traffic.may_answer((who, "rivals"), deadlines.now, deadlines.step_timeout):
                effects += context.pass_on(unseen, [who])
        return effects

    def _results_missing_from(self, challenge: Challenge) -> list[Statement]:
        """Return the signed results that a challenge does not list: stored ones, refuted ones, and their rivals."""
        known = list(self.context.statements.signed(Result, self.enrolled.id).values())
        for refuted_and_rivals in self._rulings.evidence.values():
            known += refuted_and_rivals
        return [each for each in known if not has_digest_of(challenge.digests, content_as(Result, each))]
