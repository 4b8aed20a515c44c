"""Stores mixing matrices as sparse rows, and builds them from links, groups or dense arrays.

A *mixing matrix* W says how n peers average their models in one round: peer i (the *receiver*) takes the model of peer
j (the *sender*) with the weight W[i, j]. A *link* is one such entry.
"""

from dataclasses import dataclass
from typing import Literal

import numpy as np
from numpy.typing import NDArray

from p2pfl.core.errors import InvalidConfig
from p2pfl.lab.theory.base_graph import Links

Stochastic = Literal["doubly", "row", "column"]
"""Which sums of a mixing matrix are 1. Row sums of 1 keep equal vectors equal. Column sums of 1 preserve the sum over
all peers. `doubly` means both."""


MAX_ENTRIES = 1 << 26
"""The most entries of a matrix, padding included: 1 GiB. A guess at the memory that a user's machine can spare."""


@dataclass(frozen=True, eq=False)
class MixingMatrix:
    """A mixing matrix with k slots in each row. Unused slots are padding: the weight 0, and the row's own index.

    Attributes:
        indices: for each row the peers whose vectors enter it, int64 [n, k], in ascending order except for padding.
        weights: their weights, float64 [n, k].
    """

    indices: NDArray[np.int64]
    weights: NDArray[np.float64]


def to_dense(mixing: MixingMatrix) -> NDArray[np.float64]:
    """Return the matrix as an array [n, n]."""
    n = len(mixing.indices)
    matrix = np.zeros((n, n))
    np.add.at(matrix, (np.arange(n)[:, None], mixing.indices), mixing.weights)
    return matrix


def from_dense(matrix: NDArray[np.float64]) -> MixingMatrix:
    """Return the matrix that an array [n, n] holds."""
    receivers, senders = np.nonzero(matrix)
    return from_links(len(matrix), [Links(receivers, senders, matrix[receivers, senders])])


def from_links(n: int, parts: list[Links]) -> MixingMatrix:
    """Return the matrix with the given entries, each of which may occur only once.

    Raises:
        InvalidConfig: the longest row is so long that all rows, padded to it, exceed `MAX_ENTRIES`.
    """
    receivers = np.concatenate([part.receivers for part in parts])
    senders = np.concatenate([part.senders for part in parts])
    values = np.concatenate([part.weights for part in parts])
    row_lengths = np.bincount(receivers, minlength=n)
    width = int(row_lengths.max())
    verify_size(n, width)
    # Two stable sorts order the entries by receiver, and within a row by sender.
    order = np.argsort(_sort_keys(senders, n), kind="stable")
    order = order[np.argsort(_sort_keys(receivers, n)[order], kind="stable")]
    # Begin with padding everywhere. Numpy then fills the used slots row by row, in the order of the sorted entries.
    is_used = np.arange(width) < row_lengths[:, None]  # [n, width]
    indices = np.repeat(np.arange(n, dtype=np.int64)[:, None], width, axis=1)
    weights = np.zeros((n, width))
    indices[is_used] = senders[order]
    weights[is_used] = values[order]
    return MixingMatrix(indices, weights)


def from_groups(labels: NDArray[np.int64]) -> MixingMatrix:
    """Return the matrix that averages within groups. Peers with equal labels, int64 [n], form a group."""
    n = len(labels)
    _, group_of_peer, group_sizes = np.unique(labels, return_inverse=True, return_counts=True)
    width = int(group_sizes.max())
    verify_size(n, width)
    peers_by_group = np.argsort(group_of_peer, kind="stable")  # all peers, group after group
    group_starts = np.cumsum(group_sizes) - group_sizes
    # For each peer, [n, 1]: where its group starts in `peers_by_group`, and how large it is.
    start = group_starts[group_of_peer][:, None]
    size = group_sizes[group_of_peer][:, None]
    slots = np.arange(width)
    is_used = slots < size  # [n, width]; the rest of a row is padding
    senders = peers_by_group[np.minimum(start + slots, n - 1)]  # Only unused slots can lie beyond the end.
    padding = np.arange(n, dtype=np.int64)[:, None]
    return MixingMatrix(np.where(is_used, senders, padding), np.where(is_used, 1.0 / size, 0.0))


def all_average(n: int) -> MixingMatrix:
    """Return the matrix that averages all peers, using the memory of a single row."""
    return MixingMatrix(np.broadcast_to(np.arange(n, dtype=np.int64), (n, n)), np.broadcast_to(1.0 / n, (n, n)))


def from_offsets(n: int, offsets: list[int]) -> MixingMatrix:
    """Return the matrix that averages peer i with the peers (i + offset) mod n."""
    indices = (np.arange(n, dtype=np.int64)[:, None] + np.array([0, *offsets])) % n
    return MixingMatrix(np.sort(indices, axis=1), np.full(indices.shape, 1.0 / indices.shape[1]))


def _sort_keys(nodes: NDArray[np.int64], n: int) -> NDArray[np.int64] | NDArray[np.uint16]:
    """Return node numbers in 16 bits if they fit. Numpy sorts these by radix, five times as fast."""
    return nodes.astype(np.uint16) if n <= 1 << 16 else nodes


def verify_size(n: int, width: int) -> None:
    """Refuse matrices that do not fit into memory.

    Raises:
        InvalidConfig: the matrix has more than `MAX_ENTRIES` entries.
    """
    if n * width > MAX_ENTRIES:
        raise InvalidConfig(
            f"averaging.topology: a peer hears {width - 1} others, and {n} rows of {width} entries exceed "
            f"{MAX_ENTRIES}; choose fewer peers, or a topology with fewer neighbors"
        )
