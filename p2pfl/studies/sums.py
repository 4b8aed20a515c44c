"""Packs several arrays into one sum over the members, because a sum costs a network delay whatever its length."""

from collections.abc import Sequence
from typing import Any

import numpy as np

from p2pfl.mpc.study import Array, SumRequest, Sums


def joined(parts: Sequence[Array], kind: type = np.int64) -> Array:
    """Return arrays, or none, as one flat array of the type `kind`."""
    return np.concatenate([np.zeros(0, kind), *(part.ravel().astype(kind) for part in parts)])


def split_like(flat: Array, parts: Sequence[Array]) -> list[Array]:
    """Return the pieces of a flat array in the shapes of `parts`: the inverse of `joined`."""
    pieces = np.split(flat, np.cumsum([part.size for part in parts], dtype=int))
    return [piece.reshape(part.shape) for piece, part in zip(pieces, parts, strict=False)]


def add_up(label: str, *parts: Any, kind: type = float) -> Sums[list[Array]]:
    """Return the total of each array over all members, from one sum: of reals, or with `kind=np.int64` of counts."""
    arrays = [np.asarray(part) for part in parts]
    totals = yield SumRequest(label, joined(arrays, kind))
    return split_like(totals, arrays)


def total_of(label: str, values: Any, kind: type = float) -> Sums[Array]:
    """Return the total of one array or number over all members. See `add_up`."""
    (total,) = yield from add_up(label, values, kind=kind)
    return total


def sums_by(groups: Array, values: Array) -> Array:
    """Return the sums of `values` [cells, ...] for each group; `groups` [cells] numbers them from 0."""
    sums = np.zeros((groups.max(initial=-1) + 1, *values.shape[1:]), values.dtype)
    np.add.at(sums, groups, values)
    return sums


def counts_by_class(cell_of_row: Array, labels: Array, cells: int) -> Array:
    """Return the rows with the label 0 and with the label 1 in each cell, int64 [cells, 2]."""
    return np.bincount(2 * cell_of_row + labels, minlength=2 * cells).reshape(cells, 2)
