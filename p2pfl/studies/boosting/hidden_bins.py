"""Finds the cuts between the bins of boosted trees over all members' rows, without revealing a count or a rare value.

The cuts of a numeric column are approximate quantiles, each found by a binary search over all float32. In each step the
members compare the pooled count of rows below the tried number with the wanted rank. They learn only whether it is too
low or too high, and stop when it is within a tolerance: a quarter of a bin, plus `min_rows`. The comparison is
`is_below`, which adds up one integer from each member on secret shares, and reveals only whether the sum is below a
limit. A `Circuit` is a generator that computes on such shares.

So a cut is a round number. It is some row's value only by chance, or if so many rows share that value that no cut near
it has the wanted rank. Then the search never stops early and ends at that value, which is called *frequent*.

The search runs on *keys*: the integers from 0 to 2^32 - 1, in the order of the floats that they stand for.
"""

from collections.abc import Sequence

import numpy as np

from p2pfl.mpc.shares.gates import Circuit, Roles, together
from p2pfl.mpc.study import Array
from p2pfl.studies.boosting.bins import Binned
from p2pfl.studies.boosting.comparisons import is_below

KEY_BITS = 32
_SIGN = 1 << 31
_ALL_BITS = (1 << KEY_BITS) - 1


def hidden_bins(
    roles: Roles, columns: Sequence[Array], levels: Sequence[int], *, bins: int, rows: int, min_rows: int
) -> Circuit[tuple[Binned, Array]]:
    """Return this member's rows in the common bins, and for each column whether it is missing in `min_rows` rows.

    Args:
        roles: this member's part in computations on shares.
        columns: its values, float [rows] each, NaN where missing.
        levels: each column's number of levels; 0 for a numeric column.
        bins: the most bins of a numeric column.
        rows: the number of all members' rows, or more.
        min_rows: a value with fewer rows never becomes a cut on purpose.
    """
    numbers = [values for values, level_count in zip(columns, levels, strict=True) if not level_count]
    missing = np.array([np.isnan(values).sum() for values in columns], np.int64)
    count_bits = (rows + min_rows).bit_length() + 1  # with a sign
    cuts_of_numbers, has_few_missing = yield from together(
        _cuts(roles, numbers, bins, rows, min_rows),
        is_below(roles, "few missing values", missing, min_rows, count_bits),
    )
    # `Binned` takes for a category its number of levels, and for a numeric column its cuts.
    remaining_cuts = iter(cuts_of_numbers)
    cuts = [level_count if level_count > 0 else next(remaining_cuts) for level_count in levels]
    return Binned(columns, cuts), ~has_few_missing


def _cuts(roles: Roles, numbers: Sequence[Array], most_bins: int, rows: int, min_rows: int) -> Circuit[list[Array]]:
    """Return ascending float32 cuts for each column of numbers. A value at a cut is in the upper bin."""
    if not numbers:
        return []
    bins = min(max(rows // (4 * min_rows), 2), most_bins)  # Narrower bins would vanish in the tolerance.
    keys = [np.sort(_keys_of(values[~np.isnan(values)])) for values in numbers]

    # Each search decides the bits of its key from the top: a bit stays set unless the count is then too high.
    shape = (len(keys), bins - 1)  # [columns, cuts]; there is one search for each
    cut_keys = np.zeros(shape, np.uint32)
    is_searched = np.ones(shape, bool)
    for bit in reversed(range(KEY_BITS)):
        if not is_searched.any():
            break
        tried = cut_keys | (1 << bit)
        is_low, is_high = yield from _compare_ranks(roles, keys, tried, is_searched, rows=rows, min_rows=min_rows)
        cut_keys[is_searched] = np.where(is_high, cut_keys[is_searched], tried[is_searched])
        is_searched[is_searched] = is_low | is_high
    is_frequent = is_searched  # These searches have run through all bits without meeting the tolerance.
    return [_cuts_at(*of_column, most_bins) for of_column in zip(cut_keys, is_frequent, strict=True)]


def _compare_ranks(
    roles: Roles, keys: Sequence[Array], tried: Array, is_searched: Array, *, rows: int, min_rows: int
) -> Circuit[Array]:
    """Return whether too few rows lie below each tried cut, and whether too many: bool [2, running searches].

    The k-th cut should have k / bins of the rows below it. With `surplus` as the count beyond that, the cut is

        too low   if quarter_bin + surplus < -min_rows
        too high  if quarter_bin - surplus < -min_rows

    Each member computes the left sides for its own rows, and `is_below` adds them up.

    `keys` has this member's sorted values of each column. `tried` and `is_searched` are [columns, cuts].
    """
    bins = tried.shape[1] + 1
    scale = 4 * bins  # All counts are multiplied by this, so that they are integers.
    own_rows = np.array([len(column) for column in keys], np.int64)[:, None]
    wanted = 4 * own_rows * np.arange(1, bins)  # scale * own_rows * k / bins
    quarter_bin = own_rows  # scale * own_rows / bins / 4
    counts_below = np.array([np.searchsorted(column, cuts) for column, cuts in zip(keys, tried, strict=True)])
    surplus = scale * counts_below - wanted
    left_sides = np.stack([(quarter_bin + surplus)[is_searched], (quarter_bin - surplus)[is_searched]])
    sum_bits = (2 * scale * (rows + min_rows)).bit_length() + 1  # enough for any of the sums, with its sign
    return (yield from is_below(roles, "rank of a cut", left_sides, -scale * min_rows, sum_bits))


def _cuts_at(keys: Array, is_frequent: Array, most_bins: int) -> Array:
    """Return one column's cuts, given the key at which each of its searches has ended.

    Each of these keys becomes a cut. Several searches may end at one frequent value, which leaves room for more cuts.
    That room is used to cut just above frequent values, so that they get bins of their own. The values at which most
    searches have ended come first.
    """
    most_cuts = max(most_bins - 1, 2)  # A column of 0 and 1 needs two, since either value may be the rare one.
    room = most_cuts - len(np.unique(keys))
    frequent_keys, search_counts = np.unique(keys[is_frequent], return_counts=True)
    commonest_keys = frequent_keys[np.argsort(-search_counts, kind="stable")[:room]]
    floats = _floats_of(np.concatenate([keys, commonest_keys + 1]))
    return np.unique(floats[np.isfinite(floats)])


def _keys_of(values: Array) -> Array:
    """Return the keys, uint32, of values that are rounded to float32."""
    floats = values.astype(np.float32) + np.float32(0)  # Adding 0 turns -0 into 0.
    raw = floats.view(np.uint32)
    # The bits of negative floats are in reverse order, so flip them. Set the top bit of the others, so they come after.
    return np.where(raw & _SIGN, raw ^ _ALL_BITS, raw | _SIGN)


def _floats_of(keys: Array) -> Array:
    """Return the float32 of each key. Keys at both ends of the range give no finite one."""
    raw = np.where(keys & _SIGN, keys ^ _SIGN, keys ^ _ALL_BITS)
    return raw.view(np.float32)
