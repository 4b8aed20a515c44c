"""Random projections: a few numbers that show the L2 norm of a masked update, and little else.

**Method.** The words x of a chunk are arranged as a matrix X with rows of `WIDTH` words, and multiplied by two random
matrices with entries of -1, 0, 0 and 1, each with the same probability:

    Y = A X            A: PROJECTIONS x rows
    z = B vec(Y)       B: PROJECTIONS x (PROJECTIONS WIDTH)

Each chunk has its own A, and all have the same B. The projection of a whole vector is the sum of its chunks' z. It is
linear, so the projection of a sum of vectors is the sum of their projections. Each of the two products is a projection
of Achlioptas (J. Comput. Syst. Sci. 66, 2003).

**Length.** The expected value of |z|^2 is (PROJECTIONS / 2)^2 |x|^2. Mostly |z|^2 varies like a chi-squared variable
with PROJECTIONS degrees of freedom. With 32 of them, `length` is above 1.75 |x| with a probability of about 1e-8, and
below |x| / 2 with one of about 5e-6.

**Words.** Everything is computed modulo 2^32. For a vector that is too long for that, z is random, and not short. That
needs the zeros: with entries of 1 and -1 only, an even number of words of 2^31 would cancel for certain.
"""

import math
from collections.abc import Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from p2pfl.crypto.masking.checksums import Source
from p2pfl.crypto.masking.layout import Layout, Span
from p2pfl.crypto.masking.sum_header import HEADER_BYTES
from p2pfl.crypto.suite import Keystream, Suite

PROJECTIONS = 32
"""The length of z."""
PROJECTION_BYTES = 4 * PROJECTIONS
WIDTH = 512
_ROWS, _BLOCK_ROWS = 128, 32
"""The rows that are read at a time, and multiplied at a time, so that OpenBLAS starts no threads."""
_ENTRIES_PER_BYTE = 4
_B_BYTES = PROJECTIONS * PROJECTIONS * WIDTH // _ENTRIES_PER_BYTE
"""The bits of B come first in the stream of random bits, then those of the chunks' A."""
_A_BYTES_PER_ROW = PROJECTIONS // _ENTRIES_PER_BYTE
"""The random bytes of the column of A that multiplies one row of X."""

Words = NDArray[np.uint32]


def project(suite: Suite, layout: Layout, index: int, key: bytes, parts: Sequence[tuple[int, Source]]) -> Words:
    """Return the projection of one chunk of a linear combination of vectors.

    For example, an update is the trained model less the old one, so its `parts` are `[(1, trained), (-1, old)]`.

    Args:
        suite: the ciphers that the charter names.
        layout: how vectors are cut into chunks.
        index: the number of the chunk.
        key: the seed of the matrices A and B, `suite.key_bytes` long.
        parts: for each vector its factor and a `Source`: a function that copies the bytes of its chunk, from a given
            offset on, into a buffer. A chunk's bytes are a header and then the words.

    Returns:
        uint32 [PROJECTIONS], modulo 2^32.
    """
    random = suite.keystream(key)
    y = np.mod(_first_product(random, layout.chunk(index), parts), 2.0**32)
    b_bits = np.empty(_B_BYTES, np.uint8)
    random.expand_into(0, b_bits.data)
    b = _entries(b_bits).reshape(PROJECTIONS, -1)
    z: Words = np.mod(b @ y.reshape(-1), 2.0**32).astype(np.uint32)
    return z


def _first_product(random: Keystream, chunk: Span, parts: Sequence[tuple[int, Source]]) -> NDArray[np.float64]:
    """Return Y = A X, [PROJECTIONS, WIDTH]. X is read `_ROWS` rows at a time, so it is never in memory as a whole.

    The float64 result is exact, because each word is at most 2^31 in size, and a chunk has less than 2^22 rows.
    """
    y = np.zeros((PROJECTIONS, WIDTH))
    # These buffers hold `_ROWS` rows of X, and the columns of A that belong to them.
    words = np.empty(_ROWS * WIDTH, np.uint32)
    scratch = np.empty(_ROWS * WIDTH, "<u4")
    x = np.empty((_ROWS, WIDTH))
    a_bits: NDArray[np.uint8] = np.empty(_ROWS * _A_BYTES_PER_ROW, np.uint8)
    # A chunk's A begins at the chunk's own byte offset, counted from the end of B. The A has fewer bytes than its
    # chunk, so no two chunks use the same random bits.
    a_position = _B_BYTES + chunk.position
    for first in range(0, chunk.count, words.size):  # `first` and `count` are in words
        count = min(words.size, chunk.count - first)
        words[:] = 0  # After the chunk's end, X is padded with zeros.
        _add_parts(words[:count], parts, HEADER_BYTES + 4 * first, scratch[:count])
        x.reshape(-1)[:] = words.view(np.int32)
        first_row = first // WIDTH
        random.expand_into(a_position + first_row * _A_BYTES_PER_ROW, a_bits.data)
        a = _entries(a_bits).reshape(_ROWS, PROJECTIONS).T
        for row in range(0, math.ceil(count / WIDTH), _BLOCK_ROWS):
            y += a[:, row : row + _BLOCK_ROWS] @ x[row : row + _BLOCK_ROWS]
    return y


def _add_parts(words: Words, parts: Sequence[tuple[int, Source]], offset: int, scratch: Words) -> None:
    """Add to `words` each part's words from the byte `offset` on, times its factor. `scratch` is as long as they."""
    for factor, source in parts:
        source(offset, scratch.view(np.uint8).data)
        if factor != 1:
            scratch *= np.uint32(factor % 2**32)
        words += scratch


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
