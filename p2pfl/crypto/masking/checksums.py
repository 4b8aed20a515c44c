"""Random linear checks of a sum: they detect a wrong sum of vectors without revealing the vectors.

Members sum masked vectors of b-bit integers, the *words*. A vector is cut into *chunks*, and each chunk begins with a
*header* of four 32-bit words, such as the member's weight. One member sums a chunk for all, and could lie about the
result. So each member computes the `checksums` of its chunk and hides them under `pads`, which cancel in the sum. All
then compare the total (`add_up`) with the checksums of the claimed result.

**Method.** The words x of a chunk, modulo 2^b, are padded with zeros and arranged as a matrix X with rows of W words.
They are multiplied by two random matrices, modulo 2^b:

    Y = A X            A: CHECKSUMS x rows, entries of 8 bits
    P = B vec(Y)       B: CHECKSUMS x (CHECKSUMS W), entries of 32 bits

P is linear in x. So the sum of the members' checksums must equal the checksum of the sum.

**Probability of missing an error.** Let E be the difference between the claimed and the correct sum, and 2^k the
highest power of two that divides all its entries. Then E_ij / 2^k is odd for some i, j. If (row E)_j = 0 modulo 2^b for
a row of A, the other entries of the row determine the lowest min(8, b - k) bits of its entry i. The rows are
independent, so Y(E) = 0 with probability at most 2^(-CHECKSUMS min(8, b - k)). The same argument holds for B.
Together the probability is at most 2^(1 - CHECKSUMS). That is the worst case, an error only in the highest bit of the
words, which a single row misses half of the time. An odd error in words of 32 bits is missed with a probability of
about 2^-128.

**Speed.** A single matrix with a random word for each word of x would cost more than everything else. With two
matrices, x is read once and A is small. The compiled loops of `p2pfl.crypto.loops` compute Y. If they are missing,
numpy does so, exactly, in float64: A has entries of 8 bits, |x| <= 2^31, and the sum over 2^13 rows is below 2^53.

The header is not multiplied. Its four words are sent as they are, in front of P.
"""

import math
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

from p2pfl.core.canonical import canonical
from p2pfl.core.errors import LocalError
from p2pfl.core.machine import Bytes
from p2pfl.crypto.loops import LINE_BYTES, aligned, compiled
from p2pfl.crypto.masking.layout import Layout
from p2pfl.crypto.masking.masker import Masker
from p2pfl.crypto.masking.masks import Mask
from p2pfl.crypto.masking.sum_header import HEADER_BYTES, HEADER_WORD
from p2pfl.crypto.suite import Suite

CHECKSUMS = 16
"""With 16 rows, each wrong sum goes unnoticed with a probability of at most 2^-15."""
CHECKSUM_BYTES = HEADER_BYTES + 4 * CHECKSUMS
"""The length of what `checksums` returns for a chunk."""
_MIN_WIDTH, _USUAL_WIDTH = 16, 512
"""The words in a row. Measured: 256 to 1024 are equally fast. Small chunks have shorter rows, so that B does not become
much larger than the chunk."""
_PIECE_WORDS = 3 << 16
"""X is read in *pieces* of so many words. That is few enough for sums that are exact in float64, and for malloc to
reuse the buffer instead of mapping it anew (see `p2pfl.node.memory.LARGE`)."""
_BLOCK_ROWS, _BLOCK_WORDS = 1 << 8, 1 << 14
"""What numpy multiplies at a time. For larger blocks OpenBLAS starts more threads, which mostly wait and take six times
the CPU time."""

Source = Callable[[int, memoryview], None]
"""`source(offset, out)` fills `out` with a chunk's bytes from `offset` on, a multiple of 16. So a chunk can be computed
piece by piece, and need not be in memory as a whole. `words_of` and `unmasked` make sources."""


@dataclass(frozen=True, slots=True, eq=False, repr=False)
class _Stored:
    """A source whose bytes are in memory, so that they can be read without a copy."""

    chunk: Bytes

    def __call__(self, offset: int, out: memoryview) -> None:
        out[:] = self.chunk[offset : offset + len(out)].data


def checksums(suite: Suite, layout: Layout, index: int, challenge: bytes, sources: Sequence[Source]) -> list[bytes]:
    """Return the headers and checksums of several versions of one chunk, with the same random matrices.

    Args:
        suite: the cipher suite.
        layout: how the vector is cut.
        index: the number of the chunk.
        challenge: the cipher key from which the matrices are expanded, `suite.key_bytes` long; for this chunk only.
        sources: the versions of the chunk, for example one for each member.

    Returns:
        `CHECKSUM_BYTES` for each source: the header, then the checksums as little-endian 32-bit words.
    """
    word_bytes = layout.bits // 8
    count = layout.chunk(index).count
    a_transposed, b = _matrices(suite, challenge, count)
    results = []
    for source in sources:
        y = _first_product(source, a_transposed, count, word_bytes).astype(np.uint32)
        p = np.einsum("ij,j->i", b, y.reshape(-1)) & _low_bits(layout.bits)
        results.append(_header(source) + p.astype("<u4").tobytes())
    return results


def _matrices(suite: Suite, challenge: bytes, count: int) -> tuple[Bytes, NDArray[Any]]:
    """Return the transpose of A, uint8 [rows, CHECKSUMS], and B, uint32 [CHECKSUMS, CHECKSUMS W], for `count` words."""
    width = _width(count)
    rows = math.ceil(count / width)
    b_bytes = CHECKSUMS * CHECKSUMS * width * 4
    random = np.empty(b_bytes + rows * CHECKSUMS, np.uint8)
    suite.keystream(challenge).expand_into(0, random.data)
    b = random[:b_bytes].view("<u4").reshape(CHECKSUMS, -1)
    a_transposed = random[b_bytes:].reshape(-1, CHECKSUMS)
    return a_transposed, b


def _first_product(source: Source, a_transposed: Bytes, count: int, word_bytes: int) -> NDArray[Any]:
    """Return Y = A X, [CHECKSUMS, W], where X has the `count` words of `source`."""
    loops = compiled()
    if loops is None:
        return _first_product_by_numpy(source, a_transposed, count, word_bytes)
    width = _width(count)
    loop_bytes = max(2, word_bytes)  # The loops take at least 16 bits, so words of one byte are widened.
    y = _zeros(width, loop_bytes)
    if isinstance(source, _Stored) and loop_bytes == word_bytes:  # The loops can read the chunk in place.
        loops.multiply(loop_bytes, y, a_transposed, source.chunk[HEADER_BYTES:], width)
    else:
        for factors, piece in _pieces(source, a_transposed, count, word_bytes):
            words = piece if loop_bytes == word_bytes else piece.astype(np.uint16)
            loops.multiply(loop_bytes, y, factors, words, width)
    return y[:, :width]


def _first_product_by_numpy(source: Source, a_transposed: Bytes, count: int, word_bytes: int) -> NDArray[Any]:
    """Return `_first_product` without the compiled loops."""
    width = _width(count)
    y = _zeros(width, word_bytes=4)[:, :width]
    for factors, piece in _pieces(source, a_transposed, count, word_bytes):
        _multiply(y, factors, piece.view(f"<i{word_bytes}"))
    return y


def _zeros(width: int, word_bytes: int) -> NDArray[Any]:
    """Return zeros for Y, with a spare cache line in each row: rows a power of two apart compete for the cache."""
    zeros = aligned(CHECKSUMS, width + LINE_BYTES // word_bytes, np.dtype(f"u{word_bytes}"))
    zeros.fill(0)
    return zeros


def _pieces(source: Source, a_transposed: Bytes, count: int, word_bytes: int) -> Iterator[tuple[Bytes, Bytes]]:
    """Yield some rows of `a_transposed`, and the bytes of the same rows of X. Each piece overwrites the last."""
    width = _width(count)
    row_bytes = width * word_bytes
    rows_at_once = max(1, min(_PIECE_WORDS // width, len(a_transposed)))
    buffer: Bytes = aligned(1, rows_at_once * row_bytes, np.dtype(np.uint8))[0]
    for first_row in range(0, len(a_transposed), rows_at_once):
        offset = first_row * row_bytes
        remaining_bytes = count * word_bytes - offset
        piece = buffer[:remaining_bytes]  # the whole buffer, except for the last piece
        source(HEADER_BYTES + offset, piece.data)
        yield a_transposed[first_row : first_row + rows_at_once], piece


def _multiply(y: NDArray[np.uint32], a_transposed: Bytes, words: NDArray[Any]) -> None:
    """Add A X to `y` with numpy, in blocks. `words` are signed, and are the rows of X, one after the other."""
    width = y.shape[1]
    buffer = np.empty((min(_BLOCK_ROWS, len(a_transposed)), width))
    exact = np.zeros(y.shape)
    product = np.empty(y.shape)
    for first in range(0, len(a_transposed), _BLOCK_ROWS):
        a = a_transposed[first : first + _BLOCK_ROWS].T.astype(np.float64)  # [CHECKSUMS, rows]
        x = buffer[: a.shape[1]]  # [rows, W]
        block = words[first * width : (first + _BLOCK_ROWS) * width]
        flat_x = x.reshape(-1)
        flat_x[: block.size] = block
        flat_x[block.size :] = 0  # pads the last row of X
        columns_at_once = _BLOCK_WORDS // len(x)
        for first_column in range(0, width, columns_at_once):
            columns = slice(first_column, first_column + columns_at_once)
            np.matmul(a, x[:, columns], out=product[:, columns])
        exact += product
    y += exact.astype(np.int64).astype(np.uint32)  # The cast reduces modulo 2^32, faster than `np.mod`.


def _header(source: Source) -> bytes:
    header = bytearray(HEADER_BYTES)
    source(0, memoryview(header))
    return bytes(header)


def _width(count: int) -> int:
    """Return the words in a row for a chunk of `count` words: a multiple of 4, so B's rows begin at cipher blocks."""
    for_64_rows = count // 64
    multiple_of_4 = for_64_rows - for_64_rows % 4
    return max(_MIN_WIDTH, min(_USUAL_WIDTH, multiple_of_4))


def words_of(chunk: Bytes) -> Source:
    """Return a source for the bytes of a chunk, uint8 [size]."""
    return _Stored(np.ascontiguousarray(chunk))


def unmasked(suite: Suite, layout: Layout, index: int, chunk: Bytes, masks: Sequence[Mask]) -> Source:
    """Return a source for the bytes of a chunk, uint8 [size], with `masks` added to them.

    Each mask has a sign. So a caller takes a mask off a chunk by passing it with the opposite sign.

    Raises:
        LocalError: the chunk has the wrong length.
    """
    span = layout.chunk(index)
    if len(chunk) != span.size:
        raise LocalError(f"chunk {index} must have {span.size} bytes, got {len(chunk)}")
    masker = Masker(suite, masks)
    word = np.dtype(f"<u{layout.bits // 8}")

    def write(offset: int, out: memoryview) -> None:
        out[:] = chunk[offset : offset + len(out)].data
        if offset == 0:  # The header is always read by itself, and has words of its own size.
            masker.add_to_header(np.frombuffer(out, HEADER_WORD), span.position)
        else:
            masker.add(np.frombuffer(out, word), span.position + offset)

    return write


def pads(suite: Suite, challenge: bytes, masks: Sequence[Mask]) -> bytes:
    """Return what a member adds to its checksums to hide them: a short mask for each pair of members.

    Args:
        suite: the cipher suite.
        challenge: the key that `checksums` used; it must never be used again.
        masks: the member's pair masks, with its signs.

    Returns:
        `CHECKSUM_BYTES`. In the sum over all members the pads cancel.
    """
    total: NDArray[Any] = np.zeros(CHECKSUM_BYTES // 4, "<u4")
    info = canonical(["p2pfl/audit-pad/1", suite.name])
    for mask in masks:
        pad = np.frombuffer(suite.hkdf(mask.key, challenge, info, CHECKSUM_BYTES), "<u4")
        if mask.sign > 0:
            total += pad
        else:
            total -= pad
    return total.tobytes()


def add_up(bits: int, parts: Sequence[bytes]) -> bytes:
    """Return the sum of members' checksums or pads, for a ring of `bits` bits."""
    total: NDArray[Any] = np.zeros(CHECKSUM_BYTES // 4, "<u4")
    for each in parts:
        total += np.frombuffer(each, "<u4")
    total[HEADER_BYTES // 4 :] &= _low_bits(bits)  # The header's words keep all their 32 bits.
    return total.tobytes()


def _low_bits(bits: int) -> np.uint32:
    return np.uint32((1 << bits) - 1)
