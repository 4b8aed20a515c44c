"""The union of the members' sets of byte strings, from one sum of whole numbers.

An invertible Bloom lookup table (Goodrich and Mitzenmacher, 2011), in which each member multiplies each of its entries
by a secret number modulo `PRIME`. The total then shows the union, and not how many members hold an item.

Invariant: a member's table follows from its items and its secret alone. If it drew the multipliers anew for a second
sum, the difference of the two totals would decode to its whole set.
"""

from collections import defaultdict
from collections.abc import Collection, Iterable
from hashlib import shake_256
from struct import Struct

import numpy as np
from numpy.typing import NDArray

from p2pfl.core.errors import Malformed

Table = NDArray[np.int64]
"""[cells, WIDTH]. A cell has the sum of its entries' rows, each times its multiplier."""

PRIME = 2**31 - 1
PIECE_BYTES = 24
"""So much of an item is in one entry. A longer item takes several."""
MAX_ITEM_BYTES = 256 * PIECE_BYTES - 1
_TIE_BYTES = 8
"""An entry begins with so much of its item's hash, and then with the number of its piece."""
_LIMBS = (_TIE_BYTES + 1 + PIECE_BYTES) // 3
_CHECKS = 2
"""A cell with several entries passes for a single one less than once in `PRIME ** _CHECKS`."""
_PARTS = 4
"""An entry goes into one cell of each part of the table."""
WIDTH = 1 + _LIMBS + _CHECKS
_WORDS = Struct(f"<{_PARTS + _CHECKS}I")
_COVER_BITS = 24
"""A member's numbers stay below 2 ** 55, which the exact sum takes."""
_END = b"\x01"


class Unreadable(Malformed):
    """Entries remain that no cell has alone: the table has overflowed, or a member has sent something else."""


def cells_for(capacity: int) -> int:
    """Return the cells for so many entries. Large tables need 1.3 for each, and small ones a reserve."""
    return _PARTS * (3 * capacity // (2 * _PARTS) + 128)


def entry_count(items: Iterable[bytes]) -> int:
    return sum(len(item) // PIECE_BYTES + 1 for item in items)


def filled(items: Collection[bytes], salt: bytes, cells: int, secret: bytes) -> Table:
    """Return what a member adds to the sum.

    Args:
        items: different strings of at most `MAX_ITEM_BYTES`.
        salt: 32 bytes, equal at all members.
        cells: from `cells_for`.
        secret: 32 bytes that only this member knows, and uses with no other salt.
    """
    entries = [entry for item in items for entry in _entries_of(item, salt)]
    words = np.array([_words_of(entry, salt) for entry in entries], np.int64).reshape(-1, _PARTS + _CHECKS)
    limbs = np.frombuffer(b"".join(entries), np.uint8).reshape(-1, _LIMBS, 3) @ np.array([1, 1 << 8, 1 << 16])
    rows = np.column_stack([np.ones(len(entries), np.int64), limbs, words[:, _PARTS:] % PRIME])
    multipliers = np.array([_multiplier(entry, secret) for entry in entries], np.int64)
    rows = rows * multipliers[:, None] % PRIME
    table = np.zeros((cells, WIDTH), np.int64)
    size = cells // _PARTS
    for part in range(_PARTS):
        np.add.at(table, part * size + words[:, part] % size, rows)
    # The sum is one of integers, so without this its size would show how many members have filled a cell.
    cover = np.frombuffer(shake_256(secret + b"cover").digest(4 * table.size), "<u4") >> (32 - _COVER_BITS)
    return table % PRIME + PRIME * cover.reshape(table.shape).astype(np.int64)


def most_steps(cells: int) -> int:
    """Return how often `union_in` can look at a cell, whatever the total is."""
    return (1 + _PARTS) * cells


def union_in(total: Table, salt: bytes) -> set[bytes]:
    """Return the items of all members, from the sum of their tables.

    The multipliers of an item's holders cancel with a chance of 2 ** -31. It is then missing, which they can see.

    Raises:
        Unreadable: the table has overflowed, or the total is damaged.
        Malformed: the total is damaged.
    """
    rest = total % PRIME
    waiting = np.flatnonzero(rest[:, 0]).tolist()
    entries: set[bytes] = set()
    while waiting:
        cell = waiting.pop()
        if (single := _single_entry(rest, cell, salt)) is None:
            continue
        entry, places = single
        # In a sum of tables, each entry empties a cell for good. A damaged total could give entries without end.
        if entry in entries or len(entries) == len(rest):
            raise Malformed("the total has an entry twice, or more entries than cells")
        entries.add(entry)
        rest[places] = (rest[places] - rest[cell]) % PRIME
        waiting += places
    if rest.any():
        raise Unreadable("the total has entries that cannot be told apart")
    return _items_of(entries, salt)


def _single_entry(rest: Table, cell: int, salt: bytes) -> tuple[bytes, list[int]] | None:
    """Return the entry that a cell has alone, and all of that entry's cells; None if it has none or several."""
    multiplier, *numbers = rest[cell].tolist()
    if not multiplier:
        return None
    inverse = pow(multiplier, -1, PRIME)
    row = [number * inverse % PRIME for number in numbers]
    if max(row[:_LIMBS]) >> 24:
        return None
    entry = b"".join(limb.to_bytes(3, "little") for limb in row[:_LIMBS])
    words = _words_of(entry, salt)
    size = len(rest) // _PARTS
    places = [part * size + words[part] % size for part in range(_PARTS)]
    if cell not in places or row[_LIMBS:] != [word % PRIME for word in words[_PARTS:]]:
        return None
    return entry, places


def _entries_of(item: bytes, salt: bytes) -> list[bytes]:
    tie = shake_256(salt + b"item" + item).digest(_TIE_BYTES)
    ended = item + _END
    pieces = [ended[start : start + PIECE_BYTES] for start in range(0, len(ended), PIECE_BYTES)]
    return [tie + bytes([number]) + piece.ljust(PIECE_BYTES, b"\0") for number, piece in enumerate(pieces)]


def _items_of(entries: set[bytes], salt: bytes) -> set[bytes]:
    by_tie = defaultdict(list)
    for entry in sorted(entries):
        by_tie[entry[:_TIE_BYTES]].append(entry)
    items = set()
    for tied in by_tie.values():
        item = b"".join(entry[-PIECE_BYTES:] for entry in tied).rstrip(b"\0").removesuffix(_END)
        if len(item) > MAX_ITEM_BYTES or _entries_of(item, salt) != tied:
            raise Malformed("the total has pieces that do not fit their hash")
        items.add(item)
    return items


def _words_of(entry: bytes, salt: bytes) -> tuple[int, ...]:
    """Return the numbers that choose an entry's cells, and then its checks."""
    return _WORDS.unpack(shake_256(salt + b"cell" + entry).digest(_WORDS.size))


def _multiplier(entry: bytes, secret: bytes) -> int:
    return 1 + int.from_bytes(shake_256(secret + b"entry" + entry).digest(16)) % (PRIME - 1)
