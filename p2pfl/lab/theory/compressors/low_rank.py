"""A compressor that sends each matrix of a model as the product of two thin ones.

It works on `rows` [n, P]: the vectors of n peers, each with the model's tensors one after another. The argument
`values` is always that length P. `Codec` calls the four steps:

    rows --`_parts`--> parts --`_pack`--> bytes --`_unpack`--> parts --`_expand`--> rows

The *parts* are the arrays that are sent. A tensor that is factored has two, [n, height, rank] and [n, width, rank]. Any
other tensor has one, its values [n, size].
"""

import math
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from p2pfl.core.errors import InvalidConfig
from p2pfl.lab.theory.compressors.codec import FLOAT, Codec, Floats, Parts


class _Tensor(NamedTuple):
    """A tensor of the model.

    Attributes:
        place: where it lies in a vector.
        size: the number of its values.
        sides: its height and width as a matrix, if it is factored; None if it is sent unchanged.
    """

    place: slice
    size: int
    sides: tuple[int, int] | None


@dataclass(frozen=True)
class LowRank(Codec):
    """Sends each matrix M as two thin factors L and R, from which the receiver computes L R^T.

    L is an orthonormal basis of M Q, for a random Q [width, rank], and R = M^T L.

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
        """Return the bytes of a compressed vector: 4 for each number that is sent."""
        self._verify(values)
        numbers = sum(math.prod(shape) for shape in self._shapes_of_parts())
        return FLOAT.itemsize * numbers

    def keeps(self, values: int) -> float:
        """Return the share of a vector's squared norm that is kept in expectation, for the worst vector.

        A matrix keeps at least the share rank / its shorter side, and an unchanged tensor keeps all.
        """
        self._verify(values)
        shares = [self.rank / min(tensor.sides) for tensor in self._tensors() if tensor.sides is not None]
        return min([1.0, *shares])

    def _tensors(self) -> Iterator[_Tensor]:
        start = 0
        for shape in self.shapes:
            size = math.prod(shape)
            yield _Tensor(slice(start, start + size), size, self._sides(shape))
            start += size

    def _shapes_of_parts(self) -> Iterator[tuple[int, ...]]:
        """Yield the shape of each part of one vector, in the order in which they are sent."""
        for tensor in self._tensors():
            if tensor.sides is None:
                yield (tensor.size,)
            else:
                height, width = tensor.sides
                yield (height, self.rank)
                yield (width, self.rank)

    def _sides(self, shape: tuple[int, ...]) -> tuple[int, int] | None:
        """Return the height and width of a tensor as a matrix; None unless its factors are smaller than itself."""
        if len(shape) < 2:
            return None
        height, width = shape[0], math.prod(shape[1:])
        return (height, width) if self.rank * (height + width) < height * width else None

    def _verify(self, values: int) -> None:
        if values != sum(math.prod(shape) for shape in self.shapes):
            raise InvalidConfig(f"{self.name}: {values} values do not fit tensors of shapes {list(self.shapes)}")

    def _parts(self, rows: Floats, random: np.random.Generator) -> Parts:
        self._verify(rows.shape[1])
        parts: list[NDArray[Any]] = []
        for place, _, sides in self._tensors():
            if sides is None:
                parts.append(rows[:, place])
                continue
            height, width = sides
            matrices = rows[:, place].reshape(-1, height, width)
            sketch = matrices @ random.standard_normal((width, self.rank), np.float32)
            left, _ = np.linalg.qr(sketch)
            right = matrices.transpose(0, 2, 1) @ left
            parts += [left, right]
        return tuple(parts)

    def _expand(self, parts: Parts, values: int) -> Floats:
        peers = len(parts[0])
        rows = np.empty((peers, values), np.float32)
        remaining = iter(parts)  # one part for a tensor that was sent unchanged, and two factors for a matrix
        for place, _, sides in self._tensors():
            if sides is None:
                rows[:, place] = next(remaining)
            else:
                left = next(remaining)
                right = next(remaining)
                rows[:, place] = (left @ right.transpose(0, 2, 1)).reshape(peers, -1)
        return rows

    def _pack(self, parts: Parts, values: int) -> bytes:
        del values
        return b"".join(part.astype(FLOAT).tobytes() for part in parts)

    def _unpack(self, payload: bytes, values: int, random: np.random.Generator) -> Parts:
        del values, random
        numbers = np.frombuffer(payload, FLOAT)
        start = 0
        parts = []
        for shape in self._shapes_of_parts():
            end = start + math.prod(shape)
            parts.append(numbers[start:end].reshape(1, *shape))  # A payload is one peer's vector, so n is 1.
            start = end
        return tuple(parts)
