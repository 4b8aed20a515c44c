"""Keeps one peer's shares of the other members' secrets, and recovers a secret once enough shares are published.

In a masked sum, each member has two secrets from which its masks come: a *seed* and a private *mask key*. It commits to
both in its *advert*. It then sends a *deal*, which has a Shamir share of each secret for every member, and a commitment
to each share. If the member falls silent, the others *return* their shares of one of the two secrets, by publishing
them, and anybody can recover that secret.

`session_secrets.py` puts shares in, and decides which may be returned. `recovery.py` asks for the secrets that it
needs. Members are named by their index in the roster.
"""

from collections.abc import Mapping
from enum import Enum

from p2pfl.core.errors import Malformed, RemoteError
from p2pfl.core.ids import PeerId
from p2pfl.core.statements import (
    Deal,
    ReturnedShares,
)
from p2pfl.crypto.masking.shares import (
    Share,
    recover,
    verified_shares,
)
from p2pfl.gossip.round.deals import Advertised, Setting
from p2pfl.gossip.round.rules import threshold


class Secret(Enum):
    """The two secrets of a member. The value is part of what the commitments to its shares cover."""

    SEED = b"seed"
    MASK_KEY = b"key"


class HeldShares:
    """What one peer has been dealt in a session. `repr` shows no share.

    Attributes:
        adverts: by member, its public keys and the commitment to its seed.
        deals: by dealer, the deals that were found correct.
        needed: how many shares recover a secret: three quarters of the members, but never a single one.
        false_dealers: members whose secret, recovered from its shares, is not the one that they had committed to.
    """

    def __init__(self, setting: Setting, me: int, adverts: Mapping[int, Advertised]) -> None:
        self._setting = setting
        self._me = me
        self._shares: dict[int, dict[Secret, Share]] = {}
        """By dealer, this peer's shares of its two secrets."""
        self.adverts = adverts
        self.deals: dict[int, Deal] = {}
        self.needed = max(2, threshold(len(setting.members)))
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
        shares = self._available_shares(dealer, which, returned)
        deal = self.deals.get(dealer)
        if deal is None or len(shares) < self.needed:
            return None
        share_numbers = {setting.roster[member]: number for number, member in enumerate(setting.members, start=1)}
        context = setting.about(dealer) + which.value
        commitments = deal.of_key if which is Secret.MASK_KEY else deal.of_seed
        valid, _ = verified_shares(setting.suite, context, shares, share_numbers, commitments)
        # A holder may return a false share. Only those that match the dealer's commitments go into its secret.
        if len(valid) < self.needed:
            return None
        try:
            secret = recover(valid, self.needed, setting.roster[dealer])
            self._verify_advertised(dealer, which, secret)
        except RemoteError:
            self.false_dealers.add(dealer)
            return None
        return secret

    def _available_shares(
        self, dealer: int, which: Secret, returned: Mapping[int, ReturnedShares]
    ) -> dict[PeerId, Share]:
        """Return by holder the shares of a member's secret: the returned ones and this peer's own, all unverified."""
        roster = self._setting.roster
        shares: dict[PeerId, Share] = {}
        for holder, given in returned.items():
            shares_by_dealer = dict(zip(given.owners, given.shares, strict=False))
            data = shares_by_dealer.get(dealer)
            if holder in self._setting.members and data is not None:
                try:
                    shares[roster[holder]] = Share.from_bytes(data, roster[holder])
                except Malformed:
                    continue
        own_share = self.share_of(dealer, which)
        if own_share is not None:
            shares[roster[self._me]] = own_share
        return shares

    def _verify_advertised(self, dealer: int, which: Secret, secret: bytes) -> None:
        """Check a recovered secret against its dealer's advert.

        Raises:
            RemoteError: they do not match.
        """
        setting = self._setting
        advertised = self.adverts[dealer]
        if which is Secret.SEED:
            setting.verify_seed(dealer, secret, advertised.commitment)
        elif setting.suite.agreement.public_key(secret) != advertised.mask_key:
            raise RemoteError("dealt shares of another mask key than it advertised", setting.roster[dealer])
