"""Proves that a group has made an average, so that members can pass it on without being trusted.

The proof is a list of statements of one session:

1. the `Enrollment`;
2. equal `Vote`s of three quarters of its members;
3. for each chunk a `Result`, signed by one of its holders;
4. `Adopted` of more members than may collude: they have taken these results as the model.

For a common base after training, the whole proof is `Adopted` of three quarters of the group. A comment above a check
names the attack that it prevents.
"""

from collections.abc import Sequence
from typing import NamedTuple

from p2pfl.core.errors import Malformed
from p2pfl.core.statements import Adopted, Enrollment, Result, SecondVote, Statement, Vote
from p2pfl.gossip.round.enrolled import Enrolled, session_id
from p2pfl.gossip.round.gates import Certificate
from p2pfl.gossip.round.keyring import Keyring
from p2pfl.gossip.round.release import NO_RESULTS, Released, adopters, released_base, results_digest
from p2pfl.gossip.round.rules import RoundConfig, threshold
from p2pfl.gossip.round.secure_sum import MaskTerms
from p2pfl.gossip.round.statement_store import Statements, content_as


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
    of_session = [each for each in enrollments if session_id(terms, content_as(Enrollment, each)) == enrolled.id]
    equal_votes = [
        votes[who]
        for who in members
        if who in votes and content_as(Vote, votes[who]).survivors == certificate.survivors
    ]
    results = statements.signed(Result, enrolled.id)
    proof = (*of_session[:1], *equal_votes[: threshold(len(members))], *results.values())
    digests = [content_as(Result, results[chunk]).digest for chunk in sorted(results)]
    signed = adopters(statements, enrolled.id, results_digest(digests))
    adopted = [each for each in signed if each.signer in members][: terms.colluders + 1]
    return (*proof, *adopted) if len(adopted) > terms.colluders else ()


def verified_release(
    groups: Sequence[RoundConfig], keyring: Keyring, statements: Sequence[Statement], masks: MaskTerms | None = None
) -> Released:
    """Return the average that these statements prove. Without such a proof, no peer accepts an average from another.

    Args:
        groups: one `RoundConfig` for each group in the round of the proof. It has the group's members and rules.
        keyring: checks the signatures.
        statements: the result of `Output.proof` at the peer that sent them. An enrollment comes first, unless nothing
            was summed.
        masks: how vectors are masked in that round; None if they are summed in the clear.

    Raises:
        RemoteError: the statements do not prove an average.
    """
    first = statements[0].content if statements else None
    if isinstance(first, Adopted) and first.results == NO_RESULTS:  # Nothing was summed.
        return _verified_base(groups, keyring, statements, first)
    if not isinstance(first, Enrollment):
        raise Malformed("sent an average without its enrollment")
    members = first.members
    terms = next((each for each in groups if set(members) <= set(each.group) and each.allows(members)), None)
    # Forged average: colluders make up a group of their own, or replay another round.
    if terms is None or first.round != terms.round:
        raise Malformed("sent an average of members that are not a group of its round")
    enrolled = Enrolled.of(terms, masks, first)
    signed = _verified_contents(enrolled, keyring, statements[1:])
    certificate = Certificate.find(enrolled, signed.votes)
    chunk_count = len(enrolled.aggregators)
    # Forged average: too few votes, or a chunk that neither of its two members has signed.
    if certificate is None or len(signed.digests) != chunk_count:
        raise Malformed("sent an average that is not certified")
    digests = tuple(signed.digests[chunk] for chunk in range(chunk_count))
    _verify_adoption(terms, digests, signed.adopted)
    proof = tuple(statements)
    return Released(first.round, enrolled.id, members, certificate.survivors, digests, enrolled.format, proof)


class _Contents(NamedTuple):
    """What the statements after a proof's enrollment say.

    Attributes:
        votes: by signer.
        digests: by chunk, the hash of its sum.
        adopted: by signer, the hash over all the results that it has adopted.
    """

    votes: dict[int, Vote]
    digests: dict[int, bytes]
    adopted: dict[int, bytes]


def _verified_contents(enrolled: Enrolled, keyring: Keyring, statements: Sequence[Statement]) -> _Contents:
    """Check that members have signed these statements in this session, and sort them by kind."""
    members = enrolled.members
    contents = _Contents({}, {}, {})
    for statement in statements:
        content = statement.content
        signer = statement.signer
        # Splicing: votes or results of another session, or of strangers.
        if not isinstance(content, Vote | Result | Adopted) or content.session != enrolled.id or signer not in members:
            raise Malformed("sent an average with a statement that does not belong to it")
        keyring.verify(signer, statement.body, statement.signature)
        if isinstance(content, Vote):
            contents.votes[signer] = content
        elif isinstance(content, Adopted):
            contents.adopted[signer] = content.results
        elif content.chunk < len(enrolled.aggregators) and signer in enrolled.holders(content.chunk):
            contents.digests[content.chunk] = content.digest
    return contents


def _verify_adoption(terms: RoundConfig, digests: tuple[bytes, ...], adopted: dict[int, bytes]) -> None:
    """Check that an honest member has adopted exactly these results, and that they make a whole average."""
    adoptions = list(adopted.values()).count(results_digest(digests))
    # False sum: a chunk's signer signs another result for a member that catches up, and cannot check it.
    if adoptions <= terms.colluders:
        raise Malformed("sent an average that too few members have adopted")
    if NO_RESULTS in digests:  # Members also sign these zeros in place of the hash of a chunk that is lost.
        raise Malformed("sent an average of which a chunk is lost")


def _verified_base(
    groups: Sequence[RoundConfig], keyring: Keyring, statements: Sequence[Statement], adopted: Adopted
) -> Released:
    """Check the proof of a common base, whose statements must all say the same as the first one, `adopted`."""
    signers = {statement.signer for statement in statements}
    terms = next((each for each in groups if each.after_training and signers <= set(each.group)), None)
    # False last model: colluders alone vouch for a base.
    if terms is None or len(signers) < threshold(len(terms.group)):
        raise Malformed("sent a base that too few members have adopted")
    for statement in statements:
        # Splicing: signatures for another base or round.
        if statement.content != adopted or adopted.round != terms.round:
            raise Malformed("sent a base with a statement that does not belong to it")
        keyring.verify(statement.signer, statement.body, statement.signature)
    return released_base(terms, adopted.session, signers, statements)
