"""Finds the ids that all members have, or only their number if the job's action is `count`.

This is a private set intersection (docs/design/matching.md) between the *label holder*, who runs `lead`, and its
*partners*, who run `follow`. All run `greet` first. `side` is this member's view of the job: its terms, its name and
its sources of randomness. The functions are generators (`Script`) that yield `Write` and `Read` for messages, and
`computed` for long computations.

1. Each partner derives a pseudorandom *share* for each of its ids. The XOR of all partners' shares of one id is 0.
2. The label holder looks up each partner's share of each of its own ids, without showing the ids. Where the partner
   lacks the id, it gets random bits. So it sees only which ids all partners have. The terms choose one of two protocols
   for this step: `curve_matching.py` or `transfer_matching.py`.
3. The label holder sends each partner the *pseudonyms* of the common ids: hashes of 128 bits, which the partner knows
   for its own ids.
"""

from collections.abc import Sequence
from dataclasses import replace
from typing import Annotated

import numpy as np
from pydantic import Field

from p2pfl.core.errors import Malformed, RoundFailed
from p2pfl.core.settings import Settings
from p2pfl.crypto.draws import Array
from p2pfl.mpc.runtime.script import Read, Script, Write, computed
from p2pfl.vertical.alignment import curve_matching, transfer_matching
from p2pfl.vertical.alignment.curve_matching import PSEUDONYM_TYPE
from p2pfl.vertical.rows.people import People
from p2pfl.vertical.side import Side, receive_array, receive_message, send_array, send_message
from p2pfl.vertical.terms import MAX_IDS, too_few_ids

RANDOM_BYTES = 32
"""Of a salt, a pair key or a seed, and of each member's contribution to one."""


class Size(Settings):
    """What the label holder and a partner tell each other: how many ids they have, and how these are written."""

    ids: Annotated[int, Field(ge=1, le=MAX_IDS)]
    # The shape is printed, so it may have only the characters of a `People.shape`.
    shape: Annotated[str, Field(max_length=800, pattern=r"^[a-z0-9 :%,]*$")]


def greet(side: Side, people: People) -> Script[tuple[Side, dict[str, Size]]]:
    """Agree on a new salt, and exchange sizes. Return `side` with that salt, and the other members' sizes by name.

    Raises:
        RoundFailed: the label holder has more ids than the terms allow, or too few for a count.
    """
    holder = side.terms.holder
    salt = yield from _joint_random(side, sorted([holder, *side.partners]))
    others = side.partners if side.is_holder else (holder,)  # Partners do not learn each other's sizes.
    for other in others:
        yield send_message(other, Size(ids=len(people.ids), shape=people.shape))
    sizes = {}
    for other in others:
        sizes[other] = yield from receive_message(other, Size)

    # Without this limit, a label holder could bring every possible id, and so list all of a partner's people.
    holder_id_count = len(people.ids) if side.is_holder else sizes[holder].ids
    if holder_id_count > side.terms.most_ids:
        raise RoundFailed(
            f"{holder} has {holder_id_count:,} ids, and the job allows {side.terms.most_ids:,}; "
            "it must propose the job again"
        )
    if fault := too_few_ids(side.terms, holder_id_count):
        raise RoundFailed(fault)
    return replace(side, salt=salt), sizes


def _joint_random(side: Side, members: Sequence[str]) -> Script[bytes]:
    """Return new random bytes that only `members` know: the hash of a contribution from each."""
    contribution = side.entropy(RANDOM_BYTES)
    for member in members:
        if member != side.name:
            yield Write(member, contribution)
    parts = [b"p2pfl/vertical/1", side.salt]
    for member in members:
        if member == side.name:
            parts.append(contribution)
        else:
            parts.append((yield Read(member, RANDOM_BYTES)))
    return side.suite.hash(b"".join(parts))


def lead(side: Side, ids: Sequence[bytes], sizes: dict[str, Size]) -> Script[Array]:
    """As the label holder, return the common ids' ascending indices in `ids`.

    In a count, the partners shuffle their answers. Then the number of indices is right, but they point to any ids.
    """
    id_counts = {partner: size.ids for partner, size in sizes.items()}
    if side.terms.has_transfer_tags:
        xor_of_shares, digests = yield from transfer_matching.look_up(side, ids, id_counts)
        # The ids' salted hashes, `digests`, serve as pseudonyms. The keyed hashes that open the shares, the *tags*,
        # would not do: they depend on an id's bin in a hash table, and so would tell a partner about our other ids.
        pseudonyms_by_partner = dict.fromkeys(side.partners, digests.view(PSEUDONYM_TYPE)[:, 0])
    else:
        xor_of_shares, pseudonyms_by_partner = yield from curve_matching.look_up(side, ids, id_counts)
    common = np.flatnonzero(xor_of_shares == 0)  # The shares of an id cancel only if all partners have it.
    if side.terms.action == "count":
        return common

    # The pseudonyms are sorted, because the order of our ids would tell where others lie between the common ones.
    for partner, pseudonyms in pseudonyms_by_partner.items():
        yield send_array(partner, np.array(len(common)), "<u4")
        yield send_array(partner, (yield from computed(_sorted, pseudonyms[common])), PSEUDONYM_TYPE)
    return common


def follow(side: Side, ids: Sequence[bytes], holder_id_count: int) -> Script[Array | None]:
    """As a partner, return the common ids' ascending indices in `ids`; None in a count.

    Raises:
        Malformed: the label holder names common ids that this member does not have.
    """
    # Each two partners agree on a key, from which they derive shares that cancel. The label holder must not learn these
    # keys: with them, it could see its overlap with each single partner.
    pair_keys = []
    for other in side.partners:
        if other != side.name:
            pair_keys.append((yield from _joint_random(side, sorted([side.name, other]))))

    if side.terms.has_transfer_tags:
        digests = yield from transfer_matching.answer(side, ids, holder_id_count, pair_keys)
        own_pseudonyms = digests.view(PSEUDONYM_TYPE)[:, 0]
    else:
        shuffle_seed = (yield from _joint_random(side, side.partners)) if side.terms.action == "count" else None
        own_pseudonyms = yield from curve_matching.answer(side, ids, holder_id_count, pair_keys, shuffle_seed)
    if side.terms.action == "count":
        return None

    common_count = int((yield from receive_array(side.terms.holder, "<u4")))
    if common_count > min(holder_id_count, len(ids)):
        raise Malformed("more ids are common than a member has")
    common_pseudonyms = yield from receive_array(side.terms.holder, PSEUDONYM_TYPE, common_count)
    return (yield from computed(_places_of, common_pseudonyms, own_pseudonyms))


def _halves(pseudonyms: Array) -> tuple[Array, Array]:
    """Return the first and the second half of each pseudonym as numbers, which numpy sorts far faster than bytes."""
    halves = np.ascontiguousarray(pseudonyms).view(">u8")
    return halves[0::2].astype(np.uint64), halves[1::2].astype(np.uint64)


def _sorted(pseudonyms: Array) -> Array:
    """Return pseudonyms in the order of their first halves."""
    first, _ = _halves(pseudonyms)
    return pseudonyms.take(np.argsort(first))


def _places_of(common_pseudonyms: Array, own_pseudonyms: Array) -> Array:
    """Return the ascending indices of the common pseudonyms among a partner's own."""
    order = np.argsort(_halves(own_pseudonyms)[0])
    own_first, own_second = _halves(own_pseudonyms.take(order))
    first, second = _halves(common_pseudonyms)
    # A binary search finds the first of our pseudonyms with the same first half. Very rarely several have it. So each
    # candidate moves on until its second half matches, too.
    candidates = np.searchsorted(own_first, first)
    while True:
        if (candidates == len(order)).any() or (own_first[candidates] != first).any():
            raise Malformed("a common id is repeated, or is none of ours")
        is_mismatch = own_second[candidates] != second
        if not is_mismatch.any():
            break
        candidates[is_mismatch] += 1
    places = np.sort(order[candidates])
    if (places[1:] == places[:-1]).any():
        raise Malformed("a common id is repeated, or is none of ours")
    return places
