"""Which part of a model an algorithm averages, and how several vectors travel as one.

A model's parameters are flattened into one vector, whose layout a `Space` describes. An algorithm may average further
vectors of that size beside the model; `Algorithm.vectors` counts them all. Under `PartialSharing`, some tensors are
*personal* and never leave the peer. `algorithm_trainer.py` uses this file to pack what a peer sends, and to unpack the
average.
"""

from itertools import accumulate

import numpy as np
import torch
from torch import Tensor

from p2pfl.core.errors import OutOfTurn
from p2pfl.learning.algorithms import Algorithm, PartialSharing
from p2pfl.learning.space import Space
from p2pfl.learning.vector import Vector


class SharedPart:
    """The values of a model that an algorithm averages: all of them, except those of personal tensors.

    Peers send a single vector, which holds the shared values of each of the algorithm's vectors one after another, the
    model first.

    Attributes:
        indices: the positions of the shared values in a model's vector, int64 [m]; None if all are shared.
        width: the number of shared values, m.
    """

    def __init__(self, algorithm: Algorithm, space: Space) -> None:
        self._algorithm = algorithm
        self._size = space.size
        self.indices = _indices(algorithm, space)
        self.width = space.size if self.indices is None else len(self.indices)

    def join(self, vectors: tuple[Tensor, ...], spare: int = 0) -> Vector:
        """Return the vector that is sent.

        Args:
            vectors: the algorithm's vectors. If there are fewer than it averages, zeros stand for the rest.
            spare: the number of zeros to append, which the caller may overwrite with a signal to the other peers.
        """
        joined = np.zeros(self._algorithm.vectors * self.width + spare, np.float32)
        for number, each in enumerate(vectors):
            shared = each if self.indices is None else each[self.indices]
            joined[number * self.width : (number + 1) * self.width] = to_vector(shared)
        return joined

    def split(self, vector: Vector) -> tuple[Tensor, ...]:
        """Return the vectors that were joined, each of the model's size, with zeros where nothing is shared.

        Raises:
            OutOfTurn: the vector has another length or dtype.
        """
        if vector.dtype != np.float32 or vector.shape != (self._algorithm.vectors * self.width,):
            raise OutOfTurn(f"a vector of {vector.dtype} {list(vector.shape)} for {self._algorithm.name}")
        parts = to_tensor(vector).split(self.width)
        if self.indices is None:
            return tuple(parts)
        return tuple(torch.zeros(self._size).index_copy_(0, self.indices, part) for part in parts)

    def merge(self, own: Tensor, shared: Tensor) -> Tensor:
        """Return a new vector with the shared values of `shared` and all others of `own`."""
        if self.indices is None:
            return shared.clone()
        return own.clone().index_copy_(0, self.indices, shared[self.indices])

    def masked(self, x: Tensor) -> Tensor:
        """Return a new vector with the shared values of `x`, and 0 in place of the personal ones."""
        return self.merge(torch.zeros_like(x), x)


def positions(space: Space) -> dict[str, slice]:
    """Return the position of each tensor of the model in its vector, by name."""
    starts = list(accumulate((block.size for block in space.blocks), initial=0))
    return {block.name: slice(start, start + block.size) for block, start in zip(space.blocks, starts, strict=False)}


def to_tensor(vector: Vector) -> Tensor:
    """Return a copy of a vector as a tensor, because received vectors may be read-only."""
    return torch.from_numpy(vector.copy())


def to_vector(tensor: Tensor) -> Vector:
    """Return a tensor as a vector that shares its memory."""
    vector: Vector = tensor.detach().numpy()
    return vector


def _indices(algorithm: Algorithm, space: Space) -> Tensor | None:
    """Return the positions of the values that are not personal; None if the algorithm has no personal tensors."""
    if not isinstance(algorithm, PartialSharing):
        return None
    shared = [
        torch.arange(place.start, place.stop) for name, place in positions(space).items() if not algorithm.stays(name)
    ]
    return torch.cat(shared)
