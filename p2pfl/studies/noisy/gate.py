"""The gate makes a study differentially private: it is the only way from a member's rows to a sum over all members.

For each sum, a study hands the gate a vector for each row, a bound on the vector's length, and the *share* of the job's
privacy budget that it wants to spend. The gate then

1. clips each vector to the bound, and scales it to integers, called *words*, so that its length is at most L;
2. adds up the rows, and adds discrete Gaussian noise of the fixed deviation `NOISE` to each word;
3. writes the noisy words to a *journal* on the disk. After a restart it sends the same words again, because fresh noise
   on the same sum could be averaged away;
4. yields them as a `SumRequest`, is sent the total of all members, and scales that back.

The noise never changes: a larger share buys a larger L, and so less noise relative to the rows. That keeps the account
in integers. If h members surely add their noise, its variance is h `NOISE`^2, and a sum costs L^2 / (2 h `NOISE`^2) of
the job's budget rho. So the L^2 of all sums may add up to at most 2 rho h `NOISE`^2, the *allowance*.
docs/design/noisy-studies.md proves the guarantee.

A study must keep one rule: **a row's vector follows from that row, the terms and earlier totals, and from no other
row.**
"""

import hashlib
import math
from collections.abc import Callable, Sequence
from fractions import Fraction
from typing import Any, NamedTuple

import numpy as np

from p2pfl.core.canonical import canonical
from p2pfl.core.errors import RoundFailed
from p2pfl.core.privacy import honest_members
from p2pfl.crypto.masking.gaussian import Gaussian
from p2pfl.crypto.suite import Suite
from p2pfl.mpc.study import MAX_SUM_BYTES, Array, NoAnswer, SumRequest, Sums

NOISE = 2**24
"""The deviation of the noise that a member adds to each word."""
_HASH_BYTES = 32
_BLOCK_ROWS = 2**16

Journal = Callable[[int, bytes], bytes]
"""A durable `dict.setdefault`: it stores a record under the number of a sum, unless an earlier run has stored one."""


class Noisy(NamedTuple):
    """A total, and the deviation of the noise in each of its values if all members follow the protocol."""

    value: Any
    deviation: float


class Gate:
    """One member's gate for one run of a job.

    Its sums raise `NoAnswer` if a share or a bound cannot be used, and `RoundFailed` if the journal does not fit.
    Neither depends on a row.

    Args:
        rho: what the job may cost one person, in zero-concentrated differential privacy.
        members: how many take part.
        colluders: how many of them may cheat. Their noise does not count.
        takes_part: bool [rows], true for at most one row of each person. The other rows add zero.
        suite: its cipher draws the noise.
        entropy: returns so many secret random bytes.
        journal: must outlive a crash, and be the same in all runs of the job.
        charter: the hash of the job's charter.

    Attributes:
        spent: the sum of L^2 so far.
        request: the last sum that the gate has asked for.
    """

    def __init__(
        self,
        rho: float,
        members: int,
        colluders: int,
        takes_part: Array,
        *,
        suite: Suite,
        entropy: Callable[[int], bytes],
        journal: Journal,
        charter: bytes = b"",
    ) -> None:
        self.members = members
        self.allowance = math.floor(2 * Fraction(rho) * honest_members(members, colluders) * NOISE**2)
        self.spent = 0
        self.request: SumRequest | None = None
        self._takes_part = np.array(takes_part, bool)
        self._gaussian = Gaussian(suite, entropy(32), bytes(32), float(NOISE))
        self._journal = journal
        self._sum_number = 0
        self._history = _hash(charter)
        """A hash of the labels, shapes and totals of all sums so far."""

    @property
    def left(self) -> float:
        """The share of the job's budget that is not spent, rounded down."""
        return (self.allowance - self.spent) / self.allowance * (1 - 1e-9)

    def multiplier(self, share: float) -> float:
        """Return the deviation of the noise that a total with this share would have, for a bound of 1."""
        # The total's noise, NOISE * sqrt(members), is scaled back by L = sqrt(share * allowance).
        return NOISE * math.sqrt(self.members / (share * self.allowance))

    def vectors(self, label: str, share: float, rows: Array, bound: float) -> Sums[Noisy]:
        """Return the total [width] of `rows` [rows, width], each clipped to the length `bound`."""
        words, scale = self._words(rows, self._charge(share), bound)
        return (yield from self._send(label, words.sum(0), scale))

    def squares(self, label: str, share: float, rows: Array, bound: float) -> Sums[Noisy]:
        """Return the total [width, width] of the outer products of `rows`, each clipped to the length `bound`.

        The deviation is that of the diagonal. Other values are the mean of two, and so have half its variance.
        """
        # The norm of a row's outer product is the square of the row's length, so a row may have the length sqrt(L).
        words, scale = self._words(rows, math.isqrt(self._charge(share)), bound)
        products = np.zeros((rows.shape[1], rows.shape[1]), np.int64)
        for begin in range(0, len(words), _BLOCK_ROWS):
            block = words[begin : begin + _BLOCK_ROWS].astype(float)
            products += (block.T @ block).astype(np.int64)  # Exact in any order: all are integers below 2^53.
        total = yield from self._send(label, products, scale * scale)
        return Noisy((total.value + total.value.T) / 2, total.deviation)

    def counts(
        self,
        label: str,
        share: float,
        cells: Sequence[Array],
        sizes: Sequence[int],
        values: Sequence[Array] | None = None,
        bound: float = 1.0,
    ) -> Sums[Noisy]:
        """Count the rows in the cells of several tables, such as histograms, in one sum.

        The total is a list of tables [size]. With `values`, each cell sums vectors, and the tables are [size, width].

        Args:
            label: names the sum.
            share: of the job's budget, for all tables together.
            cells: for each table, each row's cell [rows]. A row with NaN, or a cell out of range, is in none.
            sizes: the number of cells of each table.
            values: for each table, what each row adds [rows, width]. None if it adds 1.
            bound: the length to which these are clipped.
        """
        # A row adds to one cell of each table, so the tables divide its L^2 among them.
        length = math.isqrt(self._charge(share) ** 2 // len(sizes))
        _verify_length(length, width=1)
        scale = float(length)
        tables = []
        for number, (cell_of_row, size) in enumerate(zip(cells, sizes, strict=True)):
            is_counted = self._takes_part & (cell_of_row >= 0) & (cell_of_row < size)
            # The other rows go to one more cell at the end, which is then dropped.
            positions = np.where(is_counted, cell_of_row, size).astype(np.int64)
            if values is None:
                table = np.bincount(positions, minlength=size + 1) * length
            else:
                words, scale = self._words(values[number], length, bound)
                table = np.zeros((size + 1, words.shape[1]), np.int64)
                np.add.at(table, positions, words)
            tables.append(table[:size])
        total = yield from self._send(label, np.concatenate(tables), scale)
        return Noisy(np.split(total.value, np.cumsum(sizes)[:-1]), total.deviation)

    def _charge(self, share: float) -> int:
        """Pay for a sum, and return the length L that one row may have in it."""
        if not 0 < share <= 1:  # also NaN
            raise NoAnswer("the totals so far give no share of the budget for the next sum")
        length = math.isqrt(math.floor(Fraction(float(share)) * self.allowance))
        if self.spent + length**2 > self.allowance:
            raise NoAnswer("the study has spent its budget")
        self.spent += length**2
        return length

    def _words(self, rows: Array, length: int, bound: float) -> tuple[Array, float]:
        """Clip `rows` [rows, width] to `bound`, and scale and round them to int64 rows of at most `length`.

        A row becomes 0 if it takes no part or is not finite. Return the words, and the factor by which they are scaled.
        """
        if not 1e-100 < bound < 1e100:  # also NaN
            raise NoAnswer("the totals so far give no bound for the next sum")
        width = rows.shape[1]
        _verify_length(length, width)
        scale = (length - _rounding_room(width)) / float(bound)
        with np.errstate(all="ignore"):
            factors = scale * np.minimum(1, bound / np.sqrt(_squared_lengths(rows.astype(float, copy=False))))
            scaled = np.rint(rows * factors[:, None])
            is_in_range = _squared_lengths(scaled) < 2.0**61  # False for NaN. Below this, no integer square overflows.
        words = np.where((is_in_range & self._takes_part)[:, None], scaled, 0).astype(np.int64)
        words[_squared_lengths(words) > length**2] = 0  # The proof rests on this line, and on no arithmetic of floats.
        return words, scale

    def _send(self, label: str, words: Array, scale: float) -> Sums[Noisy]:
        """Add noise to this member's int64 words, and return the total of all members, divided by `scale`."""
        if words.nbytes > MAX_SUM_BYTES:
            raise NoAnswer(f"one sum would have {words.size:,} numbers, which is too many; use fewer columns or levels")
        label = f"{label}/{self.spent}"
        sum_id = _hash(canonical([self._history, label, *words.shape]))
        noisy = (words + self._noise(words.size).reshape(words.shape)).astype("<u8")  # modulo 2^64
        self.request = SumRequest(label, self._journaled(sum_id, noisy))
        total = (yield self.request).astype("<i8")
        self._sum_number += 1
        self._history = _hash(sum_id + total.tobytes())
        return Noisy(total / scale, NOISE * math.sqrt(self.members) / scale)

    def _noise(self, count: int) -> Array:
        return self._gaussian.take(count)

    def _journaled(self, sum_id: bytes, noisy: Array) -> Array:
        """Store noisy words in the journal, and return them; or return those that an earlier run has stored.

        A record is a checksum, the `sum_id`, and the words. The id hashes all earlier totals, so it differs from the
        stored one if another member has sent other numbers than in the earlier run.
        """
        content = sum_id + noisy.tobytes()
        record = self._journal(self._sum_number, _hash(content) + content)
        checksum, stored = record[:_HASH_BYTES], record[_HASH_BYTES:]
        if checksum != _hash(stored):
            raise RoundFailed("the journal of this study's noise is damaged; propose the study anew")
        stored_id, stored_words = stored[:_HASH_BYTES], stored[_HASH_BYTES:]
        if stored_id != sum_id:
            raise RoundFailed("an earlier start of this study had other totals, so a member cheats; propose it anew")
        return np.frombuffer(stored_words, "<u8").reshape(noisy.shape)


def _squared_lengths(rows: Array) -> Array:
    """Return the squared length of each row. With `np.sum`, a row's rounding could depend on the other rows."""
    squares = np.zeros(len(rows), rows.dtype)
    for column in rows.T:
        squares += column * column
    return squares


def _rounding_room(width: int) -> float:
    """Return how much longer a row can become by rounding, and 1 more for the errors of floats."""
    return math.sqrt(width) / 2 + 1  # Each of the `width` values changes by at most 1/2.


def _verify_length(length: int, width: int) -> None:
    if length <= _rounding_room(width):
        raise NoAnswer("a sum has too small a share of the budget; use fewer columns, or a higher --epsilon")


def _hash(content: bytes) -> bytes:
    return hashlib.sha256(content).digest()
