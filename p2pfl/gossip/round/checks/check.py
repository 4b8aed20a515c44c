"""Check: find out by checksums whether the results are the sums, before anybody adopts them.

The members whose vectors are in a sum are its *survivors*. The vectors are summed in chunks. Two members may sum a
chunk and sign that *result*: its aggregator and its deputy, the chunk's *holders*. The signer of a result could hide a
false sum in its own checksum, so the other holder, which has the signer's upload, computes that checksum in its place.

`summation.py` calls `Check.advance` after each input. A *run* of the check waits until its results are here. Then the
survivors draw a random checksum function, and each signs the checksums of its own upload (`exchange.py`). These must
add up to the checksums of the results. Ordinarily they do, and the check ends. Otherwise a result is either

    refuted       it is dropped, and the other holder sums the chunk again, for a second run; or
    put in doubt  members compare it with the uploads themselves (a *recount*).

This file decides which, and `rulings.py` carries that out. Not every charter has recounts:

    checksums are  with recounts  without
    wrong          put in doubt   refuted
    missing        put in doubt   counts, unless its signer may be to blame

In a *star*, one member, the center, sums everything. A star has recounts if its center shows the uploads to the others.
"""

from collections.abc import Callable
from typing import NamedTuple

from p2pfl.core.machine import Effect
from p2pfl.core.statements import Acknowledged
from p2pfl.crypto.masking.masked_vector import MaskedVector
from p2pfl.gossip.round.check_verdicts import CheckResult, Refuted
from p2pfl.gossip.round.checks.exchange import FIRST_RUN, MULTIPLY, Exchange
from p2pfl.gossip.round.checks.rivals import Rivals
from p2pfl.gossip.round.checks.rulings import Rulings
from p2pfl.gossip.round.chunks import Checksums
from p2pfl.gossip.round.context import Context
from p2pfl.gossip.round.deadlines import Wait
from p2pfl.gossip.round.masking.session_secrets import Secrets
from p2pfl.gossip.round.payloads.chunk_store import ChunkStore
from p2pfl.gossip.round.sum_check import Finding, is_bound, is_own_part_missing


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
        self.rivals = Rivals(self._exchange, self.rulings)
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
        worst = next(
            each for each in reversed(CheckResult) if each in verdicts
        )  # `CheckResult` goes from best to worst.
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
