"""The circuit that chooses the best split of each node from sums that stay in shares.

Members grow boosted trees together, without showing each other their sums. A `Circuit` is a generator that computes on
secret shares; `together` runs several in the same rounds of messages. `best_splits` is the entry point.

G is a side's pooled sum of gradients, and H that of its hessians. A split is worth G²/H of its left side plus that of
its right side (Chen and Guestrin 2016, equation 7). Dividing on shares is dear, so all of this is done in logarithms,
which count sixteenths of an octave (a factor of 2): they have `MANTISSA` = 4 bits behind the point. Only the winner is
*opened*, or revealed, with rough logarithms of each side's *step* -G/H, the value of its leaf, and of its *size* H.

Shared numbers are arrays of bit planes, the lowest first, with eight *lanes* to a byte: one lane for each tried split
of each node. The letters x and y are such numbers. Shares combine by XOR, so `x ^ roles.ones` inverts x, and
`constant & roles.ones` makes shares of a public constant.
"""

import math
from typing import NamedTuple

import numpy as np

from p2pfl.mpc.shares.binary import MANTISSA, add, all_of, best, choose, logarithm, lookup, widened
from p2pfl.mpc.shares.bits import numbers, pack, planes, unpack
from p2pfl.mpc.shares.circuits import bits_of, open_bits, pool
from p2pfl.mpc.shares.gates import Circuit, Roles, together
from p2pfl.mpc.study import Array
from p2pfl.studies.boosting.candidates import NO_SPLIT
from p2pfl.studies.boosting.floor import both_pass_floor

LOG_OF_SUM = (15, 13, 12, 10, 9, 8, 7, 6, 5, 4, 4, 3, 3, 2, 2, 2)
"""log(a + b) - log(a) in sixteenths of an octave. Entry i is for a b that is i quarters of an octave below a."""


class OwnSums(NamedTuple):
    """One member's inputs, each int64 [left and right, tried splits, nodes].

    Attributes:
        gradients: its part of G.
        hessians: its part of H. All parts add up to at least 1.
        counts: its number of rows, for the check that no side is too small.
    """

    gradients: Array
    hessians: Array
    counts: Array


class Winners(NamedTuple):
    """The best split of each node, as far as it is opened. The last three arrays are [left and right, nodes].

    Attributes:
        places: the index of each node's best split among its tried splits, [nodes].
        is_negative: whether G is negative.
        step_octaves: an integer k with k < log2(|G| / H) <= k + 1.
        size_half_octaves: log H in half octaves, rounded down.
    """

    places: Array
    is_negative: Array
    step_octaves: Array
    size_half_octaves: Array


class _Sides(NamedTuple):
    """Shared numbers about the sides of all lanes, each [planes, left and right, lanes / 8].

    Attributes:
        sign: of G, in one plane.
        worth: 2 log |G| - log H, plus a constant.
        step: log |G| - log H in whole octaves, plus half of its range, so that it is not negative.
        size: log H in half octaves.
    """

    sign: Array
    worth: Array
    step: Array
    size: Array


def best_splits(roles: Roles, own: OwnSums, directions: Array, floor: int, width: int) -> Circuit[Winners]:
    """Open the first best allowed split of each node.

    Args:
        roles: this member's part in the computation on shares.
        own: its sums.
        directions: [tried splits, nodes]; positive if predictions must rise with the split's column, negative if they
            must fall, and else 0.
        floor: the fewest rows that a side may have, so that no leaf exposes a few people; see `floor.py`.
        width: the bits, with sign, into which G and H fit.
    """
    padding = -directions.size % 8  # The lanes must fill whole bytes.
    gradients, hessians, counts = (np.pad(sums.reshape(2, -1), ((0, 0), (0, padding))) for sums in own)
    sides, is_large = yield from together(
        _sides(roles, gradients, hessians, width), both_pass_floor(roles, counts, floor)
    )
    worth, is_allowed = yield from together(
        _log_of_sum(roles, sides.worth[:, 0], sides.worth[:, 1]),
        _is_allowed(roles, is_large, sides.sign[0], directions),
    )
    rank = np.concatenate([worth, is_allowed[None]])  # Its highest bit puts each allowed split above all others.

    return (yield from _open_best(roles, rank, sides, *directions.shape))


def _open_best(roles: Roles, rank: Array, sides: _Sides, tried: int, nodes: int) -> Circuit[Winners]:
    """Find each node's lane with the highest rank in a tournament, and open that lane's place and sides.

    The tournament compares the first planes of a lane, and carries the others along:

        | rank | place among the tried splits | left sign, step, size | right sign, step, size |
    """
    place_bits = max((tried - 1).bit_length(), 1)
    place_flags = unpack(planes(np.arange(tried), place_bits), tried)  # [place_bits, tried], one bit in each byte
    place = pack(place_flags.repeat(nodes, 1)) & roles.ones
    about_sides = np.concatenate([sides.sign, sides.step, sides.size])
    about_left, about_right = about_sides[:, 0], about_sides[:, 1]
    lanes = np.concatenate([rank, place, about_left, about_right])
    contenders = unpack(lanes, tried * nodes).reshape(len(lanes), tried, nodes)
    winners = yield from best(roles, contenders, len(rank))

    opened = yield from open_bits("best split", pack(winners[len(rank) :]))  # without the rank
    return _decoded_winners(unpack(opened, nodes), place_bits, len(sides.step))


def _decoded_winners(flags: Array, place_bits: int, step_bits: int) -> Winners:
    """Read the opened bits [planes, nodes]: the place, then sign, step and size of the left side, and of the right."""
    by_side = np.stack(np.split(flags[place_bits:], 2), 1)  # [planes, left and right, nodes]
    sign, step, size = np.split(by_side, [1, 1 + step_bits])
    step_octaves = numbers(step) - (1 << (step_bits - 1))  # Removes the offset that kept it from being negative.
    return Winners(numbers(flags[:place_bits]), sign[0].astype(bool), step_octaves, numbers(size))


def _sides(roles: Roles, gradients: Array, hessians: Array, width: int) -> Circuit[_Sides]:
    """Pool the members' sums [left and right, lanes], and return their logarithms."""
    words = yield from pool(np.stack([gradients, hessians]), width)
    bits = yield from bits_of(roles, words, width)
    signs = bits[-1]
    logs = yield from logarithm(roles, bits[:-1] ^ signs)  # A negative G is inverted, which gives |G| - 1.
    # The lanes are [G and H, left and right, lanes / 8]. Each result is [planes, left and right, lanes / 8].
    log_g, log_h = logs.reshape(len(logs), 2, 2, -1).swapaxes(0, 1)

    # Inverting log H subtracts it from a constant, so no number here is negative.
    less_log_h = log_h ^ roles.ones
    twice_log_g = np.concatenate([np.zeros_like(log_g[:1]), log_g])  # A new lowest bit of 0 doubles a number.
    log_width = len(logs)
    worth, step = yield from together(
        add(widened(twice_log_g, log_width + 2), widened(less_log_h, log_width + 2)),
        # Only the winner's step is needed. Computing all of them here saves five rounds after the tournament.
        add(widened(log_g, log_width + 1), widened(less_log_h, log_width + 1)),
    )
    sign_of_g = signs.reshape(2, 2, -1)[:1]
    # Dropping the planes behind the point leaves whole octaves, and keeping one of them leaves half octaves.
    return _Sides(sign_of_g, worth, step[MANTISSA:], log_h[MANTISSA - 1 :])


def _log_of_sum(roles: Roles, x: Array, y: Array) -> Circuit[Array]:
    """Return log(2^x + 2^y): the larger of both, plus an entry of `LOG_OF_SUM` if they are within four octaves."""
    # Inverting a number n gives -n - 1. Widening by one plane makes room for the sign of the difference.
    difference = yield from add(widened(x, len(x) + 1), widened(y, len(y) + 1) ^ roles.ones)  # x - y - 1
    is_y_larger = difference[-1]  # or equal
    distance = difference[:-1] ^ is_y_larger  # y - x if y is larger; else x - y - 1, which is near enough
    quarters = distance[MANTISSA - 2 : MANTISSA + 2]  # two bits on each side of the point: 0 to 15 quarter octaves
    further_bits = distance[MANTISSA + 2 :]  # all 0 if the distance is below four octaves
    larger, entry, is_near = yield from together(
        choose(is_y_larger, y, x), lookup(roles, LOG_OF_SUM, MANTISSA, quarters), all_of(further_bits ^ roles.ones)
    )
    gain = yield from choose(is_near, entry, np.zeros_like(entry))
    return (yield from add(larger, widened(gain, len(x))))


def _is_allowed(roles: Roles, is_large: Array, signs: Array, directions: Array) -> Circuit[Array]:
    """Return for each lane whether both sides are large enough, and their steps follow the column's direction.

    The candidate `NO_SPLIT`, which sends all rows left, is always allowed, so that each node has a winner.
    """
    # In a rising column the left child must step down, so its G is positive; and the right one up.
    must_be_negative = pack(np.stack([directions < 0, directions > 0]).reshape(2, -1))
    is_monotone_column = pack(directions.ravel() != 0)
    has_wrong_sign = (signs ^ (must_be_negative & roles.ones)) & is_monotone_column
    is_allowed = yield from all_of(np.stack([is_large, *(has_wrong_sign ^ roles.ones)]))
    place_of_lane, _ = np.indices(directions.shape)
    splits_nothing = pack(place_of_lane.ravel() == NO_SPLIT)
    # Everybody knows which lanes these are, so their shares are simply cleared, and replaced by shares of 1.
    return np.asarray((is_allowed & ~splits_nothing) ^ (splits_nothing & roles.ones))


_MIDDLE_OF_OCTAVE = 1.4451808069770467
"""2^(8.5/16). A step's logarithm is 1 to 16 sixteenths above its `step_octaves`, and 8.5 is the middle of these."""
_MIDDLES_OF_HALF_OCTAVES = (1.25, 1.75)
"""`logarithm` is linear within an octave, so its halves are 1 to 1.5 and 1.5 to 2 times a power of two."""


def step_of(octaves: int, *, is_negative: bool) -> float:
    """Estimate -G/H as the middle of its opened octave, `Winners.step_octaves`; the same bits on every processor."""
    return math.ldexp(_MIDDLE_OF_OCTAVE if is_negative else -_MIDDLE_OF_OCTAVE, octaves)


def size_of(half_octaves: int) -> float:
    """Estimate H as the middle of its opened half octave, `Winners.size_half_octaves`."""
    octaves, half = divmod(half_octaves, 2)
    return math.ldexp(_MIDDLES_OF_HALF_OCTAVES[half], octaves)
