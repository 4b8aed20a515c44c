"""Finds the ids that all members have, or only their number. The steps are those of docs/design/matching.md.

This is a private set intersection between the *label holder*, who runs `lead`, and its *partners*, who run `follow`.
All run `greet` first. If the job's action is `count`, only the number of common ids comes out. The functions are
generators (`Script`) that yield `Write` and `Read` for messages, and `Work` or `computed` for long computations. `side`
is this member's view of the job: its terms, its name and its sources of randomness.

An id's *tag* follows from the id and a partner's secret key. The label holder gets the tags of its own ids without
showing them. Each partner sends a table in which the tag of each of its ids finds a *share*, and any other tag finds
random bits. The partners' shares of one id cancel, so the label holder sees only which ids all have. It tells these to
a partner by their *names*, which are hashes of 128 bits.

The terms name one of two kinds of tag. Those on the curve are made here: the label holder sends its ids as blinded
points, and unblinds the answers. Those from oblivious transfers are made in `transfer_matching.py`.
"""

from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from typing import Annotated

import numpy as np
from pydantic import Field

from p2pfl.core.errors import Malformed, RoundFailed
from p2pfl.core.settings import Settings
from p2pfl.crypto.curves import POINT_BYTES, curve_of
from p2pfl.crypto.draws import Array, expanded
from p2pfl.crypto.matching import Key, names
from p2pfl.crypto.tag_table import read_table, shares_of_zero, table_cells, write_table
from p2pfl.gossip.vertical.script import Read, Script, Work, Write, computed
from p2pfl.vertical import transfer_matching
from p2pfl.vertical.people import People
from p2pfl.vertical.side import Side, receive_array, receive_message, send_array, send_message
from p2pfl.vertical.terms import MAX_IDS, too_few_ids

PIECE_SECONDS = 0.25
"""The processor time of one task. Short tasks let a member show progress."""
BATCH = 16
"""Pieces that a partner answers at once, while the label holder works on the ones before."""
RANDOM_BYTES = 32
"""Of a salt, a pair key or a seed, and of each member's contribution to one."""
NAME_TYPE = "V16"
"""The numpy type of an id's name: 128 bits, so that no two ids have the same."""


class Size(Settings):
    """What the label holder and a partner tell each other about their ids: their number, and `shape_of` them."""

    ids: Annotated[int, Field(ge=1, le=MAX_IDS)]
    # The shape is printed, so it may have only the characters that `shape_of` writes.
    shape: Annotated[str, Field(max_length=800, pattern=r"^[a-z0-9 :%,]*$")]


def pieces(suite: str, ids: int) -> list[slice]:
    """Cut so many ids into pieces that take about `PIECE_SECONDS` each."""
    size = int(PIECE_SECONDS / curve_of(suite).seconds)
    return [slice(start, min(start + size, ids)) for start in range(0, ids, size)]


def greet(side: Side, people: People) -> Script[tuple[Side, dict[str, Size]]]:
    """Return this member's side with the attempt's salt and the sizes of the members with which it matches.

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
    holder_ids = len(people.ids) if side.is_holder else sizes[holder].ids
    if holder_ids > side.terms.most_ids:
        raise RoundFailed(
            f"{holder} has {holder_ids:,} ids, and the job allows {side.terms.most_ids:,}; "
            "it must propose the job again"
        )
    if fault := too_few_ids(side.terms, holder_ids):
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
    """Return the ascending places of the common ids, as the label holder. In a count, only their number has meaning."""
    if side.terms.has_transfer_tags:
        partners_ids = {partner: size.ids for partner, size in sizes.items()}
        xor_of_shares, digests = yield from transfer_matching.look_up(side, ids, partners_ids)
        # Here the names are hashes of the ids, not of the tags. Transfers sort our ids into the bins of a hash table. A
        # tag depends on its bin, and so would tell a partner something about our other ids.
        names_by_partner = dict.fromkeys(side.partners, digests.view(NAME_TYPE)[:, 0])
    else:
        xor_of_shares, names_by_partner = yield from _look_up_on_curve(side, ids, sizes)
    common = np.flatnonzero(xor_of_shares == 0)  # The shares of an id cancel only if all partners have it.
    if side.terms.action == "count":
        return common

    # The names are sorted, because the order of our ids would tell where others lie between the common ones.
    for partner, its_names in names_by_partner.items():
        yield send_array(partner, np.array(len(common)), "<u4")
        yield send_array(partner, (yield from computed(_sorted, its_names[common])), NAME_TYPE)
    return common


def follow(side: Side, ids: Sequence[bytes], holder_ids: int) -> Script[Array | None]:
    """Return the ascending places of the common ids, as a partner; None in a count.

    `holder_ids` is the number of the label holder's ids.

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
        digests = yield from transfer_matching.answer(side, ids, holder_ids, pair_keys)
        own_names = digests.view(NAME_TYPE)[:, 0]
    else:
        own_names = yield from _answer_on_curve(side, ids, holder_ids, pair_keys)
    if side.terms.action == "count":
        return None

    common = int((yield from receive_array(side.terms.holder, "<u4")))
    if common > min(holder_ids, len(ids)):
        raise Malformed("more ids are common than a member has")
    common_names = yield from receive_array(side.terms.holder, NAME_TYPE, common)
    return (yield from computed(_places_of, common_names, own_names))


def _look_up_on_curve(
    side: Side, ids: Sequence[bytes], sizes: dict[str, Size]
) -> Script[tuple[Array, dict[str, Array]]]:
    """Return the XOR of all partners' shares of each id, and for each partner the ids' names."""
    # Send the ids as blinded points.
    key = Key.new(side.suite, side.salt, side.entropy, side.multiplier)
    parts = pieces(side.suite.name, len(ids))
    blinded = b"".join((yield Work([partial(key.blind, ids[part]) for part in parts], "hiding the ids")))
    for partner in side.partners:
        yield Write(partner, blinded)
    del blinded  # A generator keeps its variables, and this one is large.

    # Each partner sends a table of its shares.
    tables = {}
    for partner in side.partners:
        tables[partner] = yield from receive_array(partner, "<u8", table_cells(sizes[partner].ids), 1)

    def look_up(partner: str, points: bytes) -> tuple[Array, Array]:
        """Return the partner's share of each id, which is random if it lacks the id, and the names of the tags."""
        tags = key.unblind(points, 1)
        return read_table(tables[partner], tags)[:, 0], names(tags)

    # Then it returns our points times its key, which give the tags.
    xor_of_shares = np.zeros(len(ids), np.uint64)
    tag_names = {partner: np.empty(len(ids), NAME_TYPE) for partner in side.partners}
    done = 0
    for first in range(0, len(parts), BATCH):
        batch = parts[first : first + BATCH]
        for partner in side.partners:
            tasks = []
            for part in batch:
                points = yield Read(partner, POINT_BYTES * (part.stop - part.start))
                tasks.append(partial(look_up, partner, points))
            results = yield Work(tasks, "matching", done, len(parts) * len(side.partners))
            for part, (shares, its_names) in zip(batch, results, strict=True):
                xor_of_shares[part] ^= shares
                tag_names[partner][part] = its_names
            done += len(batch)
    return xor_of_shares, tag_names


def _answer_on_curve(side: Side, ids: Sequence[bytes], holder_ids: int, pair_keys: Sequence[bytes]) -> Script[Array]:
    """Send a partner's table, answer the label holder's points, and return the names of the partner's ids."""
    holder = side.terms.holder
    shuffle_seed = (yield from _joint_random(side, side.partners)) if side.terms.action == "count" else None

    # Send a table in which the tag of each of our ids finds our share of it.
    key = Key.new(side.suite, side.salt, side.entropy, side.multiplier)

    def tags_and_shares(some_ids: Sequence[bytes]) -> tuple[Array, Array]:
        return key.tags(some_ids, 1), shares_of_zero(side.suite, pair_keys, some_ids)

    tasks = [partial(tags_and_shares, ids[part]) for part in pieces(side.suite.name, len(ids))]
    results = yield Work(tasks, "hiding the ids")
    tags, shares = (np.concatenate(arrays) for arrays in zip(*results, strict=True))
    del results  # A generator keeps its variables, and this one is large.
    yield send_array(holder, (yield from computed(write_table, side.suite, tags, shares, side.entropy)), "<u8")

    # Multiply the label holder's points by our key.
    points = yield from receive_array(holder, f"V{POINT_BYTES}", holder_ids)
    if shuffle_seed is not None:
        # In a count, all partners shuffle the points alike. Else the label holder would see which ids are common.
        sort_keys = expanded(side.suite, shuffle_seed, (holder_ids,), "V16")
        points = points[(yield from computed(np.argsort, sort_keys))]
    parts = pieces(side.suite.name, holder_ids)
    for first in range(0, len(parts), BATCH):
        evaluations = [partial(key.evaluate, points[part].tobytes()) for part in parts[first : first + BATCH]]
        yield Write(holder, b"".join((yield Work(evaluations, "matching", first, len(parts)))))
    return names(tags)


def _halves(some_names: Array) -> tuple[Array, Array]:
    """Return the first and the second half of each name as numbers, which numpy sorts far faster than bytes."""
    halves = np.ascontiguousarray(some_names).view(">u8")
    return halves[0::2].astype(np.uint64), halves[1::2].astype(np.uint64)


def _sorted(some_names: Array) -> Array:
    """Return names in the order of their first halves."""
    first, _ = _halves(some_names)
    return some_names.take(np.argsort(first))


def _places_of(common_names: Array, own_names: Array) -> Array:
    """Return the ascending places of the common names among a partner's own."""
    order = np.argsort(_halves(own_names)[0])
    own_first, own_second = _halves(own_names.take(order))
    first, second = _halves(common_names)
    # For each common name, start at the first of our names with the same first half. Very rarely two first halves are
    # equal, and then a later name may be the right one.
    candidates = np.searchsorted(own_first, first)
    while True:
        if (candidates == len(order)).any() or (own_first[candidates] != first).any():
            raise Malformed("a common id is repeated, or is none of ours")
        is_another_name = own_second[candidates] != second
        if not is_another_name.any():
            break
        candidates += is_another_name
    places = np.sort(order[candidates])
    if (places[1:] == places[:-1]).any():
        raise Malformed("a common id is repeated, or is none of ours")
    return places
