"""One peer's secrets in a masked sum, and the only code that uses or reveals them.

In a *session*, members sum their vectors so that nobody sees a single one (Bonawitz et al., CCS 2017; Bell et al., CCS
2020). Members are named by their *place*, an index into the list of all members, the *roster*. Those whose vectors end
up in the sum are the *survivors*, and the others are *dropped*.

Each member has two secrets, and puts its vector under two kinds of masks:

* Its *seed* gives its *self mask*.
* Its private *mask key* gives, by Diffie-Hellman, a *pair key* with each other member. One of the two adds the mask of
  that key and the other subtracts it, so it cancels if both are survivors.

A session calls the methods of `Secrets` in this order:

    advert     announces the member's public keys, and a commitment to its seed
    begin      makes its *deal*: a Shamir share of both secrets for each member, encrypted with their *wrap keys*
    accept     checks another member's deal. If it is wrong, `complain` proves that by publishing the private keys
    mask       returns the masked vector, with noise for differential privacy if the members have agreed on it
    certify    takes the *certificate*, the proof that enough members have voted for the same survivors
    reveal     publishes a survivor's seed, and its pair keys with the dropped members
    give_back  publishes shares, which replace what a *silent* survivor has failed to reveal
    leftover   computes from all this the masks that remain in the survivors' sum

Nobody may ever learn both secrets of a member: its seed is revealed only if it is a survivor, and its mask key or all
its pair keys only if it is dropped. So `certify` refuses a second certificate, unless that only drops proven liars.
Then nobody learns more than the sum, as long as at most min(2T - n - 1, n - 2) of n members collude, where
T = ceil(3n / 4) shares are needed to recover a secret. A comment that begins with the name of an attack, such as "False
dropout:", marks the check that stops it.

A vector is sent in chunks. Each begins with a *header*, which has the member's weight and metrics. With
`opens_headers`, two members mask their headers with a *header key*, a one-way function of their pair key. If the
headers add up to something impossible, `open_headers` publishes these keys. That shows who lied, and the vectors stay
masked.

The secrets live in memory only and serve one session, whose id goes into every derived key.
"""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace
from enum import Enum

import numpy as np
from numpy.typing import NDArray

from p2pfl.core.errors import Malformed, OutOfTurn, RemoteError
from p2pfl.core.ids import PeerId, Round
from p2pfl.core.machine import Vector
from p2pfl.core.privacy import Noise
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
from p2pfl.crypto.masking.gaussian import Gaussian
from p2pfl.crypto.masking.layout import Layout
from p2pfl.crypto.masking.masked_vector import MaskedVector
from p2pfl.crypto.masking.masks import Mask, leftover_masks, own_masks, pair_masks
from p2pfl.crypto.masking.noisy_words import private_words
from p2pfl.crypto.masking.ring import Ring, verify_clipped
from p2pfl.crypto.masking.scales import to_units
from p2pfl.crypto.masking.session_keys import pair_mask_key, self_mask_key
from p2pfl.crypto.masking.shares import (
    SECRET_BYTES,
    Share,
    commit,
    recover,
    split,
    verified_shares,
)
from p2pfl.crypto.masking.sum_header import WEIGHT_ONE, Metrics
from p2pfl.gossip.round.deals import SEED, Advertised, Setting
from p2pfl.gossip.round.rules import Certificate, threshold
from p2pfl.gossip.round.secure_sum import MaskTerms

Words = NDArray[np.int32]


class _Secret(Enum):
    """The two secrets of a member. The value is part of what the commitments to its shares cover."""

    SEED = b"seed"
    MASK_KEY = b"key"


class Secrets:
    """A peer's secrets for one session. They are drawn before its members are known. `repr` shows none of them.

    Attributes:
        setting: what everybody knows of the session. Its id and its members are empty until `begin`.
        false_dealers: members whose secret, recovered from its shares, is not the one that they had committed to.
    """

    def __init__(
        self,
        terms: MaskTerms,
        roster: Sequence[PeerId],
        me: int,
        round: Round,
        context: bytes,
        *,
        opens_headers: bool = False,
    ) -> None:
        """Draw fresh secrets.

        Args:
            terms: how vectors are masked.
            roster: the peer ids of all members, by place.
            me: this peer's place.
            round: the round's number.
            context: bytes that name this attempt to form a session, so that commitments hold for no other attempt.
            opens_headers: whether headers are masked with header keys, and not with the pair keys themselves.
        """
        self._terms = terms
        self._roster = roster
        self._me = me
        self._round = round
        self.setting = Setting(terms.suite, roster, context, session=b"", members=(), opens_headers=opens_headers)
        agreement = terms.suite.agreement
        self._mask_key: KeyPair = key_pair(agreement, terms.entropy(SECRET_BYTES))
        self._wrap_key: KeyPair = key_pair(agreement, terms.entropy(SECRET_BYTES))
        self._seed = terms.entropy(SECRET_BYTES)
        self._unused_noise_seed = None if terms.noise is None else terms.entropy(SECRET_BYTES)
        """None without noise, and once a vector has got this noise."""
        self._adverts: dict[int, Advertised] = {}
        """By member of the session, its public keys and the commitment to its seed."""
        self._pair_keys: dict[int, bytes] = {}
        """By other member, the pair key with it."""
        self._wrap_secrets: dict[int, bytes] = {}
        """By other member, the secret under which the two seal shares for each other."""
        self._deals: dict[int, Deal] = {}
        """By dealer, the deals that were found correct."""
        self._shares: dict[int, dict[_Secret, Share]] = {}
        """By dealer, this peer's shares of its two secrets."""
        self._certificate: Certificate | None = None
        self._are_keys_published = False
        """Whether a complaint has published the private keys."""
        self.false_dealers: set[int] = set()

    def __repr__(self) -> str:
        return f"Secrets(member {self._me})"

    def terms_of(self, base: bytes) -> MaskTerms:
        """Return how vectors are masked in a session. `base` is as `base_digest` in `mask`."""
        return self._terms.of(base)

    def advert(self) -> bytes:
        """Return what the advert carries: the public keys, and a commitment to the self mask's seed."""
        commitment = commit(self._terms.suite, SEED, self._commitment_context(self._me), self._seed)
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
        self._adverts = advertised
        self._pair_keys = pairs
        self._wrap_secrets = wraps
        self._deals[self._me] = deal = self._deal()
        return deal

    def _deal(self) -> Deal:
        """Split both secrets into a share for each member, and commit to the shares and to the pair keys."""
        terms = self._terms
        members = self._members
        holders = len(members)
        needed = self._shares_needed
        context = self._commitment_context(self._me)
        of_seed = split(terms.suite, context + _Secret.SEED.value, self._seed, needed, holders, terms.entropy)
        of_key = split(
            terms.suite, context + _Secret.MASK_KEY.value, self._mask_key.private, needed, holders, terms.entropy
        )
        # Both lists have an entry for each member, which is empty for this peer.
        sealed_shares = []
        pair_commitments = []
        for member, seed_share, key_share in zip(members, of_seed.shares, of_key.shares, strict=True):
            if member == self._me:
                self._shares[member] = {_Secret.SEED: seed_share, _Secret.MASK_KEY: key_share}
                sealed_shares.append(b"")
                pair_commitments.append(b"")
            else:
                me = self._roster[self._me]
                peer = self._roster[member]
                message = seed_share.to_bytes() + key_share.to_bytes()
                sealed_shares.append(seal(terms.suite, self._wrap_secrets[member], self._session, me, peer, message))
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
        self._shares[dealer] = {_Secret.SEED: of_seed, _Secret.MASK_KEY: of_key}
        self._deals[dealer] = deal

    @property
    def accepted(self) -> frozenset[int]:
        """The members whose deals are here and correct, this peer among them."""
        return frozenset(self._deals)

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
    ) -> MaskedVector:
        """Return the vector under this peer's masks. The masks are computed only when a chunk is read.

        A session sums either whole models, or their changes from the *base*, which is the members' last average. The
        values are clipped and encoded as integers, the *words*.

        With noise this works once: two vectors under the same noise would show their difference.

        Args:
            vector: float32 [n]. Nobody may write to it until all chunks have been read. If it is writable, it may be
                overwritten: by its change from the base, or with noise by the words that are summed.
            weight: this member's weight in the average, in units of 1 / WEIGHT_ONE.
            metrics: of the local steps, for the chunks' headers; left out if there is noise.
            chunks: how many chunks the vector is cut into.
            base_digest: the digest of the base, if the change from it is summed; empty if whole models are summed.
            base: float32 [n]; needed if changes are summed, or if noise is added to the change.

        Raises:
            RoundFailed: a value is NaN or infinite.
            InvalidConfig: the words are too coarse for the noise, or too many values of a whole model are clipped.
                With noise, the base's values are counted for that, because they tell nothing about this peer's data. A
                change may be clipped anywhere: what is cut off is added to the next change.
            OutOfTurn: a second vector is to be masked with the same noise, or the keys were shown for a complaint.
        """
        # Provoked complaint: a false deal makes this peer publish its keys, and anybody could take these masks off.
        if self._are_keys_published:
            raise OutOfTurn("a vector is to be masked with keys that everybody knows")
        terms = self._terms.of(base_digest)
        suite = self._terms.suite
        members = self._members
        ring = terms.ring(len(members))
        layout = Layout(len(vector), chunks, terms.bits)
        masks = self._own_masks()
        sums_changes = bool(base_digest)
        if terms.noise is not None:
            words = self._noised(ring, vector, base, terms.noise, with_base=not sums_changes)
            return MaskedVector(suite, ring, layout, words, weight, masks)
        values = vector
        if sums_changes and base is not None:
            overwritten = vector if vector.flags.writeable else None  # That saves a copy of the model.
            values = np.subtract(vector, base, out=overwritten)
            if terms.ranges:  # Words of 8 bits are coarse, so each change is scaled by a range derived from the base.
                to_units(values, base, terms.ranges)
        hidden = MaskedVector(suite, ring, layout, values, weight, masks, metrics)
        if not sums_changes:
            verify_clipped(hidden.clipped, len(vector))
        return hidden

    def _own_masks(self) -> tuple[Mask, ...]:
        """Return this peer's self mask, and its pair mask with each other member."""
        pairs = {self._roster[who]: key for who, key in self._pair_keys.items()}
        self_key = self_mask_key(self._terms.suite, self._seed, self._session)
        return self._with_header_keys(own_masks(self._roster[self._me], self_key, pairs), self_keys={self_key})

    def _noised(self, ring: Ring, vector: Vector, base: Vector | None, noise: Noise, *, with_base: bool) -> Words:
        """Return the words of the change from the base with noise; `with_base` adds the base, for a sum of models."""
        seed = self._unused_noise_seed
        self._unused_noise_seed = None
        # Noise reuse: the difference of two vectors under the same noise has no noise.
        if seed is None or base is None:
            raise OutOfTurn("a second vector under the same noise, or noise without a base")
        if with_base:
            verify_clipped(ring.count_clipped(base, WEIGHT_ONE), len(base))
        stream = Gaussian(self._terms.suite, seed, self._session, noise.deviation / ring.step)
        return private_words(ring, vector, base, noise, stream, with_base=with_base)

    def shared(self, others: Sequence[int]) -> tuple[Mask, ...]:
        """Return the masks that this peer shares with these members, leaving out itself."""
        pairs = {self._roster[who]: self._pair_keys[who] for who in others if who != self._me}
        return self._with_header_keys(pair_masks(self._roster[self._me], pairs), self_keys=())

    def _with_header_keys(self, masks: tuple[Mask, ...], self_keys: Collection[bytes]) -> tuple[Mask, ...]:
        """Add its header key to each pair mask. A mask whose key is in `self_keys` is a self mask, and gets none."""
        header_key = self.setting.header_key
        return tuple(
            mask if mask.key in self_keys else Mask(mask.key, mask.sign, header_key(mask.key)) for mask in masks
        )

    # Unmasking

    def certify(self, certificate: Certificate, liars: Collection[int] = ()) -> None:
        """Take the certificate that decides what this peer reveals.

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
    def _survivors(self) -> tuple[int, ...]:
        if self._certificate is None:
            raise OutOfTurn("nothing may be revealed before the survivors are certified")
        return self._certificate.survivors

    @property
    def _dropped(self) -> tuple[int, ...]:
        survivors = self._survivors
        return tuple(who for who in self._members if who not in survivors)

    def reveal(self) -> Reveal:
        """Return what takes this peer's masks off the survivors' sum.

        Raises:
            OutOfTurn: no survivors are certified; likewise for all methods below.
        """
        kind = SecondReveal if self._is_second else Reveal
        # Late upload: with this seed and the survivors' pair keys, anybody could unmask the upload.
        if self._me not in self._survivors:
            return kind(self._round, self._session, seed=b"", pairs=())
        with_dropped = tuple(self._pair_keys[who] for who in self._dropped)
        return kind(self._round, self._session, seed=self._seed, pairs=with_dropped)

    @property
    def _is_second(self) -> bool:
        """Whether the certificate is from a second vote, which dropped a liar. Its messages have types of their own."""
        return self._certificate is not None and self._certificate.is_second

    def open_headers(self) -> Opening:
        """Return this peer's header keys. With them, others can unmask its headers, but not its vector."""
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

    def seed_of(self, who: int, reveals: Mapping[int, Reveal], returned: Mapping[int, ReturnedShares]) -> bytes | None:
        """Return the seed of a survivor's self mask: as it revealed it, or else from shares; None if neither works."""
        revealed = self._valid_reveal(who, reveals)
        return revealed.seed if revealed is not None else self._recover_secret(who, _Secret.SEED, returned)

    def give_back(self, silent: Sequence[int]) -> ReturnedShares:
        """Return this peer's shares of the seeds of silent survivors, and of the mask keys of members not in the sum.

        Args:
            silent: survivors that revealed nothing; if there are none, no share is returned.
        """
        survivors = self._survivors
        # False dropout: shares of both the seed and the mask key of one member would unmask its upload.
        secret_of = {who: _Secret.SEED for who in silent if who in survivors}
        if silent:  # Their pair keys with the dropped members must be computed from the mask keys of these.
            secret_of |= dict.fromkeys(self._dropped, _Secret.MASK_KEY)
        owners = tuple(sorted(who for who in secret_of if who in self._shares))
        shares = tuple(self._shares[who][secret_of[who]].to_bytes() for who in owners)
        kind = SecondReturnedShares if self._is_second else ReturnedShares
        return kind(self._round, self._session, owners, shares)

    def silent(self, reveals: Mapping[int, Reveal]) -> list[int]:
        """Return the survivors that revealed nothing, or not what they had committed to."""
        return [who for who in self._survivors if self._valid_reveal(who, reveals) is None]

    def leftover(
        self, reveals: Mapping[int, Reveal], returned: Mapping[int, ReturnedShares], of: int | None = None
    ) -> tuple[Mask, ...] | None:
        """Return the masks to add to the survivors' sum to take all masks off it; None while too little is known.

        Shares replace what a silent survivor, or one that revealed something false, should have revealed.

        Args:
            reveals: by member, what its `reveal` returned.
            returned: by member, what its `give_back` returned.
            of: a survivor, to get the masks to add to its vector alone. The masks that it shares with other survivors
                stay on.
        """
        suite = self._terms.suite
        survivors = self._survivors if of is None else (of,)
        self_keys: dict[PeerId, bytes] = {}
        for who in survivors:
            seed = self.seed_of(who, reveals, returned)
            if seed is None:
                return None
            self_keys[self._roster[who]] = self_mask_key(suite, seed, self._session)
        keys = self.dropped_keys(survivors, reveals, returned)
        if keys is None:
            return None
        pairs = {(self._roster[who], self._roster[dropped]): key for (who, dropped), key in keys.items()}
        # Left in the sum are the survivors' self masks, and their pair masks with dropped members.
        masks = leftover_masks(self_keys, [self._roster[who] for who in self._dropped], pairs)
        return self._with_header_keys(masks, self_keys=set(self_keys.values()))

    def dropped_keys(
        self, survivors: Sequence[int], reveals: Mapping[int, Reveal], returned: Mapping[int, ReturnedShares]
    ) -> dict[tuple[int, int], bytes] | None:
        """Return the pair key for each (survivor, dropped member); None if one is missing.

        A survivor reveals these keys itself. If it is silent, they are made again from the private mask key of each
        dropped member, which is recovered from its shares.
        """
        recovered_keys: dict[int, bytes | None] = {}
        pairs: dict[tuple[int, int], bytes] = {}
        for who in survivors:
            revealed = self._valid_reveal(who, reveals)
            for index, dropped in enumerate(self._dropped):
                if revealed is not None:
                    key: bytes | None = revealed.pairs[index]
                else:
                    if dropped not in recovered_keys:
                        recovered_keys[dropped] = self._recover_secret(dropped, _Secret.MASK_KEY, returned)
                    key = self._pair_key(who, dropped, recovered_keys[dropped])
                if key is None:
                    return None
                pairs[who, dropped] = key
        return pairs

    def _valid_reveal(self, who: int, reveals: Mapping[int, Reveal]) -> Reveal | None:
        """Return what a survivor revealed, if that is what it had committed to."""
        if who == self._me:
            return self.reveal()
        suite = self._terms.suite
        dropped = self._dropped
        reveal = reveals.get(who)
        # False reveal: a wrong seed or pair key would leave a mask in the sum. Shares replace it.
        if reveal is None or len(reveal.pairs) != len(dropped) or len(reveal.seed) != SECRET_BYTES:
            return None
        try:
            self.setting.verify_seed(who, reveal.seed, self._adverts[who].commitment)
        except RemoteError:
            return None
        deal = self._deals[who]
        for other, key in zip(dropped, reveal.pairs, strict=True):
            # Two liars can commit to a pair key of a wrong length, so matching the commitment is not enough.
            is_key = len(key) == suite.key_bytes
            commitment = deal.pairs[self._members.index(other)]
            if not is_key or commitment != self.setting.commit_to_pair(who, other, key):
                return None
        return reveal

    def _recover_secret(self, who: int, which: _Secret, returned: Mapping[int, ReturnedShares]) -> bytes | None:
        """Return a member's secret from its shares; None if too few are valid, or they give a false secret.

        Args:
            who: the member.
            which: which of its secrets.
            returned: by holder, the shares that it has returned.
        """
        shares = self._available_shares(who, which, returned)
        deal = self._deals.get(who)
        needed = self._shares_needed
        if deal is None or len(shares) < needed:
            return None
        share_numbers = {self._roster[member]: number for number, member in enumerate(self._members, start=1)}
        context = self._commitment_context(who) + which.value
        commitments = deal.of_key if which is _Secret.MASK_KEY else deal.of_seed
        valid, _ = verified_shares(self._terms.suite, context, shares, share_numbers, commitments)
        # False shares: only those that match the dealer's commitments may go into its secret.
        if len(valid) < needed:
            return None
        try:
            secret = self._checked(who, which, recover(valid, needed, self._roster[who]))
        except RemoteError:
            secret = None
        if secret is None:
            self.false_dealers.add(who)
        return secret

    def _available_shares(
        self, who: int, which: _Secret, returned: Mapping[int, ReturnedShares]
    ) -> dict[PeerId, Share]:
        """Return by holder the shares of a member's secret: the returned ones and this peer's own, all unverified."""
        shares: dict[PeerId, Share] = {}
        for holder, given in returned.items():
            shares_by_owner = dict(zip(given.owners, given.shares, strict=False))
            data = shares_by_owner.get(who)
            if holder in self._members and data is not None:
                try:
                    shares[self._roster[holder]] = Share.from_bytes(data, self._roster[holder])
                except Malformed:
                    continue
        if who in self._shares:
            shares[self._roster[self._me]] = self._shares[who][which]
        return shares

    def _checked(self, who: int, which: _Secret, secret: bytes) -> bytes | None:
        """Return a recovered secret if it matches the member's advert; None for a mask key that does not.

        Raises:
            RemoteError: it is a seed that does not match.
        """
        suite = self._terms.suite
        advertised = self._adverts[who]
        if which is _Secret.SEED:
            self.setting.verify_seed(who, secret, advertised.commitment)
            return secret
        return secret if suite.agreement.public_key(secret) == advertised.mask_key else None

    def _pair_key(self, who: int, dropped: int, private: bytes | None) -> bytes | None:
        """Return the pair key of a silent survivor and a dropped member, made from the dropped member's private key."""
        if who == self._me:
            return self._pair_keys[dropped]
        if private is None:
            return None
        shared = self._terms.suite.agreement.shared_secret(private, self._adverts[who].mask_key)
        return pair_mask_key(self._terms.suite, shared, self._session, self._roster[who], self._roster[dropped])

    # Parts of the setting

    def _commitment_context(self, who: int) -> bytes:
        """Return what ties a member's commitments to it and to this attempt."""
        return self.setting.about(who)

    @property
    def _shares_needed(self) -> int:
        """How many shares recover a secret: T, but never a single one."""
        return max(2, threshold(len(self._members)))

    @property
    def _session(self) -> bytes:
        return self.setting.session

    @property
    def _members(self) -> tuple[int, ...]:
        return self.setting.members
