"""Finds studies whose rows differ by only a few, because subtracting their results would reveal those rows.

A *study* is a statistical analysis over the members' tables. For each study, a member keeps a *sketch* of its own rows:
it hashes each cell into one of 256 buckets, and counts the cells in each bucket, for each column and each group of
rows. A sketch holds no row, and does not depend on the order of rows or on other columns. `closest` compares two
sketches.

A categorical column has a list of *levels*, and its values are positions in that list.
"""

import hashlib
import zlib
from collections.abc import Mapping, Sequence

import numpy as np

from p2pfl.mpc.study import Array
from p2pfl.studies.rows import Column, Rows, bits_of, category, count, mixed
from p2pfl.tables.matching import folded

BUCKETS = 256
_ROWS = ""
"""The name of a constant column that each sketch gets in addition. Its counts are the numbers of rows."""
Sketch = Mapping[str, Array]
"""By column, the counts [groups, buckets]. The first group is all rows together; the study's own groups follow."""


def _hashes(column: Column) -> Array:
    """Return a hash of each cell. A level is hashed by its name, since its position differs between studies."""
    values = column.recoded([*map(_code, column.levels)]) if column.levels else column.values
    return mixed(bits_of(values))


def _code(level: str) -> float:
    try:
        return float(level)  # Another study may read the same column as numbers.
    except ValueError:
        return zlib.crc32(level.encode())


def as_listed(rows: Rows, levels: Mapping[str, Sequence[str]]) -> Rows:
    """Return the rows with some categorical columns recoded to earlier, shorter lists of `levels`, by column.

    Other members may add levels when they approve a study. Undoing that lets a member compare its rows with those at
    its own approval. All levels that are not listed get the one position after the list.
    """
    columns = dict(rows)
    for name, listed in levels.items():
        places = {folded(level): at for at, level in enumerate(listed)}
        values = rows[name].recoded([places.get(folded(level), len(listed)) for level in rows[name].levels])
        columns[name] = Column(name, values, category(listed))
    return columns


def digest_of(rows: Rows) -> str:
    """Return a hash of the rows that does not depend on their order."""
    keys = np.zeros(count(rows), np.uint64)
    for name in sorted(rows):
        keys = mixed(keys + _hashes(rows[name]) + np.uint64(1))
    return hashlib.sha256(np.sort(keys).tobytes()).hexdigest()


def sketch_of(rows: Rows, by: str) -> Sketch:
    """Return the sketch of a study's rows. `by` names the column that divides them into groups; empty for none."""
    if by:
        group_of_row = rows[by].values.astype(int)
        groups = len(rows[by].levels)
    else:
        group_of_row = np.zeros(count(rows), int)
        groups = 1
    constant = Column(_ROWS, np.zeros(count(rows)))
    sketch = {}
    for name, column in {_ROWS: constant, **rows}.items():
        if not name.isprintable():  # Helper columns that a study adds itself have names such as "\0score".
            continue
        bucket_of_row = (_hashes(column) % BUCKETS).astype(int)
        flat_index = group_of_row * BUCKETS + bucket_of_row  # into [groups, buckets]
        has_value = ~np.isnan(column.values)
        by_group = np.bincount(flat_index[has_value], minlength=groups * BUCKETS).reshape(groups, BUCKETS)
        whole = by_group.sum(0, keepdims=True)
        sketch[name] = np.concatenate([whole, by_group]) if by else whole
    return sketch


def closest(one: Sketch, other: Sketch, min_rows: int, *, is_same_table: bool) -> int:
    """Return the smallest dangerous difference between two studies, in rows; 0 if there is none.

    In each common column, every group of one study is compared with every group of the other. A difference is dangerous
    if it is at least 1 and below `min_rows`, the fewest rows that a result may be about.
    """
    shared = sorted((one.keys() & other.keys()) - {_ROWS})
    if not shared and is_same_table:  # Without a common column, only the numbers of rows can be compared.
        shared = [_ROWS]
    is_compared = np.ones((len(one[_ROWS]), len(other[_ROWS])), bool)
    if _have_same_groups(one, other, shared):
        # This is taken for a repeat, whose groups share no row, however alike they are: as the arms of a trial.
        # Sketches cannot tell it from a change that keeps all counts of each group.
        is_compared[1:, 1:] = False
    distances = [distance for name in shared for distance in _distances(one[name], other[name], is_compared, min_rows)]
    return min((distance for distance in distances if 0 < distance < min_rows), default=0)


def _have_same_groups(one: Sketch, other: Sketch, shared: Sequence[str]) -> bool:
    """Return whether one column divides both studies, into groups with the same counts in all common columns."""
    if not any(_is_grouped_by(one, name) for name in shared):
        return False
    return _counts_of_groups(one, shared) == _counts_of_groups(other, shared)


def _is_grouped_by(sketch: Sketch, name: str) -> bool:
    """Return whether each group with rows has all of them in one bucket of this column, and has that to itself."""
    whole, by_group = sketch[name][0], sketch[name][1:]
    sizes = sketch[_ROWS][1:].sum(1)
    return np.array_equal(by_group.max(1), sizes) and bool(np.count_nonzero(whole) == np.count_nonzero(sizes))


def _counts_of_groups(sketch: Sketch, names: Sequence[str]) -> set[bytes]:
    """Return the counts of each group with rows, as a set: two studies may list their levels in different orders."""
    counts = np.concatenate([sketch[name][1:] for name in (_ROWS, *names)], axis=1, dtype=np.int64)
    return {group.tobytes() for group in counts if group.any()}


def _distances(first: Array, second: Array, is_compared: Array, min_rows: int) -> list[int]:
    """Return a lower bound on the number of differing rows for pairs of groups, from two counts [groups, buckets].

    Of the pairs in `is_compared`, one is left out if a group is empty, or if the sizes differ by `min_rows` or more.
    """
    first_sizes = first.sum(1)[:, None]  # so that `is_near` is [groups of the first, groups of the second]
    second_sizes = second.sum(1)
    is_near = (np.abs(first_sizes - second_sizes) < min_rows) & (first_sizes > 0) & (second_sizes > 0)
    first_groups, second_groups = np.nonzero(is_near & is_compared)
    change = first[first_groups] - second[second_groups]  # [pairs, buckets]
    only_in_first = change.clip(0).sum(1)
    only_in_second = (-change).clip(0).sum(1)
    return [int(distance) for distance in np.maximum(only_in_first, only_in_second)]
