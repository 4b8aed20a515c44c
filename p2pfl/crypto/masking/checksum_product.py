"""The matrix product Y = A X modulo a power of two, which takes most of the time of `checksums.py`.

A is a small random matrix of bytes, [checksums, rows]. X is a vector of words, arranged as [rows, width]. Only as many
low bits of Y are valid as a word has.

The compiled loops of `p2pfl.crypto.loops` compute the product. If they are not built, numpy does so in float64. That is
exact: A has entries of 8 bits, a signed word is at most 2^31, and so a sum over 2^13 rows stays below 2^53.
"""

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

from p2pfl.core.machine import Bytes
from p2pfl.crypto.loops import LINE_BYTES, aligned, compiled

_PIECE_WORDS = 3 << 16
"""X is read in *pieces* of so many words. That is few enough for sums that are exact in float64, and for malloc to
reuse the buffer instead of mapping it anew (see `p2pfl.node.memory.LARGE`)."""
_BLOCK_ROWS, _BLOCK_WORDS = 1 << 8, 1 << 14
"""The most rows and words of X in one matrix product of numpy. For larger blocks OpenBLAS starts more threads, which
mostly wait and take six times the CPU time."""


@dataclass(frozen=True, slots=True, eq=False, repr=False)
class WordMatrix:
    """The matrix X, row by row. Missing words at the end of the last row count as zeros.

    Attributes:
        read: `read(offset, out)` fills `out` with the words' bytes from `offset` on.
        count: the number of words.
        word_bytes: the size of a word: 1, 2 or 4.
        width: the number of words in a row.
        stored: all the bytes, if they are in memory; None if `read` computes them.
    """

    read: Callable[[int, memoryview], None]
    count: int
    word_bytes: int
    width: int
    stored: Bytes | None


def product(a_transposed: Bytes, x: WordMatrix) -> NDArray[Any]:
    """Return Y = A X as unsigned integers [checksums, width], for the transpose of A, uint8 [rows, checksums]."""
    loops = compiled()
    if loops is None:
        return _product_by_numpy(a_transposed, x)
    if x.word_bytes == 1:  # The loops take words of at least two bytes, so these are widened.
        y = _zeros(a_transposed, x, word_bytes=2)
        for factors, piece in _pieces(a_transposed, x):
            loops.multiply(2, y, factors, piece.astype(np.uint16), x.width)
    else:
        y = _zeros(a_transposed, x, x.word_bytes)
        # Words that are in memory are read in place, as a single piece.
        pieces = _pieces(a_transposed, x) if x.stored is None else iter([(a_transposed, x.stored)])
        for factors, piece in pieces:
            loops.multiply(x.word_bytes, y, factors, piece, x.width)  # adds to y
    return y[:, : x.width]


def _zeros(a_transposed: Bytes, x: WordMatrix, word_bytes: int) -> NDArray[Any]:
    """Return zeros for Y, with spare columns at the end: rows that are a power of two apart compete for the cache."""
    checksums = a_transposed.shape[1]
    spare_columns = LINE_BYTES // word_bytes
    zeros = aligned(checksums, x.width + spare_columns, np.dtype(f"u{word_bytes}"))
    zeros.fill(0)
    return zeros


def _pieces(a_transposed: Bytes, x: WordMatrix) -> Iterator[tuple[Bytes, Bytes]]:
    """Yield some rows of `a_transposed`, and the bytes of the same rows of X. Each piece overwrites the last."""
    row_bytes = x.width * x.word_bytes
    rows_at_once = max(1, min(_PIECE_WORDS // x.width, len(a_transposed)))
    buffer: Bytes = aligned(1, rows_at_once * row_bytes, np.dtype(np.uint8))[0]
    for first_row in range(0, len(a_transposed), rows_at_once):
        offset = first_row * row_bytes
        remaining_bytes = x.count * x.word_bytes - offset
        piece = buffer[:remaining_bytes]  # the whole buffer, except for the last piece
        x.read(offset, piece.data)
        yield a_transposed[first_row : first_row + rows_at_once], piece


def _product_by_numpy(a_transposed: Bytes, x: WordMatrix) -> NDArray[Any]:
    y = _zeros(a_transposed, x, word_bytes=4)[:, : x.width]
    for factors, piece in _pieces(a_transposed, x):
        exact = _float_product(factors, piece.view(f"<i{x.word_bytes}"), x.width)
        y += exact.astype(np.int64).astype(np.uint32)  # The cast reduces modulo 2^32, faster than `np.mod`.
    return y


def _float_product(a_transposed: Bytes, words: NDArray[Any], width: int) -> NDArray[np.float64]:
    """Return A X as float64 [checksums, width], block by block. The signed `words` are the rows of X in sequence."""
    rows, checksums = a_transposed.shape
    buffer = np.empty((min(_BLOCK_ROWS, rows), width))
    total = np.zeros((checksums, width))
    block_product = np.empty((checksums, width))
    for first_row in range(0, rows, _BLOCK_ROWS):
        end_row = min(first_row + _BLOCK_ROWS, rows)
        a = a_transposed[first_row:end_row].T.astype(np.float64)  # [checksums, rows of the block]
        x = buffer[: end_row - first_row]  # [rows of the block, width]
        _fill(x.reshape(-1), words[first_row * width : end_row * width])
        columns_at_once = _BLOCK_WORDS // len(x)
        for first_column in range(0, width, columns_at_once):
            columns = slice(first_column, first_column + columns_at_once)
            np.matmul(a, x[:, columns], out=block_product[:, columns])
        total += block_product
    return total


def _fill(out: NDArray[np.float64], words: NDArray[Any]) -> None:
    """Copy the words to the start of `out`, and zeros to the rest."""
    out[: words.size] = words
    out[words.size :] = 0
