"""Computes the sigmoid, its slope and the log loss of secret-shared numbers, by table look-ups.

Two members, the *label holder* and a *partner*, each have a random *share* of a number; the shares add up to it, modulo
a power of two. They get shares of f(number) without learning the number, by a look-up in a table of f. If their shares
are a and b, the label holder rotates the table by a. Then its entry b is f(a + b), and the partner picks that entry by
oblivious transfer, which hides b.

Both members run each function here; a `Circuit` is a generator that yields where they exchange messages. For inputs
that only the label holder has, such as labels and weights, the partner passes any array of the same shape.

The numbers are *margins*, or logits, in fixed point: shared uint32 with `fraction` bits behind the point. Their size
must be below `MAX_MARGIN`, and their shares must be uniform (`words.reshare`), or the rounding has a bias. Both
`sigmoid` and `log_loss` take these steps:

1. `_table_index` rounds each margin at random to a step of the table, which spans the margins from -16 to 16.
2. The label holder rotates the table for each row, multiplies it by the row's sample weight, and rounds it at random.
3. `_entries` gives shares of the entry that the partner picks, which are then widened to 32 bits.

The partner sees only uniform words, and the label holder only the uniform flags of oblivious transfers.
"""

from collections.abc import Callable
from functools import cache

import numpy as np
from scipy.special import expit

from p2pfl.crypto.draws import Array
from p2pfl.mpc.shares.gates import Circuit
from p2pfl.vertical.shares.choice import choose_shares
from p2pfl.vertical.shares.party import Party
from p2pfl.vertical.shares.words import shift, widen

MAX_MARGIN = 124
"""Margins must be smaller than 4 * 31, because `_table_index` rounds margin / 4 to a signed number of 6 bits."""
PROBABILITY_UNIT = 127
"""What `sigmoid` returns for a probability of 1. It is the largest byte whose top bit is 0, which `widen` requires."""
SLOPE_UNIT = 4 * PROBABILITY_UNIT
"""What it would return for a slope of 1. The steepest slope is 1/4."""
LOSS_UNIT = 1024
"""What `log_loss` returns for a loss of 1."""
FLAT_FROM = 8
"""Beyond this margin the sigmoid is within 1/2,900 of 0 or 1, and `log_loss` does not grow."""

_SPAN = 32
"""A table has the margins from -16 to below 16."""
_COARSE_UNIT_BITS = 2
"""A *coarse margin* is a margin divided by 4, and rounded. It tells how far outside the table a margin lies."""
_COARSE_VALUES = 64
"""Coarse margins go from -32 to 31."""
_MAX_COARSE = 3
"""What a coarse margin has beyond this size is its *excess*. A margin without excess is within the table."""
_EXCESS_BITS = 4
"""The bits of a shared excess. Few suffice: it matters only modulo the table's span, which is 8 coarse units."""
_LOSS_STEP_BITS = 4
"""The table of the loss has steps of 1/16. With steps of 1, rounding would hide the small gains late in a training."""
_PIECE_BYTES = 1 << 23
"""Rows are looked up in *pieces*, whose tables have at most so many bytes together. That bounds the memory."""


def relative_weights(weights: Array) -> Array:
    """Return the label holder's sample weights over the largest of them, as the functions here take them."""
    return np.asarray(weights / weights.max())


def sigmoid(party: Party, margins: Array, fraction: int, weights: Array) -> Circuit[Array]:
    """Return w p `PROBABILITY_UNIT` and w p (1 - p) `SLOPE_UNIT` as shared uint32 [rows, 2], where p is the sigmoid.

    Both are rounded at random, at margins that are rounded at random to whole numbers. So one result is coarse. Its
    mean is off by at most 0.007 in p, and by 0.002 over margins that are spread over a unit. Near the margin 0 the
    slope is 3 % too low, since the table's entries are capped at `PROBABILITY_UNIT`.

    Args:
        party: this member.
        margins: shared uint32 [rows].
        fraction: their bits behind the point, from 1 to 22.
        weights: w, the label holder's own [rows], from 0 to 1.
    """
    index = yield from _table_index(party, margins, fraction, step_bits=0, dtype=np.uint8)
    tables = _rotated(_sigmoid_table())  # [label holder's share, partner's share, function]
    return (yield from _weighted_entries(party, lambda rows: tables[index[rows]], index, weights, np.uint8))


def log_loss(party: Party, margins: Array, fraction: int, labels: Array, weights: Array) -> Circuit[Array]:
    """Return each row's log loss times its weight and `LOSS_UNIT`, rounded at random, as shared uint32 [rows].

    Margins beyond `FLAT_FROM` count as that. `labels` are the label holder's own [rows], each 0 or 1. `fraction` is
    from 5 to 20; the other arguments are those of `sigmoid`.
    """
    index = yield from _table_index(party, margins, fraction, _LOSS_STEP_BITS, dtype=np.uint16)
    tables = _rotated_loss_tables()
    own_labels = party.public(labels, np.uint8)  # zeros at the partner
    losses = yield from _weighted_entries(
        party, lambda rows: tables[own_labels[rows], index[rows]], index, weights, np.uint16
    )
    return losses[:, 0]


def _signed_range(entries: int) -> Array:
    """Return the signed numbers that the indices of a table stand for: 0, 1, ..., and then from -entries / 2 to -1."""
    return np.asarray((np.arange(entries) + entries // 2) % entries - entries // 2)


def _rotated(table: Array) -> Array:
    """Return all rotations of a table [entries, k], as [entries, entries, k]: [a, b] is the table's entry a + b."""
    indices = np.arange(len(table))
    return np.asarray(table[(indices[:, None] + indices) % len(table)])


def _sigmoid_table() -> Array:
    """Return float32 [`_SPAN`, 2]: the sigmoid and its slope in their units, corrected for the bias of rounding.

    Rounding the margin at random interpolates a table linearly. On average over a step, that adds a twelfth of the
    function's second difference. So as much is taken off beforehand.
    """

    def exact(margins: Array) -> Array:
        p = expit(margins)
        return np.column_stack([PROBABILITY_UNIT * p, SLOPE_UNIT * p * (1 - p)])

    margins = _signed_range(_SPAN)
    second_difference = exact(margins - 1) - 2 * exact(margins) + exact(margins + 1)
    corrected = exact(margins) - second_difference / 12
    return np.asarray(corrected.clip(0, PROBABILITY_UNIT), np.float32)


@cache
def _rotated_loss_tables() -> Array:
    """Return float32 [label, label holder's share, partner's share, 1]."""
    steps = 1 << _LOSS_STEP_BITS
    margins = (_signed_range(_SPAN * steps) / steps).clip(-FLAT_FROM, FLAT_FROM)
    # The loss at the margin m is ln(1 + e^m) for the label 0, and ln(1 + e^-m) for the label 1.
    by_label = LOSS_UNIT * np.logaddexp(0, [margins, -margins])
    return np.stack([_rotated(losses[:, None]) for losses in by_label.astype(np.float32)])


def _table_index(party: Party, margins: Array, fraction: int, step_bits: int, dtype: type) -> Circuit[Array]:
    """Return shares of each margin's index in a table with steps of 2^-step_bits, modulo the table's entries.

    A margin can be far outside the table, so its excess is subtracted first. For example, 41 has the coarse margin 10
    and the excess 10 - 3 = 7, and becomes 41 - 4 * 7 = 13. The functions are flat there, so their value stays the same.

    The margin is rounded twice: to a multiple of 4 for the coarse margin, and to a step of the table. Both start from
    the same shares, so the two rounded margins differ by less than 4. Without its excess, the first is at most 12 in
    size, so the second is below 16. If there was an excess, the first is 12, so the second is beyond `FLAT_FROM`.
    """
    # `shift` drops so many low bits of a shared number, which rounds it at random.
    coarse = shift(party, margins, fraction + _COARSE_UNIT_BITS, np.uint8) % _COARSE_VALUES
    margin_in_steps = shift(party, margins, fraction - step_bits, dtype)
    excess = yield from _excess(party, coarse)
    excess_in_steps = excess.astype(dtype) << (_COARSE_UNIT_BITS + step_bits)
    table_length = _SPAN << step_bits
    return np.asarray((margin_in_steps - excess_in_steps) % table_length)


def _excess(party: Party, coarse: Array) -> Circuit[Array]:
    """Return the excess of shared coarse margins as shared uint8 [rows], by a look-up in a small table of its own."""
    all_coarse = _signed_range(_COARSE_VALUES)
    table = (all_coarse - all_coarse.clip(-_MAX_COARSE, _MAX_COARSE)).astype(np.uint8)
    tables = _rotated(table[:, None])
    excess = yield from _entries(party, lambda rows: tables[coarse[rows]], coarse, _EXCESS_BITS)
    return excess[:, 0]


def _weighted_entries(
    party: Party, tables_of: Callable[[slice], Array], index: Array, weights: Array, dtype: type
) -> Circuit[Array]:
    """Return shared uint32 [rows, k]: like `_entries`, for tables of float32 that are weighted and rounded first.

    The rounded entries have the type `dtype`, and their top bit must stay 0.
    """
    if party.is_holder and not ((weights >= 0) & (weights <= 1)).all():
        raise ValueError("weights must be from 0 to 1")
    # Adding a uniform number from [0, 1) and then truncating rounds at random. The number has only 16 bits, so that
    # its sum with 127 is exact in a float32, and stays below 128.
    dither = party.random(index.shape, np.uint16) / np.float32(1 << 16)

    def rounded_tables_of(rows: slice) -> Array:
        tables = tables_of(rows)
        tables *= weights[rows, None, None].astype(np.float32)
        tables += dither[rows, None, None]
        return tables.astype(dtype)

    entries = yield from _entries(party, rounded_tables_of, index)
    return (yield from widen(party, entries, np.uint32, is_signed=False))


def _entries(
    party: Party, tables_of: Callable[[slice], Array], index: Array, width: int | None = None
) -> Circuit[Array]:
    """Return shared words [rows, k]: of each row's table the entry at the partner's share of `index`.

    `tables_of` returns the label holder's rotated tables [rows, entries, k] for some of the rows; k is the number of
    functions. With a `width`, only so many low bits of each entry are sent.
    """
    no_tables = tables_of(slice(0))  # Empty: it only shows the tables' shape and dtype.
    _, entries, k = no_tables.shape
    piece_rows = _PIECE_BYTES // (entries * k * no_tables.itemsize)
    shares = np.empty((len(index), k), no_tables.dtype)
    for start in range(0, len(index), piece_rows):
        rows = slice(start, start + piece_rows)
        shape = (len(index[rows]), entries, k)
        tables = tables_of(rows) if party.is_holder else np.zeros(shape, no_tables.dtype)
        shares[rows] = yield from choose_shares(party, tables, index[rows], width)
    return shares
