"""Random linear checks of a sum: they detect a wrong sum of vectors without revealing the vectors.

The member that sums a chunk could lie about the result. So each member computes the `checksums` of its chunk and hides
them under `pads`, which cancel in the sum. All compare the total (`add_up`) with the checksums of the claimed result.

**Method.** The words x of a chunk, modulo 2^b, are padded with zeros and arranged as a matrix X with rows of W words.
They are multiplied by two random matrices, modulo 2^b:

    Y = A X            A: CHECKSUMS x rows, entries of 8 bits
    P = B vec(Y)       B: CHECKSUMS x (CHECKSUMS W), entries of 32 bits

P is linear in x. So the sum of the members' checksums must equal the checksum of the sum.

**Probability of missing an error.** Let the matrix E be the claimed sum minus the correct one. It is missed if A E = 0,
or if B maps A E to 0. Let 2^k be the highest power of two that divides all entries of E, so that some entry E_ij is 2^k
times an odd number.

1. For a row a of A, entry j of a E is a_i E_ij plus terms without a_i. Whatever these terms are, it is 0 modulo 2^b for
   at most one value of a_i modulo 2^(b - k).
2. a_i has 8 random bits, so it has that value with a probability of at most 2^-m, where m = min(8, b - k).
3. The rows are independent, so A E = 0 with a probability of at most 2^(-CHECKSUMS m). The same argument holds for B.

The worst case is m = 1, an error only in the highest bit of the words. Each matrix then misses it with a probability of
at most 2^-CHECKSUMS, which makes 2^(1 - CHECKSUMS) for both. An odd error in words of 32 bits has m = 8, and is missed
with a probability of about 2^-128.

**Speed.** A single matrix with a random word for each word of x would cost more than everything else. With two
matrices, x is read once and A is small. `checksum_product.py` computes Y, which is nearly all the work.

The header is not multiplied. Its four words are sent as they are, in front of P.
"""

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

from p2pfl.core.canonical import canonical
from p2pfl.core.errors import LocalError
from p2pfl.core.machine import Bytes
from p2pfl.crypto.masking.checksum_product import WordMatrix, product
from p2pfl.crypto.masking.layout import Layout
from p2pfl.crypto.masking.masker import Masker
from p2pfl.crypto.masking.masks import Mask
from p2pfl.crypto.masking.sum_header import HEADER_BYTES, HEADER_WORD
from p2pfl.crypto.suite import Suite

CHECKSUMS = 16
"""With 16 rows, each wrong sum goes unnoticed with a probability of at most 2^-15."""
CHECKSUM_BYTES = HEADER_BYTES + 4 * CHECKSUMS
"""The length of what `checksums` returns for a chunk."""
_MIN_WIDTH, _MAX_WIDTH = 16, 512
"""The limits of W. Measured: 256 to 1024 are equally fast. Small chunks have shorter rows, so that B does not become
much larger than the chunk."""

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
        y = product(a_transposed, _word_matrix(source, count, word_bytes)).astype(np.uint32)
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


def _word_matrix(source: Source, count: int, word_bytes: int) -> WordMatrix:
    """Return X: the `count` words that follow the header of a chunk."""
    stored = source.chunk[HEADER_BYTES:] if isinstance(source, _Stored) else None
    return WordMatrix(lambda offset, out: source(HEADER_BYTES + offset, out), count, word_bytes, _width(count), stored)


def _header(source: Source) -> bytes:
    header = bytearray(HEADER_BYTES)
    source(0, memoryview(header))
    return bytes(header)


def _width(count: int) -> int:
    """Return W for a chunk of `count` words. It is a multiple of 4, so that B's rows begin at cipher blocks."""
    for_64_rows = count // 64
    multiple_of_4 = for_64_rows - for_64_rows % 4
    return max(_MIN_WIDTH, min(_MAX_WIDTH, multiple_of_4))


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
