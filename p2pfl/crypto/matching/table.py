"""A table of random words in which each tag of its writer finds a value, and any other tag finds random bits.

It is an oblivious key-value store: a value is the XOR of four cells and the tag's pad. Without a tag, the table looks
random whatever it holds. For matching it holds shares of zero (Kolesnikov, Matania, Pinkas, Rosulek and Trieu, 2017).
"""

from collections.abc import Sequence

import numpy as np

from p2pfl.core.errors import RoundFailed
from p2pfl.crypto.draws import Array, Entropy, drawn
from p2pfl.crypto.suite import Suite

PARTS = 4


def table_cells(ids: int) -> int:
    """Return the cells of a table. Peeling needs 1.3 for each id; the least size keeps failures below 2^-25."""
    return PARTS * max(ids * 35 // 100, 2**14)


def _cells(tags: Array, size: int) -> Array:
    """Return [tags, 4]: one cell in each quarter of a table."""
    quarter = size // PARTS
    return np.ascontiguousarray(tags[:, :2]).view("<u4") % quarter + np.arange(0, size, quarter, dtype=np.uint32)


def read(table: Array, tags: Array) -> Array:
    """Return the values uint64 [tags, words] of a table [cells, words]."""
    values = tags[:, 4:].copy()
    for cells in _cells(tags, len(table)).T:
        values ^= table[cells]
    return values


def write(suite: Suite, tags: Array, values: Array, entropy: Entropy) -> Array:
    """Return a table in which `read` finds `values`. Tags must be distinct, and their key must serve no other table.

    Raises:
        RoundFailed: the cells have no solution, which happens to fewer than one table in 2^25.
    """
    size = table_cells(len(tags))
    where, left, rounds = _cells(tags, size), np.arange(len(tags)), []
    while len(left):  # Peel: a tag with a cell of its own can be solved after all others.
        cells = where[left]
        alone = (np.bincount(cells.ravel(), minlength=size) == 1)[cells]
        free = alone.any(1)
        if not free.any():
            raise RoundFailed("the table of ids has no solution, by a rare chance; try again")
        rounds.append((left[free], cells[free, alone[free].argmax(1)]))
        left = left[~free]
    table = drawn(suite, entropy, (size, values.shape[1]), "<u8")
    for rows, cell in reversed(rounds):
        table[cell] ^= read(table, tags[rows]) ^ values[rows]
    return table


def shares_of_zero(suite: Suite, pair_keys: Sequence[bytes], ids: Sequence[bytes]) -> Array:
    """Return a partner's share of each id, uint64 [ids, 1]: the XOR of the id's hash under all its pair keys.

    Two partners know each key, so all partners' shares of an id cancel. Keys have 32 bytes, and serve one table: two
    tables under the same keys would show the label holder which of its ids this one partner has.
    """
    shares = np.zeros((len(ids), 1), "<u8")
    for key in pair_keys:
        # Only 8 of the hash's 32 bytes are used, so nobody can extend it to the share of a longer id.
        shares[:, 0] ^= np.frombuffer(b"".join([suite.hash(key + name)[:8] for name in ids]), "<u8")
    return shares
