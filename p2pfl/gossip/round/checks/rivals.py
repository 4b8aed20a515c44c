"""Deals with two signed results of one chunk that differ.

A *result* is the signed sum of one chunk of the vectors. Two members may sign one, the chunk's *holders*: its
aggregator and its deputy. A peer stores one result for each chunk, the *held* one. A result that differs from it is a
*rival*, and shows that somebody lies. What becomes of a rival depends on who signed it:

- The other holder, in a group that can recount the uploads: the rival is kept as a spare, and the check goes on.
- Otherwise the held result is refuted, and the deputy's is checked next. One signer of both is a proven liar.

The session offers each arriving result to `contradicts` and `convicts`. `check.py` calls `advance`.
"""

from p2pfl.core.machine import Effect
from p2pfl.core.statements import Result, Statement
from p2pfl.gossip.round.audit import CHALLENGES, has_digest_of
from p2pfl.gossip.round.check_verdicts import Refuted
from p2pfl.gossip.round.checks.exchange import FIRST_RUN, Exchange
from p2pfl.gossip.round.checks.rulings import Rulings
from p2pfl.gossip.round.statement_store import content_as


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
        is_decided = (
            chunk in self.holdings.results.verdicts
            or chunk in self.holdings.results.refuted
            or chunk in self._rulings.doubts
        )
        return self._exchange.run == FIRST_RUN and not is_decided and held.digest != content.digest

    def add(self, statement: Statement) -> None:
        """Keep a result that contradicts the one that is held; the next `advance` deals with it."""
        chunk = content_as(Result, statement).chunk
        held = self.context.statements.signed(Result, self.enrolled.id)[chunk]
        if self.context.is_recounted and held.signer != statement.signer:
            # The two holders disagree, and the check will show which of them lies. Until then the rival is a reserve.
            self.holdings.choice.spare[chunk] = statement
        else:
            self._new[chunk] = statement

    def convicts(self, content: Result, signer: int) -> bool:
        """Return whether a newly arrived result proves a lie: its signer also signed the refuted one of that chunk."""
        refuted = self.holdings.results.refuted.get(content.chunk)
        is_new_proof = refuted is not None and not refuted.is_proven and refuted.is_contradicted_by(content, signer)
        return is_new_proof and content.session == self.enrolled.id

    def convict(self, chunk: int) -> None:
        """Record the proof of `convicts`: the signer of the refuted result is also the signer of its rival."""
        refuted = self.holdings.results.refuted[chunk]
        self.holdings.results.refuted[chunk] = Refuted(refuted.signer, refuted.digest, rival=refuted.signer)

    def advance(self) -> list[Effect]:
        """Refute the results that have got a rival, and show members the results that they have not seen."""
        effects: list[Effect] = []
        for chunk, rival in self._new.items():
            effects += self._refute_one(chunk, rival)
        self._new = {}
        return effects + self._show_results()

    def _refute_one(self, chunk: int, rival: Statement) -> list[Effect]:
        """Refute the held result or its rival. Who is right comes out when the deputy's result is checked."""
        context = self.context
        rival_result = content_as(Result, rival)
        held = context.statements.signed(Result, self.enrolled.id).get(chunk)
        if held is None or not self._is_rival(rival_result, content_as(Result, held)):
            return []
        aggregator, _ = self.enrolled.holders(chunk)
        if rival.signer == aggregator and held.signer != aggregator:
            # The deputy's result is here already. It stays, and only the aggregator's is refuted.
            self._rulings.note_refuted(chunk, Refuted(rival.signer, rival_result.digest, held.signer), rival)
            return []
        self._rulings.refute_by_rival(chunk, held.signer, rival)
        if rival.signer != held.signer:
            context.statements.add(rival)  # The other holder's result becomes the held one.
        if not self.holdings.results.refuted[chunk].is_proven:
            return []
        # One member signed both results: show that to all others.
        return context.pass_on([held, rival], [who for who in context.terms.group if who != rival.signer])

    def _show_results(self) -> list[Effect]:
        """Send each member the signed results that its challenge does not list.

        A challenge lists the digests of the results that its signer holds. If a holder signs different results for
        different members, their challenges differ, and this lets all of them see both signatures.
        """
        context = self.context
        session = self.enrolled.id
        effects: list[Effect] = []
        results = context.statements.signed(Result, session)
        evidence = self._rulings.evidence
        digests = self.holdings.results.digests()
        for who, challenge in context.statements.of(CHALLENGES[FIRST_RUN], session).items():
            if challenge.digests == digests and not evidence:
                continue
            signed_results = [*results.values(), *(each for refuted in evidence.values() for each in refuted)]
            unknown_there = [
                each for each in signed_results if not has_digest_of(challenge.digests, content_as(Result, each))
            ]
            now = context.deadlines.now
            stage = context.deadlines.stage
            # `may_answer` limits how often one member gets these.
            if who != context.terms.me and unknown_there and context.traffic.may_answer((who, "rivals"), now, stage):
                effects += context.pass_on(unknown_there, [who])
        return effects
