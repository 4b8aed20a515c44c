"""Finds the ids that all members have, or only their number. docs/design/matching.md numbers the steps."""

from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from typing import Annotated

import numpy as np
from pydantic import Field

from p2pfl.core.errors import Malformed, RoundFailed
from p2pfl.core.settings import Settings
from p2pfl.crypto.draws import Array, expanded
from p2pfl.crypto.matching import (
    POINT_BYTES,
    Key,
    curve_of,
    names,
    read_table,
    shares_of_zero,
    table_cells,
    write_table,
)
from p2pfl.gossip.vertical.script import Read, Script, Work, Write, computed
from p2pfl.vertical.people import People
from p2pfl.vertical.side import Side, got, put, tell, told
from p2pfl.vertical.terms import MAX_IDS

BATCH = 16
"""Pieces that a partner answers at once, while the label holder works on the ones before."""


class Size(Settings):
    """What the label holder and a partner tell each other about their ids."""

    ids: Annotated[int, Field(ge=1, le=MAX_IDS)]
    shape: Annotated[str, Field(max_length=800, pattern=r"^[a-z0-9 :%,]*$")]


def pieces(suite: str, ids: int) -> list[slice]:
    """Cut ids into pieces that take about a quarter of a second each."""
    size = int(0.25 / curve_of(suite).seconds)
    return [slice(at, min(at + size, ids)) for at in range(0, ids, size)]


def greet(side: Side, people: People) -> Script[tuple[Side, dict[str, Size]]]:
    """Return this member's side with the attempt's salt, and the sizes of the members with which it matches."""
    holder = side.terms.holder
    salt = yield from _joint_random(side, sorted([holder, *side.partners]))
    sizes = {}
    for other in side.partners if side.is_holder else [holder]:
        yield tell(other, Size(ids=len(people.ids), shape=people.shape))
    for other in side.partners if side.is_holder else [holder]:
        sizes[other] = yield from told(other, Size)
    if (ids := len(people.ids) if side.is_holder else sizes[holder].ids) > side.terms.most_ids:
        raise RoundFailed(
            f"{holder} has {ids:,} ids, and the job allows {side.terms.most_ids:,}; it must propose the job again"
        )
    return replace(side, salt=salt), sizes


def _joint_random(side: Side, members: Sequence[str]) -> Script[bytes]:
    """Return 32 new bytes that only `members` know, and none of them chooses."""
    own = side.entropy(32)
    for member in members:
        if member != side.name:
            yield Write(member, own)
    parts = [b"p2pfl/vertical/1", side.salt]
    for member in members:
        parts.append(own if member == side.name else (yield Read(member, 32)))
    return side.suite.hash(b"".join(parts))


def ask(side: Side, ids: Sequence[bytes], sizes: dict[str, Size]) -> Script[Array]:
    """Return the ascending places of the common ids, as the label holder. In a count, only their number has meaning."""
    key, parts = Key.new(side.suite, side.salt, side.entropy), pieces(side.suite.name, len(ids))
    blinded = b"".join((yield Work([partial(key.blind, ids[part]) for part in parts], "hiding the ids")))
    tables = {}
    for partner in side.partners:
        yield Write(partner, blinded)
    del blinded
    for partner in side.partners:
        tables[partner] = yield from got(partner, "<u8", table_cells(sizes[partner].ids), 1)

    def look_up(partner: str, points: bytes) -> tuple[Array, Array]:
        tags = key.unblind(points, 1)
        return read_table(tables[partner], tags)[:, 0], names(tags)

    total, done = np.zeros(len(ids), np.uint64), 0
    row_names = {partner: np.empty(len(ids), "V16") for partner in side.partners}
    for first in range(0, len(parts), BATCH):
        batch = parts[first : first + BATCH]
        for partner in side.partners:
            tasks = []
            for part in batch:
                tasks.append(partial(look_up, partner, (yield Read(partner, POINT_BYTES * (part.stop - part.start)))))
            found = yield Work(tasks, "matching", done, len(parts) * len(side.partners))
            for part, (shares, named) in zip(batch, found, strict=True):
                total[part] ^= shares
                row_names[partner][part] = named
            done += len(batch)
    common = np.flatnonzero(total == 0)
    for partner in side.partners if side.terms.action != "count" else ():
        yield put(partner, np.array(len(common)), "<u4")
        # Sorted, because the order of our ids would tell where the others lie between the common ones.
        yield put(partner, (yield from computed(np.sort, row_names[partner][common])), "V16")
    return common


def answer(side: Side, ids: Sequence[bytes], asked: int) -> Script[Array | None]:
    """Return the ascending places of the common ids, as a partner; None in a count."""
    holder, is_count = side.terms.holder, side.terms.action == "count"
    pair_keys = []
    for other in side.partners:
        if other != side.name:
            pair_keys.append((yield from _joint_random(side, sorted([side.name, other]))))
    seed = (yield from _joint_random(side, side.partners)) if is_count else None
    key = Key.new(side.suite, side.salt, side.entropy)

    def entries(some: Sequence[bytes]) -> tuple[Array, Array]:
        return key.tags(some, 1), shares_of_zero(side.suite, pair_keys, some)

    made = yield Work([partial(entries, ids[part]) for part in pieces(side.suite.name, len(ids))], "hiding the ids")
    tags, shares = (np.concatenate(each) for each in zip(*made, strict=True))
    del made
    yield put(holder, (yield from computed(write_table, side.suite, tags, shares, side.entropy)), "<u8")

    points = yield from got(holder, f"V{POINT_BYTES}", asked)
    if seed is not None:  # The label holder must not know which answer belongs to which id.
        points = points[(yield from computed(np.argsort, expanded(side.suite, seed, (asked,), "V16")))]
    parts = pieces(side.suite.name, asked)
    for first in range(0, len(parts), BATCH):
        tasks = [partial(key.evaluate, points[part].tobytes()) for part in parts[first : first + BATCH]]
        yield Write(holder, b"".join((yield Work(tasks, "matching", first, len(parts)))))
    if is_count:
        return None
    common = int((yield from got(holder, "<u4")))
    if common > min(asked, len(ids)):
        raise Malformed("more ids are common than a member has")
    return (yield from computed(_places, names(tags), (yield from got(holder, "V16", common))))


def _places(own: Array, common: Array) -> Array:
    wanted = set(common.tolist())
    places = np.flatnonzero([name in wanted for name in own.tolist()])
    if len(places) != len(common):
        raise Malformed("a common id is repeated, or is none of ours")
    return places


def explained(common: int, side: Side, people: People, sizes: dict[str, Size]) -> str:
    """Return how many people are common, and what the members' ids look like, which may be why they are so few."""
    shapes = {side.name: people.shape, **{name: size.shape for name, size in sizes.items()}}
    looks = "; ".join(f"{name} has {shape}" for name, shape in shapes.items())
    return f"{f'only {common:,}' if common else 'no'} ids are common to all ({looks})"
