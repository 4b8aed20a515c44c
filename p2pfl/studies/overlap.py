"""Finds studies whose rows differ by few: the difference of their answers would be about these rows.

A member keeps, for each column and group of each study, how many of its values fall into each of 256 buckets of a hash.
That does not depend on the order of rows or on other columns, and holds no row.
"""

import hashlib
import zlib
from collections.abc import Mapping, Sequence

import numpy as np

from p2pfl.core.study import Array
from p2pfl.studies.rows import Column, Rows, bits_of, category, count, mixed
from p2pfl.tables.matching import folded

BUCKETS = 256
Sketch = Mapping[str, Array]
"""By column: the counts [all rows and then each group, buckets]."""


def _hashes(column: Column) -> Array:
    """Return a hash of each cell. A level counts by its name, because studies list levels differently."""
    values = column.recoded([*map(_code, column.levels)]) if column.levels else column.values
    return mixed(bits_of(values))


def _code(level: str) -> float:
    try:
        return float(level)  # Another study may read the same column as numbers.
    except ValueError:
        return zlib.crc32(level.encode())


def as_listed(rows: Rows, levels: Mapping[str, Sequence[str]]) -> Rows:
    """Return the rows as they are with shorter lists of values, such as those of before the others' approvals."""
    found = dict(rows)
    for name, listed in levels.items():
        places = {folded(level): at for at, level in enumerate(listed)}
        values = rows[name].recoded([places.get(folded(level), len(listed)) for level in rows[name].levels])
        found[name] = Column(name, values, category(listed))
    return found


def digest_of(rows: Rows) -> str:
    """Return a hash of the rows that does not depend on their order."""
    keys = np.zeros(count(rows), np.uint64)
    for name in sorted(rows):
        keys = mixed(keys + _hashes(rows[name]) + np.uint64(1))
    return hashlib.sha256(np.sort(keys).tobytes()).hexdigest()


def sketch_of(rows: Rows, by: str) -> Sketch:
    """Return the sketch of a study's rows. Its entry "" counts the rows themselves."""
    groups, size = (rows[by].values.astype(int), len(rows[by].levels)) if by else (np.zeros(count(rows), int), 1)
    found = {}
    for name, column in {"": Column("", np.zeros(count(rows))), **rows}.items():
        if name.isprintable():
            cells = (groups * BUCKETS + (_hashes(column) % BUCKETS).astype(int))[~np.isnan(column.values)]
            counts = np.bincount(cells, minlength=size * BUCKETS).reshape(size, BUCKETS)
            found[name] = np.r_[counts.sum(0)[None], counts[: size * bool(by)]]
    return found


def closest(one: Sketch, other: Sketch, min_rows: int, *, is_same_table: bool) -> int:
    """Return by how many rows two studies differ, if that is 1 to `min_rows` - 1 for some column and groups; else 0."""
    shared = sorted((one.keys() & other.keys()) - {""}) or [""] * is_same_table
    distances = [0]
    for name in shared:
        first, second = one[name], other[name]
        is_near = (
            (np.abs(first.sum(1)[:, None] - second.sum(1)) < min_rows) & first.any(1, keepdims=True) & second.any(1)
        )
        left, right = np.nonzero(is_near)
        change = first[left] - second[right]
        distances += np.maximum(change.clip(0).sum(1), (-change).clip(0).sum(1)).tolist()
    return min((each for each in distances if 0 < each < min_rows), default=0)
