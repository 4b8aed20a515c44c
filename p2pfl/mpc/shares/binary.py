"""Circuits on secret-shared bits: sums, comparisons, logarithms, tables and maxima.

A shared bit is the xor of the members' shares, so `^` is computed locally. An `And` needs a round of messages, which is
why the functions are generators (`Circuit`, see `gates.py`). Since a round costs a delay of the network, each circuit
has few rounds rather than few gates. `x ^ roles.ones` inverts shared bits: `roles.ones` is 255 at one member, and 0 at
all others.

Many unsigned numbers are computed at once, by bit slicing (`bits.py`). *Plane* k holds bit k of all of them, packed
eight to a byte, and each number's position in a plane is its *lane*. A *number in bits* is uint8 [width, ..., bytes],
with the lowest plane first. For example, the numbers 1, 2 and 3 have the planes (1, 0, 1) and (0, 1, 1). A *place* is a
bit position in a number, and a *run* is a range of neighbouring places.
"""

from collections.abc import Sequence

import numpy as np

from p2pfl.crypto.draws import Array
from p2pfl.mpc.shares.bits import pack, unpack
from p2pfl.mpc.shares.gates import And, Circuit, Roles, result_of

MANTISSA = 4
"""The bits of a logarithm behind the point, so it counts sixteenths of an octave."""
HEAT_SIZES = (4, 8, 16)
"""How many candidates `best` compares with each other in one *heat*: in the tournament's first stage, its second, and
all later ones. Gates grow with the square of the size, so heats are small while there are many."""
_HAS_ONE = 0
"""The first plane of a record in `logarithm`."""


def each_and(x: Array, y: Array) -> Circuit[Array]:
    """Return x & y for bits x [...] and planes y [planes, ...]: one round. The planes share the cost of x."""
    product: Array = yield from result_of(And(x, y))
    return product


def both(x: Array, y: Array) -> Circuit[Array]:
    """Return x & y for bits of the same shape: one round."""
    (product,) = yield from each_and(x, y[None])
    return np.asarray(product)


def all_of(x: Array) -> Circuit[Array]:
    """Return whether all planes of x [planes, ...] are 1: log2(planes) rounds."""
    while len(x) > 1:
        half = len(x) // 2
        products = yield from both(x[:half], x[half : 2 * half])
        x = np.concatenate([products, x[2 * half :]])
    return np.asarray(x[0])


def choose(flag: Array, yes: Array, no: Array) -> Circuit[Array]:
    """Return `yes` where the shared bit `flag` [...] is 1, and else `no`; both are [planes, ...]. One round."""
    change = yield from each_and(flag, yes ^ no)
    return np.asarray(no ^ change)


def widened(x: Array, width: int) -> Array:
    """Return a number in bits with zeros above it, so that it has `width` planes."""
    return np.concatenate([x, np.zeros((width - len(x), *x.shape[1:]), np.uint8)])


def add(x: Array, y: Array) -> Circuit[Array]:
    """Return x + y in the same width, by the prefix adder of Sklansky (1960): 1 + log2(width - 1) rounds.

    A run of places *generates* a carry if one leaves it in any case, and *propagates* one if it hands on the carry that
    enters it. It never does both, so xor serves for or. Each place stands for a run that ends there. The runs double in
    each round, until all begin at place 0.
    """
    generates = yield from both(x[:-1], y[:-1])  # The carry of the highest place is dropped.
    propagates = x[:-1] ^ y[:-1]
    span = 1
    while span < len(generates):
        upper, lower = _runs_to_join(len(generates), span)
        is_last_round = 2 * span >= len(generates)
        if is_last_round:  # Nobody needs `propagates` any more, which saves half of the gates.
            generates[upper] ^= yield from both(propagates[upper], generates[lower])
        else:
            generates[upper], propagates[upper] = yield from _joined(generates, propagates, lower, upper)
        span *= 2
    # Now each run begins at place 0, so `generates` has the carry into the next place.
    total: Array = x ^ y
    total[1:] ^= generates
    return total


def _runs_to_join(places: int, span: int) -> tuple[Array, Array]:
    """Return the places whose runs grow in one round of `add`, and for each the place of the lower run that it joins.

    In each block of 2 * span places, those of the upper half join the top of the lower half. With the span 2, the
    places 2, 3, 6, 7, ... join the places 1, 1, 5, 5, ...
    """
    upper = np.flatnonzero(np.arange(places) & span)
    start_of_upper_half = upper - upper % span
    return upper, start_of_upper_half - 1


def _joined(
    generates: Array, propagates: Array, lower: Array | slice, upper: Array | slice
) -> Circuit[tuple[Array, Array]]:
    """Join each run in `lower` with the one above it in `upper`; return whether the pairs generate, and propagate."""
    factors = np.stack([generates[lower], propagates[lower]])
    hands_on_lower_carry, both_propagate = yield from each_and(propagates[upper], factors)
    return generates[upper] ^ hands_on_lower_carry, both_propagate


def carry(x: Array, y: Array) -> Circuit[Array]:
    """Return whether x + y needs another plane: 1 + log2(width) rounds. So `carry(x, y ^ roles.ones)` is x > y."""
    generates = yield from both(x, y)
    return (yield from carry_of_runs(generates, x ^ y))


def carry_of_runs(generates: Array, propagates: Array) -> Circuit[Array]:
    """Return whether a carry leaves the last of some runs of places (see `add`), which are [runs, ...].

    Neighbouring runs are joined until one is left: log2(runs) rounds.
    """
    while len(generates) > 1:
        paired = len(generates) // 2 * 2
        lower, upper = slice(0, paired, 2), slice(1, paired, 2)
        pairs_generate, pairs_propagate = yield from _joined(generates, propagates, lower, upper)
        generates = np.concatenate([pairs_generate, generates[paired:]])
        propagates = np.concatenate([pairs_propagate, propagates[paired:]])
    return np.asarray(generates[0])


def logarithm(roles: Roles, x: Array, mantissa: int = MANTISSA) -> Circuit[Array]:
    """Return about log2(x): the place of the highest 1, with the next `mantissa` bits behind the point (Mitchell 1962).

    For example, binary 101100 has its highest 1 at place 5, followed by 0110, which gives 5 + 6/16. The logarithm of 0
    is 0. The result has `mantissa` + log2(width) planes, and takes log2(width) rounds.

    Each place begins as a run of its own, and each round joins neighbouring runs in pairs. A run has a *record* of
    planes:

        [whether it has a 1, the `mantissa` bits below its highest 1, the bits of that 1's place within the run]

    A joined run takes the record of its upper half if that has a 1, and else that of its lower half. Which half it took
    is appended as the next higher bit of the place. The last record, without its first plane, is the result.
    """
    padded = np.concatenate([np.zeros((mantissa, *x.shape[1:]), np.uint8), x])
    # For each place, the bits below it: x shifted up by `mantissa` places, by one place less, and so on down to one.
    mantissas = [padded[bit : bit + len(x)] for bit in range(mantissa)]
    records = np.stack([x, *mantissas])  # [field, run, ...]
    while records.shape[1] > 1:
        paired = records.shape[1] // 2 * 2
        lower, upper = records[:, 0:paired:2], records[:, 1:paired:2]
        upper_has_one = upper[_HAS_ONE]
        if_upper = upper.copy()
        if_upper[_HAS_ONE] = roles.ones  # It is chosen only if it has a 1.
        chosen = yield from choose(upper_has_one, if_upper, lower)
        joined = np.concatenate([chosen, upper_has_one[None]])
        # An odd run at the top has no partner. It counts as a lower half, so its place gets the bit 0.
        unpaired = widened(records[:, paired:], len(joined))
        records = np.concatenate([joined, unpaired], axis=1)
    only_record = records[:, 0]
    return only_record[_HAS_ONE + 1 :]


def lookup(roles: Roles, table: Sequence[int] | Array, width: int, index: Array) -> Circuit[Array]:
    """Return table[index] in `width` planes, for a public table and a number in bits [planes, bytes].

    The table has 2 ** planes integers. Each bit of the index halves it, all but the first in one round each.
    """
    if len(table) != 1 << len(index):
        raise ValueError(f"an index of {len(index)} bits needs a table of {1 << len(index)} entries, not {len(table)}")
    flags = (np.asarray(table) >> np.arange(width)[:, None]) & 1  # [plane, entry]: the bits of each entry
    entries = (255 * flags).astype(np.uint8)[..., None]  # [plane, entry, 1], the same in all lanes
    even, odd = entries[:, 0::2], entries[:, 1::2]
    # The index's lowest bit chooses between even and odd entries. These are still public, so this is `choose` without a
    # round: `even & roles.ones` is a share of `even`, and a public value times a share needs no message.
    entries = (even & roles.ones) ^ ((even ^ odd) & index[0])
    for bit in index[1:]:
        even, odd = entries[:, 0::2], entries[:, 1::2]
        entries = yield from choose(np.broadcast_to(bit, even.shape[1:]), odd, even)
    return entries[:, 0]


def best(roles: Roles, items: Array, width: int) -> Circuit[Array]:
    """Return for each group the first candidate with the highest score, as shared flags [planes, groups].

    `items` are shared flags [planes, candidates, groups]: one bit in each byte, not packed. The first `width` planes
    are the score, and the others are data that is returned with it. The groups are independent of each other.

    It is a tournament. Each stage divides the candidates into heats, in which each has a numbered *seat*, and keeps
    each heat's winner. That takes 27 rounds for 512 candidates and a score of 12 bits.
    """
    sizes = iter(HEAT_SIZES)
    while items.shape[1] > 1:
        planes, candidates, groups = items.shape
        seats = min(next(sizes, HEAT_SIZES[-1]), candidates)
        fillers = -candidates % seats  # They complete the last heat. With the score 0 and the last seats, none wins.
        filled = np.pad(items, ((0, 0), (0, fillers), (0, 0)))
        heats = (candidates + fillers) // seats
        by_seat = filled.reshape(planes, heats, seats, groups).swapaxes(1, 2)  # [planes, seats, heats, groups]
        # Each heat of each group becomes a lane, so that all are decided at once.
        lanes = heats * groups
        winners = yield from _winners(roles, pack(by_seat.reshape(planes, seats, lanes)), width)
        items = unpack(winners, lanes).reshape(planes, heats, groups)
    return items[:, 0]


def _winners(roles: Roles, heats: Array, width: int) -> Circuit[Array]:
    """Return the winners [planes, bytes] of `heats` [planes, seats, bytes]. All pairs of seats are compared at once."""
    _, seats, size = heats.shape
    scores = heats[:width]
    earlier, later = np.triu_indices(seats, 1)
    later_is_higher = yield from carry(scores[:, later], scores[:, earlier] ^ roles.ones)
    beats = np.zeros((seats, seats, size), np.uint8)  # [seat, opponent]
    beats[later, earlier] = later_is_higher
    beats[earlier, later] = later_is_higher ^ roles.ones  # So a tie goes to the earlier seat.
    is_opponent = ~np.eye(seats, dtype=bool)
    beats_others = beats[is_opponent].reshape(seats, seats - 1, size)  # [seat, opponent, bytes], without itself
    wins = yield from all_of(beats_others.swapaxes(0, 1))  # [seat, bytes]
    # Exactly one seat beats all others. The rest become zero, so the xor over the seats is the winner.
    only_winner = yield from each_and(wins, heats)
    return np.asarray(np.bitwise_xor.reduce(only_winner, axis=1))
