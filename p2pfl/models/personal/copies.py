"""Finds rows that are copies of one another, as after a join or an export that was appended twice.

Trees recognize a copy, so it is no test of them. But with a few categories, different cases have equal rows too.
"""

import numpy as np

from p2pfl.models.personal.rows import SEED, Rows
from p2pfl.models.table_model import Array

MOST_CHANCE = 0.01
"""Equal rows can be copies if independent columns would give fewer such rows than this. A guess."""
MOST_DISAGREEMENT = 0.25
"""They are none if their targets differ more often than this share of what any two rows do. A guess."""
SAMPLE_ROWS = 20_000
"""So many rows tell how frequent each column's values are."""


def originals_of(rows: Rows) -> Array:
    """Return for each row the position of the first row that it is a copy of, or else its own; int [rows]."""
    own = np.arange(len(rows))
    _, firsts, groups = np.unique(_hashes(rows.cells), return_index=True, return_inverse=True)
    originals = firsts[groups]
    copies = np.flatnonzero(originals != own)
    if len(copies):
        copies = copies[_expected_rows(rows, copies) < MOST_CHANCE]
    if len(copies) and not _have_own_targets(rows, copies, originals[copies]):
        own[copies] = originals[copies]
    return own


def copies_in(is_held_out: Array, originals: Array) -> Array:
    """Return the held-out rows that have a copy among the others, bool [rows]."""
    return np.asarray(is_held_out & np.isin(originals, originals[~is_held_out]))


def _hashes(cells: Array) -> Array:
    """Return a random linear form of each row's bits, uint64 [rows]."""
    hashes = np.zeros(len(cells), np.uint64)
    factors: Array = np.random.RandomState(SEED).randint(0, 2**64, (cells.shape[1],), np.uint64)
    for column, factor in zip(cells.T, factors, strict=True):
        bits = _comparable(column).view(np.uint64)
        hashes += (bits ^ (bits >> np.uint64(32))) * factor  # The low bits of a whole number are zero.
    return hashes


def _comparable(column: Array) -> Array:
    """Return cells among which missing ones are equal, and -0 is 0."""
    return np.where(np.isnan(column), np.inf, column).astype(np.float64) + 0.0


def _expected_rows(rows: Rows, which: Array) -> Array:
    """Return how many rows would equal each of these by chance, if the columns were independent."""
    sample = rows.sample(SAMPLE_ROWS)
    expected = np.full(len(which), float(len(rows)))
    for column, sampled in zip(rows.cells.T, sample.cells.T, strict=True):
        ordered, values = np.sort(_comparable(sampled)), _comparable(column[which])
        counts = np.searchsorted(ordered, values, "right") - np.searchsorted(ordered, values)
        expected *= np.maximum(counts, 1) / len(sample)
    return expected


def _have_own_targets(rows: Rows, copies: Array, originals: Array) -> bool:
    """Return whether equal rows are different cases after all, as when many columns say the same."""
    shares = np.unique(rows.targets, return_counts=True)[1] / len(rows)
    disagreement = (rows.targets[copies] != rows.targets[originals]).mean()
    return bool(disagreement > MOST_DISAGREEMENT * (1 - shares @ shares))
