"""Moves shared values between people and the label holder's rows, of which a person may have several.

The partner learns the number of rows, and not whose they are. The label holder sorts its rows by person. Then row i
belongs to person i - g, where its *lag* g counts the rows up to i that repeat a person. For example:

    row i     0 1 2 3 4
    person    0 0 1 2 2
    lag g     0 1 1 1 2

For the people's values [a, b, c], `spread` gives the rows [a, a, b, c, c]. It starts from [a, b, c, 0, 0]. The step for
bit 1 copies c two positions on, and that for bit 0 copies a, b and c one position on. `gather` goes the other way.
Values are *shared words*: integers of which each of the two members has an additive secret share.

In general, the value for row i has to move g positions on, from its person's position to i. `spread` takes one step for
each bit of the lags, the highest first. The step for bit k moves the value by 2^k if that bit of g is set. After it,
g mod 2^k positions remain to go, so the value is at

    i - (g mod 2^k) = person + (g with its k lowest bits set to 0)

Neither term on the right ever falls from one row to the next. So two rows have the same position only if both terms are
equal. Then they need the same value and the same move, and no row overwrites what another needs. This is the oblivious
distribution of Krastnikov, Kerschbaum and Stebila (VLDB 2020), with copies, and with moves that the label holder knows
in the clear.

Each step multiplies shared words by the label holder's secret bits (`words.times`), once for each row. So the cost is
the rows times the logarithm of the repeats.
"""

import numpy as np

from p2pfl.crypto.draws import Array
from p2pfl.mpc.shares.gates import Circuit
from p2pfl.vertical.shares.party import HOLDER, Party
from p2pfl.vertical.shares.words import times


class Duplicates:
    """The way between people and rows, at either member. Without duplicates it sends nothing.

    Args:
        people: their number.
        rows: the number of the label holder's rows.
        persons: at the label holder, the person of each row: sorted, and each from 0 to `people` - 1 at least once.
            None at the partner.

    Raises:
        ValueError: the persons are not so.
    """

    def __init__(self, people: int, rows: int, persons: Array | None) -> None:
        if rows < people:
            raise ValueError(f"{people} people have more than {rows} rows")
        self.people = people
        self.rows = rows
        self._moves = np.zeros(((rows - people).bit_length(), rows), np.uint8)
        """[bit, position]: whether the position takes the value 2^bit before it. The partner has zeros."""
        if persons is None:
            return
        is_sorted = len(persons) == rows and (np.diff(persons) >= 0).all()
        if not is_sorted or not np.array_equal(np.unique(persons), np.arange(people)):
            raise ValueError("the rows must be sorted by person, and each person must have one")
        lags = np.arange(rows) - persons
        for bit, moves in enumerate(self._moves):
            positions_after_step = np.arange(rows) - lags % (1 << bit)
            moves[positions_after_step] = (lags >> bit) & 1

    def spread(self, party: Party, x: Array) -> Circuit[Array]:
        """Return for each row its person's value: shared words [rows, ...] for shared words [people, ...]."""
        values = np.zeros((self.rows, *x.shape[1:]), x.dtype)
        values[: self.people] = x
        for bit in reversed(range(len(self._moves))):
            distance = 1 << bit
            # A position whose bit is 1 adds the difference, and so takes the earlier value. The others add 0.
            changes = values[:-distance] - values[distance:]
            values[distance:] += yield from times(party, HOLDER, self._moves[bit, distance:], changes)
        return values

    def spread_flags(self, party: Party, owner: int, flags: Array) -> Circuit[Array]:
        """Return for each row its person's flag, as shared flags [rows, ...], for the owner's own [people, ...]."""
        words = yield from self.spread(party, party.own(owner, flags, np.uint8))
        return np.asarray(words & 1)  # The lowest bits of shared words are shared flags.

    def gather(self, party: Party, x: Array) -> Circuit[Array]:
        """Return for each person the sum over its rows: shared words [people, ...] for shared words [rows, ...].

        It is the transpose of `spread`: the same moves, backwards and in the opposite order.
        """
        values = x.copy()
        for bit in range(len(self._moves)):
            distance = 1 << bit
            moved = yield from times(party, HOLDER, self._moves[bit, distance:], values[distance:])
            values[distance:] -= moved
            values[:-distance] += moved
        return values[: self.people]
