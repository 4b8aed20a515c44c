"""Multiplies one member's private matrix M with vectors v that two members hold as additive shares modulo 2^32.

M has a column for each person. So with a `one_hot` matrix, M v sums the people's values in each bin of a histogram. The
result is in shares again. The member that has M is its *owner*. The two members are numbered by their *places*, 0 and
1. Functions that communicate are generators (`Circuit`), which both members run in step. Both yield the same `Send`;
the receiver passes an empty array of the shape that it expects.

The encryption is that of `vertical/crypto/homomorphic/ring_lwe.py`, whose polynomials have N coefficients. The steps
are:

1. Once, the owner sends the *hint* H: M times public polynomials, hidden by noise, and rounded to 32 bits.
2. For each vector, the other member draws a new secret s, and sends a *query*: its share of v, encrypted under s.
3. The owner adds its own share to the query, and multiplies by M. This *answer* is M v + H s, with a small error.
4. The owner keeps the answer as its share of M v. The other member takes -H s, cut to its upper 32 bits, as its share.

So only hints and queries travel. Both are samples of ring-LWE (Lyubashevsky, Peikert and Regev, Eurocrypt 2010), and
neither member gets anything that the other has computed from its messages.

**The result has a small error**, mostly M d, where d is the rounding of the query to 32 bits. The other member knows d.
So the exact result would tell it about M: never open such a sum, other than rounded far more coarsely than its error.
"""

from typing import Any

import numpy as np
import scipy.sparse

from p2pfl.crypto.draws import Array
from p2pfl.mpc.shares.gates import Circuit, Send, result_of
from p2pfl.vertical.crypto.homomorphic.ring_lwe import KEY_WORDS, MatrixHolder, N, VectorHolder
from p2pfl.vertical.shares.party import Party


def one_hot(bins: Array, sizes: Array) -> Any:
    """Return a sparse matrix [all bins, people] with a 1 where a person is in a bin.

    Args:
        bins: integers [columns, people]. A person whose bin is negative, or not below the column's size, is in none.
        sizes: the number of bins of each column.
    """
    columns, people = np.nonzero((bins >= 0) & (bins < sizes[:, None]))
    first_rows = np.cumsum(sizes) - sizes
    rows = first_rows[columns] + bins[columns, people]
    ones = np.ones(len(rows), np.int8)
    return scipy.sparse.csr_array((ones, (rows, people)), shape=(int(sizes.sum()), bins.shape[1]))


class OwnMatrix:
    """The owner's side of a matrix whose hint it has sent."""

    def __init__(self, place: int, cipher: MatrixHolder) -> None:
        self._place = place
        self._cipher = cipher

    def times(self, vectors: Array) -> Circuit[Array]:
        """Return the matrix times shared uint32 [people, k], as shared uint32 [outputs, k]. It takes one message."""
        expected = _empty_queries(vectors)
        queries = yield from result_of(Send("queries", sender=1 - self._place, receiver=self._place, words=expected))
        queries[:, KEY_WORDS:] += vectors.T
        return self._cipher.answer(queries)


class OtherMatrix:
    """The other member's side of a matrix. It has only the hint, uint32 [1, outputs, N]."""

    def __init__(self, place: int, cipher: VectorHolder, hint: Array) -> None:
        self._place = place
        self._cipher = cipher
        self._hint = hint

    def times(self, vectors: Array) -> Circuit[Array]:
        """See `OwnMatrix.times`."""
        people, k = vectors.shape
        queries = _empty_queries(vectors)
        secrets = np.empty((k, N), np.int8)
        for vector in range(k):
            secrets[vector], queries[vector] = self._cipher.encrypt(np.zeros(people))
        queries[:, KEY_WORDS:] += vectors.T  # turns encrypted zeros into our encrypted shares
        yield from result_of(Send("queries", sender=self._place, receiver=1 - self._place, words=queries))
        # Decryption is the answer minus H s. With zeros for the answer, it gives the share of step 4.
        no_answer = np.zeros((self._hint.shape[1], k), np.uint32)
        return self._cipher.decrypt(self._hint, secrets, no_answer).view(np.uint32)


class EmptyMatrix:
    """Either member's side of a matrix without outputs, which needs no message."""

    def times(self, vectors: Array) -> Circuit[Array]:
        """See `OwnMatrix.times`."""
        yield from ()
        return np.zeros((0, vectors.shape[1]), np.uint32)


HintedMatrix = OwnMatrix | OtherMatrix | EmptyMatrix


def hinted_matrix(party: Party, owner: int, matrix: Any, shape: tuple[int, int]) -> Circuit[HintedMatrix]:
    """Return this member's side of a matrix, whose `times` multiplies it with shared vectors. This sends the hint.

    Args:
        party: this member.
        owner: the place of the member that has the matrix.
        matrix: the owner's integers, dense or sparse; None at the other member.
        shape: its outputs and people, which both know. The hint has 16 KB for each output.

    Raises:
        ValueError: a row of the matrix is longer than `ring_lwe.LONGEST_ROW`, or it has another shape.
    """
    outputs, people = shape
    if outputs == 0:
        return EmptyMatrix()
    salt = party.new_salt()  # So each matrix has its own public polynomials.
    if party.place != owner:
        expected = np.empty((1, outputs, N), np.uint32)
        hint = yield from result_of(Send("hint", sender=owner, receiver=party.place, words=expected))
        return OtherMatrix(party.place, VectorHolder(party.suite, salt, people, party.entropy), hint)
    if matrix.shape != (outputs, people):
        raise ValueError(f"the matrix has the shape {matrix.shape}, not {shape}")
    cipher = MatrixHolder(party.suite, salt, matrix, party.entropy)
    # Each function computes the hint of some outputs. One limb is the upper 32 bits of each coefficient.
    hint = np.concatenate([compute() for compute in cipher.hint(limbs=1)], axis=1)
    yield from result_of(Send("hint", sender=owner, receiver=1 - owner, words=hint))
    return OwnMatrix(owner, cipher)


def _empty_queries(vectors: Array) -> Array:
    """Return room for the queries of vectors [people, k].

    A query has `KEY_WORDS` words of key, and then a word for each person: a mask plus the vector's entry. So adding
    a vector to `query[KEY_WORDS:]` adds it to the encrypted one.
    """
    if vectors.dtype != np.uint32:
        raise ValueError(f"sums over people take uint32, not {vectors.dtype}")
    people, k = vectors.shape
    return np.empty((k, KEY_WORDS + people), np.uint32)
