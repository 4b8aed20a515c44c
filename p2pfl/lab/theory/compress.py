"""Lossy compression of model vectors: what is sent, what a receiver makes of it, and exactly how many bytes it takes.

A compressor works on the vectors of many peers at once, one per row, and keeps no state between vectors. Error feedback
needs a residual from round to round; the caller keeps it.
"""

import dataclasses
import math
from abc import ABC, abstractmethod
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import pairwise
from types import MappingProxyType
from typing import Any, ClassVar, cast

import numpy as np
from numpy.typing import NDArray

from p2pfl.core.errors import InvalidConfig, Malformed

# The interface of all compressors, and the one that does not compress.

Floats = NDArray[np.float32]


Parts = tuple[NDArray[Any], ...]
"""What is sent of all rows: arrays [n, ...]."""


FLOAT = np.dtype("<f4")


class Compressor(ABC):
    """Compresses vectors. Rows that are not finite raise no error, but give meaningless results.

    Attributes:
        name: the name in scenarios.
        source: the publication.
        linear: whether C(x) + C(y) = C(x + y) if both use generators of equal state. Only then can the compressed
            vectors be summed, and hidden by masks.
        unbiased: whether E C(x) = x.
    """

    name: ClassVar[str]
    source: ClassVar[str]
    linear: ClassVar[bool] = False
    unbiased: ClassVar[bool] = False

    @abstractmethod
    def size(self, values: int) -> int:
        """Return the size in bytes of a compressed vector with this many values."""

    @abstractmethod
    def received(self, rows: Floats, random: np.random.Generator) -> Floats:
        """Return what receivers decode if each peer sends its row, compressed.

        Args:
            rows: the vectors of n peers, float32 [n, P].
            random: the source of everything random.

        Returns:
            A new array, float32 [n, P].
        """

    def __call__(self, rows: NDArray[Any], random: np.random.Generator) -> tuple[Floats, NDArray[np.int64]]:
        """Compress rows [n, P]; return what receivers decode, float32 [n, P], and the sizes in bytes, int64 [n]."""
        with np.errstate(over="ignore", invalid="ignore"):
            made = self.received(np.asarray(rows, np.float32), random)
        return made, np.full(len(rows), self.size(rows.shape[1]), np.int64)


class Codec(Compressor):
    """A compressor that also writes and reads the bytes that are sent."""

    @abstractmethod
    def keeps(self, values: int) -> float:
        """Return the largest delta with E|x - C(x)|^2 <= (1 - delta) |x|^2 for all vectors of this many values.

        A result below 0 means that the error may exceed the vector.
        """

    def received(self, rows: Floats, random: np.random.Generator) -> Floats:
        """Return what receivers decode; see `Compressor`."""
        return self._expand(self._parts(rows, random), rows.shape[1])

    def encode(self, vector: NDArray[Any], random: np.random.Generator) -> bytes:
        """Return the compressed form of a vector [P], whose values must be finite."""
        return self._pack(self._parts(np.asarray(vector, np.float32)[None], random), len(vector))

    def decode(self, payload: bytes, values: int, random: np.random.Generator) -> Floats:
        """Return the vector that a receiver decodes, float32 [P].

        Args:
            payload: what another peer sent.
            values: P, which the receiver knows. Memory is allocated for this many values only.
            random: a generator in the same state as the sender's. Only compressors whose peers draw alike use it.

        Raises:
            Malformed: the payload has a wrong length, or holds values that are out of range or not finite.
        """
        if len(payload) != self.size(values):
            raise Malformed(f"{self.name}: {len(payload)} bytes for {values} values instead of {self.size(values)}")
        with np.errstate(over="ignore", invalid="ignore"):
            vector: Floats = self._expand(self._unpack(payload, values, random), values)[0]
        if not np.isfinite(vector).all():
            raise Malformed(f"{self.name}: values that are not finite")
        return vector

    @abstractmethod
    def _parts(self, rows: Floats, random: np.random.Generator) -> Parts:
        """Return what is sent of rows [n, P]."""

    @abstractmethod
    def _expand(self, parts: Parts, values: int) -> Floats:
        """Return what receivers decode, as a new array [n, P]."""

    @abstractmethod
    def _pack(self, parts: Parts, values: int) -> bytes:
        """Return the parts of a single row as bytes."""

    @abstractmethod
    def _unpack(self, payload: bytes, values: int, random: np.random.Generator) -> Parts:
        """Return the parts of a single row from a payload of the right length.

        Raises:
            Malformed: a value is out of range.
        """


@dataclass(frozen=True)
class Identity(Codec):
    """Sends all values as float32."""

    name = "none"
    source = "no compression"
    linear = True
    unbiased = True

    def size(self, values: int) -> int:
        """Return 4 bytes per value."""
        return FLOAT.itemsize * values

    def keeps(self, values: int) -> float:
        """Return 1: nothing is lost."""
        del values
        return 1.0

    def _parts(self, rows: Floats, random: np.random.Generator) -> Parts:
        del random
        return (rows,)

    def _expand(self, parts: Parts, values: int) -> Floats:
        del values
        return np.array(parts[0])

    def _pack(self, parts: Parts, values: int) -> bytes:
        del values
        return parts[0].astype(FLOAT).tobytes()

    def _unpack(self, payload: bytes, values: int, random: np.random.Generator) -> Parts:
        del values, random
        return (np.frombuffer(payload, FLOAT)[None],)


# Packs integers of a few bits each into bytes.


def bytes_for(bits: int) -> int:
    """Return the number of bytes that hold the given number of bits."""
    return -(-bits // 8)


def bits_for(values: int) -> int:
    """Return the number of bits, at least 1, that distinguish the given number of positions."""
    return max(1, (values - 1).bit_length())


def pack(numbers: NDArray[np.int64], width: int) -> bytes:
    """Write integers of `width` bits each, the lowest bit first. Zeros fill the last byte."""
    bits = (numbers[:, None] >> np.arange(width)) & 1
    return np.packbits(bits.astype(np.uint8).ravel(), bitorder="little").tobytes()


def unpack(payload: bytes, count: int, width: int) -> NDArray[np.int64]:
    """Read `count` integers of `width` bits each from exactly the bytes that they take.

    Raises:
        Malformed: the last byte is not filled with zeros.
    """
    bits = np.unpackbits(np.frombuffer(payload, np.uint8), bitorder="little")
    if bits[count * width :].any():
        raise Malformed("nonzero bits after the last number")
    each = bits[: count * width].reshape(count, width).astype(np.int64)
    return cast(NDArray[np.int64], each @ (np.int64(1) << np.arange(width)))


# Compressors that send only some of the values. Receivers set the others to 0.


@dataclass(frozen=True)
class _Sparse(Codec):
    """Sends the fraction `ratio` of the values, but at least one. The default is a guess."""

    ratio: float = 0.1

    def __post_init__(self) -> None:
        if not 0.0 < self.ratio <= 1.0:
            raise InvalidConfig(f"ratio is {self.ratio}; it must be above 0 and at most 1")

    def count(self, values: int) -> int:
        """Return how many of the given number of values are sent."""
        return max(1, round(self.ratio * values))

    def keeps(self, values: int) -> float:
        """Return the fraction that is sent."""
        return self.count(values) / values


@dataclass(frozen=True)
class RandK(_Sparse):
    """Sends the values at random positions, which all peers draw alike from a common seed, so they are not sent."""

    name = "rand-k"
    source = "Stich, Cordonnier, Jaggi 2018, arXiv 1809.07599; with common positions Tang et al. 2020, arXiv 2002.09692"
    linear = True

    def size(self, values: int) -> int:
        """Return 4 bytes per value that is sent."""
        return FLOAT.itemsize * self.count(values)

    def places(self, values: int, random: np.random.Generator) -> NDArray[np.int64]:
        """Draw the positions of the values that are sent, ascending, int64 [count]."""
        return np.sort(random.permutation(values)[: self.count(values)])

    def _parts(self, rows: Floats, random: np.random.Generator) -> Parts:
        places = self.places(rows.shape[1], random)
        return rows[:, places], np.broadcast_to(places, (len(rows), len(places)))

    def _expand(self, parts: Parts, values: int) -> Floats:
        return _placed(parts[0], parts[1], values)

    def _pack(self, parts: Parts, values: int) -> bytes:
        del values
        return parts[0].astype(FLOAT).tobytes()

    def _unpack(self, payload: bytes, values: int, random: np.random.Generator) -> Parts:
        return np.frombuffer(payload, FLOAT)[None], self.places(values, random)[None]


@dataclass(frozen=True)
class TopK(_Sparse):
    """Sends the values of largest magnitude, and their positions.

    The positions are sent as numbers of as few bits as possible, or as a bit mask of all values, whichever is shorter.
    """

    name = "top-k"
    source = "Stich, Cordonnier, Jaggi 2018, arXiv 1809.07599; Aji, Heafield 2017, arXiv 1704.05021"

    def size(self, values: int) -> int:
        """Return the bytes of the values and their positions."""
        count = self.count(values)
        return FLOAT.itemsize * count + bytes_for(min(count * bits_for(values), values))

    def _parts(self, rows: Floats, random: np.random.Generator) -> Parts:
        del random
        values = rows.shape[1]
        first = values - self.count(values)
        places = np.sort(np.argpartition(np.abs(rows), max(0, first - 1), axis=1)[:, first:], axis=1)
        return np.take_along_axis(rows, places, axis=1), places

    def _expand(self, parts: Parts, values: int) -> Floats:
        return _placed(parts[0], parts[1], values)

    def _pack(self, parts: Parts, values: int) -> bytes:
        kept, (places,) = parts  # of a single row
        width = bits_for(values)
        if len(places) * width < values:
            return kept.astype(FLOAT).tobytes() + pack(places, width)
        chosen = np.zeros(values, np.int64)
        chosen[places] = 1
        return kept.astype(FLOAT).tobytes() + pack(chosen, 1)

    def _unpack(self, payload: bytes, values: int, random: np.random.Generator) -> Parts:
        del random
        count = self.count(values)
        width = bits_for(values)
        split = FLOAT.itemsize * count
        kept = np.frombuffer(payload[:split], FLOAT)
        if count * width < values:
            places = unpack(payload[split:], count, width)
        else:
            places = np.flatnonzero(unpack(payload[split:], values, 1))
        if len(places) != count or (np.diff(places) <= 0).any() or places[-1] >= values:
            raise Malformed(f"{self.name}: the positions are not {count} ascending numbers below {values}")
        return kept[None], places[None]


def _placed(kept: NDArray[Any], places: NDArray[Any], values: int) -> Floats:
    made = np.zeros((len(kept), values), np.float32)
    np.put_along_axis(made, places, kept, axis=1)
    return made


# Compressors that send every value in a few bits.


@dataclass(frozen=True)
class Quantize(Codec):
    """Sends integer multiples of a step. Rounding up or down is random, so that the expected value is exact.

    The values are divided into buckets. The step of a bucket is its largest magnitude / (2^(bits - 1) - 1).

    Attributes:
        bits: the bits per value, from 2 to 8.
        bucket: the number of values that share a step. The default is a guess: with 8 bits the steps add 1/64 to the
            size, and up to 391 values `keeps` is above 0 with 4 bits.
    """

    bits: int = 8
    bucket: int = 256

    name = "quantize"
    source = "Alistarh et al. 2017, arXiv 1610.02132 (QSGD), with the largest magnitude in place of the norm"
    unbiased = True

    def __post_init__(self) -> None:
        if not 2 <= self.bits <= 8:
            raise InvalidConfig(f"bits is {self.bits}; it must be from 2 to 8")
        if self.bucket < 1:
            raise InvalidConfig(f"bucket is {self.bucket}; it must be at least 1")

    @property
    def levels(self) -> int:
        """The largest multiple."""
        return (1 << (self.bits - 1)) - 1

    def size(self, values: int) -> int:
        """Return the bytes of the steps and the multiples."""
        return FLOAT.itemsize * self._buckets(values) + bytes_for(self.bits * values)

    def keeps(self, values: int) -> float:
        """Return delta in the worst case, where random rounding costs all but the largest value of a bucket most.

        With L levels and step u, a value f u has the expected squared error f (1 - f) u^2 and adds f^2 u^2 to the
        squared norm. The largest value adds L^2 u^2. The quotient, maximized over f, is (sqrt(1 + B / L^2) - 1) / 2 in
        a bucket of B values.
        """
        return 1.0 - (math.sqrt(1.0 + min(self.bucket, values) / self.levels**2) - 1.0) / 2.0

    def _buckets(self, values: int) -> int:
        return -(-values // self.bucket)

    def _parts(self, rows: Floats, random: np.random.Generator) -> Parts:
        n, values = rows.shape
        count = self._buckets(values)
        padded = np.zeros((n, count * self.bucket), np.float32)
        padded[:, :values] = rows
        bucketed = padded.reshape(n, count, self.bucket)
        steps = np.abs(bucketed).max(2) / np.float32(self.levels)
        # In float64, so that rounding cannot lift the largest value above the largest multiple.
        scaled = bucketed / np.where(steps > 0, steps, 1.0).astype(np.float64)[:, :, None]
        drawn = random.random((n, values), np.float32)
        multiples = np.floor(scaled.reshape(n, -1)[:, :values] + drawn)
        return steps, np.clip(multiples, -self.levels, self.levels).astype(np.int64)

    def _expand(self, parts: Parts, values: int) -> Floats:
        steps, multiples = parts
        each = np.repeat(steps, self.bucket, axis=1)[:, :values]
        return cast(Floats, multiples.astype(np.float32) * each)

    def _pack(self, parts: Parts, values: int) -> bytes:
        del values
        steps, multiples = parts
        return steps.astype(FLOAT).tobytes() + pack(multiples[0] + self.levels, self.bits)

    def _unpack(self, payload: bytes, values: int, random: np.random.Generator) -> Parts:
        del random
        split = FLOAT.itemsize * self._buckets(values)
        steps = np.frombuffer(payload[:split], FLOAT)
        multiples = unpack(payload[split:], values, self.bits) - self.levels
        if not (steps >= 0).all() or multiples.max() > self.levels:
            raise Malformed(f"{self.name}: steps below 0, or multiples above {self.levels}")
        return steps[None], multiples[None]


@dataclass(frozen=True)
class SignNorm(Codec):
    """Sends the sign of each value, and the mean magnitude of all."""

    name = "sign"
    source = "Karimireddy et al. 2019, arXiv 1901.09847; Bernstein et al. 2018, arXiv 1802.04434 (signs alone)"

    def size(self, values: int) -> int:
        """Return the bytes of the signs and of one float32."""
        return FLOAT.itemsize + bytes_for(values)

    def keeps(self, values: int) -> float:
        """Return delta: |x|_1^2 / (P |x|^2), which is smallest if only one value is not 0."""
        return 1.0 / values

    def _parts(self, rows: Floats, random: np.random.Generator) -> Parts:
        del random
        return np.abs(rows).mean(1, dtype=np.float64, keepdims=True).astype(np.float32), rows >= 0

    def _expand(self, parts: Parts, values: int) -> Floats:
        del values
        magnitudes, is_positive = parts
        return np.where(is_positive, magnitudes, -magnitudes)

    def _pack(self, parts: Parts, values: int) -> bytes:
        del values
        magnitude, (is_positive,) = parts  # of a single row
        return magnitude.astype(FLOAT).tobytes() + pack(is_positive.astype(np.int64), 1)

    def _unpack(self, payload: bytes, values: int, random: np.random.Generator) -> Parts:
        del random
        norm = np.frombuffer(payload[: FLOAT.itemsize], FLOAT)
        if not norm[0] >= 0:
            raise Malformed(f"{self.name}: a mean magnitude below 0")
        return norm[None], unpack(payload[FLOAT.itemsize :], values, 1)[None] == 1


# A compressor that sends matrices as products of two thin ones.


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
        remaining = iter(parts)  # one part for a tensor that was sent unchanged, and two factors for a matrix
        for place, sides in self._tensors():
            if sides is None:
                made[:, place] = next(remaining)
            else:
                left = next(remaining)
                right = next(remaining)
                made[:, place] = (left @ right.transpose(0, 2, 1)).reshape(len(made), -1)
        return made

    def _pack(self, parts: Parts, values: int) -> bytes:
        del values
        return b"".join(part.astype(FLOAT).tobytes() for part in parts)

    def _unpack(self, payload: bytes, values: int, random: np.random.Generator) -> Parts:
        del values, random
        numbers = np.frombuffer(payload, FLOAT)
        start = 0
        parts = []
        for place, sides in self._tensors():
            shapes = [(side, self.rank) for side in sides] if sides else [(place.stop - place.start,)]
            for shape in shapes:
                end = start + math.prod(shape)
                parts.append(numbers[start:end].reshape(1, *shape))
                start = end
        return tuple(parts)


# Compressors by name.


COMPRESSORS: Mapping[str, type[Codec]] = MappingProxyType(
    {kind.name: kind for kind in (Identity, RandK, TopK, Quantize, SignNorm, LowRank)}
)
"""Compressors by the name that scenarios use. Their options are the fields of the dataclass, except `shapes`."""


def compressor(name: str, shapes: Sequence[tuple[int, ...]], **options: object) -> Codec:
    """Make a compressor for vectors that hold tensors of the given shapes one after another.

    Options that this compressor does not have are ignored.

    Raises:
        InvalidConfig: the name is unknown, or an option is out of range.
    """
    if name not in COMPRESSORS:
        raise InvalidConfig(f"unknown compressor {name!r}; choose one of {', '.join(COMPRESSORS)}")
    fields = [field.name for field in dataclasses.fields(cast(Any, COMPRESSORS[name]))]
    return COMPRESSORS[name](
        **{key: value for key, value in (options | {"shapes": tuple(shapes)}).items() if key in fields}
    )
