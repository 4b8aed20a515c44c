"""Cuckoo hashing without a stash: puts each id into a bin of its own, for a private set intersection.

The table of bins has three equal parts, its *thirds*. An id has one possible bin in each third, which the caller,
`alignment/transfer_matching.py`, gets from hashing the id.
"""

import math

import numpy as np

from p2pfl.core.errors import RoundFailed
from p2pfl.crypto.draws import Array

THIRDS = 3
BINS_FOR_AN_ID = 1.3
"""The bins for each id. A large table needs at least 1.09; with more, `placement` takes fewer rounds."""
FEWEST_IDS = 20_000
"""A table is sized for at least so many ids. In a smaller one, too many ids could have the same three bins."""
BINS_IN_A_STEP = 128
"""A third's size is a multiple of this. The caller encrypts one bit for each bin, in blocks of 128 bits."""
MAX_ROUNDS = 2000
"""The limit of `placement`. 20,000 ids need about 80 rounds, and every 20 more make a failure ten times rarer."""
EMPTY = -1


def third_size(ids: int) -> int:
    """Return the bins in each third of the table for so many ids."""
    bins = BINS_FOR_AN_ID * max(ids, FEWEST_IDS)
    return BINS_IN_A_STEP * math.ceil(bins / (THIRDS * BINS_IN_A_STEP))


def placement(choices: Array, bins: int, random: np.random.Generator) -> Array:
    """Return the index of the id in each bin, or `EMPTY`: int32 [bins]. `choices` [3, ids] has each id's possible bins.

    In each round, all ids without a bin take one at once. The ids that they evict try again in the next round.

    Raises:
        RoundFailed: some id finds no bin.
    """
    occupants = np.full(bins, EMPTY, np.int32)
    homeless = np.arange(choices.shape[1], dtype=np.int32)
    for _ in range(MAX_ROUNDS):
        wanted = _wanted_bins(choices[:, homeless], occupants, random)
        previous = occupants[wanted]
        occupants[wanted] = homeless  # Of several that want one bin, one gets it.
        has_won = occupants[wanted] == homeless
        evicted = previous[has_won & (previous != EMPTY)]
        homeless = np.concatenate([homeless[~has_won], evicted])
        if not len(homeless):
            return occupants
    raise RoundFailed("the ids have found no places in their table, by a rare chance; propose the job again")


def _wanted_bins(choices: Array, occupants: Array, random: np.random.Generator) -> Array:
    """Return for each id an empty one of its `choices` [3, ids] if there is any, and else a random one."""
    first_try = random.integers(THIRDS, size=choices.shape[1], dtype=np.uint8)
    wanted: Array = np.choose(first_try, choices)
    for other in choices:
        is_better = (occupants[wanted] != EMPTY) & (occupants[other] == EMPTY)
        wanted = np.where(is_better, other, wanted)
    return wanted
