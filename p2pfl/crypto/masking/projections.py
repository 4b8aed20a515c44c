"""Random projections of a vector of words: a few numbers that show how long the vector is, and little else.

**Method.** The words x of a chunk are arranged as a matrix X with rows of `WIDTH` words, and multiplied by two random
matrices with entries of -1, 0, 0 and 1, each with the same probability:

    Y = A X            A: PROJECTIONS x rows
    z = B vec(Y)       B: PROJECTIONS x (PROJECTIONS WIDTH)

All chunks have the same B. So z is a linear function of the whole vector, and the projections of chunks add up to it,
as those of vectors do. This is the two-fold use of Achlioptas' projection (J. Comput. Syst. Sci. 66, 2003).

**Length.** The expected value of |z|^2 is (PROJECTIONS / 2)^2 |x|^2. Mostly |z|^2 varies like a chi-squared variable
with PROJECTIONS degrees of freedom. With 32 of them, `length` is above 1.75 |x| with a probability of about 1e-8, and
below |x| / 2 with one of about 5e-6.

**Words.** Everything is computed modulo 2^32. For a vector that is too long for that, z is random, and not short. That
needs the zeros: with entries of 1 and -1 only, an even number of words of 2^31 would cancel for certain.
"""

from collections.abc import Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from p2pfl.crypto.masking.checksums import Source
from p2pfl.crypto.masking.layout import Layout
from p2pfl.crypto.masking.sum_header import HEADER_BYTES
from p2pfl.crypto.suite import Suite

PROJECTIONS = 32
"""The length of z."""
PROJECTION_BYTES = 4 * PROJECTIONS
WIDTH = 512
_ROWS, _BLOCK_ROWS = 128, 32
"""The rows that are read at a time, and multiplied at a time, so that OpenBLAS starts no threads."""
_MIXER_BYTES = PROJECTIONS * PROJECTIONS * WIDTH // 4
"""The bits of B come first in the stream of random bits, then those of the chunks' A."""

Words = NDArray[np.uint32]


def project(suite: Suite, layout: Layout, index: int, key: bytes, parts: Sequence[tuple[int, Source]]) -> Words:
    """Return the projection of a linear combination of several versions of one chunk.

    Args:
        suite: the charter's suite.
        layout: how the vector is cut, into words of 32 bits.
        index: the number of the chunk.
        key: from which the matrices are expanded, `suite.key_bytes` long.
        parts: each version of the chunk with its factor.

    Returns:
        uint32 [PROJECTIONS], modulo 2^32.
    """
    place = layout.chunk(index)
    random = suite.keystream(key)
    # `words` is a piece of X, `total` adds up Y, and `mixer` has the bits of B. An entry takes a quarter of a byte.
    count = place.count
    data = np.empty(_ROWS * WIDTH, "<u4")
    total = np.zeros((PROJECTIONS, WIDTH))
    words = np.empty(_ROWS * WIDTH, np.uint32)
    floats = np.empty((_ROWS, WIDTH))
    bits: NDArray[np.uint8] = np.empty(_ROWS * PROJECTIONS // 4, np.uint8)
    begin = _MIXER_BYTES + place.position
    for first in range(0, count, _ROWS * WIDTH):
        size = min(_ROWS * WIDTH, count - first)
        words[:] = 0
        for factor, source in parts:
            source(HEADER_BYTES + 4 * first, data[:size].view(np.uint8).data)
            if factor != 1:
                np.multiply(data[:size], np.uint32(factor % 2**32), out=data[:size])
            np.add(words[:size], data[:size], out=words[:size])
        floats.reshape(-1)[:] = words.view(np.int32)
        random.expand_into(begin + first // WIDTH * PROJECTIONS // 4, bits.data)
        entries = _entries(bits).reshape(_ROWS, PROJECTIONS).T
        for low in range(0, -(-size // WIDTH), _BLOCK_ROWS):
            total += entries[:, low : low + _BLOCK_ROWS] @ floats[low : low + _BLOCK_ROWS]
    # |x| <= 2^31, and a chunk has less than 2^22 rows, so the sums are exact.
    mixed = np.mod(total, 2.0**32).reshape(-1)
    mixer = np.empty(_MIXER_BYTES, np.uint8)
    random.expand_into(0, mixer.data)
    projected = _entries(mixer).reshape(PROJECTIONS, -1) @ mixed
    projection: Words = np.mod(projected, 2.0**32).astype(np.uint32)
    return projection


def _entries(random: NDArray[np.uint8]) -> NDArray[Any]:
    """Return a matrix entry for each two random bits: the first less the second."""
    bits = np.unpackbits(random).view(np.int8)
    return np.subtract(bits[0::2], bits[1::2], dtype=np.float64)


def add_up(projections: Sequence[Words]) -> Words:
    """Return the projection of a sum of vectors, or of a vector whose chunks have these projections."""
    total: Words = np.zeros(PROJECTIONS, np.uint32)
    for each in projections:
        total += each
    return total


def length(projection: NDArray[Any]) -> float:
    """Return about how long a vector of words is, from its projection, uint32 [PROJECTIONS]."""
    return float(np.linalg.norm(projection.view(np.int32).astype(np.float64))) / (PROJECTIONS / 2)
