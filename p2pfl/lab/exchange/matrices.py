"""Helpers for the *mixing matrices* of simulated gossip, whose row i has the weights with which peer i averages.

`Rows` is the protocol of a sparse mixing matrix: for each peer, the `indices` of the peers whose vectors it sums and
their `weights`, both [n, k]. `Blocks` is a `Rows` that simply holds these two arrays. A `Schedule` gives each round's
matrix. Several random seeds are simulated at once as separate sets of peers, so a matrix has one block for each seed.
"""

from collections.abc import Iterator
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from p2pfl.core.errors import InvalidConfig
from p2pfl.lab.dense.mix import Rows
from p2pfl.lab.dense.mixing import Schedule
from p2pfl.lab.dense.variants import Blocks


def seed_slices(count: int, seeds: int) -> list[slice]:
    """Return each seed's peers, if `count` peers are divided equally among the seeds."""
    n = count // seeds
    return [slice(first, first + n) for first in range(0, count, n)]


@dataclass(frozen=True)
class Relabeled:
    """A schedule in which peer i has the place `places[i]` of the topology, int64 [n]."""

    schedule: Schedule
    places: NDArray[np.int64]

    @property
    def period(self) -> int | None:
        """The number of rounds after which the matrices repeat; None if they do not."""
        return self.schedule.period

    def at(self, round: int) -> Rows:
        """Return the matrix of a round."""
        matrix = self.schedule.at(round)
        peer_at_place = np.argsort(self.places)  # the inverse of `places`
        # Each peer takes the row of its place. That row lists places, which are turned into peers.
        return Blocks(peer_at_place[matrix.indices[self.places]], matrix.weights[self.places])


def diagonal(matrix: Rows, n: int) -> Iterator[tuple[slice, NDArray[np.float64]]]:
    """Yield the blocks of a block-diagonal mixing matrix: the peers, and their dense matrix, [n, n].

    Raises:
        InvalidConfig: a weight is negative, which robust rules do not support.
    """
    for part in seed_slices(len(matrix.indices), len(matrix.indices) // n):
        indices = matrix.indices[part] - part.start
        weights = matrix.weights[part]
        if (weights < 0).any():
            raise InvalidConfig("a defense needs weights that are not negative; choose other averaging.options.weights")
        dense = np.zeros((n, n))
        np.add.at(dense, (np.arange(n)[:, None], indices), weights)
        yield part, dense


def groups_of(weights: NDArray[np.float64]) -> NDArray[np.int64]:
    """Return the first member of each peer's group, given the mixing matrix, [n, n]; -1 for peers in no group."""
    averages_with = weights != 0
    is_in_group = averages_with.sum(1) > 1
    first_member = averages_with.argmax(1)
    return np.where(is_in_group, first_member, -1)


def senders(matrix: Rows) -> NDArray[np.bool_]:
    """Return which peers send their vectors to another peer, bool [n]."""
    peers = np.arange(len(matrix.indices))
    is_from_other_peer = (matrix.weights != 0) & (matrix.indices != peers[:, None])  # [n, k]
    return np.bincount(matrix.indices[is_from_other_peer], minlength=len(peers)) > 0
