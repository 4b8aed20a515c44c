"""Comparisons of secret-shared integers between two members, and what is built on them: abs, clip, argmax, division.

The label holder and the partner both call each function, with their own shares (`party.py`). *Shared words* are
unsigned integers whose two shares add up to the value, modulo the size of their type, the *ring*. *Shared flags* are
bits whose two shares xor to the value. `party.public` gives shares of a known value, so xor with `party.public(1)` is
"not". `select` gives a word where a flag is 1, and else 0. The gates of `binary` take flags that `pack` has packed.

Where a function takes a `width`, only so many low bits of the words count, and the values must fit into them.

`crypto/shares` has comparisons for any number of members. With just two, each knows one of the two terms of a sum in
the clear. That makes these take 1.5 oblivious transfers for a bit, in place of 4.
"""

import itertools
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

    The `width` includes the sign bit. The value is the sum of two shares, so its sign bit is the xor of their sign bits
    and of the carry out of their lower bits. That carry is found as in a carry-lookahead adder: the lower bits are cut
    into digits, each pair of digits generates or propagates a carry, and a tree of gates combines these (Rathee et al.,
    CrypTFlow2, CCS 2020).
    """
    if not 2 <= width <= 8 * x.itemsize:
        raise ValueError(f"{x.dtype} has no signed numbers of {width} bits")
    shares = x.ravel().astype(np.uint64)
    sign_bits = (shares >> (width - 1)).astype(np.uint8) & 1
    digits = _digits_of(shares, width - 1)  # [digit, word]
    entries = (yield from _carries_of_digits(party, digits.ravel())).reshape(digits.shape)
    carries = yield from binary.carry_of_runs(pack(entries & _GENERATES), pack(entries & _PROPAGATES))
    return np.asarray(sign_bits ^ unpack(carries, x.size)).reshape(x.shape)


def _digits_of(words: Array, bits: int) -> Array:
    """Return the low `bits` bits of uint64 [n] as digits, uint8 [digit, n], the lowest digit first.

    If the bits do not fill whole digits, zeros are added below them. So a carry out of the last digit is one out of
    these bits.
    """
    digit_count = math.ceil(bits / _DIGIT_BITS)
    left_aligned = words << (64 - bits)
    shifts = np.arange(64 - digit_count * _DIGIT_BITS, 64, _DIGIT_BITS, dtype=np.uint64)
    return np.asarray((left_aligned >> shifts[:, None]).astype(np.uint8) % _DIGITS)


def _carries_of_digits(party: Party, digits: Array) -> Circuit[Array]:
    """Return bytes [n] whose bits `_GENERATES` and `_PROPAGATES` are shared flags, for both members' own digits [n].

    For each of its digits, the label holder makes a table with the outcome for every digit that the partner may have,
    and masks it. By oblivious transfer (`choose`) the partner gets the entry for its digit. That entry and the mask are
    the two shares.
    """
    if not party.is_holder:
        placeholder = np.zeros((len(digits), _DIGITS, 1), np.uint8)  # for the tables, which the partner does not know
        entries = yield from choose(party, placeholder, digits, width=2)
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
    """Return shared words [n], brought within ±`limit`. |x| + `limit` must be below half the ring."""
    shared_limit = party.public(limit, x.dtype)
    room_above, room_below = shared_limit - x, x + shared_limit
    rooms = np.stack([room_above, room_below])
    is_beyond = yield from is_negative(party, rooms, 8 * x.itemsize)
    lack_above, lack_below = yield from select(party, is_beyond, rooms)  # Each is 0 or negative.
    return np.asarray(x + lack_above - lack_below)


def absolute(party: Party, x: Array, width: int) -> Circuit[Array]:
    """Return the absolute values of shared words. The `width` includes the sign."""
    signs = yield from is_negative(party, x, width)
    negative_part = yield from select(party, signs, x)
    return np.asarray(x - 2 * negative_part)


def best(party: Party, scores: Array, width: int, tags: Array) -> Circuit[Array]:
    """Return the tag of the first candidate with the highest score, as shared flags [t].

    A *tag* is t bits that identify a candidate, such as its number. The search is a tournament: the candidates are cut
    into small groups, *heats*, in which each has a *seat*. The winners go on, until one is left.

    Args:
        party: this member.
        scores: shared words [candidates], from 0 to below 2^width. Their ring needs one bit more.
        width: the bits of a score.
        tags: flags [candidates, t] that the label holder knows. There are at most `gates.MAX_AND_PLANES` of each.
    """
    tags = party.public(tags, np.uint8)
    heat_sizes = itertools.chain(binary.HEAT_SIZES, itertools.repeat(binary.HEAT_SIZES[-1]))
    while len(scores) > 1:
        seats = min(next(heat_sizes), len(scores))
        scores, tags = yield from _winners_of_heats(party, scores, width, tags, seats)
    return np.asarray(tags[0])


def _winners_of_heats(party: Party, scores: Array, width: int, tags: Array, seats: int) -> Circuit[tuple[Array, Array]]:
    """Play one round of the tournament; return the winners' shared scores [heat] and tags [heat, t]."""
    fillers = -len(scores) % seats  # They fill the last heat. They have the score 0 and come last, so they never win.
    scores = np.pad(scores, (0, fillers)).reshape(-1, seats)  # [heat, seat]
    tags = np.pad(tags, ((0, fillers), (0, 0)))  # [heat * seat, t]
    wins = yield from _wins(party, scores, width)
    # Set the scores and tags of all losers to zero. Then the sum over a heat, for flags the xor, is its winner's.
    kept_scores, packed_tags = yield from together(
        select(party, wins, scores), binary.each_and(pack(wins.ravel()), pack(tags.T))
    )
    kept_tags = unpack(packed_tags, wins.size).T.reshape(*wins.shape, -1)  # [heat, seat, t]
    return kept_scores.sum(axis=1, dtype=scores.dtype), np.bitwise_xor.reduce(kept_tags, axis=1)


def _wins(party: Party, scores: Array, width: int) -> Circuit[Array]:
    """Return for shared scores [heat, seat] which seat wins, as shared flags. All pairs are compared at once."""
    heats, seats = scores.shape
    earlier, later = np.triu_indices(seats, 1)
    later_is_higher = yield from is_negative(party, scores[:, earlier] - scores[:, later], width + 1)
    beats = np.zeros((heats, seats, seats), np.uint8)  # [heat, seat, opponent]
    beats[:, later, earlier] = later_is_higher
    beats[:, earlier, later] = later_is_higher ^ party.public(1, np.uint8)  # So a tie goes to the earlier seat.
    # A seat wins if it beats all others.
    is_opponent = ~np.eye(seats, dtype=bool)
    by_opponent = beats[:, is_opponent].reshape(heats * seats, seats - 1).T
    wins = yield from binary.all_of(pack(by_opponent))
    return unpack(wins, scores.size).reshape(scores.shape)


def stair(
    party: Party,
    numerators: Array,
    denominators: Array,
    edges: Array,
    values: Array,
    width: int,
    drop: int = 0,
    gap_width: int = 64,
) -> Circuit[Array]:
    """Return a step function of shared quotients, as shared flags [n, width], the lowest bit first.

    The function is `values[k]`, where k of the edges are at most the quotient. For example, with the edges 10 and 20, a
    quotient of 14 gives `values[1]`. No division is needed: an edge is *reached* if the *gap*, numerator - edge *
    denominator, is not negative. The edges that are reached are the first k, so the result is the first value, xor the
    change of value at each edge that is reached. Each member can compute that from its shares alone.

    Args:
        party: this member.
        numerators: shared uint64 [n], signed.
        denominators: shared uint64 [n], positive.
        edges: public integers [steps - 1], rising.
        values: public integers [steps]. Negative ones come in two's complement.
        width: the bits of a value.
        drop: so many low bits of the gaps are ignored, which saves their comparison. An edge may then count as reached
            although its gap is as low as -2^drop. A denominator times the least distance of two edges must be at least
            2^(drop + 1), or an edge could be reached without the one before it, and the result be no value at all.
        gap_width: the bits of a gap, with its sign, that remain after `drop`. More than 64 - `drop` never remain.
    """
    if len(values) != len(edges) + 1 or (np.diff(edges) <= 0).any():
        raise ValueError("a stair has rising edges, and one value more")
    gaps = numerators[:, None] - denominators[:, None] * edges.astype(np.int64).astype(np.uint64)  # [n, edge]
    if drop:
        # Each member shifts its own share. That may lose a carry out of the dropped bits, so 1 is added in its place.
        gaps = (gaps >> drop) + party.public(1, np.uint64)
    is_short = yield from is_negative(party, gaps, min(gap_width, 64 - drop))
    is_reached = is_short ^ party.public(1, np.uint8)
    bits = low_bits(values.astype(np.int64), width)  # [step, bit]
    changes = bits[1:] ^ bits[:-1]  # [edge, bit]
    # A sum of uint8 wraps around, but keeps its lowest bit, which is the xor.
    return np.asarray((is_reached @ changes + party.public(bits[0], np.uint8)) & 1)
