"""Finds the candidate with the highest secret-shared score, such as a tree's best split, without revealing any score.

The search is a tournament: the candidates are cut into small groups, *heats*, in which each has a *seat*. The winners
go on, until one is left. A candidate is identified by its *tag*, which is t bits, such as its number.

Two members call each function with their own shares. The shares of *words* add up to an integer, and those of *flags*
xor to a bit (`comparisons.py`). `party.public` gives shares of a known value, so xor with `party.public(1)` is "not".
The gates of `binary` take flags that `pack` has packed along the last axis.
"""

import itertools

import numpy as np

from p2pfl.crypto.draws import Array
from p2pfl.mpc.shares import binary
from p2pfl.mpc.shares.bits import pack, unpack
from p2pfl.mpc.shares.gates import Circuit, together
from p2pfl.vertical.shares.comparisons import is_negative
from p2pfl.vertical.shares.party import Party
from p2pfl.vertical.shares.words import select


def best(party: Party, scores: Array, width: int, tags: Array) -> Circuit[Array]:
    """Return the tag of the first candidate with the highest score, as shared flags [t].

    Args:
        party: this member.
        scores: shared words [candidates], from 0 to below 2^width. Their type needs one bit more.
        width: the bits of a score.
        tags: flags [candidates, t] that the label holder knows; t is at most `gates.MAX_AND_PLANES`.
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
    tags = np.pad(tags, ((0, fillers), (0, 0))).reshape(*scores.shape, -1)  # [heat, seat, t]
    wins = yield from _wins(party, scores, width)  # [heat, seat]
    # Set the scores and tags of all losers to zero. Then the sum over a heat, for flags the xor, is its winner's.
    kept_scores, kept_tags = yield from together(select(party, wins, scores), _select_tags(wins, tags))
    return kept_scores.sum(axis=1, dtype=scores.dtype), np.bitwise_xor.reduce(kept_tags, axis=1)


def _select_tags(wins: Array, tags: Array) -> Circuit[Array]:
    """Return the shared tags [heat, seat, t], with zeros where the shared flag in `wins` [heat, seat] is not set."""
    by_bit = tags.reshape(wins.size, -1).T  # [t, heat * seat]
    packed = yield from binary.each_and(pack(wins.ravel()), pack(by_bit))
    kept_by_bit = unpack(packed, wins.size)  # [t, heat * seat]
    return kept_by_bit.T.reshape(tags.shape)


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
    by_opponent = beats[:, is_opponent].reshape(heats * seats, seats - 1).T  # [opponent, heat * seat]
    wins = yield from binary.all_of(pack(by_opponent))
    return unpack(wins, scores.size).reshape(scores.shape)
