"""Decides which of the signed results of a chunk counts at one peer.

A *result* is the sum of one chunk of the members' vectors. Two members may sign one: the chunk's *aggregator*, and its
*deputy*, who steps in if the aggregator fails. A peer keeps one of these statements for each chunk among the round's
statements, and may have the other one as a spare.

A result also names its *summands*, by a hash over what the *survivors*, whose vectors are in the sum, have signed of
their uploads. So members notice if an uploader has signed different things for different members.

The stages of a round reach this as `ChunkStore.choice`. Members are named by their index in the roster.
"""

import hashlib

from p2pfl.core.canonical import Value, canonical
from p2pfl.core.statements import Challenge, Commitments, Headers, Result, Statement
from p2pfl.gossip.round.context import Context
from p2pfl.gossip.round.deadlines import Wait
from p2pfl.gossip.round.enrolled import Enrolled
from p2pfl.gossip.round.gates import Certificate
from p2pfl.gossip.round.payloads.results import Results
from p2pfl.gossip.round.statement_store import content_as
from p2pfl.gossip.round.sum_check import has_digest_of

_NO_SUMMANDS = b""
"""What a result has in place of that hash, in sessions whose results do not name their summands."""


class ResultChoice:
    """Which signed results one peer takes, has set aside, or has rejected.

    Attributes:
        spare: by chunk, the statement of the other member that may sign it, which is not in use.
        rejected: the (chunk, signer) of the results that no longer count.
        settled: by chunk, the hash of the result that counts because enough others have adopted it.
        differing: the signers whose result names other summands than this peer expects. `stages/sums.py` sends them
            what the survivors have signed for this peer, and empties the set.
    """

    def __init__(self, context: Context, enrolled: Enrolled, results: Results, *, is_member: bool) -> None:
        """Begin without results. Unless `is_member`, this peer has no part in the session, and only wants its sum."""
        self._context = context
        self._enrolled = enrolled
        self._results = results
        self._is_member = is_member
        self.spare: dict[int, Statement] = {}
        self.rejected: set[tuple[int, int]] = set()
        self.settled: dict[int, bytes] = {}
        self.differing: set[int] = set()

    def counts(self, content: Result, signer: int, certificate: Certificate | None) -> bool:
        """Return whether a signed result counts: the aggregator's, or its deputy's once the aggregator is late.

        The certificate names the survivors; it is None until the members have voted on them. A signer whose result
        names other summands is added to `differing`.
        """
        chunk = content.chunk
        if content.session != self._enrolled.id or chunk not in range(len(self._enrolled.aggregators)):
            return False
        aggregator, deputy = self._enrolled.holders(chunk)
        if chunk in self.settled:
            return content.digest == self.settled[chunk] and signer in (aggregator, deputy)
        # The signer of a false result gets no second try.
        if (chunk, signer) in self.rejected or self._results.is_lost(chunk):
            return False
        if not self._is_member:  # This peer has no uploads or deadlines by which to judge.
            return signer in (aggregator, deputy)
        expected = self.summands(chunk, certificate)
        if expected is None:  # The result cannot be judged yet.
            return False
        if content.summands != expected:
            if expected != _NO_SUMMANDS:
                self.differing.add(signer)
            return False
        if signer == aggregator:
            return True
        # A deputy must wait, or it could sign first to put its own sum in place of the aggregator's.
        return signer == deputy and (self._is_late(aggregator) or self._is_checked_by_others(content))

    def _is_late(self, aggregator: int) -> bool:
        """Return whether the deadline for an aggregator's result has come or is near, or it has no link."""
        return self._context.deadlines.is_near(Wait.DEPUTY) or aggregator not in self._context.linked

    def summands(self, chunk: int, certificate: Certificate | None) -> bytes | None:
        """Return the hash by which a chunk's result must name its summands; None while its inputs are missing.

        These are the certificate, and each survivor's signed `Commitments`: the hashes of its chunks. Some charters add
        its signed `Headers`, the few masked numbers before each chunk.
        """
        if not self._context.is_recounted or not self._context.terms.guards.proves_false_sums:
            return _NO_SUMMANDS
        statements = self._context.statements
        session = self._enrolled.id
        commitments = statements.of(Commitments, session)
        headers = statements.of(Headers, session)
        committed = commitments.keys() & headers.keys() if self._context.are_headers_signed else set(commitments)
        if certificate is None or not committed >= set(certificate.survivors):
            return None
        part = slice(chunk, chunk + 1)  # A slice, because a liar's list may be too short for an index.
        signed: list[Value] = []
        for who in certificate.survivors:
            header = headers[who].headers[part] if self._context.are_headers_signed else ()
            signed.append([who, *commitments[who].digests[part], *header])
        return hashlib.sha256(canonical(signed)).digest()

    def _is_checked_by_others(self, content: Result) -> bool:
        """Return whether so many members have begun to check a deputy's result that one of them must be honest.

        A member begins a check by signing a `Challenge`. Its timeouts may be much shorter than this peer's, so this
        peer must join in now, or its checksums would come too late. The rule holds from `averaging.protection = 4` on.
        """
        terms = self._context.terms
        challenges = self._context.statements.of(Challenge, self._enrolled.id)
        challengers = [who for who in self._enrolled.members if who in challenges]
        checking_this_result = sum(has_digest_of(challenges[who].digests, content) for who in challengers)
        possible_liars = max(1, terms.colluders)  # Even where nobody colludes, one member may lie.
        return terms.guards.keeps_step and checking_this_result > possible_liars

    def set_aside(self, chunk: int) -> None:
        """Make a chunk's signed result the spare one, so that the other signer's can take its place."""
        if held := self._context.statements.signed(Result, self._enrolled.id).get(chunk):
            self.spare[chunk] = held
        self._context.statements.forget(Result, self._enrolled.id, chunk)

    def prefer_payload(self, chunk: int, digest: bytes, certificate: Certificate | None) -> None:
        """Use the spare statement of a chunk if the payload that has just arrived, with this hash, belongs to it.

        So if both members have signed a result, the one counts whose payload arrives first.
        """
        spare = self.spare.get(chunk)
        if spare is None or self._results.has(chunk):
            return
        if chunk in self._results.verdicts:  # The check of this chunk is over.
            return
        result = content_as(Result, spare)
        if result.digest == digest and self.counts(result, spare.signer, certificate):
            self.set_aside(chunk)
            self._context.statements.add(spare)
