"""Says who compares a result in doubt with the uploads, and does this peer's part of that. `recount.py` calls it.

A *result* is the sum of one chunk of the members' vectors, signed by the member that made it, its *signer*. The members
in the sum are the *survivors*. They first check all results by checksums; `run` is 0 for that check, and 1 for that
of results that were made again. If a result remains in doubt, a few survivors, the *recounters*, fetch the chunk's
uploads and add them up again (`comparisons.py`). Each then signs which results it has found right. One that finds a
result false signs that (`FalseSum`), and so is a *witness*; then all survivors compare it.
"""

from collections.abc import Callable, Iterable

from p2pfl.core.machine import Effect
from p2pfl.core.statements import DIGEST_BYTES, FalseSum, Result, Statement
from p2pfl.crypto.masking.masks import Mask
from p2pfl.gossip.round.checks.comparisons import Comparisons, State, witnesses_against
from p2pfl.gossip.round.checks.rulings import Rulings
from p2pfl.gossip.round.context import Context
from p2pfl.gossip.round.deadlines import Wait
from p2pfl.gossip.round.gates import Certificate
from p2pfl.gossip.round.payloads.chunk_store import ChunkStore
from p2pfl.gossip.round.statement_store import content_as
from p2pfl.gossip.round.sum_check import CHALLENGES, CHECKSUMS, RECOUNTS, has_digest_of


def confirmations_needed(context: Context) -> int:
    """Return how many others have to find that a result is right: with its signer, more than may collude."""
    return max(1, context.terms.colluders)


class Recounter:
    """One peer's comparisons in a session. `rulings.doubts` has the results in doubt."""

    def __init__(self, context: Context, holdings: ChunkStore, certificate: Certificate, rulings: Rulings) -> None:
        self.context = context
        self.holdings = holdings
        self.enrolled = certificate.enrolled
        self.survivors = certificate.survivors
        self._rulings = rulings
        self._comparisons = Comparisons(context, holdings, certificate, rulings)

    # Who compares

    def recounters(self, chunk: int, run: int) -> tuple[int, ...]:
        """Return who compares a result: the next survivors after its signer that took part in its check."""
        signer = self._signed(chunk).signer
        silent = self.silent(chunk, run)
        members = self.enrolled.members
        place = members.index(signer)
        from_signer_on = (*members[place:], *members[:place])
        able = set(self.survivors) - silent - {signer}
        candidates = [who for who in from_signer_on if who in able]
        return tuple(candidates[: self._recounter_count(silent, run)])

    def _recounter_count(self, silent: set[int], run: int) -> int:
        """Return how many recounters a result needs, so that enough remain if all colluders are among them."""
        count = 2 * confirmations_needed(self.context)
        if self.context.terms.guards.keeps_step:  # `averaging.protection = 4`
            return count
        # The lower levels of protection save a recounter if a survivor has signed no checksums. They take that survivor
        # for one of the faulty members, so that one fewer of these can be among the recounters.
        without_checksums = silent.difference(self.context.statements.of(CHECKSUMS[run], self.enrolled.id))
        return count - 1 if without_checksums else count

    def silent(self, chunk: int, run: int) -> set[int]:
        """Return the survivors that took no part in the check of a result; never its signer."""
        statements = self.context.statements
        session = self.enrolled.id
        signer = self._rulings.doubts[chunk].signer
        result = statements.of(Result, session)[chunk]
        with_checksums = statements.of(CHECKSUMS[run], session)
        # A survivor begins a check by signing a *challenge*, which has the digests of the results that it checks.
        challenges = statements.of(CHALLENGES[run], session)
        checked_this_result = {who for who, each in challenges.items() if has_digest_of(each.digests, result)}
        took_part = checked_this_result.intersection(with_checksums)
        return set(self.survivors) - took_part - {signer}

    def _signed(self, chunk: int) -> Statement:
        """Return the signed result of a chunk."""
        return self.context.statements.signed(Result, self.enrolled.id)[chunk]

    # This peer's part

    def advance(
        self, chunks: list[int], run: int, masks: tuple[Mask, ...], own_chunk: Callable[[int], list[Effect]]
    ) -> list[Effect]:
        """Compare the results that are assigned to this peer or that somebody found false, and sign the findings.

        Args:
            chunks: those whose results are in doubt.
            run: the check that has left them in doubt.
            masks: what has to be added to the sum of the uploads to unmask it.
            own_chunk: puts a chunk of this peer's own vector among the uploads.
        """
        effects: list[Effect] = []
        assigned = [chunk for chunk in chunks if self.context.terms.me in self.recounters(chunk, run)]
        for chunk in chunks:
            if chunk in assigned or witnesses_against(self.context, self._signed(chunk)):
                effects += self._comparisons.advance(chunk, run, masks, own_chunk)
                effects += self._testify(chunk, run)
        own_results = self._own_results(chunks)
        for chunk in own_results:
            self._comparisons.set_right(chunk, run)
        return effects + self._sign_findings(assigned + own_results, run)

    def _own_results(self, chunks: Iterable[int]) -> list[int]:
        """Return the chunks whose result this peer has made itself, and so confirms without a comparison.

        Nobody counts the confirmation of a result's own signer. But a chunk's aggregator and its deputy may both have
        signed the same sum. Then each may take itself for the signer, and wait for the other to confirm it.
        """
        terms = self.context.terms
        if not terms.guards.keeps_step:  # This rule is part of `averaging.protection = 4`.
            return []
        return [chunk for chunk in chunks if self._signed(chunk).signer == terms.me]

    def compared(self, chunk: int, run: int, *, is_right: bool) -> None:
        """Take the outcome of a computation that `Comparisons` has started."""
        self._comparisons.end(chunk, run, State.RIGHT if is_right else State.FALSE)

    def has_found_false(self, chunk: int, run: int) -> bool:
        """Return whether this peer has compared a result, and it is not the sum of the uploads."""
        return self._comparisons.state(chunk, run) is State.FALSE

    def _testify(self, chunk: int, run: int) -> list[Effect]:
        """Sign that a result is false, if this peer has found so; once in a session."""
        context = self.context
        session = self.enrolled.id
        signed = self._signed(chunk)
        if not self.has_found_false(chunk, run) or context.terms.me in context.statements.of(FalseSum, session):
            return []
        summands = content_as(Result, signed).summands
        # A result has a digest of the uploads that it sums. Testify only if this peer has added up the same ones: an
        # uploader that gave different uploads to different members would make an honest sum look false.
        if not summands or summands != self.holdings.choice.summands(chunk, self.holdings.certificate):
            return []
        return context.publish(FalseSum(context.terms.round, session, signed.digest()))

    def _sign_findings(self, chunks: list[int], run: int) -> list[Effect]:
        """Sign which results are right, once all of this peer's part are compared, or the others wait no longer."""
        context = self.context
        session = self.enrolled.id
        kind = RECOUNTS[run]
        is_done = all(self._comparisons.has_ended(chunk, run) for chunk in chunks)
        is_late = context.deadlines.is_over(Wait.RECOUNT, run) and not self._comparisons.is_computing
        has_signed = context.terms.me in context.statements.of(kind, session)
        if not chunks or has_signed or not (is_done or is_late):
            return []
        right = []  # By chunk, the digest of its result if that is right, else zeros.
        unchecked = 0  # A bit for each chunk that could not be compared, although its signer's upload is here.
        for chunk, digest in enumerate(self.holdings.results.digests()):
            state = self._comparisons.state(chunk, run)
            right.append(digest if state is State.RIGHT else bytes(DIGEST_BYTES))
            if state is State.LACKS_OTHERS:
                unchecked |= 1 << chunk
        return context.publish(kind(context.terms.round, session, tuple(right), unchecked))
