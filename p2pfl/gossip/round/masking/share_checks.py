"""Checks the published shares of a member's secret, and puts the secret together from them.

Recovery and the proof against a false dealer must judge shares alike, so both use these functions.
"""

from collections.abc import Mapping, Sequence
from contextlib import suppress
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
from p2pfl.gossip.round.masking.deals import Advertised, Setting
from p2pfl.gossip.round.rules import threshold


class Secret(Enum):
    """The two secrets of a member. The value is part of what the commitments to its shares cover."""

    SEED = b"seed"
    MASK_KEY = b"key"


def shares_needed(setting: Setting) -> int:
    """Return how many shares recover a secret: those of three quarters of the members, but never a single one."""
    return max(2, threshold(len(setting.members)))


def returned_shares(setting: Setting, dealer: int, returned: Mapping[int, ReturnedShares]) -> dict[PeerId, Share]:
    """Return by holder the well-formed shares of a dealer's secret, given what each member has returned."""
    shares: dict[PeerId, Share] = {}
    for holder, given in returned.items():
        data = dict(zip(given.owners, given.shares, strict=False)).get(dealer)
        if data is not None and holder in setting.members:
            peer = setting.roster[holder]
            with suppress(Malformed):  # One holder's garbage must not keep the others' shares from counting.
                shares[peer] = Share.from_bytes(data, peer)
    return shares


def valid_shares(
    setting: Setting, dealer: int, deal: Deal, which: Secret, shares: Mapping[PeerId, Share]
) -> Sequence[Share]:
    """Return those of the holders' shares that match the dealer's commitments for one of its secrets."""
    # The x at which each holder's share evaluates the polynomial. The secret is at 0.
    points = {setting.roster[member]: point for point, member in enumerate(setting.members, start=1)}
    commitments = deal.of_key if which is Secret.MASK_KEY else deal.of_seed
    valid, _ = verified_shares(setting.suite, setting.about(dealer) + which.value, shares, points, commitments)
    return valid


def advertised_secret(
    setting: Setting, dealer: int, advert: Advertised, which: Secret, valid: Sequence[Share]
) -> bytes | None:
    """Return the secret that enough valid shares give; None if it is not the one in the advert, so the dealer lied."""
    try:
        secret = recover(valid, shares_needed(setting), setting.roster[dealer])
        if which is Secret.MASK_KEY:
            return secret if setting.suite.agreement.public_key(secret) == advert.mask_key else None
        setting.verify_seed(dealer, secret, advert.commitment)
    except RemoteError:
        return None
    return secret
