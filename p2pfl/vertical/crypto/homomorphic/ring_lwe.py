"""The encrypted product by ring-LWE: one member holds a matrix M, the other holds vectors v, and the result is M v.

In vertical learning, a partner has M, made of its features, and the label holder has vectors such as residuals. M has
the shape [outputs, rows] and v the shape [rows]: in shapes, `rows` always counts the rows of the members' tables.

Below, a and a0 are public polynomials, each read as the matrix that multiplies by it. The secrets r and s have entries
-1, 0 and 1. Each e is a new small error, and top(x) is the highest 32 of 96 bits.

1. Once, the matrix's holder sends the *hint* H = M a + r a0 + e.
2. For each vector, its holder draws s and sends a *query*: the key b0 = a0 s + e, and c = top(a s + e + 2^64 v).
3. The *answer* is M c + top(r b0 + flood). A *flood* is large noise, which hides what the errors would show of secrets.
4. The vector's holder subtracts top(H s + flood). The terms with a and a0 cancel, which leaves M v and a small error.

The ring is Z[X] / (X^4096 + 1) modulo 2^96. A coefficient is three *limbs* of 32 bits, the lowest first, on the first
axis (`polynomials.py`). Every array of 32-bit words is a valid message, so only shapes have to be checked, which
the caller does. docs/design/encrypted-product.md has the parameters and the argument for security.
"""

from collections.abc import Callable
from functools import partial
from typing import Any

import numpy as np
import scipy.fft
import scipy.sparse

from p2pfl.crypto.draws import Array, Entropy
from p2pfl.crypto.suite import Suite
from p2pfl.vertical.crypto.homomorphic.noise import Noise
from p2pfl.vertical.crypto.homomorphic.polynomials import (
    WORD,
    N,
    carried,
    dots,
    inverse_transform,
    public_polynomials,
    transform,
)

__all__ = ["KEY_WORDS", "LONGEST_ROW", "PIECE", "MatrixHolder", "N", "VectorHolder"]

_LOW, _MIDDLE, _TOP = 0, 1, 2
"""The indices of the three limbs."""
KEY_WORDS = 3 * N
"""The words of b0, with which each query begins."""
PIECE = 16
"""A hint is computed and sent in pieces of so many outputs."""
LONGEST_ROW = 2**16
"""The largest Euclidean length of M[output], for any output. Here "row" means a row of M, and not one of a table. The
limit bounds the noise that the floods must drown."""
_HINT_BLOCKS = 32
"""A *block* is N columns of M, or N entries of v: one polynomial. A hint sums so many blocks at a time, because such
sums stay exact in the 53 bits of a float64."""
_QUERY_BLOCKS = 4
"""Blocks that are encrypted at a time, so that they stay in the cache."""


class MatrixHolder:
    """The partner. An object serves one matrix, because r must never serve two.

    Args:
        matrix: M, integers [outputs, rows], as an array or a sparse array.

    Raises:
        ValueError: the entries for one output are longer than `LONGEST_ROW`.
    """

    def __init__(self, suite: Suite, salt: bytes, matrix: Any, entropy: Entropy) -> None:
        self._noise = Noise(suite, entropy)
        self._is_sparse = scipy.sparse.issparse(matrix)
        # A sparse M is stored twice: as CSR, which is quick to slice into pieces, and as CSC for the product M c.
        self._matrix = scipy.sparse.csr_array(matrix) if self._is_sparse else matrix
        self._matrix_csc = scipy.sparse.csc_array(matrix).astype(np.uint32) if self._is_sparse else None
        self._pieces = [slice(at, at + PIECE) for at in range(0, matrix.shape[0], PIECE)]
        for piece in self._pieces:
            squared_lengths = (self._matrix[piece].astype(float) ** 2).sum(1)
            if squared_lengths.max() > LONGEST_ROW**2:
                raise ValueError(f"a row of the matrix is longer than {LONGEST_ROW}")
        # r is [outputs, N]: one secret polynomial for each output.
        self._r = np.concatenate([self._noise.ternary(PIECE, N) for _ in self._pieces])[: matrix.shape[0]]
        # Conjugated, because the hint needs the transpose of the multiplication by a.
        a = transform(public_polynomials(suite, salt, matrix.shape[1])).conj()
        self._a = a.transpose(2, 1, 0).copy()  # [N / 2, blocks, limbs]
        self._hinted: set[int] = set()
        """The first output of each piece whose hint was made."""

    def hint(self, limbs: int) -> list[Callable[[], Array]]:
        """Return the work that makes the hint M a + r a0 + e, in pieces uint32 [limbs, up to `PIECE`, N].

        `limbs` is 1 or 3: how many limbs are sent, from the top. One is enough if the results stay with the vector's
        holder. If they go back to the partner, all three are needed; see `VectorHolder.decrypt_for_partner`.
        """
        return [partial(self._hint, piece, limbs) for piece in self._pieces]

    def _hint(self, piece: slice, limbs: int) -> Array:
        if piece.start in self._hinted:  # The mean of many hints would have no error, and so reveal M.
            raise ValueError("each hint is made once")
        self._hinted.add(piece.start)
        r = self._r[piece]
        m = self._matrix[piece]
        # M a + r a0 is one product: of the matrix [r | m] with the polynomials [a0, a], summed over their blocks.
        blocks = self._a.shape[1]
        total = np.zeros((3, len(r), N), np.int64)
        for first in range(0, blocks, _HINT_BLOCKS):
            last = min(first + _HINT_BLOCKS, blocks)
            transformed = transform(self._blocks(r, m, first, last))  # [outputs, blocks, N / 2]
            transformed = transformed.transpose(2, 0, 1).copy()  # [N / 2, outputs, blocks]
            product = transformed @ self._a[:, first:last]  # for each frequency: [N / 2, outputs, limbs]
            total += inverse_transform(product.T.copy())  # [limbs, outputs, N]
        total[_LOW] += self._noise.error(len(r), N)
        if limbs == 1:
            total[_MIDDLE] += WORD // 2  # Half a unit of the top limb, so that dropping the other limbs rounds.
        return carried(total)[-limbs:]

    def _blocks(self, r: Array, m: Any, first: int, last: int) -> Array:
        """Return the blocks from `first` to before `last` of the matrix [r | m], as float64 [outputs, blocks, N].

        A block has N columns, so r is block 0. The last block is filled up with zeros.
        """
        joined = np.zeros((len(r), (last - first) * N))
        room_for_m = joined
        if first == 0:
            joined[:, :N] = r
            room_for_m = joined[:, N:]
        # Block b of [r | m] is block b - 1 of m.
        first_of_m, last_of_m = max(0, first - 1), last - 1
        columns = m[:, first_of_m * N : last_of_m * N]
        room_for_m[:, : columns.shape[1]] = columns.toarray() if self._is_sparse else columns
        return joined.reshape(len(r), -1, N)

    def answer(self, queries: Array) -> Array:
        """Return M c + top(r b0 + flood) as uint32 [outputs, k], for queries uint32 [k, KEY_WORDS + rows]."""
        b0 = queries[:, :KEY_WORDS].reshape(-1, N)  # [k * limbs, N]
        c = np.ascontiguousarray(queries[:, KEY_WORDS:].T)  # [rows, k]
        r_b0 = dots(self._r, b0).reshape(len(self._r), -1, 3)  # [outputs, k, limbs]
        if self._matrix_csc is not None:
            product = self._matrix_csc @ c
        else:
            product = np.concatenate([self._matrix[piece].astype(np.uint32) @ c for piece in self._pieces])
        return np.asarray(product + self._noise.flooded(r_b0.transpose(2, 0, 1)))


class VectorHolder:
    """The label holder. One query serves all partners."""

    def __init__(self, suite: Suite, salt: bytes, rows: int, entropy: Entropy) -> None:
        self._noise = Noise(suite, entropy)
        self._rows = rows
        self._a = transform(public_polynomials(suite, salt, rows))  # [limbs, blocks, N / 2]; block 0 is a0

    def encrypt(self, vector: Array) -> tuple[Array, Array]:
        """Return a new secret s, int8 [N], and the query uint32 [KEY_WORDS + rows]: b0, then c.

        `vector` is float [rows], scaled so that it and every result are below 2^31. Rounding moves each entry by up to
        1/2. The secret serves this vector only: two queries under one secret reveal the difference of their vectors.
        """
        if not np.abs(vector).max() < 2**31 - 1:
            raise ValueError("the vector has an entry that is too large, or is no number")
        secret = self._noise.ternary(N)
        s = transform(secret)
        blocks = self._a.shape[1]
        # Block 0 encrypts zeros, and becomes b0. The blocks after it encrypt the vector, and become c.
        plain = np.zeros(blocks * N, np.int64)  # in units of the middle limb, 2^32
        plain[N : N + self._rows] = (vector * WORD).astype(np.int64) + WORD // 2  # The half unit makes top() round.

        # The query has all limbs of block 0, and then only the top limb of each other block.
        query = np.empty(KEY_WORDS + (blocks - 1) * N, np.uint32)
        lower_limbs_of_b0 = query[: _TOP * N].reshape(_TOP, N)
        top_limbs = query[_TOP * N :]  # of all blocks, from block 0 on
        for first in range(0, blocks, _QUERY_BLOCKS):
            last = first + _QUERY_BLOCKS
            coefficients = slice(first * N, last * N)
            b = inverse_transform(self._a[:, first:last] * s).reshape(3, -1)  # a s, [limbs, coefficients]
            b[_LOW] += self._noise.error(b.shape[1])
            b[_MIDDLE] += plain[coefficients]
            b = carried(b)
            top_limbs[coefficients] = b[_TOP]
            if first == 0:
                lower_limbs_of_b0[:] = b[:_TOP, :N]
        return secret, query[: KEY_WORDS + self._rows]

    def decrypt(self, hint: Array, secrets: Array, answer: Array) -> Array:
        """Return M v as int32 [outputs, k], from a hint [limbs, outputs, N] and the k secrets of the queries."""
        hint_times_s = np.zeros((3, *answer.shape), np.int64)
        hint_times_s[-len(hint) :] = [dots(limb, secrets) for limb in hint]  # A hint of one limb has the top one.
        return np.asarray((answer - self._noise.flooded(hint_times_s)).view(np.int32))

    def decrypt_for_partner(self, hint: Array, secrets: Array, answer: Array) -> Array:
        """Like `decrypt`, for a result that the partner gets back.

        Raises:
            ValueError: the hint has one limb. Its rounding is too large to drown, and would tell the partner about s.
        """
        if len(hint) != 3:
            raise ValueError("a result goes back to the partner only under a hint of 96 bits")
        return self.decrypt(hint, secrets, answer)
