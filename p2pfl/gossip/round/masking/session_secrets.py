"""One peer's secrets in a masked sum, and the only code that reveals them.

The scheme follows Bonawitz et al. (CCS 2017) and Bell et al. (CCS 2020). `Secrets` is used in this order:

    advert     announces the member's public keys, and a commitment to its seed
    begin      makes its deal
    accept     checks another member's deal. If it is wrong, `complain` proves that by publishing the private keys
    mask       returns the masked vector, with noise for differential privacy if the members have agreed on it
    certify    takes the certificate
    reveal     publishes a survivor's seed, and its pair keys with the dropped members
    give_back  publishes shares, which replace what a silent survivor has failed to reveal
    recovery   computes from all this the masks that remain in the survivors' sum; see `recovery.py`

Nobody may ever learn both secrets of a member: its seed is revealed only if it is a survivor, and its mask key or all
its pair keys only if it is dropped. Then nobody learns more than the sum, as long as at most min(2T - n - 1, n - 2) of
n members collude, where T = ceil(3n / 4) shares are needed to recover a secret. A comment that begins with the name of
an attack, such as "False dropout:", marks the check that stops it.

The secrets live in memory only and serve one session, whose id goes into every derived key.
"""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace

from p2pfl.core.errors import OutOfTurn
from p2pfl.core.ids import PeerId, Round
from p2pfl.core.machine import Vector
from p2pfl.core.statements import (
    Complaint,
    Deal,
    Opening,
    ReturnedShares,
    Reveal,
    SecondReturnedShares,
    SecondReveal,
)
from p2pfl.crypto.agreement import KeyPair, key_pair
from p2pfl.crypto.masking.envelope import seal
from p2pfl.crypto.masking.masked_vector import MaskedVector
from p2pfl.crypto.masking.masks import Mask, own_masks, pair_masks
from p2pfl.crypto.masking.session_keys import pair_mask_key, self_mask_key
from p2pfl.crypto.masking.shares import SECRET_BYTES, commit, split
from p2pfl.crypto.masking.sum_header import Metrics
from p2pfl.gossip.round.gates import Certificate
from p2pfl.gossip.round.masking.deals import SEED, Advertised, Setting
from p2pfl.gossip.round.masking.recovery import HeldShares, Recovery
from p2pfl.gossip.round.masking.share_checks import Secret, shares_needed
from p2pfl.gossip.round.masking.vector_masking import VectorMasking
from p2pfl.gossip.round.secure_sum import MaskTerms


class Secrets:
    """A peer's secrets for one session. They are drawn before its members are known. `repr` shows none of them.

    Attributes:
        setting: what everybody knows of the session. Its id and its members are empty until `begin`.
    """

    def __init__(self, terms: MaskTerms, roster: Sequence[PeerId], me: int, round: Round, context: bytes) -> None:
        """Draw fresh secrets.

        Args:
            terms: how vectors are masked.
            roster: the peer ids of all members, by place.
            me: this peer's place.
            round: the round's number.
            context: bytes that name this attempt to form a session, so that commitments hold for no other attempt.
        """
        self._terms = terms
        self._roster = roster
        self._me = me
        self._round = round
        self.setting = Setting(terms.suite, roster, context, session=b"", members=())
        agreement = terms.suite.agreement
        self._mask_key: KeyPair = key_pair(agreement, terms.entropy(SECRET_BYTES))
        self._wrap_key: KeyPair = key_pair(agreement, terms.entropy(SECRET_BYTES))
        self._seed = terms.entropy(SECRET_BYTES)
        self._masking = VectorMasking(terms)
        self._pair_keys: dict[int, bytes] = {}
        """By other member, the pair key with it."""
        self._wrap_secrets: dict[int, bytes] = {}
        """By other member, the secret under which the two seal shares for each other."""
        self._shares = HeldShares(self.setting, me, adverts={})
        self._certificate: Certificate | None = None
        self._are_keys_published = False
        """Whether a complaint has published the private keys."""

    def __repr__(self) -> str:
        return f"Secrets(member {self._me})"

    def terms_of(self, base: bytes) -> MaskTerms:
        """Return a session's mask terms. `base` is the digest of the model whose changes it sums.

        `base` is empty if the session sums whole models.
        """
        return self._terms.of(base)

    def advert(self) -> bytes:
        """Return what the advert carries: the public keys, and a commitment to the self mask's seed."""
        commitment = commit(self._terms.suite, SEED, self.setting.about(self._me), self._seed)
        return self._mask_key.public + self._wrap_key.public + commitment

    # Set-up

    def begin(self, session: bytes, members: tuple[int, ...], adverts: Mapping[int, bytes]) -> Deal:
        """Join a session, and return what this peer deals to its members.

        Args:
            session: the session's id.
            members: who takes part, ascending.
            adverts: by member, what its `advert` returned.

        Raises:
            Malformed: an advert has no valid keys. Callers rule that out beforehand, with `verify_keys`.
        """
        suite = self._terms.suite
        agreement = self._terms.suite.agreement
        advertised = {member: Advertised.read(suite, adverts[member]) for member in members}
        pairs: dict[int, bytes] = {}
        wraps: dict[int, bytes] = {}
        for member in members:
            if member != self._me:
                shared = agreement.shared_secret(self._mask_key.private, advertised[member].mask_key)
                wraps[member] = agreement.shared_secret(self._wrap_key.private, advertised[member].wrap_key)
                pairs[member] = pair_mask_key(suite, shared, session, self._roster[self._me], self._roster[member])
        self.setting = replace(self.setting, session=session, members=members)
        self._shares = HeldShares(self.setting, self._me, advertised)
        self._pair_keys = pairs
        self._wrap_secrets = wraps
        deal = self._deal()
        self._shares.deals[self._me] = deal
        return deal

    def _deal(self) -> Deal:
        """Split both secrets into a share for each member, and commit to the shares and to the pair keys."""
        suite = self._terms.suite
        entropy = self._terms.entropy
        holders = len(self._members)
        needed = shares_needed(self.setting)
        context = self.setting.about(self._me)
        of_seed = split(suite, context + Secret.SEED.value, self._seed, needed, holders, entropy)
        of_key = split(suite, context + Secret.MASK_KEY.value, self._mask_key.private, needed, holders, entropy)
        # Both lists have an entry for each member, which is empty for this peer.
        sealed_shares = []
        pair_commitments = []
        for member, seed_share, key_share in zip(self._members, of_seed.shares, of_key.shares, strict=True):
            if member == self._me:
                self._shares.keep(member, seed_share, key_share)
                sealed_shares.append(b"")
                pair_commitments.append(b"")
            else:
                me = self._roster[self._me]
                peer = self._roster[member]
                message = seed_share.to_bytes() + key_share.to_bytes()
                sealed_shares.append(seal(suite, self._wrap_secrets[member], self._session, me, peer, message))
                pair_commitments.append(self.setting.commit_to_pair(self._me, member, self._pair_keys[member]))
        return Deal(
            self._round,
            self._session,
            of_seed.commitments,
            of_key.commitments,
            tuple(pair_commitments),
            tuple(sealed_shares),
        )

    def accept(self, dealer: int, deal: Deal) -> None:
        """Check another member's deal, and keep this peer's shares of its secrets.

        Raises:
            RemoteError: the deal is wrong; the error names the dealer.
        """
        wrap = self._wrap_secrets[dealer]
        of_seed, of_key = self.setting.open_deal(dealer, deal, self._me, self._pair_keys[dealer], wrap)
        self._shares.keep(dealer, of_seed, of_key)
        self._shares.deals[dealer] = deal

    @property
    def accepted(self) -> frozenset[int]:
        """The members whose deals are here and correct, this peer among them."""
        return frozenset(self._shares.deals)

    def complain(self, deal: bytes) -> Complaint:
        """Return the proof that a deal is wrong: the private keys with which everybody can open it.

        Nothing may ever be masked with these secrets afterwards.

        Args:
            deal: the digest of the signed deal that is wrong.
        """
        self._are_keys_published = True
        return Complaint(self._round, self._session, deal, self._mask_key.private, self._wrap_key.private)

    # The vector

    def mask(
        self,
        vector: Vector,
        weight: int,
        metrics: Metrics,
        chunks: int,
        base_digest: bytes = b"",
        base: Vector | None = None,
        ranges: bytes = b"",
    ) -> MaskedVector:
        """Return the vector under this peer's masks. The masks are computed only when a chunk is read.

        Args:
            vector: float32 [n]. Nobody may write to it until all chunks have been read. If it is writable, it may be
                overwritten to save memory.
            weight: this member's weight in the average, in units of 1 / WEIGHT_ONE.
            metrics: of the local steps, for the chunks' headers; left out if there is noise.
            chunks: how many chunks the vector is cut into.
            base_digest: the digest of the base, if the change from it is summed; empty if whole models are summed.
            base: float32 [n]; needed if changes are summed, or if noise is added to the change.
            ranges: the encoded ranges of the base; needed if the session is halved.

        Raises:
            RoundFailed: a value is NaN or infinite.
            InvalidConfig: the encoding is too coarse for the noise, or too many values of a whole model are clipped.
            OutOfTurn: a second vector is to be masked with the same noise, or the keys were shown for a complaint.
        """
        # Provoked complaint: a false deal makes this peer publish its keys, and anybody could take these masks off.
        if self._are_keys_published:
            raise OutOfTurn("a vector is to be masked with keys that everybody knows")
        masks = self._own_masks()
        return self._masking.masked(
            self.setting,
            masks,
            vector,
            weight=weight,
            metrics=metrics,
            chunks=chunks,
            base_digest=base_digest,
            base=base,
            ranges=ranges,
        )

    def _own_masks(self) -> tuple[Mask, ...]:
        """Return this peer's self mask, and its pair mask with each other member."""
        pairs = {self._roster[who]: key for who, key in self._pair_keys.items()}
        self_key = self_mask_key(self._terms.suite, self._seed, self._session)
        return self.setting.with_header_keys(own_masks(self._roster[self._me], self_key, pairs), self_keys={self_key})

    def shared(self, others: Sequence[int]) -> tuple[Mask, ...]:
        """Return the masks that this peer shares with these members, leaving out itself."""
        pairs = {self._roster[who]: self._pair_keys[who] for who in others if who != self._me}
        return self.setting.with_header_keys(pair_masks(self._roster[self._me], pairs), self_keys=())

    # Unmasking

    def certify(self, certificate: Certificate, liars: Collection[int] = ()) -> None:
        """Take the certificate that decides what this peer reveals.

        If a survivor is caught lying, the members vote again without it, which gives a *second* certificate.

        Args:
            certificate: the proof of who is in the sum.
            liars: members that are proven to have lied. Only these may be missing in a second certificate.

        Raises:
            OutOfTurn: the certificate is of another session, or there was one with other survivors. Revealing for both
                would show both secrets of a member, and with them its vector.
        """
        # Replay of another session's certificate, to make this peer reveal for other survivors.
        if certificate.enrolled.id != self._session:
            raise OutOfTurn("a certificate of another session than these secrets serve")
        before = certificate.survivors if self._certificate is None else self._certificate.survivors
        # False dropout: a member that is first in the sum and then out of it would lose both of its secrets.
        adds_nobody = set(certificate.survivors) <= set(before)
        drops_only_liars = set(before) <= {*certificate.survivors, *liars}
        if not (adds_nobody and drops_only_liars):
            raise OutOfTurn("a second certificate with other survivors")
        self._certificate = certificate

    @property
    def _certified(self) -> Certificate:
        if self._certificate is None:
            raise OutOfTurn("nothing may be revealed before the survivors are certified")
        return self._certificate

    def reveal(self) -> Reveal:
        """Return what takes this peer's masks off the survivors' sum.

        Raises:
            OutOfTurn: no survivors are certified.
        """
        survivors = self._certified.survivors
        kind = SecondReveal if self._certified.is_second else Reveal
        # Late upload: the survivors reveal their pair keys with a dropped member. If it revealed its seed too, anybody
        # who still receives its vector could unmask it.
        if self._me not in survivors:
            return kind(self._round, self._session, seed=b"", pairs=())
        with_dropped = tuple(self._pair_keys[who] for who in self._members if who not in survivors)
        return kind(self._round, self._session, seed=self._seed, pairs=with_dropped)

    def give_back(self, silent: Sequence[int]) -> ReturnedShares:
        """Return this peer's shares of the seeds of silent survivors, and of the mask keys of dropped members.

        Args:
            silent: survivors that revealed nothing; if there are none, no share is returned.

        Raises:
            OutOfTurn: no survivors are certified.
        """
        survivors = self._certified.survivors
        # False dropout: shares of both the seed and the mask key of one member would unmask its upload.
        secret_of = {who: Secret.SEED for who in silent if who in survivors}
        if silent:  # A silent survivor's pair key with a dropped member is computed from the dropped one's mask key.
            secret_of |= {who: Secret.MASK_KEY for who in self._members if who not in survivors}
        shares: dict[int, bytes] = {}
        for who in sorted(secret_of):
            share = self._shares.share_of(who, secret_of[who])
            if share is not None:
                shares[who] = share.to_bytes()
        kind = SecondReturnedShares if self._certified.is_second else ReturnedShares
        return kind(self._round, self._session, tuple(shares), tuple(shares.values()))

    def open_headers(self) -> Opening:
        """Return the keys with which others can unmask this peer's headers, but not its vector.

        If the headers add up to something impossible, all members publish their header keys, which shows who lied.
        """
        header_keys = []
        key_digests = []  # With these, others check the header keys against the commitments in this peer's deal.
        for who in self._members:
            pair_key = self._pair_keys.get(who)
            if pair_key is None:  # This peer itself.
                header_keys.append(b"")
                key_digests.append(b"")
            else:
                header_keys.append(self.setting.header_key(pair_key))
                key_digests.append(self._terms.suite.hash(pair_key))
        return Opening(
            self._round,
            self._session,
            owner=self._me,
            seed=b"",  # The others have it from `reveal`.
            header_keys=tuple(header_keys),
            key_digests=tuple(key_digests),
        )

    @property
    def recovery(self) -> Recovery:
        """The object that finds the masks left in the survivors' sum. This raises `OutOfTurn` before `certify`."""
        return Recovery(self.setting, self._shares, self._certified.survivors, self._me, self.reveal())

    @property
    def false_dealers(self) -> set[int]:
        """The members whose shares, as `recovery` has found, give another secret than they had committed to."""
        return self._shares.false_dealers

    @property
    def _session(self) -> bytes:
        return self.setting.session

    @property
    def _members(self) -> tuple[int, ...]:
        return self.setting.members
