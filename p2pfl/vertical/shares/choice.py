"""Oblivious transfer of one among many: the label holder has a table for each row, and the partner an index.

The partner gets the entry at its index and learns nothing of the others. The label holder learns nothing. The method is
that of Naor and Pinkas (STOC 1999), with pads that are long enough to need no further hash:

1. For each bit of the index there is one `Transfer`. The label holder gets two random pads, and the partner the one
   that its bit names.
2. Each pad is cut into *slots*, one for each entry whose number has that value of the bit. The label holder xors every
   entry with its slot of each bit, and sends the table.
3. The partner has all slots of its entry. Any other entry differs from the index in some bit, and so is hidden by a
   slot that the partner lacks and that serves no second entry: a one-time pad.

Both members call the same function. It is a `Circuit`, a generator that pauses for each exchange between them.
"""

import math

import numpy as np

from p2pfl.crypto.draws import Array
from p2pfl.mpc.shares.gates import Circuit, Send, Transfer, result_of
from p2pfl.vertical.shares.party import HOLDER, PARTNER, Party
from p2pfl.vertical.shares.words import low_bits


def choose(party: Party, table: Array, index: Array, width: int | None = None) -> Circuit[Array | None]:
    """Return `table[row, index[row]]` as [rows, k] to the partner, and None to the label holder: two rounds.

    Args:
        party: this member.
        table: unsigned integers [rows, entries, k]. The number of entries is a power of 2. The partner passes a
            placeholder of the same shape and type.
        index: integers [rows], modulo the number of entries. The label holder passes a placeholder.
        width: 2 or 4 saves traffic for a table of bytes: only the lowest `width` bits of each byte are sent. The
            other bits of the result are garbage.
    """
    rows, entries, k = table.shape
    bits = entries.bit_length() - 1  # of an index
    if entries < 2 or entries != 1 << bits:
        raise ValueError(f"a table has 2, 4, 8 or more entries, not {entries}")
    slots_per_pad = entries // 2
    pad_bytes = slots_per_pad * k * table.itemsize
    index_bits = low_bits(index.astype(np.int64), bits).T.ravel()  # bit 0 of all rows, then bit 1 of all rows, ...
    pads = yield from result_of(Transfer(chooser=PARTNER, offerer=HOLDER, flags=index_bits, size=pad_bytes))
    if party.is_holder:
        yield from _send_table(_hidden(table, pads.reshape(2, bits, rows, pad_bytes)), width)
        return None
    hidden = yield from _receive_table(table, width)
    slots = np.ascontiguousarray(pads).view(table.dtype).reshape(bits, rows, slots_per_pad, k)
    return _uncovered(hidden, slots, index.astype(np.int64) % entries)


def choose_shares(party: Party, table: Array, index: Array, width: int | None = None) -> Circuit[Array]:
    """Return `table[row, index[row]]` [rows, k] as two additive shares, one at each member. Arguments as in `choose`.

    The label holder's share is a random mask for each row, which it subtracts from all the row's entries. The partner
    gets only one of them, so that entry is uniform to it.
    """
    rows, entries, k = table.shape
    if not party.is_holder:
        entry = yield from choose(party, table, index, width)
        return np.asarray(entry)
    masks = party.random((rows, k), table.dtype)
    masked = table.reshape(rows, entries * k) - np.tile(masks, entries)
    yield from choose(party, masked.reshape(table.shape), index, width)
    return masks


def _send_table(hidden: Array, width: int | None) -> Circuit[None]:
    yield from result_of(Send("tables", HOLDER, PARTNER, hidden if width is None else _packed(hidden, width)))


def _receive_table(placeholder: Array, width: int | None) -> Circuit[Array]:
    """Return what `_send_table` sends. The receiver yields the same `Send`, with any array of the expected shape."""
    if width is None:
        hidden: Array = yield from result_of(Send("tables", HOLDER, PARTNER, placeholder))
        return hidden
    packed_placeholder = np.empty(placeholder.size * width // 8, np.uint8)
    packed = yield from result_of(Send("tables", HOLDER, PARTNER, packed_placeholder))
    return _unpacked(packed, width).reshape(placeholder.shape)


def _hidden(table: Array, pads: Array) -> Array:
    """Return the table with each entry xor its slots. `pads` is uint8 [value of the bit, bit, rows, bytes]."""
    rows, entries, k = table.shape
    hidden = np.array(table, order="C")
    for bit in range(pads.shape[1]):
        # The entries form runs of 2^bit, in which this bit is 0 and 1 by turns. For bit 1 of 8 entries, the pad for the
        # value 0 hides the runs 0-1 and 4-5, and the pad for the value 1 hides 2-3 and 6-7.
        runs_per_value = entries >> (bit + 1)
        run_bytes = (k * table.itemsize) << bit
        word = np.dtype(f"u{math.gcd(run_bytes, 8)}")  # The widest that divides a run, for speed.
        run_words = run_bytes // word.itemsize
        runs = hidden.reshape(-1).view(word).reshape(rows, runs_per_value, 2, run_words)  # a view of `hidden`
        for value in (0, 1):
            runs[:, :, value] ^= pads[value, bit].view(word).reshape(rows, runs_per_value, run_words)
    return hidden


def _uncovered(hidden: Array, slots: Array, index: Array) -> Array:
    """Return each row's entry at its index. `slots` are those of the partner's pads: [bit, rows, slot, k]."""
    rows = np.arange(len(index))
    entry: Array = hidden[rows, index]
    for bit, slots_of_bit in enumerate(slots):
        higher_bits = index >> (bit + 1)
        lower_bits = index & ((1 << bit) - 1)
        slot_numbers = (higher_bits << bit) | lower_bits  # The index without this bit.
        entry ^= slots_of_bit[rows, slot_numbers]
    return entry


def _packed(values: Array, width: int) -> Array:
    """Pack the low `width` bits of each byte. For 4, the first half of `values` fills the low bits of the result."""
    parts = values.reshape(8 // width, -1)
    packed = np.zeros(parts.shape[1], np.uint8)
    for number, part in enumerate(parts):
        packed |= (part & ((1 << width) - 1)) << (number * width)
    return packed


def _unpacked(packed: Array, width: int) -> Array:
    """Return bytes [values] whose low `width` bits are those that `_packed` was given."""
    return np.concatenate([packed >> (number * width) for number in range(8 // width)])
