"""Keeps what is decided on each chunk's result, and carries those decisions out.

Vectors are summed in chunks. A chunk's *aggregator* signs its sum, the *result*; if that fails, its *deputy* does.
`check.py` checks the results by checksums, in a first *run*, and in a second one for results that were made again.
A chunk of a run is `pending` until one of these is called:

    method    the chunk is then in          what follows
    `close`   `holdings.results.verdicts`   its result is decoded, unless the verdict is `LOST`
    `refute`  `holdings.results.refuted`    the deputy sums it again, for the second run; if nobody can, it is lost
    `doubt`   `doubts`                      members *recount* it: they compare the result with the uploads themselves.
                                            Then `recount.py` or `star_recount.py` calls `close` or `give_up`

Whatever this peer has found, a result counts once enough others have checked it. Then `adopt.py` calls `settle`.
"""

from typing import NamedTuple

from p2pfl.core.statements import Result, Statement
from p2pfl.gossip.round.audit import CHECKSUMS, Finding
from p2pfl.gossip.round.check_verdicts import Refuted, Verdict
from p2pfl.gossip.round.checks.exchange import SECOND_RUN, Exchange
from p2pfl.gossip.round.chunks import Hashed
from p2pfl.gossip.round.deadlines import Wait
from p2pfl.gossip.round.statement_store import content_as


class Doubt(NamedTuple):
    """A result that checksums did not settle: who counts as its signer, and the run that checked it."""

    signer: int
    run: int


class Rulings:
    """The decisions on the results of one sum.

    Attributes:
        doubts: by chunk, the results that wait for a recount.
        contradicted: the chunks put in doubt whose result checksums or witnesses contradict: somebody has lied.
        withheld: the chunks put in doubt whose check lacks a part that their signer may have kept back.
        evidence: by chunk, the signed results that were refuted, or that contradicted a refuted one.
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
        """Return whether a result is here to be checked, and its random words are not known."""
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
        products = self.context.statements.of(CHECKSUMS[run], self.enrolled.id)
        finding = self._exchange.finding(chunk, signer, run, products)
        return finding == Finding(Verdict.PASSED, is_consistent=True) and chunk in self.holdings.results.unchecked

    def results_of(self, chunk: int) -> list[Statement]:
        """Return all signed results of a chunk that this peer knows, whether they count or not."""
        held = self.context.statements.signed(Result, self.enrolled.id).get(chunk)
        spare = self.holdings.choice.spare.get(chunk)
        refuted = self.evidence.get(chunk, [])
        return [each for each in (held, spare, *refuted) if each is not None]

    def has_refuted(self, statement: Statement) -> bool:
        """Return whether this very result was refuted or contradicted."""
        return any(each.body == statement.body for evidence in self.evidence.values() for each in evidence)

    # Decisions

    def close(self, chunk: int, verdict: Verdict) -> None:
        """Record the verdict on a chunk, and hand its result on to be decoded."""
        holdings = self.holdings
        doubt = self.doubts.pop(chunk, None)
        if holdings.results.is_lost(chunk) and verdict is not Verdict.SETTLED:
            return  # The sum may be right, but `lengths.py` has found an update in it that exceeds the allowed norm.
        if doubt is not None and chunk in self.contradicted:  # Somebody lied, so the round's record notes a refutation.
            signed = self.context.statements.of(Result, self.enrolled.id).get(chunk)
            holdings.results.refuted.setdefault(chunk, Refuted(doubt.signer, b"" if signed is None else signed.digest))
        holdings.results.verdicts[chunk] = verdict
        holdings.forget(chunk)
        # If members prove the norms of their updates, `lengths.py` hands the results on after that check.
        awaits_lengths = holdings.results.are_held_back and chunk not in holdings.choice.settled
        if chunk in holdings.results.unchecked and not awaits_lengths:
            holdings.results.arrived[chunk] = Hashed(
                holdings.results.unchecked.pop(chunk), holdings.results.digests()[chunk]
            )

    def doubt(self, chunk: int, signer: int) -> None:
        """Leave a result to the recount."""
        self.doubts[chunk] = Doubt(signer, self._exchange.run)

    def give_up(self, chunk: int) -> None:
        """End the recount of a result that too few found right. It is made again if its signer may be to blame."""
        is_signer_suspect = chunk in self.contradicted or chunk in self.withheld
        is_replacement = chunk in self.holdings.results.refuted
        if not is_signer_suspect or is_replacement:
            self.close(chunk, Verdict.LOST)
            return
        signer = self._exchange.signer(chunk)
        self._drop_result(chunk, signer, is_unchecked=chunk not in self.contradicted)
        self._await_replacement(chunk, signer)

    def refute(self, chunk: int, *, is_unchecked: bool = False) -> None:
        """Refute a result that checksums contradict, or that could not be checked (`is_unchecked`)."""
        signer = self._exchange.signer(chunk)
        self._drop_result(chunk, signer, is_unchecked=is_unchecked)
        if self._exchange.run == SECOND_RUN:  # No run is left to check a replacement.
            self.close(chunk, Verdict.LOST)
        else:
            self._await_replacement(chunk, signer)

    def refute_by_rival(self, chunk: int, signer: int, rival: Statement) -> None:
        """Refute the stored result of this signer, because `rival` is another signed result of the same chunk."""
        self._drop_result(chunk, signer, rival=rival.signer)
        self._await_replacement(chunk, signer)
        self.evidence[chunk].append(rival)

    def note_refuted(self, chunk: int, refuted: Refuted, result: Statement) -> None:
        """Record that a result is refuted, and end its check."""
        self.holdings.results.refuted.setdefault(chunk, refuted)
        self.doubts.pop(chunk, None)
        self.holdings.choice.rejected.add((chunk, refuted.signer))
        self.evidence.setdefault(chunk, []).append(result)
        if self._exchange.chunks is not None:
            self._exchange.chunks.discard(chunk)

    def _drop_result(self, chunk: int, signer: int, *, rival: int | None = None, is_unchecked: bool = False) -> None:
        """Record the stored result of a chunk as refuted, and forget it. The arguments are those of `Refuted`."""
        context = self.context
        holdings = self.holdings
        signed = context.statements.signed(Result, self.enrolled.id)[chunk]
        self.note_refuted(chunk, Refuted(signer, content_as(Result, signed).digest, rival, is_unchecked), signed)
        context.statements.forget(Result, self.enrolled.id, chunk)
        context.traffic.signed_at.pop(chunk, None)
        holdings.results.arrived.pop(chunk, None)
        holdings.results.unchecked.pop(chunk, None)
        holdings.summing.discard(chunk)

    def _await_replacement(self, chunk: int, signer: int) -> None:
        """Have a chunk summed by its other holder, as if this signer were gone. If nobody can, the chunk is lost."""
        context = self.context
        aggregator, deputy = self.enrolled.holders(chunk)
        can_other_sum = signer == aggregator or (context.is_recounted and aggregator in context.linked)
        if not can_other_sum or aggregator == deputy:
            self.close(chunk, Verdict.LOST)
            return
        context.deadlines.restart(Wait.DEPUTY)
        self._await_results_anew()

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
        holdings.choice.settled[chunk] = digest
        stored = context.statements.of(Result, session).get(chunk)
        if stored is not None and chunk in self.doubts and chunk in self.contradicted:
            holdings.results.refuted.setdefault(chunk, Refuted(self.doubts[chunk].signer, stored.digest))
        if stored is None or stored.digest != digest:  # Drop it, and store the settled result if it is known.
            context.statements.forget(Result, session, chunk)
            holdings.results.unchecked.pop(chunk, None)
            holdings.results.arrived.pop(chunk, None)
            with_digest = (each for each in self.results_of(chunk) if content_as(Result, each).digest == digest)
            for each in with_digest:
                context.statements.add(each)
        is_here = chunk in holdings.results.unchecked
        self.close(chunk, Verdict.SETTLED)
        if not is_here:  # Only then: waiting longer than the others for lost chunks would cost the next round.
            self._await_results_anew()
