"""Chooses the held-out rows by hash, so that adding or removing a row moves no other."""

import hashlib

import numpy as np
from numpy.typing import NDArray

ONE_IN = 5
"""A fifth of the rows is held out; customary."""
_HASH_BYTES = 16
_CHUNK_CELLS = 1 << 20


def held_out_by_hash(
    inputs: NDArray[np.float32], targets: NDArray[np.int64] | NDArray[np.float32]
) -> NDArray[np.bool_]:
    """Return which rows are held out, bool [n], given encoded inputs [n, width] and targets [n].

    A hash of the row's inputs and target decides. So the order of the rows, their notation and the columns that the
    model does not read make no difference, and there are no strata and no least number.

    Equal rows take turns: counting on from their hash, every fifth is held out. If they all went to one side, a table
    with a few categories would lose whole combinations from training. Nothing can tell equal rows apart, so one row
    more still adds that row to one side, and leaves the rest of both sides as it was.
    """
    hashes = _hashes(inputs, targets)
    first_turn = hashes[:, 0] % ONE_IN
    is_held_out: NDArray[np.bool_] = (first_turn + _earlier_copies(hashes)) % ONE_IN == 0
    return is_held_out


def _earlier_copies(hashes: NDArray[np.int64]) -> NDArray[np.int64]:
    """Return how many rows above each have the same hash, int64 [n]: 0, 0, 1, 2 for the rows a, b, a, a."""
    order = np.lexsort(hashes.T)  # Equal rows become a run, and keep their order in it.
    ordered = hashes[order]
    starts_run = np.ones(len(order), np.bool_)
    starts_run[1:] = (ordered[1:] != ordered[:-1]).any(1)
    places = np.arange(len(order))
    start_of_run = np.maximum.accumulate(np.where(starts_run, places, 0))
    copies = np.empty(len(order), np.int64)
    copies[order] = places - start_of_run
    return copies


def _hashes(inputs: NDArray[np.float32], targets: NDArray[np.int64] | NDArray[np.float32]) -> NDArray[np.int64]:
    """Return the first 128 bits of the SHA-256 of each row in little-endian float32, as int64 [n, 2]."""
    digests = bytearray()
    chunk_rows = max(1, _CHUNK_CELLS // (inputs.shape[1] + 1))
    for start in range(0, len(inputs), chunk_rows):
        part = slice(start, start + chunk_rows)
        rows = np.column_stack([inputs[part], targets[part].astype(np.float32)]) + 0.0  # -0.0 becomes 0.0
        for row in np.ascontiguousarray(rows, "<f4"):
            digests += hashlib.sha256(row.data).digest()[:_HASH_BYTES]
    return np.frombuffer(digests, "<i8").reshape(-1, 2)
