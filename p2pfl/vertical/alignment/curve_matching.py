"""Lets one member find out which of its ids all others have too: a private set intersection by Diffie-Hellman.

That member, the *label holder*, runs `look_up`. Each of the others, its *partners*, runs `answer`. `matching.py` calls
both, and does the steps before and after. docs/design/matching.md is the specification.

Each partner has a pseudorandom *share* of each of its ids, and the XOR of all partners' shares of one id is 0. An id's
*tag* is a hash of its point on an elliptic curve, multiplied by the partner's secret key. There are three messages:

1. The label holder sends its ids as blinded points.
2. The partner sends a table in which the tag of each of its ids finds the share, and any other tag finds random bits.
3. The partner returns the points times its key. The label holder unblinds them to get the tags, and reads the table.

Some bits of a tag, which `names` cuts out, serve both members as a *pseudonym* of the id. The functions are generators
that yield `Read` and `Write` for messages, and `Work` or `computed` for long computations, and are sent the results.
"""

from collections.abc import Mapping, Sequence
from functools import partial

import numpy as np

from p2pfl.crypto.curves import POINT_BYTES, curve_of
from p2pfl.crypto.draws import Array, expanded
from p2pfl.mpc.runtime.script import Read, Script, Work, Write, computed
from p2pfl.vertical.crypto.matching import Key, names
from p2pfl.vertical.crypto.tag_table import read_table, shares_of_zero, table_cells, write_table
from p2pfl.vertical.side import Side, receive_array, send_array

PIECE_SECONDS = 0.25
"""The processor time of one task. Short tasks let a member show progress."""
BATCH = 16
"""Pieces that a partner answers at once, while the label holder works on the ones before."""
SHARE_WORDS = 1
"""The length of a share, in words of 64 bits."""
PSEUDONYM_TYPE = "V16"
"""The numpy type of an id's pseudonym: 128 bits, so that no two ids have the same."""


def pieces(suite: str, ids: int) -> list[slice]:
    """Cut so many ids into pieces that take about `PIECE_SECONDS` each."""
    size = int(PIECE_SECONDS / curve_of(suite).seconds)
    return [slice(start, min(start + size, ids)) for start in range(0, ids, size)]


def look_up(side: Side, ids: Sequence[bytes], id_counts: Mapping[str, int]) -> Script[tuple[Array, dict[str, Array]]]:
    """As the label holder, return the XOR of all partners' shares of each id, and by partner the ids' pseudonyms.

    `id_counts` has the number of each partner's ids.
    """
    # Send the ids as blinded points.
    key = Key.new(side.suite, side.salt, side.entropy, side.multiplier)
    all_pieces = pieces(side.suite.name, len(ids))
    blinded = b"".join((yield Work([partial(key.blind, ids[piece]) for piece in all_pieces], "hiding the ids")))
    for partner in side.partners:
        yield Write(partner, blinded)
    del blinded  # A generator keeps its variables, and this one is large.

    # Each partner sends a table of its shares.
    tables = {}
    for partner in side.partners:
        tables[partner] = yield from receive_array(partner, "<u8", table_cells(id_counts[partner]), SHARE_WORDS)

    def read_shares(partner: str, points: bytes) -> tuple[Array, Array]:
        """Return the partner's share of each id, which is random if it lacks the id, and the ids' pseudonyms."""
        tags = key.unblind(points, SHARE_WORDS)
        return read_table(tables[partner], tags)[:, 0], names(tags)

    # Then it returns our points times its key, which give the tags.
    xor_of_shares = np.zeros(len(ids), np.uint64)
    pseudonyms = {partner: np.empty(len(ids), PSEUDONYM_TYPE) for partner in side.partners}
    pieces_done = 0
    for first in range(0, len(all_pieces), BATCH):
        batch = all_pieces[first : first + BATCH]
        for partner in side.partners:
            tasks = []
            for piece in batch:
                points = yield Read(partner, POINT_BYTES * (piece.stop - piece.start))
                tasks.append(partial(read_shares, partner, points))
            results = yield Work(tasks, "matching", pieces_done, len(all_pieces) * len(side.partners))
            for piece, (shares, some_pseudonyms) in zip(batch, results, strict=True):
                xor_of_shares[piece] ^= shares
                pseudonyms[partner][piece] = some_pseudonyms
            pieces_done += len(batch)
    return xor_of_shares, pseudonyms


def answer(
    side: Side, ids: Sequence[bytes], holder_id_count: int, pair_keys: Sequence[bytes], shuffle_seed: bytes | None
) -> Script[Array]:
    """As a partner, send our table and answer the label holder's points. Return the pseudonyms of our ids.

    Args:
        side: this member's view of the job.
        ids: its ids.
        holder_id_count: the number of the label holder's ids.
        pair_keys: a secret key that it has in common with each other partner. The shares are derived from these.
        shuffle_seed: a secret of all partners if the label holder may learn only the number of common ids; else None.
    """
    holder = side.terms.holder

    # Send a table in which the tag of each of our ids finds our share of it.
    key = Key.new(side.suite, side.salt, side.entropy, side.multiplier)

    def tags_and_shares(some_ids: Sequence[bytes]) -> tuple[Array, Array]:
        return key.tags(some_ids, SHARE_WORDS), shares_of_zero(side.suite, pair_keys, some_ids)

    tasks = [partial(tags_and_shares, ids[piece]) for piece in pieces(side.suite.name, len(ids))]
    results = yield Work(tasks, "hiding the ids")
    tags, shares = (np.concatenate(arrays) for arrays in zip(*results, strict=True))
    del results  # A generator keeps its variables, and this one is large.
    yield send_array(holder, (yield from computed(write_table, side.suite, tags, shares, side.entropy)), "<u8")

    # Multiply the label holder's points by our key.
    points = yield from receive_array(holder, f"V{POINT_BYTES}", holder_id_count)
    if shuffle_seed is not None:
        # All partners shuffle the points alike, so the label holder cannot tell which answer belongs to which id.
        sort_keys = expanded(side.suite, shuffle_seed, (holder_id_count,), "V16")
        points = points[(yield from computed(np.argsort, sort_keys))]
    all_pieces = pieces(side.suite.name, holder_id_count)
    for first in range(0, len(all_pieces), BATCH):
        evaluations = [partial(key.evaluate, points[piece].tobytes()) for piece in all_pieces[first : first + BATCH]]
        yield Write(holder, b"".join((yield Work(evaluations, "matching", first, len(all_pieces)))))
    return names(tags)
