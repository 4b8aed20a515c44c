"""Checks a proof that a member has lied. `convict` returns the liar, or raises if the proof shows nothing.

Anybody may send a proof, so each check guards against framing. The types of the statements tell the kind of lie:

    lie         the statements, in order
    mismatch    Mismatch, Mismatch, ...
    sum         Result, FalseSum, FalseSum, ...
    twice       two statements of one type
    length      Projection, Enrollment
    complaint   Enrollment, the dealer's Advert, the complainer's Advert, Deal, Complaint
    header      Enrollment, Advert, Deal, Headers, Opening
    shares      Enrollment, Advert, Deal, ReturnedShares, ReturnedShares, ...
"""

from collections.abc import Sequence

import numpy as np

from p2pfl.core.errors import LocalError, Malformed, RemoteError, TooLarge
from p2pfl.core.moved import Moved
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
from p2pfl.crypto.masking.projections import add_up, length
from p2pfl.crypto.masking.session_keys import pair_mask_key
from p2pfl.gossip.round.blame.conviction import (
    SIGNED_ONCE,
    SIGNED_ONCE_MASKED,
    Conviction,
    Lie,
    signed_once,
    witnesses_needed,
)
from p2pfl.gossip.round.blame.elimination import SIGNERS, suspects
from p2pfl.gossip.round.enrolled import Enrolled
from p2pfl.gossip.round.keyring import Keyring
from p2pfl.gossip.round.longest_update import longest_projection
from p2pfl.gossip.round.masking.deals import Advertised, Setting, about_attempt
from p2pfl.gossip.round.masking.opened_headers import is_possible, opened_keys
from p2pfl.gossip.round.masking.share_checks import (
    Secret,
    advertised_secret,
    returned_shares,
    shares_needed,
    valid_shares,
)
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
    # A liar could accuse itself with an advert that older members cannot read. They would not exclude it, and would
    # drop their links to the honest peers that passed the proof on.
    has_ranges = any(isinstance(each.content, Advert) and each.content.ranges for each in proof)
    if has_ranges and (masks is None or masks.halves is None):
        raise Malformed("sent an advert for a sum in 16 bits, but the round has none")
    has_idle = any(isinstance(each.content, Advert) and each.content.moved < Moved.PARAMETERS for each in proof)
    if has_idle and not any(terms.trained_only for terms in groups):
        raise Malformed("sent an advert of an idle member, but the round has no such adverts")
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


class _MaskedAccusation:
    """One proof, with the public facts of its session. Each public method checks one kind of proof.

    Signatures and the order of the statements must be checked already. The method for each kind of proof returns who is
    convicted, or raises `Malformed` if the proof shows nothing.

    Attributes:
        enrolled: the session: its id, its members as numbers, and its terms.
        masks: how the session masks vectors.
        setting: checks the session's deals and commitments.
    """

    def __init__(
        self, terms: RoundConfig, masks: MaskTerms, enrollment: Enrollment, proof: tuple[Statement, ...]
    ) -> None:
        self.enrolled = enrolled = Enrolled.of(terms, masks, enrollment)
        self.masks = masks.of(enrollment.base)
        self.proof = proof
        attempt = about_attempt(terms.charter, terms.round, enrollment.attempt)
        self.setting = Setting(masks.suite, terms.roster, attempt, enrolled.id, enrolled.members)
        self._advert_digests = dict(zip(enrollment.members, enrollment.adverts, strict=True))
        """The digest of each member's advert in this session."""

    def complaint(self) -> Conviction:
        """Convict the dealer if its deal for the complainer is wrong, and else the complainer.

        The proof is: Enrollment, the dealer's Advert, the complainer's Advert, Deal, Complaint.
        """
        suite = self.masks.suite
        agreement = self.masks.suite.agreement
        _, *adverts, dealt, complained = self.proof
        dealer, complainer = (self._advert(each) for each in adverts)
        deal = content_as(Deal, dealt)
        complaint = content_as(Complaint, complained)
        accused = dealt.signer
        accuser = complained.signer
        for content in (deal, complaint):
            self._verify_session(content.session)
        # A right deal would not decrypt under a third member's keys, which would frame the dealer.
        if [each.signer for each in adverts] != [accused, accuser] or accused == accuser:
            raise Malformed("sent a complaint with the adverts of other members")
        # A dealer could sign a wrong deal and a right one, and frame the complainer by showing the right one.
        if complaint.deal != dealt.digest():
            raise Malformed("sent a complaint with another deal than it is about")
        shown = agreement.public_key(complaint.mask_key), agreement.public_key(complaint.wrap_key)
        # A right deal would not decrypt under false private keys either, so showing such keys is itself a lie.
        if shown != (complainer.mask_key, complainer.wrap_key):
            return self._conviction(accuser, Lie.COMPLAINT)
        roster = self.setting.roster
        session = self.enrolled.id
        # Open the deal as the complainer did, with the two secrets on which its keys and the dealer's agree.
        mask_secret = agreement.shared_secret(complaint.mask_key, dealer.mask_key)
        pair_key = pair_mask_key(suite, mask_secret, session, roster[accuser], roster[accused])
        wrap_secret = agreement.shared_secret(complaint.wrap_key, dealer.wrap_key)
        try:
            self.setting.open_deal(accused, deal, accuser, pair_key, wrap_secret)
        except RemoteError:
            return self._conviction(accused, Lie.DEAL)
        return self._conviction(accuser, Lie.COMPLAINT)

    def length(self) -> Conviction:
        """Convict a member whose signed projection shows that its update is longer than the charter allows.

        The proof is: Projection, Enrollment.
        """
        signed = self.proof[0]
        content = content_as(Projection, signed)
        self._verify_session(content.session)
        by_chunk = [np.frombuffer(each, "<u4") for each in content.projections]
        signed_length = length(add_up(by_chunk))
        if not self.enrolled.terms.max_update or signed_length <= longest_projection(self.masks, self.enrolled):
            raise Malformed("sent an accusation of a member whose update is short enough")
        return self._conviction(signed.signer, Lie.LENGTH)

    def shares(self) -> Conviction:
        """Convict a dealer whose shares do not recover the secret that it committed to.

        The proof is: Enrollment, the dealer's Advert, its Deal, and the ReturnedShares of several members.
        """
        _, advertised, dealt, *returned = self.proof
        advert = self._advert(advertised)
        deal = content_as(Deal, dealt)
        who = dealt.signer
        members = self.enrolled.members
        self._verify_session(deal.session)
        # Right shares would not match another member's advert, which would frame the dealer.
        is_advert_of_another = advertised.signer != who
        has_holder_twice = len({each.signer for each in returned}) != len(returned)
        if is_advert_of_another or has_holder_twice:
            raise Malformed("sent a proof with the advert of another member, or shares twice")
        # For each of its two secrets, a right deal has a commitment to the share of every member.
        if any(len(commitments) != len(members) for commitments in (deal.of_seed, deal.of_key)):
            return self._conviction(who, Lie.DEAL)
        by_holder = {each.signer: content_as(ReturnedShares, each) for each in returned}
        for content in by_holder.values():
            self._verify_session(content.session)
        shares = returned_shares(self.setting, who, by_holder)
        has_enough_shares = False
        # The proof does not say which of the dealer's two secrets the shares are of, so both are tried.
        for which in Secret:
            valid = valid_shares(self.setting, who, deal, which, shares)
            if len(valid) >= shares_needed(self.setting):
                has_enough_shares = True
                if advertised_secret(self.setting, who, advert, which, valid) is None:
                    return self._conviction(who, Lie.SHARES)
        if has_enough_shares:
            raise Malformed("sent shares that give the right secret")
        raise Malformed("sent too few shares for a proof")

    def header(self) -> Conviction:
        """Convict a member whose headers, once unmasked, have values that no honest member could send.

        The proof is: Enrollment, then the Advert, Deal and Headers of the accused, and an Opening of those headers.
        """
        _, advertised, dealt, uploaded, opened = self.proof
        deal = content_as(Deal, dealt)
        headers = content_as(Headers, uploaded)
        opening = content_as(Opening, opened)
        who = opening.owner
        for content in (deal, headers, opening):
            self._verify_session(content.session)
        # Right headers would look wrong under another member's masks, which would frame their signer.
        if {advertised.signer, dealt.signer, uploaded.signer} != {who}:
            raise Malformed("sent a proof with statements of other members than the accused")
        self.setting.verify_seed(who, opening.seed, self._advert(advertised).commitment)
        keys = opened_keys(self.setting, deal, opening)
        # They would also look wrong if one of their pair masks were left on.
        if len(keys) < len(self.enrolled.members) - 1:
            raise Malformed("sent a proof that does not open all masks of a header")
        if is_possible(self.enrolled, self.masks, who, headers, opening.seed, keys):
            raise Malformed("sent an accusation of a member whose headers are right")
        return self._conviction(who, Lie.HEADER)

    def _advert(self, statement: Statement) -> Advertised:
        """Return the keys in an advert. It must be the one of this session: other keys would frame its signer."""
        if self._advert_digests.get(statement.signer) != statement.digest():
            raise Malformed("sent a proof with an advert that the session does not name")
        return Advertised.read(self.masks.suite, content_as(Advert, statement).keys)

    def _verify_session(self, session: bytes) -> None:
        """Refuse a statement that is replayed from another session."""
        if session != self.enrolled.id:
            raise Malformed("sent a proof with a statement of another session")

    def _conviction(self, who: int, lie: Lie) -> Conviction:
        return Conviction(who, lie, self.enrolled.terms.round, self.proof)


def _masked_accusation(
    groups: Sequence[RoundConfig], masks: MaskTerms | None, enrollment: Content, proof: tuple[Statement, ...]
) -> _MaskedAccusation:
    """Return the accusation in the masked session that `enrollment` describes."""
    # Framing with an invented session, under which honest statements look false.
    if masks is not None and isinstance(enrollment, Enrollment):
        for terms in groups:
            if _could_have_begun(terms, enrollment):
                return _MaskedAccusation(terms, masks, enrollment, proof)
    raise Malformed("sent a proof without the session that it is about")


def _could_have_begun(terms: RoundConfig, enrollment: Enrollment) -> bool:
    """Return whether an enrollment is one that the group with these terms could have begun."""
    members = set(enrollment.members)
    return members <= set(terms.group) and len(enrollment.adverts) == len(members) and terms.allows(members)


def _kinds_signed_once(groups: Sequence[RoundConfig], masks: MaskTerms | None) -> tuple[type[Content], ...]:
    """Return the types of statements that an honest member never signs twice in this round."""
    if masks is not None:
        return SIGNED_ONCE_MASKED
    if not groups:
        return SIGNED_ONCE
    return signed_once(groups[0], is_masked=False)  # All groups of a round have the same checks.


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
