"""Compressors that send only some of a vector's values. Receivers set the others to 0.

A `Codec` compresses the vectors of n peers at once, as `rows` [n, values]; `values` is always the length of a vector.
`_parts` selects what is sent, and `_expand` rebuilds the rows from that. `_pack` and `_unpack` convert the parts of a
single row to bytes and back. Here the parts are two arrays [n, count]: the `kept` values, and their
positions, `places`.
"""

from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from p2pfl.core.errors import InvalidConfig, Malformed
from p2pfl.lab.theory.compressors.codec import FLOAT, Codec, Floats, Parts
from p2pfl.lab.theory.compressors.packing import bits_for, bytes_for, pack, unpack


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

    def _expand(self, parts: Parts, values: int) -> Floats:
        kept, places = parts
        rows = np.zeros((len(kept), values), np.float32)
        np.put_along_axis(rows, places, kept, axis=1)
        return rows


@dataclass(frozen=True)
class RandK(_Sparse):
    """Sends the values at random positions. All peers draw the same positions from a seed, so these are not sent."""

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

    def _pack(self, parts: Parts, values: int) -> bytes:
        del values
        kept, _places = parts
        return kept.astype(FLOAT).tobytes()

    def _unpack(self, payload: bytes, values: int, random: np.random.Generator) -> Parts:
        kept = np.frombuffer(payload, FLOAT)
        return kept[np.newaxis], self.places(values, random)[np.newaxis]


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
        bits_as_numbers = count * bits_for(values)
        bits_as_mask = values
        return FLOAT.itemsize * count + bytes_for(min(bits_as_numbers, bits_as_mask))

    def _parts(self, rows: Floats, random: np.random.Generator) -> Parts:
        del random
        values = rows.shape[1]
        left_out = values - self.count(values)
        last_left_out = max(0, left_out - 1)  # If none is left out, any position will do.
        smallest_first = np.argpartition(np.abs(rows), last_left_out, axis=1)
        places = np.sort(smallest_first[:, left_out:], axis=1)
        return np.take_along_axis(rows, places, axis=1), places

    def _pack(self, parts: Parts, values: int) -> bytes:
        kept, (places,) = parts  # of a single row
        bits_per_place = bits_for(values)
        if len(places) * bits_per_place < values:
            return kept.astype(FLOAT).tobytes() + pack(places, bits_per_place)
        mask = np.zeros(values, np.int64)
        mask[places] = 1
        return kept.astype(FLOAT).tobytes() + pack(mask, 1)

    def _unpack(self, payload: bytes, values: int, random: np.random.Generator) -> Parts:
        del random
        count = self.count(values)
        bits_per_place = bits_for(values)
        kept_bytes = FLOAT.itemsize * count
        kept = np.frombuffer(payload[:kept_bytes], FLOAT)
        if count * bits_per_place < values:
            places = unpack(payload[kept_bytes:], count, bits_per_place)
        else:
            places = np.flatnonzero(unpack(payload[kept_bytes:], values, 1))
        if len(places) != count or (np.diff(places) <= 0).any() or places[-1] >= values:
            raise Malformed(f"{self.name}: the positions are not {count} ascending numbers below {values}")
        return kept[np.newaxis], places[np.newaxis]
