"""Carries out the decisions that the check of a sum takes on each chunk: accept it, sum it again, or give it up.

A chunk is `pending` until `close`, `refute` or `doubt`; a doubt ends with `close` or `give_up`. Whatever this peer has
found, `settle` accepts a result that enough others have checked.

A pending or doubted result has two parts: its signed statement, in `context.statements`, and its payload, in
`holdings.results.unchecked`. They leave the check in one of three ways:

               statement              payload
    accepted   stays                  moves to `holdings.results.arrived`, and is decoded
    lost       stays                  moves there too, and is dropped
    refuted    moves to `evidence`    is dropped; `holdings.choice.rejected` bars its signer from this chunk
"""

from typing import NamedTuple

from p2pfl.core.statements import Result, Statement
from p2pfl.gossip.round.check_verdicts import CheckResult, Refuted
from p2pfl.gossip.round.checks.exchange import SECOND_RUN, Exchange
from p2pfl.gossip.round.chunks import Hashed
from p2pfl.gossip.round.deadlines import Wait
from p2pfl.gossip.round.statement_store import content_as
from p2pfl.gossip.round.sum_check import CHECKSUMS, Finding


class Doubt(NamedTuple):
    """A result that checksums did not settle: who counts as its signer, and the run that checked it."""

    signer: int
    run: int


class Rulings:
    """The decisions on the results of one sum.

    Attributes:
        doubts: by chunk, the results that wait for a recount.
        contradicted: the doubted chunks whose result disagrees with checksums or a recount, so that somebody has lied.
        withheld: the doubted chunks that could not be checked, perhaps because their signer kept its own part back.
        evidence: by chunk, the signed results that were refuted, and other signed results that conflict with those.
    """

    def __init__(self, exchange: Exchange) -> None:
        self.context = exchange.context
        self.holdings = exchange.holdings
        self.enrolled = exchange.enrolled
        self.doubts: dict[int, Doubt] = {}
        self.contradicted: set[int] = set()
        self.withheld: set[int] = set()
        self.evidence: dict[int, list[Statement]] = {}
        self._exchange = exchange

    # How far the check is

    @property
    def pending(self) -> set[int]:
        """The chunks that are being checked by checksums."""
        return (self._exchange.chunks or set()) - self.holdings.results.verdicts.keys() - self.doubts.keys()

    def lacks_challenges(self, chunk: int) -> bool:
        """Return whether a chunk's check still waits for the members' challenges, the random seeds of its checksums."""
        return chunk in self.pending and chunk not in self._exchange.signers

    def is_judged(self, run: int) -> bool:
        """Return whether a run of the check is over."""
        exchange = self._exchange
        if exchange.run != run:
            return exchange.run > run
        return exchange.chunks is not None and not self.pending

    def passes_late(self, chunk: int) -> bool:
        """Return whether checksums that came after the deadline show that a result in doubt is the sum."""
        signer, run = self.doubts[chunk]
        checksums = self.context.statements.of(CHECKSUMS[run], self.enrolled.id)
        finding = self._exchange.finding(chunk, signer, run, checksums)
        return finding == Finding(CheckResult.PASSED, is_consistent=True) and chunk in self.holdings.results.unchecked

    def results_of(self, chunk: int) -> list[Statement]:
        """Return all signed results of a chunk: the one in use, the other signer's spare one, and refuted ones."""
        in_use = self.context.statements.signed(Result, self.enrolled.id).get(chunk)
        spare = self.holdings.choice.spare.get(chunk)
        refuted = self.evidence.get(chunk, [])
        return [each for each in (in_use, spare, *refuted) if each is not None]

    def has_refuted(self, statement: Statement) -> bool:
        """Return whether this very result was refuted or contradicted."""
        return any(each.body == statement.body for evidence in self.evidence.values() for each in evidence)

    # Decisions

    def close(self, chunk: int, verdict: CheckResult) -> None:
        """Record the verdict on a chunk, and end its check."""
        results = self.holdings.results
        doubt = self.doubts.pop(chunk, None)
        # A lost chunk stays lost, unless `settle` adopts it. Passing the checksums is not enough: `lengths.py` marks
        # even a correct sum as lost if an update in it exceeds the allowed norm.
        if results.is_lost(chunk) and verdict is not CheckResult.SETTLED:
            return
        if doubt is not None and chunk in self.contradicted:  # Somebody lied, so the round's record notes a refutation.
            result = self.context.statements.of(Result, self.enrolled.id).get(chunk)
            results.refuted.setdefault(chunk, Refuted(doubt.signer, b"" if result is None else result.digest))
        results.verdicts[chunk] = verdict
        self.holdings.forget(chunk)  # Its uploads are no longer needed.
        self._hand_to_admission(chunk)

    def _hand_to_admission(self, chunk: int) -> None:
        """Move a payload to `arrived`. `admit` takes it from there, and drops it if the chunk is lost."""
        results = self.holdings.results
        # If members prove the norms of their updates, `lengths.py` hands the results on after that check.
        awaits_norm_check = results.are_held_back and chunk not in self.holdings.choice.settled
        if chunk in results.unchecked and not awaits_norm_check:
            payload = results.unchecked.pop(chunk)
            results.arrived[chunk] = Hashed(payload, results.digests()[chunk])

    def doubt(self, chunk: int, signer: int) -> None:
        """Leave a result to the recount."""
        self.doubts[chunk] = Doubt(signer, self._exchange.run)

    def give_up(self, chunk: int) -> None:
        """End a recount that has not confirmed the result. If the signer may be to blame, the chunk is summed anew."""
        is_signer_suspect = chunk in self.contradicted or chunk in self.withheld
        was_refuted_before = chunk in self.holdings.results.refuted  # A chunk is summed anew only once.
        if not is_signer_suspect or was_refuted_before:
            self.close(chunk, CheckResult.LOST)
            return
        signer = self._exchange.signer(chunk)
        self._drop_result(chunk, signer, is_unchecked=chunk not in self.contradicted)
        self._await_replacement(chunk, signer)

    def refute(self, chunk: int, *, is_unchecked: bool = False) -> None:
        """Refute a result that checksums contradict, or that could not be checked (`is_unchecked`)."""
        signer = self._exchange.signer(chunk)
        self._drop_result(chunk, signer, is_unchecked=is_unchecked)
        if self._exchange.run == SECOND_RUN:  # No run is left to check a replacement.
            self.close(chunk, CheckResult.LOST)
        else:
            self._await_replacement(chunk, signer)

    def refute_by_rival(self, chunk: int, signer: int, rival: Statement) -> None:
        """Refute the stored result of this signer, because `rival` is another signed result of the same chunk."""
        self._drop_result(chunk, signer, rival=rival.signer)
        self._await_replacement(chunk, signer)
        self.evidence[chunk].append(rival)

    def note_refuted(self, chunk: int, refuted: Refuted, statement: Statement) -> None:
        """Record that a result is refuted, and end its check."""
        self.holdings.results.refuted.setdefault(chunk, refuted)
        self.doubts.pop(chunk, None)
        self.holdings.choice.rejected.add((chunk, refuted.signer))
        self.evidence.setdefault(chunk, []).append(statement)
        if self._exchange.chunks is not None:
            self._exchange.chunks.discard(chunk)

    def _drop_result(self, chunk: int, signer: int, *, rival: int | None = None, is_unchecked: bool = False) -> None:
        """Record a chunk's result as refuted, and remove it from all stores. `Refuted` describes the arguments."""
        context = self.context
        holdings = self.holdings
        statement = context.statements.signed(Result, self.enrolled.id)[chunk]
        digest = content_as(Result, statement).digest
        self.note_refuted(chunk, Refuted(signer, digest, rival, is_unchecked), statement)
        context.statements.forget(Result, self.enrolled.id, chunk)
        context.traffic.signed_at.pop(chunk, None)
        holdings.results.arrived.pop(chunk, None)
        holdings.results.unchecked.pop(chunk, None)
        holdings.summing.discard(chunk)

    def _await_replacement(self, chunk: int, signer: int) -> None:
        """Wait for the deputy to replace the aggregator's result, or the reverse. If nobody can, the chunk is lost."""
        context = self.context
        aggregator, deputy = self.enrolled.holders(chunk)
        # A deputy always steps in. The aggregator replaces its deputy's result only if the charter has recounts.
        can_be_replaced = signer == aggregator or (context.is_recounted and aggregator in context.linked)
        if not can_be_replaced or aggregator == deputy:
            self.close(chunk, CheckResult.LOST)
            return
        context.deadlines.restart(Wait.DEPUTY)
        self._await_results_anew()

    def _await_results_anew(self) -> None:
        """Ask for missing results at once, and restart the deadlines after which they would count as lost."""
        self.context.deadlines.restart(Wait.REPEAT)
        self.context.deadlines.cancel(Wait.RESULTS, Wait.HOPELESS)
        self.context.await_results(self.enrolled)

    def settle(self, chunk: int, digest: bytes) -> None:
        """Adopt the result with this digest, which enough others have checked, whatever this peer found."""
        results = self.holdings.results
        self.holdings.choice.settled[chunk] = digest
        stored = self.context.statements.of(Result, self.enrolled.id).get(chunk)
        if stored is not None and chunk in self.doubts and chunk in self.contradicted:  # Somebody lied, as in `close`.
            results.refuted.setdefault(chunk, Refuted(self.doubts[chunk].signer, stored.digest))
        if stored is None or stored.digest != digest:
            self._switch_result(chunk, digest)
        has_payload = chunk in results.unchecked
        self.close(chunk, CheckResult.SETTLED)
        # Extend the deadlines only if the payload must be fetched. A needless wait would make this peer miss a round.
        if not has_payload:
            self._await_results_anew()

    def _switch_result(self, chunk: int, digest: bytes) -> None:
        """Drop a chunk's result and its payload, and use the signed result with this digest, if this peer has it."""
        statements = self.context.statements
        statements.forget(Result, self.enrolled.id, chunk)
        self.holdings.results.unchecked.pop(chunk, None)
        self.holdings.results.arrived.pop(chunk, None)
        for statement in self.results_of(chunk):
            if content_as(Result, statement).digest == digest:
                statements.add(statement)
