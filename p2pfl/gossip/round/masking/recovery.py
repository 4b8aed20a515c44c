"""Works out which masks are left in a sum, from what the members have published, so that they can be taken off.

Each survivor reveals its seed, and its pair keys with the dropped members. For a silent one, returned shares give its
seed, and the mask keys of the dropped members. Nothing here publishes anything. `reveals` and `returned` always map a
member to what it has published.
"""

from collections.abc import Mapping, Sequence

from p2pfl.core.errors import RemoteError
from p2pfl.core.ids import PeerId
from p2pfl.core.statements import (
    Deal,
    ReturnedShares,
    Reveal,
)
from p2pfl.crypto.masking.masks import Mask, leftover_masks
from p2pfl.crypto.masking.session_keys import pair_mask_key, self_mask_key
from p2pfl.crypto.masking.shares import (
    SECRET_BYTES,
    Share,
)
from p2pfl.gossip.round.masking.deals import Advertised, Setting
from p2pfl.gossip.round.masking.share_checks import (
    Secret,
    advertised_secret,
    returned_shares,
    shares_needed,
    valid_shares,
)


class HeldShares:
    """What one peer has been dealt in a session. `repr` shows no share.

    Attributes:
        adverts: by member, its public keys and the commitment to its seed.
        deals: by dealer, the deals that were found correct.
        false_dealers: members whose secret, recovered from its shares, is not the one that they had committed to.
    """

    def __init__(self, setting: Setting, me: int, adverts: Mapping[int, Advertised]) -> None:
        self._setting = setting
        self._me = me
        self._shares: dict[int, dict[Secret, Share]] = {}
        """By dealer, this peer's shares of its two secrets."""
        self.adverts = adverts
        self.deals: dict[int, Deal] = {}
        self.false_dealers: set[int] = set()

    def keep(self, dealer: int, of_seed: Share, of_key: Share) -> None:
        """Keep this peer's shares of a member's two secrets."""
        self._shares[dealer] = {Secret.SEED: of_seed, Secret.MASK_KEY: of_key}

    def share_of(self, dealer: int, which: Secret) -> Share | None:
        """Return this peer's share of a member's secret; None if that member has dealt none."""
        return self._shares[dealer][which] if dealer in self._shares else None

    def recover(self, dealer: int, which: Secret, returned: Mapping[int, ReturnedShares]) -> bytes | None:
        """Return a member's secret from its shares; None if too few are valid, or they give a false secret.

        Args:
            dealer: the member.
            which: which of its secrets.
            returned: by holder, the shares that it has returned.
        """
        setting = self._setting
        shares = returned_shares(setting, dealer, returned)
        own_share = self.share_of(dealer, which)
        if own_share is not None:
            shares[setting.roster[self._me]] = own_share
        deal = self.deals.get(dealer)
        if deal is None or len(shares) < shares_needed(setting):
            return None
        # A holder may return a false share. Only those that match the dealer's commitments go into its secret.
        valid = valid_shares(setting, dealer, deal, which, shares)
        if len(valid) < shares_needed(setting):
            return None
        secret = advertised_secret(setting, dealer, self.adverts[dealer], which, valid)
        if secret is None:
            self.false_dealers.add(dealer)
        return secret


class Recovery:
    """Finds the keys of the masks in one certified sum.

    Attributes:
        survivors: the members whose vectors are in the sum.
        dropped: the session's other members.
    """

    def __init__(
        self, setting: Setting, shares: HeldShares, survivors: tuple[int, ...], me: int, own_reveal: Reveal
    ) -> None:
        self._setting = setting
        self._shares = shares
        self._me = me
        self._own_reveal = own_reveal
        self.survivors = survivors
        self.dropped = tuple(who for who in setting.members if who not in survivors)

    def silent(self, reveals: Mapping[int, Reveal]) -> list[int]:
        """Return the survivors that revealed nothing, or not what they had committed to."""
        return [who for who in self.survivors if self._valid_reveal(who, reveals) is None]

    def leftover(
        self, reveals: Mapping[int, Reveal], returned: Mapping[int, ReturnedShares], of: int | None = None
    ) -> tuple[Mask, ...] | None:
        """Return the masks to add to the survivors' sum to take all masks off it; None while too little is known.

        If `of` names a survivor, return the masks to add to its vector alone. The masks that it shares with other
        survivors then stay on.
        """
        setting = self._setting
        roster = setting.roster
        survivors = self.survivors if of is None else (of,)
        self_keys: dict[PeerId, bytes] = {}
        for who in survivors:
            seed = self.seed_of(who, reveals, returned)
            if seed is None:
                return None
            self_keys[roster[who]] = self_mask_key(setting.suite, seed, setting.session)
        keys = self.dropped_keys(survivors, reveals, returned)
        if keys is None:
            return None
        pair_keys = {(roster[who], roster[dropped]): key for (who, dropped), key in keys.items()}
        masks = leftover_masks(self_keys, [roster[who] for who in self.dropped], pair_keys)
        return setting.with_header_keys(masks, self_keys=set(self_keys.values()))

    def seed_of(self, who: int, reveals: Mapping[int, Reveal], returned: Mapping[int, ReturnedShares]) -> bytes | None:
        """Return the seed of a survivor's self mask: as it revealed it, or else from shares; None if neither works."""
        reveal = self._valid_reveal(who, reveals)
        return reveal.seed if reveal is not None else self._shares.recover(who, Secret.SEED, returned)

    def dropped_keys(
        self, survivors: Sequence[int], reveals: Mapping[int, Reveal], returned: Mapping[int, ReturnedShares]
    ) -> dict[tuple[int, int], bytes] | None:
        """Return the pair key for each (survivor, dropped member); None if one is missing."""
        mask_keys: dict[int, bytes] = {}  # by dropped member, as far as they had to be recovered
        pair_keys: dict[tuple[int, int], bytes] = {}
        for who in survivors:
            reveal = self._valid_reveal(who, reveals)
            for index, dropped in enumerate(self.dropped):
                if reveal is not None:
                    pair_keys[who, dropped] = reveal.pairs[index]
                    continue
                mask_key = mask_keys.get(dropped) or self._shares.recover(dropped, Secret.MASK_KEY, returned)
                if mask_key is None:
                    return None
                mask_keys[dropped] = mask_key
                pair_keys[who, dropped] = self._pair_key(who, dropped, mask_key)
        return pair_keys

    def _pair_key(self, survivor: int, dropped: int, mask_key: bytes) -> bytes:
        """Return the pair key of a silent survivor and a dropped member, from the latter's private mask key."""
        setting = self._setting
        shared = setting.suite.agreement.shared_secret(mask_key, self._shares.adverts[survivor].mask_key)
        return pair_mask_key(setting.suite, shared, setting.session, setting.roster[survivor], setting.roster[dropped])

    def _valid_reveal(self, who: int, reveals: Mapping[int, Reveal]) -> Reveal | None:
        """Return what a survivor revealed, if that is what it had committed to before the sum."""
        if who == self._me:
            return self._own_reveal
        setting = self._setting
        reveal = reveals.get(who)
        # A wrong seed or pair key would leave a mask in the sum.
        if reveal is None or len(reveal.pairs) != len(self.dropped) or len(reveal.seed) != SECRET_BYTES:
            return None
        try:
            setting.verify_seed(who, reveal.seed, self._shares.adverts[who].commitment)
        except RemoteError:
            return None
        commitments = self._shares.deals[who].pairs  # to its pair key with each member
        for other, key in zip(self.dropped, reveal.pairs, strict=True):
            # Two liars can commit to a pair key of a wrong length, so matching the commitment is not enough.
            is_key = len(key) == setting.suite.key_bytes
            commitment = commitments[setting.members.index(other)]
            if not is_key or commitment != setting.commit_to_pair(who, other, key):
                return None
        return reveal
