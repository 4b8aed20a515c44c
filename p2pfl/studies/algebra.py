"""Linear algebra with the same bits on every processor.

BLAS and LAPACK round differently from processor to processor, so members would disagree about when to stop a fit.
"""

import math

import numpy as np

from p2pfl.mpc.study import Array

ROUNDING = 1e-14
"""A relative difference below this counts as a rounding error. It is about 45 times the precision of float64."""


def times(left: Array, right: Array) -> Array:
    """Return left @ right, added up in a fixed order."""
    product = np.zeros(left.shape[:-1] + right.shape[1:])
    for at in range(len(right)):
        product += np.multiply.outer(left[..., at], right[at])
    return product


def whitening_basis(gram: Array, tolerance: float = ROUNDING) -> tuple[Array, Array]:
    """Return W [columns, used columns] with W' gram W = I, and which columns it uses, by Cholesky's method.

    The inverse of `gram` is W W'. A column is left out if earlier ones explain all but the share `tolerance` of it.
    """
    unexplained = gram.copy()
    basis = np.eye(len(gram))
    is_used = np.zeros(len(gram), bool)
    for at in range(len(gram)):
        if unexplained[at, at] > tolerance * gram[at, at] > 0:
            is_used[at] = True
            later = slice(at + 1, None)
            root = math.sqrt(unexplained[at, at])
            row = unexplained[at, later] / root
            basis[:, at] /= root
            basis[:, later] -= np.multiply.outer(basis[:, at], row)
            unexplained[later, later] -= np.multiply.outer(row, row)
    return basis[:, is_used], is_used
