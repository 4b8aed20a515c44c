"""Exact arithmetic in the ring of the ring-LWE encryption of `ring_lwe.py` and `entries.py`.

The ring is Z[X] / (X^N + 1) modulo 2^96. A coefficient is three *limbs* of 32 bits, the lowest first, on the first axis
of an array. Polynomials are multiplied limb by limb, with an FFT in float64:

    carried(inverse_transform(transform(limbs) * transform(small)))

This is exact as long as the second factor has small coefficients. `inverse_transform` checks the rounding error.
"""

import math

import numpy as np
import scipy.fft
import scipy.sparse

from p2pfl.crypto.draws import Array, expanded
from p2pfl.crypto.suite import Suite

N = 4096
"""The coefficients of a polynomial. Longer vectors are cut into *blocks* of this length."""
WORD = 2**32
_TWIST = np.exp(1j * np.pi * np.arange(N // 2) / N)
"""The factors with which an ordinary FFT of half the length multiplies modulo X^N + 1."""
_MAX_ROUNDING_ERROR = 0.2
"""If a value is further from an integer after the inverse FFT, rounding may have chosen the wrong integer."""
_DOT_ROWS = 16
"""`dots` converts so many rows to float64 at a time."""


def transform(x: Array) -> Array:
    """Return the transform, complex [..., N / 2], of polynomials [..., N]. In it the ring's product is pointwise.

    The lower half of the coefficients becomes the real part, and the upper half the imaginary part.
    """
    return np.asarray(scipy.fft.fft((x[..., : N // 2] + 1j * x[..., N // 2 :]) * _TWIST, overwrite_x=True))


def inverse_transform(z: Array) -> Array:
    """Return the integers [..., N] whose transform is `z`, which is overwritten."""
    z = scipy.fft.ifft(z, overwrite_x=True)
    z *= _TWIST.conj()
    x = np.concatenate([z.real, z.imag], -1)
    whole = np.rint(x)
    x -= whole  # leaves the rounding errors
    if max(x.max(), -x.min()) > _MAX_ROUNDING_ERROR:
        raise ArithmeticError("a product of polynomials is not exact")
    return np.asarray(whole.astype(np.int64))


def carried(limbs: Array) -> Array:
    """Return int64 limbs of any sign and size as uint32 limbs of the same number modulo 2^96."""
    limbs[1] += limbs[0] >> 32
    limbs[2] += limbs[1] >> 32
    return limbs.astype(np.uint32)


def dots(left: Array, right: Array) -> Array:
    """Return the inner product of each row of `left` [k, N] with each of `right` [m, N], as int64 [k, m].

    One of them has 32-bit words, and the other only -1, 0 and 1. So sums stay below 2^44, and float64 is exact.
    """
    columns = right.T.astype(np.float64)
    products = [left[at : at + _DOT_ROWS] @ columns for at in range(0, len(left), _DOT_ROWS)]
    return np.concatenate(products).astype(np.int64)


def public_polynomials(suite: Suite, salt: bytes, rows: int) -> Array:
    """Return the public random polynomials for encrypting vectors of length `rows`, int32 [limbs, 1 + blocks, N].

    The first is for the key, and each other one for a block of the vector. Both parties of the encryption contribute to
    `salt`, and get the same polynomials.
    """
    seed = suite.hash(b"p2pfl/encrypted-product/1" + salt)
    blocks = math.ceil(rows / N)
    return expanded(suite, seed, (3, 1 + blocks, N), "<i4")
