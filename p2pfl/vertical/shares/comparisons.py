"""Comparisons of shared words, and what is made of them: sizes, maxima, and rounded functions of quotients.

They take and return shared flags (`party.py`). Where one takes a `width`, only so many low bits of the words count, and
the values must fit into them.

The engine has comparisons for any number of holders. With just two, each knows one of the two terms of a sum in the
clear. That makes these take 1.5 oblivious transfers for a bit, in place of 4.
"""

import math

import numpy as np

from p2pfl.crypto.draws import Array
from p2pfl.crypto.shares import binary
from p2pfl.crypto.shares.bits import pack, unpack
from p2pfl.crypto.shares.gates import Circuit, together
from p2pfl.vertical.shares.choice import choose
from p2pfl.vertical.shares.party import Party
from p2pfl.vertical.shares.words import low_bits, select

_DIGIT_BITS = 4
"""A longer digit would save few transfers, and each further bit doubles its table."""
_DIGITS = 1 << _DIGIT_BITS
_GENERATES, _PROPAGATES = 1, 2
"""The two bits that say whether the sum of two digits makes a carry, or hands on one that enters it."""


def both(a: Array, b: Array) -> Circuit[Array]:
    """Return a & b, for shared flags of one shape."""
    lanes = yield from binary.both(pack(a.ravel()), pack(b.ravel()))
    return unpack(lanes, a.size).reshape(a.shape)


def is_negative(party: Party, x: Array, width: int) -> Circuit[Array]:
    """Return whether shared words are below 0, as shared flags of their shape: log2(width) rounds.

    The `width` includes the sign. That is the xor of the shares' top bits, and of the carry out of their lower bits.
    For each digit of these, `choose` gives shares of what it does to a carry, and the engine joins the digits (Rathee
    et al., CrypTFlow2, CCS 2020).
    """
    if not 2 <= width <= 8 * x.itemsize:
        raise ValueError(f"{x.dtype} has no signed numbers of {width} bits")
    shares = x.ravel().astype(np.uint64)
    tops = (shares >> (width - 1)).astype(np.uint8) & 1
    digit_count = math.ceil((width - 1) / _DIGIT_BITS)
    lower_bits = shares << (64 - (width - 1))  # At the top of the word, so their carry is that of the last digit.
    places = np.arange(64 - digit_count * _DIGIT_BITS, 64, _DIGIT_BITS, dtype=np.uint64)
    digits = (lower_bits >> places[:, None]).astype(np.uint8) % _DIGITS  # [digit, word]

    entries = (yield from _carries_of_digits(party, digits.ravel())).reshape(digits.shape)
    carries = yield from binary.carry_of_runs(pack(entries & _GENERATES), pack(entries & _PROPAGATES))
    return np.asarray(tops ^ unpack(carries, x.size)).reshape(x.shape)


def _carries_of_digits(party: Party, digits: Array) -> Circuit[Array]:
    """Return bytes [n] whose bits `_GENERATES` and `_PROPAGATES` are shared flags, for both members' own digits [n]."""
    if not party.is_holder:
        entries = yield from choose(party, np.zeros((len(digits), _DIGITS, 1), np.uint8), digits, width=2)
        return np.asarray(entries)[:, 0]
    sums = np.arange(_DIGITS)[:, None] + np.arange(_DIGITS)  # [label holder's digit, partner's digit]
    carries = np.zeros(sums.shape, np.uint8)
    carries[sums >= _DIGITS] = _GENERATES
    carries[sums == _DIGITS - 1] = _PROPAGATES
    masks = party.random(digits.shape, np.uint8)
    tables = carries[digits] ^ masks[:, None]
    yield from choose(party, tables[..., None], digits, width=2)
    return masks


def clipped(party: Party, x: Array, limit: int) -> Circuit[Array]:
    """Return shared words [n], brought within ±`limit`. Their sizes plus `limit` must be below half the ring."""
    shared_limit = party.public(limit, x.dtype)
    room_above, room_below = shared_limit - x, x + shared_limit
    rooms = np.stack([room_above, room_below])
    is_beyond = yield from is_negative(party, rooms, 8 * x.itemsize)
    lack_above, lack_below = yield from select(party, is_beyond, rooms)  # Each is 0 or negative.
    return np.asarray(x + lack_above - lack_below)


def absolute(party: Party, x: Array, width: int) -> Circuit[Array]:
    """Return the sizes of shared words. The `width` includes the sign."""
    signs = yield from is_negative(party, x, width)
    negative_part = yield from select(party, signs, x)
    return np.asarray(x - 2 * negative_part)


def best(party: Party, scores: Array, width: int, tags: Array) -> Circuit[Array]:
    """Return the tag of the first candidate with the highest score, as shared flags [t].

    It is a tournament. The candidates meet in *heats* of `binary.HEAT_SIZES`, whose winners go on.

    Args:
        party: this member.
        scores: shared words [candidates], from 0 to below 2^width. Their ring needs one bit more.
        width: see above.
        tags: flags [candidates, t] that the label holder knows. There are at most `gates.MAX_AND_PLANES` of each.
    """
    tags = party.public(tags, np.uint8)
    sizes = iter(binary.HEAT_SIZES)
    while len(scores) > 1:
        seats = min(next(sizes, binary.HEAT_SIZES[-1]), len(scores))
        fillers = -len(scores) % seats  # They have the score 0 and come last, so they never win.
        scores = np.pad(scores, (0, fillers)).reshape(-1, seats)  # [heat, seat]
        tags = np.pad(tags, ((0, fillers), (0, 0)))
        wins = yield from _wins(party, scores, width)
        winners_scores, winners_tags = yield from together(
            select(party, wins, scores), binary.each_and(pack(wins.ravel()), pack(tags.T))
        )
        # All but the winner now have zeros, so adding up a heat gives its winner.
        scores = winners_scores.sum(axis=1, dtype=scores.dtype)
        tags = np.bitwise_xor.reduce(unpack(winners_tags, wins.size).T.reshape(*wins.shape, -1), axis=1)
    return np.asarray(tags[0])


def _wins(party: Party, scores: Array, width: int) -> Circuit[Array]:
    """Return for shared scores [heat, seat] which seat wins, as shared flags. All pairs are compared at once."""
    heats, seats = scores.shape
    earlier, later = np.triu_indices(seats, 1)
    later_is_higher = yield from is_negative(party, scores[:, earlier] - scores[:, later], width + 1)
    beats = np.zeros((heats, seats, seats), np.uint8)  # [heat, seat, opponent]
    beats[:, later, earlier] = later_is_higher
    beats[:, earlier, later] = later_is_higher ^ party.public(1, np.uint8)  # So a tie goes to the earlier seat.
    is_opponent = ~np.eye(seats, dtype=bool)
    by_opponent = beats[:, is_opponent].reshape(heats * seats, seats - 1).T
    wins = yield from binary.all_of(pack(by_opponent))
    return unpack(wins, scores.size).reshape(scores.shape)


def stair(
    party: Party,
    above: Array,
    below: Array,
    edges: Array,
    values: Array,
    width: int,
    drop: int = 0,
    gap_width: int = 64,
) -> Circuit[Array]:
    """Return a step function of the quotients above / below, as shared flags [n, width], the lowest bit first.

    The function is `values[k]`, where k of the edges are at most the quotient. No division is needed: an edge is
    reached if the *gap* above - edge * below is not negative. The edges that are reached are the first k, so the result
    is the first value, xor the change of value at each edge that is reached. That is linear in the shared flags.

    Args:
        party: this member.
        above: shared uint64 [n], signed.
        below: shared uint64 [n], positive.
        edges: public integers [steps - 1], rising.
        values: public integers [steps]. Negative ones come in two's complement.
        width: the bits of a value.
        drop: so many low bits of the gaps are ignored, which saves their comparison. An edge may then count as reached
            although its gap is as low as -2^drop. `below` times the least distance of two edges must be at least
            2^(drop + 1), or an edge could be reached without the one before it, and the result be no value at all.
        gap_width: the bits of a gap, with its sign, that remain after `drop`. More than 64 - `drop` never remain.
    """
    if len(values) != len(edges) + 1 or (np.diff(edges) <= 0).any():
        raise ValueError("a stair has rising edges, and one value more")
    gaps = above[:, None] - below[:, None] * edges.astype(np.int64).astype(np.uint64)  # [n, edge]
    if drop:
        gaps = (gaps >> drop) + party.public(1, np.uint64)  # As in `words.shift`, with a ring of 64 - drop bits.
    is_short = yield from is_negative(party, gaps, min(gap_width, 64 - drop))
    is_reached = is_short ^ party.public(1, np.uint8)
    bits = low_bits(values.astype(np.int64), width)  # [step, bit]
    changes = bits[1:] ^ bits[:-1]  # [edge, bit]
    # A sum of uint8 wraps around, but keeps its lowest bit, which is the xor.
    return np.asarray((is_reached @ changes + party.public(bits[0], np.uint8)) & 1)
