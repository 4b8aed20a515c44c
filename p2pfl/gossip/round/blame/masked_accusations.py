"""Checks a proof that a member has cheated in a masked sum (secure aggregation, Bonawitz et al. 2017).

In a *session*, which is one such sum, each member hides its vector under a *self mask*, made from a secret seed, and
under a *pair mask* with each other member, made from their mask keys. A *proof* is a list of signed statements:

- An `Advert` has a member's public *mask key*, its public *wrap key* for encrypting shares, and a commitment to its
  seed. The `Enrollment` lists the adverts of all members of the session.
- A `Deal` gives each member an encrypted Shamir share of the dealer's seed and private mask key.
- A `Complaint` says that a deal was wrong, and shows the complainer's private keys, so that anybody can decrypt it.
- `ReturnedShares` are the shares that a member reveals after their dealer has fallen silent.
- `Headers` are a few masked numbers that precede each chunk of a vector, such as the member's weight. An `Opening`
  has the keys that unmask one member's headers, but not its vector.
- A `Projection` is a random projection of a member's update, from which its length can be estimated.

`accusations.py` has checked the signatures and the order of the statements, and calls the method for the proof's kind.
That returns who is convicted, or raises `Malformed` if the proof shows nothing. Anybody may send a proof, so most
checks prevent *framing*: combining an honest member's statements so that they look like a lie.
"""

import numpy as np

from p2pfl.core.errors import Malformed, RemoteError
from p2pfl.core.statements import (
    Advert,
    Complaint,
    Deal,
    Enrollment,
    Headers,
    Opening,
    Projection,
    ReturnedShares,
    Statement,
)
from p2pfl.crypto.masking.projections import add_up, length
from p2pfl.crypto.masking.session_keys import pair_mask_key
from p2pfl.gossip.round.blame.conviction import Conviction, Lie
from p2pfl.gossip.round.enrolled import Enrolled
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


class MaskedAccusation:
    """One proof, with the public facts of its session. Each public method checks one kind of proof.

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
        self.setting = Setting(masks.suite, terms.roster, attempt, enrolled.id, enrolled.members, opens_headers=True)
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
