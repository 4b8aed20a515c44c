"""Unmasks one member's headers with the keys that were published for them, to see whether that member has lied.

The header keys in an `Opening` must match the commitments in their owner's `Deal`.
"""

import numpy as np

from p2pfl.core.errors import RemoteError
from p2pfl.core.statements import (
    Deal,
    Headers,
    Opening,
)
from p2pfl.crypto.masking.masker import Masker
from p2pfl.crypto.masking.masks import Mask, pair_masks
from p2pfl.crypto.masking.session_keys import self_mask_key
from p2pfl.crypto.masking.sum_header import HEADER_WORD, read_header
from p2pfl.gossip.round.enrolled import Enrolled
from p2pfl.gossip.round.masking.deals import Setting
from p2pfl.gossip.round.secure_sum import MaskTerms


def opened_keys(setting: Setting, deal: Deal, opening: Opening) -> dict[int, bytes]:
    """Return those published header keys that match the commitments in the owner's deal.

    The *owner* is the member whose headers are opened. It shares one key with each other member, and the result maps
    that member to the key. A commitment covers the header key and the hash of the pair's secret key for vectors.
    """
    members = setting.members
    owner = opening.owner
    keys = dict[int, bytes]()
    if any(len(each) != len(members) for each in (opening.header_keys, opening.key_digests, deal.pairs)):
        return {}
    for other, key, digest, commitment in zip(
        members, opening.header_keys, opening.key_digests, deal.pairs, strict=True
    ):
        is_key = other != owner and len(key) == setting.suite.key_bytes
        if is_key and setting.commit_to_digests(owner, other, digest, key) == commitment:
            keys[other] = key
    return keys


def is_possible(
    enrolled: Enrolled, masks: MaskTerms, who: int, headers: Headers, seed: bytes, keys: dict[int, bytes]
) -> bool:
    """Remove the masks from a member's headers, and return whether an honest member could have sent them.

    Args:
        enrolled: the session.
        masks: how its vectors are masked.
        who: the member.
        headers: what it signed.
        seed: of its self mask.
        keys: the header keys that it shares with all other members.
    """
    terms = enrolled.terms
    members = enrolled.members
    layout = enrolled.format.layout
    if len(headers.headers) != layout.chunks:
        return False
    # A mask is removed by adding it again with the opposite sign. The self mask was added with +1.
    minus_self_mask = Mask(self_mask_key(masks.suite, seed, enrolled.id), sign=-1)
    if len(set(keys.values())) != len(keys):
        return False  # Keys of different pairs are equal only if their members have arranged that.
    pairs = pair_masks(terms.roster[who], {terms.roster[other]: key for other, key in keys.items()})
    masker = Masker(masks.suite, [minus_self_mask, *(Mask(mask.key, -mask.sign) for mask in pairs)])
    unmasked: set[bytes] = set()
    for chunk, header in enumerate(headers.headers):
        words = np.frombuffer(bytearray(header), HEADER_WORD)
        masker.add(words, layout.chunk(chunk).position)
        unmasked.add(words.tobytes())
    if len(unmasked) != 1:  # All chunks of a member have the same header.
        return False
    try:
        read_header(unmasked.pop(), contributors=1, members=len(members), min_weight=terms.min_weight)
    except RemoteError:
        return False
    return True
