"""What DP-SGD samples, and so protects: persons if the data names them, and otherwise examples.

A sampled person gives one of its rows, drawn anew in each step. So a person adds at most one clipped gradient to a
step, whatever its number of rows, and the accountant for examples holds for persons. Persons weigh equally.
"""

from collections.abc import Callable

import numpy as np
import torch
from numpy.typing import NDArray

from p2pfl.learning.task import Data


class SamplingUnits:
    """The persons or the examples of a member's training data.

    Args:
        data: the member's examples.
        entropy: returns the given number of unpredictable bytes, different ones each time.
        left_out: which examples belong to no unit, bool [examples].
    """

    def __init__(self, data: Data, entropy: Callable[[int], bytes], left_out: NDArray[np.bool_] | None = None) -> None:
        self._entropy = entropy
        persons = np.arange(len(data.train)) if data.persons is None else data.persons
        self._rows = np.argsort(persons, kind="stable")  # The rows of each person follow each other.
        if left_out is not None:
            self._rows = self._rows[~left_out[self._rows]]
        _, self._starts, self._sizes = np.unique(persons[self._rows], return_index=True, return_counts=True)
        self._has_choice = data.persons is not None

    def __len__(self) -> int:
        """Return the number of units."""
        return len(self._starts)

    def rows(self, is_sampled: NDArray[np.bool_]) -> torch.Tensor:
        """Return the index of one training example for each sampled unit, int64 [sampled], given bool [units]."""
        places = self._starts[is_sampled]
        if self._has_choice:
            # Not from a seeded stream: in that, one person more would shift the draws of all others in a known way.
            draws = np.frombuffer(self._entropy(8 * len(places)), "<u8") >> np.uint64(1)
            places = places + draws.astype(np.int64) % self._sizes[is_sampled]
        return torch.from_numpy(self._rows[places])
