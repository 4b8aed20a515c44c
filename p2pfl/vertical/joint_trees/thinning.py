"""Leaves out some of the label holder's rows, if the common ids have more than joint trees take.

A sum over all rows must fit into the 32 bits of the encrypted product, which allows `MAX_ROWS`. A sample has fewer ids
than that, so only rows that repeat an id are left out, and partners need not know which.
"""

from dataclasses import replace

import numpy as np

from p2pfl.vertical.joint_trees.losses import MAX_ROWS
from p2pfl.vertical.rows.sample import Sample


def thinned(sample: Sample, seed: int) -> Sample:
    """Return `sample`, or `MAX_ROWS` of its rows at random: one of each id, and the same share of each id's others.

    An id's remaining rows weigh more for those that are gone. So on average, each weighted sum is that of all rows.
    """
    rows = len(sample.y)
    if rows <= MAX_ROWS:
        return sample
    counts = np.bincount(sample.id_of_row)
    # The running total is rounded, and not each id's number. So these add up to just the room that there is.
    # To keep half of the repeats 3, 1, 2: their totals 3, 4, 6 become 1, 2, 3, and each id keeps one repeat.
    kept_repeats_so_far = np.cumsum(counts - 1) * (MAX_ROWS - sample.ids) // (rows - sample.ids)
    kept_counts = 1 + np.diff(kept_repeats_so_far, prepend=0)

    # A sample's rows are sorted by id. So shuffling leaves each id at its places, of which the first ones are kept.
    shuffled_within_ids = np.lexsort((np.random.default_rng(seed).random(rows), sample.id_of_row))
    first_row_of_id = np.cumsum(counts) - counts
    place_within_id = np.arange(rows) - first_row_of_id[sample.id_of_row]
    kept = shuffled_within_ids[place_within_id < kept_counts[sample.id_of_row]]

    id_of_row = sample.id_of_row[kept]
    weights = sample.weights[kept] * (counts / kept_counts)[id_of_row]
    weights /= weights[id_of_row < sample.training_ids].mean()
    return replace(sample, x=sample.x.take(kept, axis=1), y=sample.y[kept], weights=weights, id_of_row=id_of_row)
