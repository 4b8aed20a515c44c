"""The optional compiled inner loops of secure aggregation and of noise, `_loops.c`.

They pass over memory once, where numpy does so for each operation and has no fast product of integer matrices. If they
were not built, each caller computes the same result with numpy.
"""

from importlib import import_module
from typing import Any, Protocol, cast

import numpy as np
from numpy.typing import NDArray

from p2pfl.core.arrays import extremes
from p2pfl.core.cores import over_parts, parts_for

Array = NDArray[Any]
LINE_BYTES = 64
"""The size of a cache line."""
_MAX_UNALIGNED_BYTES = 1 << 15
"""Up to this size, asking for an array's address takes longer than aligning it could save."""
PARTS = 4
"""The most parts that `Loops.add` takes."""
MASKS = 16
"""The most keys that `Loops.mask` takes."""


class Loops(Protocol):
    """Arithmetic on contiguous arrays of words and float32 values, without the interpreter lock.

    `size` is that of a word: 4, 2 or 1 bytes. Each function raises `ValueError` if lengths do not fit each other, and
    then changes nothing.
    """

    def read_ahead(self, data: memoryview, /) -> None:
        """Load bytes into the cache before BLAKE3 hashes them, on processors of AMD; elsewhere do nothing.

        BLAKE3 reads 16 places at a time. Measured: reading them in order first saves 15 % of the time on an AMD EPYC,
        and costs 25 % more on an Intel Xeon.
        """

    def magnitude(self, values: Array, /) -> float:
        """See the function `magnitude`."""

    def distance(self, left: Array, right: Array, /) -> float:
        """Return the squared L2 distance, summed in float64. Its last bits can differ from numpy's."""

    def encode(self, size: int, out: Array, values: Array, factor: float, largest: float, /) -> None:
        """Write the words clip(round(values * factor), -largest, largest), computed in float32."""

    def residual(self, values: Array, factor: float, largest: float, unit: float, /) -> None:
        """Subtract from each value its word (see `encode`) times `unit`, computed in float64."""

    def add(self, total: Array, /, *parts: tuple[int, Array]) -> None:
        """Add 1 to `PARTS` parts, each a sign and words, to `total`, modulo 2^32."""

    def bind(self, library: str, /) -> bool:
        """Let `mask` use the libgcrypt that was loaded and initialized under this name; return whether it will."""

    def mask(
        self,
        size: int,
        out: Array,
        algorithm: int,
        keys: bytes,
        is_added: bytes,
        counter: bytes,
        values: Array = ...,
        factor: float = ...,
        largest: float = ...,
        /,
    ) -> None:
        """Add keystreams to `out`.

        Args:
            size: of a word.
            out: the words.
            algorithm: libgcrypt's number of the cipher.
            keys: 1 to `MASKS` keys, one after the other.
            is_added: a byte for each key; 0 to subtract its stream.
            counter: the first counter block.
            values: if given, `encode` writes them to `out` first.
            factor: see `encode`.
            largest: see `encode`.

        Raises:
            RuntimeError: libgcrypt failed.
        """

    def multiply(self, size: int, total: Array, left: Array, words: Array, width: int, /) -> None:
        """Add the transpose of `left`, uint8 [rows, 16], times the rows of `words` to `total[:, :width]`.

        `total` has 16 rows. Those of `words` have `width` words, but the last may be shorter. `size` is 4 or 2.
        """

    def decode(
        self,
        size: int,
        out: Array,
        words: Array,
        own: Array,
        limit: int,
        step: float,
        base: Array | None = None,
        units: Array | None = None,
        /,
    ) -> float:
        """Turn the words of a sum into values, and measure how far this peer's values are from them.

        A word's *decoded* value is clip(word, -limit, limit) * step, computed in float64.

        Args:
            size: of a word.
            out: float32 [count], overwritten with decoded * units + base.
            words: [count], the sum without its masks, read as signed.
            own: float32 [count], this peer's values, which count only for the distance. It may be `out`.
            limit: the largest magnitude of a word.
            step: the value of the word 1.
            base: float32 [count], the model whose changes were summed; None for 0.
            units: float32 [count], by which the members divided their values; None for 1.

        Returns:
            The squared L2 norm of (own - decoded) * units. Without these loops, `decode_into` in `masking/ring.py` sums
            it with numpy in another order, so the last bits can differ.
        """

    def draw(
        self,
        out: Array,
        higher: Array,
        columns: Array,
        uniform: Array,
        high: Array,
        alias: Array,
        base: int,
        tail: int,
        /,
    ) -> bool:
        """Write `higher` * `base` plus a digit of noise, int64 [count]; see `Gaussian._draw`.

        Returns:
            False if a number in `uniform` equals its threshold. Then `out` is of no use.
        """


def _load() -> Loops | None:
    try:
        module = import_module("p2pfl.crypto._loops")
    except ImportError:
        return None
    # A source folder may still have what was built from an earlier version.
    is_complete = all(hasattr(module, name) for name in vars(Loops) if not name.startswith("_"))
    return cast(Loops, module) if is_complete else None


_COMPILED = _load()


def compiled(*values: Array) -> Loops | None:
    """Return the loops; None if they are missing, or if any of `values` is not contiguous float32."""
    are_suitable = all(each.dtype == np.float32 and each.flags.c_contiguous for each in values)
    return _COMPILED if are_suitable else None


def magnitude(values: NDArray[np.float32]) -> np.float32:
    """Return the largest absolute value of `values` [n]; 0 if there is none, and NaN if any value is."""
    loops = compiled(values)
    if loops is None:
        return np.float32(float(np.abs(extremes(values)).max()))
    if (parts := parts_for(values.nbytes)) == 1:
        return np.float32(loops.magnitude(values))
    return np.float32(float(np.max(over_parts(lambda part: loops.magnitude(values[part]), len(values), parts))))


def aligned(rows: int, columns: int, word: np.dtype[Any]) -> Array:
    """Return a new array [rows, columns]. A large one begins at a cache line, so that no load spans two lines."""
    whole = np.empty(rows * columns * word.itemsize + LINE_BYTES, np.uint8)
    begin = 0
    if whole.size > _MAX_UNALIGNED_BYTES:
        address = whole.ctypes.data
        begin = -address % LINE_BYTES  # the bytes up to the next multiple of `LINE_BYTES`
    return np.ndarray((rows, columns), word, whole, begin)


def add_words(total: Array, parts: list[tuple[int, Array]]) -> None:
    """Add parts, each +1 or -1 and words like those of `total`, to these contiguous unsigned words of any size."""

    def add(place: slice) -> None:
        _add_words(total[place], [(sign, words[place]) for sign, words in parts])

    if (shares := parts_for(total.nbytes)) == 1:
        _add_words(total, parts)
    else:
        over_parts(add, len(total), shares)


def _add_words(total: Array, parts: list[tuple[int, Array]]) -> None:
    if _COMPILED is not None and total.itemsize == 4:
        for first in range(0, len(parts), PARTS):
            _COMPILED.add(total, *parts[first : first + PARTS])
        return
    for sign, words in parts:
        operation = np.add if sign > 0 else np.subtract
        operation(total, words, out=total)
