"""Proof that a session released an average, so that members can pass it on without being trusted.

A *session* is one group's attempt to average in a round. Its *enrollment* is the signed list of its members. They vote
on the *survivors*, whose vectors go into the sum, and T equal votes are a *certificate*.

The sum is made in chunks, each by the members that *hold* that chunk. The signed sum of a chunk is its *result*. T is
three quarters of the members; see `rules.threshold`.

The proof has enough votes for the same survivors, and a signed result of every chunk. With `averaging.protection`,
more members than may collude have also signed that they adopted these results. After training, a *base* (last average)
that the members have in common is released without a sum. Then T signatures that they adopted it are the whole proof.

A sender collects the proof with `proof_of`, and a member that catches up checks it with `verified_release`. A comment
above a check names the attack that it prevents.
"""

import hashlib
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from typing import Protocol

import numpy as np

from p2pfl.core.errors import Malformed, RemoteError
from p2pfl.core.ids import Round
from p2pfl.core.machine import Bytes, Vector
from p2pfl.core.statements import DIGEST_BYTES, Adopted, Enrollment, Result, SecondVote, Statement, Vote
from p2pfl.gossip.round.chunks import Format, digest
from p2pfl.gossip.round.rules import Certificate, Enrolled, Terms, threshold
from p2pfl.gossip.round.secure_sum import MaskTerms
from p2pfl.gossip.round.statement_store import Statements, content_as

NO_RESULTS = bytes(DIGEST_BYTES)
"""Stands for the results of a base that needed no sum."""


class Keyring(Protocol):
    """Signs this peer's statements, and checks those of others."""

    def sign(self, body: bytes) -> bytes:
        """Return this peer's signature of a statement's body."""

    def verify(self, signer: int, body: bytes, signature: bytes) -> None:
        """Check a member's signature.

        Args:
            signer: the member's place in the roster.
            body: the statement's body.
            signature: the signature of the body.

        Raises:
            BadSignature: it is not the signer's signature of this body.
        """


@dataclass(frozen=True, slots=True)
class Released:
    """The average that a session released, as its signed statements describe it.

    Attributes:
        round: the session's round.
        session: the session's id; the digest of the base if that needed no sum.
        members: the members of the session.
        survivors: the members whose vectors are in the average, or who had that base.
        digests: the commitment to each chunk's result; none if nothing was summed.
        format: how the results are written.
        proof: the statements that prove all this.
    """

    round: Round
    session: bytes
    members: tuple[int, ...]
    survivors: tuple[int, ...]
    digests: tuple[bytes, ...]
    format: Format
    proof: tuple[Statement, ...]

    @property
    def results(self) -> bytes:
        """The digest that a member signs in `Adopted` when it takes this average as its model."""
        return results_digest(self.digests) if self.digests else NO_RESULTS

    def is_as(self, other: "Released") -> bool:
        """Return whether both are the same average, bit for bit. The statements that prove it may differ."""
        return (self.session, self.digests) == (other.session, other.digests)

    def open(self, data: Bytes) -> Vector | None:
        """Return the average, float32 [parameters], given the bytes that `Session.released` returns.

        Returns:
            None if the bytes are not those that the members signed.
        """
        average: Vector = np.empty(self.format.parameters, np.float32)
        # The data have the base first, if there is one, and then the results. `end` is how far they are read.
        end = 0
        base = None
        if self.format.base:
            end = 4 * self.format.parameters
            base = data[:end].view(np.dtype("<f4"))
        # Substitution: a true proof with another base under the changes.
        if base is not None and digest(base) != self.format.base:
            return None
        if base is not None and not self.digests:  # Nothing was summed.
            return base.astype(np.float32, copy=False)
        for chunk, expected in enumerate(self.digests):
            part = data[end : end + self.format.size(chunk)]
            end += self.format.size(chunk)
            # Substitution: a true proof with other values.
            if digest(part) != expected:
                return None
            try:
                self.format.decode_into(average, chunk, self.format.read(part), len(self.survivors), base=base)
            except RemoteError:
                return None
        return average


def results_digest(digests: Sequence[bytes]) -> bytes:
    """Return the SHA-256 over the digests of a session's results, in the chunks' order."""
    return hashlib.sha256(b"".join(digests)).digest()


def adopters(statements: Statements, session: bytes, results: bytes) -> tuple[Statement, ...]:
    """Return the statements of the members that adopted these results; see `Adopted`."""
    signed = statements.signed(Adopted, session).values()
    return tuple(each for each in signed if content_as(Adopted, each).results == results)


def proof_of(certificate: Certificate, statements: Statements) -> tuple[Statement, ...]:
    """Return the statements that prove a session's average: just enough for `verified_release`.

    Returns:
        Nothing while too few members have signed that they adopted the average.
    """
    enrolled = certificate.enrolled
    members = enrolled.members
    terms = enrolled.terms
    votes = statements.signed(SecondVote if certificate.is_second else Vote, enrolled.id)
    enrollments = statements.signed(Enrollment, enrolled.attempt).values()
    # One attempt can have rival enrollments. The proof needs one that describes this very session.
    of_session = [
        each
        for each in enrollments
        if Enrolled.of(enrolled.terms, None, content_as(Enrollment, each)).id == enrolled.id
    ]
    equal_votes = [
        votes[who]
        for who in members
        if who in votes and content_as(Vote, votes[who]).survivors == certificate.survivors
    ]
    results = statements.signed(Result, enrolled.id)
    proof = (*of_session[:1], *equal_votes[: threshold(len(members))], *results.values())
    if not terms.guards.signs_adoption:
        return proof
    digests = [content_as(Result, results[chunk]).digest for chunk in sorted(results)]
    signed = adopters(statements, enrolled.id, results_digest(digests))
    adopted = [each for each in signed if each.signer in members][: terms.colluders + 1]
    return (*proof, *adopted) if len(adopted) > terms.colluders else ()


def released_base(terms: Terms, base: bytes, holders: Collection[int], proof: Sequence[Statement]) -> Released:
    """Return the release of a base that needed no sum.

    Args:
        terms: of the round, which is after training.
        base: its digest.
        holders: the members that are known to have it.
        proof: T members have signed that they adopted it; nothing while that is not so.
    """
    form = Format(terms.parameters, 0, None, terms.min_weight, base)
    return Released(terms.round, base, terms.group, tuple(sorted(holders)), (), form, tuple(proof))


def verified_release(
    sessions: Sequence[Terms], keyring: Keyring, statements: Sequence[Statement], masks: MaskTerms | None = None
) -> Released:
    """Return the average that these statements prove. Without such a proof, no peer accepts an average from another.

    Args:
        sessions: the terms of all groups or stars in the round of the proof.
        keyring: checks the signatures.
        statements: the result of `Session.proof` at the peer that sent them. An enrollment comes first, unless nothing
            was summed.
        masks: how vectors are masked in that round; None if they are summed in the clear.

    Raises:
        RemoteError: the statements do not prove an average.
    """
    first = statements[0].content if statements else None
    if isinstance(first, Adopted) and first.results == NO_RESULTS:
        return _verified_base(sessions, keyring, statements, first)
    if not isinstance(first, Enrollment):
        raise Malformed("sent an average without its enrollment")
    members = first.members
    terms = next((each for each in sessions if set(members) <= set(each.group) and each.allows(members)), None)
    # Forged average: colluders make up a group of their own, or replay another round.
    if terms is None or first.round != terms.round:
        raise Malformed("sent an average of members that are not a group of its round")
    enrolled = Enrolled.of(terms, masks, first)
    votes: dict[int, Vote] = {}
    digests: dict[int, bytes] = {}
    adopted: dict[int, bytes] = {}
    for statement in statements[1:]:
        content = statement.content
        signer = statement.signer
        # Splicing: votes or results of another session, or of strangers.
        if not isinstance(content, Vote | Result | Adopted) or content.session != enrolled.id or signer not in members:
            raise Malformed("sent an average with a statement that does not belong to it")
        keyring.verify(signer, statement.body, statement.signature)
        if isinstance(content, Vote):
            votes[signer] = content
        elif isinstance(content, Adopted):
            adopted[signer] = content.results
        elif content.chunk < len(enrolled.aggregators) and signer in enrolled.holders(content.chunk):
            digests[content.chunk] = content.digest
    certificate = Certificate.find(enrolled, votes)
    # Forged average: too few votes, or a chunk that none of its holders has signed.
    if certificate is None or len(digests) != len(enrolled.aggregators):
        raise Malformed("sent an average that is not certified")
    in_order = tuple(digests[chunk] for chunk in range(len(enrolled.aggregators)))
    adoptions = list(adopted.values()).count(results_digest(in_order))
    # False sum: an aggregator signs another result for a member that catches up, and cannot check it.
    if terms.guards.signs_adoption and adoptions <= terms.colluders:
        raise Malformed("sent an average that too few members have adopted")
    if terms.guards.signs_adoption and NO_RESULTS in in_order:  # That is what members sign for a lost chunk.
        raise Malformed("sent an average of which a chunk is lost")
    proof = tuple(statements)
    return Released(first.round, enrolled.id, members, certificate.survivors, in_order, enrolled.format, proof)


def _verified_base(
    sessions: Sequence[Terms], keyring: Keyring, statements: Sequence[Statement], adopted: Adopted
) -> Released:
    signers = {statement.signer for statement in statements}
    terms = next((each for each in sessions if each.after_training and signers <= set(each.group)), None)
    # False last model: colluders alone vouch for a base.
    if terms is None or len(signers) < threshold(len(terms.group)):
        raise Malformed("sent a base that too few members have adopted")
    for statement in statements:
        # Splicing: signatures for another base or round.
        if statement.content != adopted or adopted.round != terms.round:
            raise Malformed("sent a base with a statement that does not belong to it")
        keyring.verify(statement.signer, statement.body, statement.signature)
    return released_base(terms, adopted.session, signers, statements)
