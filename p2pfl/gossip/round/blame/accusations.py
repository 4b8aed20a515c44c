"""Checks a proof that a member has lied. `convict` returns the liar, or raises if the proof shows nothing.

A *proof* is a list of signed messages of the protocol (*statements*), and anybody may send one. So each check guards
against *framing*: a proof that is put together from an honest member's statements.

The types of a proof's statements tell which lie it is about. `conviction.py` describes the lies.

    lie         the statements, in order
    mismatch    Mismatch, Mismatch, ...
    sum         Result, FalseSum, FalseSum, ...
    twice       two statements of one type
    length      Projection, Enrollment
    complaint   Enrollment, the dealer's Advert, the complainer's Advert, Deal, Complaint
    header      Enrollment, Advert, Deal, Headers, Opening
    shares      Enrollment, Advert, Deal, ReturnedShares, ReturnedShares, ...

The first three are checked here. The others need the cryptography of a masked sum, and `masked_accusations.py` checks
them. Their `Enrollment` says which members began that sum (the *session*), and with which keys.
"""

from collections.abc import Sequence

from p2pfl.core.errors import LocalError, Malformed, TooLarge
from p2pfl.core.statements import (
    Adopted,
    Advert,
    Complaint,
    Content,
    Deal,
    Enrollment,
    FalseSum,
    Headers,
    Mismatch,
    Opening,
    Projection,
    Result,
    ReturnedShares,
    Statement,
)
from p2pfl.core.wire import fits_proof
from p2pfl.gossip.round.blame.conviction import (
    SIGNED_ONCE,
    SIGNED_ONCE_CHECKED,
    Conviction,
    Lie,
    signed_once,
    witnesses_needed,
)
from p2pfl.gossip.round.blame.elimination import SIGNERS, suspects
from p2pfl.gossip.round.blame.masked_accusations import MaskedAccusation
from p2pfl.gossip.round.keyring import Keyring
from p2pfl.gossip.round.rules import RoundConfig
from p2pfl.gossip.round.secure_sum import MaskTerms
from p2pfl.gossip.round.statement_store import content_as


def is_accusation(statements: Sequence[Statement]) -> bool:
    """Return whether a proof is about a lie. The same message also carries proofs that an average was released."""
    kinds = [type(statement.content) for statement in statements[:2]]
    begins_like_proof_of_average = bool(kinds) and kinds[0] in (Enrollment, Adopted)
    # The lies `complaint`, `header` and `shares` begin with an enrollment, too. Only they go on with an advert.
    goes_on_with_advert = len(kinds) == 2 and kinds[1] is Advert
    return not begins_like_proof_of_average or goes_on_with_advert


def convict(
    groups: Sequence[RoundConfig], keyring: Keyring, masks: MaskTerms | None, proof: Sequence[Statement]
) -> Conviction:
    """Return whom these statements convict.

    Args:
        groups: the terms of all groups or stars in the round of the statements.
        keyring: checks the signatures.
        masks: how vectors are masked in that round; None if they are summed in the clear.
        proof: the statements, in the order of the table above.

    Raises:
        RemoteError: the statements convict nobody, or are too long to be passed on.
    """
    # A proof that is padded beyond a message's size would convict at this peer alone, which could not pass it on.
    if not fits_proof(proof):
        raise TooLarge("sent a proof that is too long to be passed on")
    for statement in proof:
        keyring.verify(statement.signer, statement.body, statement.signature)
    try:
        return _convict(groups, masks, tuple(proof))
    except LocalError as error:  # values that no honest member signs, such as keys that are equal
        raise Malformed(f"sent a proof with impossible values: {error}") from error


def _convict(groups: Sequence[RoundConfig], masks: MaskTerms | None, statements: tuple[Statement, ...]) -> Conviction:
    """Find out which lie a proof is about, and check it. Its signatures are valid."""
    contents = [statement.content for statement in statements]
    if contents and all(isinstance(content, Mismatch) for content in contents):  # the only proof that spans rounds
        return _mismatch(groups, statements)
    # Framing with honest statements of different rounds.
    if len({content.round for content in contents}) != 1:
        raise Malformed("sent a proof with statements of several rounds, or none")
    first = contents[0]
    last = contents[-1]
    if isinstance(first, Result) and isinstance(last, FalseSum):
        return _false_sum(groups, statements)
    if isinstance(first, Projection) and isinstance(last, Enrollment):
        return _convict_in_masked_session(groups, masks, last, statements)
    if len(statements) == 2:
        return _signed_twice(statements, _kinds_signed_once(groups, masks))
    return _convict_in_masked_session(groups, masks, first, statements)


def _convict_in_masked_session(
    groups: Sequence[RoundConfig], masks: MaskTerms | None, enrollment: Content, proof: tuple[Statement, ...]
) -> Conviction:
    """Check a proof about the masked session that `enrollment`, one of its statements, describes."""
    accusation = _masked_accusation(groups, masks, enrollment, proof)
    match [statement.content for statement in proof]:
        case [Projection(), Enrollment()]:
            return accusation.length()
        case [_, Advert(), Advert(), Deal(), Complaint()]:
            return accusation.complaint()
        case [_, Advert(), Deal(), Headers(), Opening()]:
            return accusation.header()
        case [_, Advert(), Deal(), *returned] if all(isinstance(each, ReturnedShares) for each in returned):
            return accusation.shares()
    raise Malformed("sent a proof of an unknown kind")


def _masked_accusation(
    groups: Sequence[RoundConfig], masks: MaskTerms | None, enrollment: Content, proof: tuple[Statement, ...]
) -> MaskedAccusation:
    """Return the accusation in the masked session that `enrollment` describes."""
    # Framing with an invented session, under which honest statements look false.
    if masks is not None and isinstance(enrollment, Enrollment):
        for terms in groups:
            if _could_have_begun(terms, enrollment):
                return MaskedAccusation(terms, masks, enrollment, proof)
    raise Malformed("sent a proof without the session that it is about")


def _could_have_begun(terms: RoundConfig, enrollment: Enrollment) -> bool:
    """Return whether an enrollment is one that the group with these terms could have begun."""
    members = set(enrollment.members)
    return members <= set(terms.group) and len(enrollment.adverts) == len(members) and terms.allows(members)


def _kinds_signed_once(groups: Sequence[RoundConfig], masks: MaskTerms | None) -> tuple[type[Content], ...]:
    """Return the types of statements that an honest member never signs twice in this round."""
    if masks is not None:
        return SIGNED_ONCE_CHECKED
    if not groups:
        return SIGNED_ONCE
    return signed_once(groups[0], is_masked=False)  # All groups of a round have the same protections.


def _signed_twice(proof: tuple[Statement, ...], kinds: tuple[type[Content], ...]) -> Conviction:
    """Convict the signer of two different statements about the same thing, if their type is one of `kinds`."""
    one, other = proof
    content = one.content
    again = other.content
    is_same_kind_and_signer = type(content) is type(again) and isinstance(content, kinds) and one.signer == other.signer
    is_same_subject = all(getattr(content, key, None) == getattr(again, key, None) for key in ("session", "chunk"))
    # Framing with two statements that an honest member may both sign.
    if not is_same_kind_and_signer or not is_same_subject:
        raise Malformed("sent two statements that do not contradict each other")
    # Framing with two copies of one statement.
    if one.body == other.body:
        raise Malformed("sent the same statement twice as a contradiction")
    return Conviction(one.signer, Lie.TWICE, content.round, proof)


def _false_sum(groups: Sequence[RoundConfig], proof: tuple[Statement, ...]) -> Conviction:
    """Convict the signer of a sum (a `Result`) that enough members of its group, the witnesses, have found false."""
    signed, *testimonies = proof
    result = content_as(Result, signed)
    witnesses = {each.signer for each in testimonies} - {signed.signer}
    # Framing with testimony against another result.
    if any(each.content != FalseSum(result.round, result.session, signed.digest()) for each in testimonies):
        raise Malformed("sent a proof with statements about another sum")
    terms = next((each for each in groups if each.round == result.round and signed.signer in each.group), None)
    # Witnesses can judge a result only if they know which uploads it sums. Either the result names them, or its signer
    # is the center of a star-shaped group, which shows them to the witnesses itself.
    has_shown_uploads = terms is not None and terms.checks_all and terms.center == signed.signer
    is_comparable = bool(result.summands) or has_shown_uploads
    # Framing by colluders alone, or by members of another group.
    if terms is None or not is_comparable or len(witnesses.intersection(terms.group)) < witnesses_needed(terms):
        raise Malformed("sent a sum that too few members of its group have found to be false")
    return Conviction(signed.signer, Lie.SUM, result.round, proof)


def _mismatch(groups: Sequence[RoundConfig], proof: tuple[Statement, ...]) -> Conviction:
    """Convict the only member that was in all sessions in which somebody lied about the length of its update.

    A `Mismatch` says that a session had such a lie, and lists the session's members. It does not show who lied.
    """
    # The `SIGNERS` signatures of a mismatch include an honest one only if fewer members than that may collude.
    are_lengths_checked = any(terms.max_update and terms.colluders < SIGNERS for terms in groups)
    if not are_lengths_checked:
        raise Malformed("sent a proof about the length of updates, which this round does not check")
    signers: dict[Mismatch, set[int]] = {}
    for statement in proof:
        signers.setdefault(content_as(Mismatch, statement), set()).add(statement.signer)
    # Framing by one member, which invents sessions with a lie.
    if any(len(given) < SIGNERS for given in signers.values()):
        raise Malformed("sent a session in which too few members have found a lie")
    in_all_sessions = suspects(frozenset(mismatch.members) for mismatch in signers)
    if len(in_all_sessions) != 1:
        raise Malformed("sent sessions in which several members can have lied, or different ones")
    (liar,) = in_all_sessions
    last_round = max(statement.content.round for statement in proof)
    return Conviction(liar, Lie.MISMATCH, last_round, proof)
