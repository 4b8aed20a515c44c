"""Keeps one peer's shares of the other members' secrets, and recovers a secret once enough shares are published.

In a masked sum, each member has two secrets from which its masks come: a *seed* and a private *mask key*. It commits to
both in its *advert*. It then sends a *deal*, which has a Shamir share of each secret for every member, and a commitment
to each share. If the member falls silent, the others *return* their shares of one of the two secrets, by publishing
them, and anybody can recover that secret.

`session_secrets.py` puts shares in, and decides which may be returned. `recovery.py` asks for the secrets that it
needs. Members are named by their index in the roster.
"""

from collections.abc import Mapping

from p2pfl.core.statements import (
    Deal,
    ReturnedShares,
)
from p2pfl.crypto.masking.shares import (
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
