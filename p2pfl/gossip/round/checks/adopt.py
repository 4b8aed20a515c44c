"""The last stage of a round: members sign which sums they have adopted, and so help those whose own check failed.

A liar can send false checksums to one member only, which then rejects a result that all others adopt. If more members
than may collude have signed that they checked or computed a result, one of them is honest. The result is then settled:
this peer takes it, whatever its own check found.

The same signatures prove the average to members that catch up later.
"""

from collections import Counter
from collections.abc import Iterator
from typing import NamedTuple

from p2pfl.core.machine import Effect
from p2pfl.core.statements import DIGEST_BYTES, Adopted, Result
from p2pfl.gossip.round.check_verdicts import CheckResult
from p2pfl.gossip.round.checks.rulings import Rulings
from p2pfl.gossip.round.context import Context
from p2pfl.gossip.round.deadlines import Wait
from p2pfl.gossip.round.payloads.chunk_store import ChunkStore
from p2pfl.gossip.round.release import adopters, results_digest
from p2pfl.gossip.round.statement_store import content_as
from p2pfl.gossip.round.sum_check import CHALLENGES, RECOUNTS


class _Voucher(NamedTuple):
    """The member `who` vouches for the result of a chunk that has this digest."""

    who: int
    chunk: int
    digest: bytes


class Adoption:
    """One peer's part in this stage.

    `settle` is called whenever the round advances. When the peer can find out no more by itself, the session calls
    `sign`, and then waits until `may_end`.

    Args:
        context: the round's terms, signed statements and deadlines.
        holdings: the results that this peer has, and how far each one is checked.
        rulings: what the check of the results by checksums has decided.

    Attributes:
        enrolled: the session, with its id and its members.
        is_signed: whether `sign` has been called.
    """

    def __init__(self, context: Context, holdings: ChunkStore, rulings: Rulings) -> None:
        self.context = context
        self.holdings = holdings
        self.enrolled = holdings.enrolled
        self.is_signed = False
        self._rulings = rulings

    # What others adopted

    def settle(self) -> None:
        """Take the results for which enough members vouch, in the chunks that this peer cannot decide by itself."""
        context = self.context
        chunks = [chunk for chunk in self.holdings.chunks if self._needs_settling(chunk)]
        # A sum of changes is of no use to a peer that lacks the model from which they start, the base.
        if not chunks or not context.is_checked or context.lacks_base(self.enrolled):
            return
        counts = Counter((each.chunk, each.digest) for each in self._vouchers(chunks))
        for (chunk, digest), count in sorted(counts.items()):
            # With more vouchers than may collude, at least one of them is honest.
            are_enough = count > context.terms.colluders
            # Ask again, because another digest of this chunk may have been settled in this loop.
            if are_enough and chunk in chunks and self._needs_settling(chunk):
                self._rulings.settle(chunk, digest)

    def _needs_settling(self, chunk: int) -> bool:
        """Return whether this peer would take the result of a chunk for which others vouch.

        It prefers its own check, and relies on the others only if that check has failed or is stuck.
        """
        holdings = self.holdings
        is_adopted = chunk in holdings.results.decoded or chunk in holdings.results.decoding
        if is_adopted:
            return False
        has_check_ended = chunk in holdings.results.verdicts
        if has_check_ended:
            return holdings.results.is_lost(chunk)
        # Both the chunk's aggregator and its deputy have signed a result (`spare` holds the second signature), and yet
        # the values of neither have come.
        is_overdue = not holdings.results.has(chunk) and chunk in holdings.choice.spare
        is_disputed = chunk in holdings.results.refuted or chunk in self._rulings.doubts
        can_find_out_no_more = self.is_signed
        # The check begins with a random challenge from each member. A false one, sent to this peer alone, would hold it
        # up until the others are rounds ahead.
        return can_find_out_no_more or is_overdue or is_disputed or self._rulings.lacks_challenges(chunk)

    def _vouchers(self, chunks: list[int]) -> set[_Voucher]:
        """Return who vouches for which result. The set is complete for these chunks."""
        context = self.context
        vouchers: set[_Voucher] = set()
        for who, adopted in context.statements.of(Adopted, self.enrolled.id).items():
            vouchers.update(self._checked_by(who, adopted))
        # Members that have added up the uploads vouch too, unless updates have a length limit (`max_update`). Adding up
        # shows only that the sum is right, while a member that adopts it has also checked the lengths.
        if context.is_recounted and not context.terms.max_update:
            for chunk in chunks:
                vouchers.update(self._computed(chunk))
        return vouchers

    def _checked_by(self, who: int, adopted: Adopted) -> Iterator[_Voucher]:
        """Yield the results that a member has checked and adopted.

        To keep proofs short, `Adopted` has only one digest over all results. The single digests are in a `Challenge`
        that the member has signed during the check. The check may run twice, so the latest one that fits is used.
        """
        for kind in reversed(CHALLENGES):
            challenge = self.context.statements.of(kind, self.enrolled.id).get(who)
            if challenge is None or results_digest(challenge.digests) != adopted.results:
                continue
            for chunk, digest in enumerate(challenge.digests):
                is_unchecked = adopted.unchecked & (1 << chunk)
                if any(digest) and not is_unchecked:  # Zeros stand for a missing result.
                    yield _Voucher(who, chunk, digest)
            return

    def _computed(self, chunk: int) -> Iterator[_Voucher]:
        """Yield the members that have added up the uploads of a chunk themselves.

        These are the signers of its results, and those who have recounted one.
        """
        for each in self._rulings.results_of(chunk):
            yield _Voucher(each.signer, chunk, content_as(Result, each).digest)
        doubt = self._rulings.doubts.get(chunk)
        local_digest = self.holdings.results.digests()[chunk]
        for run, kind in enumerate(RECOUNTS):  # Each of the check's two runs has its own kind of statement.
            for who, recount in self.context.statements.of(kind, self.enrolled.id).items():
                digest = recount.digests[chunk] if chunk < len(recount.digests) else b""
                is_confirmed = any(digest)  # A member signs zeros for a result that it did not find right.
                # If this peer doubts the same result in the same run, `recount.py` evaluates the statement instead.
                is_left_to_recount = doubt is not None and doubt.run == run and digest == local_digest
                if is_confirmed and not is_left_to_recount:
                    yield _Voucher(who, chunk, digest)

    # What this peer adopted

    @property
    def _adopted_digests(self) -> tuple[bytes, ...]:
        """The digest of each result that this peer has adopted; zeros where there is none."""
        digests = enumerate(self.holdings.results.digests())
        return tuple(each if chunk in self.holdings.results.decoded else bytes(DIGEST_BYTES) for chunk, each in digests)

    def sign(self, *, objects: bool = False) -> list[Effect]:
        """Sign what this peer has adopted, once it cannot find out more by itself; nothing if it `objects`."""
        context = self.context
        holdings = self.holdings
        if self.is_signed:
            return []
        self.is_signed = True
        if not holdings.is_member:
            return []
        # A bit for each result that was taken without a complete check. Settled results are not among them: this peer
        # vouches for those too, since others may not have seen the signatures that settled them.
        unchecked = sum(
            1 << chunk for chunk, verdict in holdings.results.verdicts.items() if verdict is CheckResult.INCOMPLETE
        )
        digests = (bytes(DIGEST_BYTES),) * len(holdings.chunks) if objects else self._adopted_digests
        return context.publish(Adopted(context.terms.round, self.enrolled.id, results_digest(digests), unchecked))

    def may_end(self) -> bool:
        """Return whether the round may end: enough others have adopted the same, or nobody will say more."""
        context = self.context
        deadlines = self.context.deadlines
        session = self.enrolled.id
        adopted = adopters(context.statements, session, results_digest(self._adopted_digests))
        adopting_members = [each for each in adopted if each.signer in self.enrolled.members]
        has_all_results = len(self.holdings.results.decoded) == len(self.holdings.chunks)
        is_proven = has_all_results and len(adopting_members) > context.terms.colluders
        if is_proven or context.lacks_base(self.enrolled):
            return True
        # Wait for the other members' signatures, until the deadline has passed or those members are offline.
        deadlines.set(Wait.ADOPTED, 2 * deadlines.step_timeout)
        signed = context.statements.of(Adopted, session)
        silent = [who for who in self.enrolled.members if who not in signed and who != context.terms.me]
        return not silent or deadlines.is_due(Wait.ADOPTED) or context.are_gone(silent, Wait.ADOPTERS_GONE)
