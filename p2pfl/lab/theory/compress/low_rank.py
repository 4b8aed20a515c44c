"""A compressor that sends matrices as products of two thin ones."""

import math
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import pairwise
from typing import Any

import numpy as np
from numpy.typing import NDArray

from p2pfl.core.errors import InvalidConfig
from p2pfl.lab.theory.compress.base import FLOAT, Codec, Floats, Parts


@dataclass(frozen=True)
class LowRank(Codec):
    """Sends each matrix M as a product of two thin ones: an orthonormal basis of M Q, for a random Q, and M' times it.

    This is one step of power iteration. Q is drawn again each time; the paper instead continues from the last Q, which
    needs state. A tensor with more than two dimensions is treated as a matrix of its first dimension by all others.
    Tensors that would not become smaller are sent unchanged.

    Attributes:
        shapes: the shapes of the tensors that a vector holds one after another.
        rank: the rank of the products. The default is that of most tables of the paper.
    """

    shapes: tuple[tuple[int, ...], ...]
    rank: int = 2

    name = "low-rank"
    source = "Vogels, Karimireddy, Jaggi 2019, arXiv 1905.13727 (PowerSGD)"

    def __post_init__(self) -> None:
        if self.rank < 1:
            raise InvalidConfig(f"rank is {self.rank}; it must be at least 1")

    def size(self, values: int) -> int:
        """Return 4 bytes per number that is sent."""
        self._verify(values)
        sent = (
            self.rank * (sides[0] + sides[1]) if sides else part.stop - part.start for part, sides in self._tensors()
        )
        return FLOAT.itemsize * sum(sent)

    def keeps(self, values: int) -> float:
        """Return delta, the smallest quotient of the rank and a matrix's shorter side: the worst case."""
        self._verify(values)
        return min([1.0, *(self.rank / min(sides) for _, sides in self._tensors() if sides)])

    def _tensors(self) -> Iterator[tuple[slice, tuple[int, int] | None]]:
        """Yield the position of each tensor in a vector with the sides of its matrix, or None if it is unchanged."""
        ends = np.cumsum([0, *(math.prod(shape) for shape in self.shapes)]).tolist()
        for shape, (start, end) in zip(self.shapes, pairwise(ends), strict=True):
            high, wide = (shape[0], (end - start) // shape[0]) if len(shape) > 1 else (0, 0)
            yield slice(start, end), (high, wide) if self.rank * (high + wide) < high * wide else None

    def _verify(self, values: int) -> None:
        if values != sum(math.prod(shape) for shape in self.shapes):
            raise InvalidConfig(f"{self.name}: {values} values do not fit tensors of shapes {list(self.shapes)}")

    def _parts(self, rows: Floats, random: np.random.Generator) -> Parts:
        self._verify(rows.shape[1])
        parts: list[NDArray[Any]] = []
        for place, sides in self._tensors():
            if sides is None:
                parts.append(rows[:, place])
                continue
            matrices = rows[:, place].reshape(-1, *sides)
            sketch = matrices @ random.standard_normal((sides[1], self.rank), np.float32)
            left = np.linalg.qr(sketch)[0]
            parts += [left, matrices.transpose(0, 2, 1) @ left]
        return tuple(parts)

    def _expand(self, parts: Parts, values: int) -> Floats:
        made = np.empty((len(parts[0]), values), np.float32)
        left = iter(parts)
        for place, sides in self._tensors():
            first = next(left)
            made[:, place] = (first @ next(left).transpose(0, 2, 1)).reshape(len(made), -1) if sides else first
        return made

    def _pack(self, parts: Parts, values: int) -> bytes:
        del values
        return b"".join(part.astype(FLOAT).tobytes() for part in parts)

    def _unpack(self, payload: bytes, values: int, random: np.random.Generator) -> Parts:
        del values, random
        numbers, start, parts = np.frombuffer(payload, FLOAT), 0, []
        for place, sides in self._tensors():
            shapes = [(side, self.rank) for side in sides] if sides else [(place.stop - place.start,)]
            for shape in shapes:
                end = start + math.prod(shape)
                parts.append(numbers[start:end].reshape(1, *shape))
                start = end
        return tuple(parts)
