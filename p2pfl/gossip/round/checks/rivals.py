"""Deals with two signed results of one chunk that differ.

A *result* is the signed sum of one chunk of the vectors. Two members may sign one: the chunk's *aggregator* and its
*deputy*. A peer stores one result for each chunk. One that differs from the stored one is a *rival*, and shows that
somebody lies. To *refute* a result is to reject it for good; `Rulings` then has the chunk summed and checked again.

    the two results are signed by        what happens
    one member                           that member is a proven liar: its result is refuted, and all get the proof
    both, and the group can *recount*    the rival is kept as a spare; members can redo the sum to see who is right
    both, otherwise                      the aggregator's result is refuted, and the deputy's is checked in its place

`intake.py` offers each arriving result to `contradicts` and `convicts`. `check.py` calls `advance`.
"""

from p2pfl.core.machine import Effect
from p2pfl.core.statements import Challenge, Result, Statement
from p2pfl.gossip.round.check_verdicts import Refuted
from p2pfl.gossip.round.checks.exchange import FIRST_RUN, Exchange
from p2pfl.gossip.round.checks.rulings import Rulings
from p2pfl.gossip.round.statement_store import content_as
from p2pfl.gossip.round.sum_check import CHALLENGES, has_digest_of


class Rivals:
    """The rival results of one sum."""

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
            # `may_answer` lets a member get these at most once in a stage, the time for one step of the protocol.
            if unseen and context.traffic.may_answer((who, "rivals"), deadlines.now, deadlines.step_timeout):
                effects += context.pass_on(unseen, [who])
        return effects

    def _results_missing_from(self, challenge: Challenge) -> list[Statement]:
        """Return the signed results that a challenge does not list: stored ones, refuted ones, and their rivals."""
        known = list(self.context.statements.signed(Result, self.enrolled.id).values())
        for refuted_and_rivals in self._rulings.evidence.values():
            known += refuted_and_rivals
        return [each for each in known if not has_digest_of(challenge.digests, content_as(Result, each))]
