"""Lets a member pick one entry of another member's encrypted vectors, without telling their owner which one.

Scoring with a vertical model uses this: a partner encrypts its answers about all its people, and the label holder picks
one person's. Both end with additive secret shares of those answers.

The scheme is ring-LWE, with the parameters of `ring_lwe.py`: polynomials modulo X^N + 1, whose coefficients have 96
bits, in three *limbs* of 32. top() rounds a coefficient to its highest limb. a0 and a are public polynomials, which
both sides derive from a common `salt`. Each e is a new small error. There are k vectors, and a *place* is an index into
them, so it names one entry of each.

1. Once, the *owner* encrypts each vector v under a secret s of its own: the key is b0 = a0 s + e, and the encrypted
   vector is c = top(a s + e) + v.
2. The *reader* has the keys, and c at some place. Multiplying by a is linear, so a s at that place is the inner product
   of s with one row of a matrix. The reader draws a new secret r, and sends a *hint*: that row plus r a0 + e. This is a
   ring-LWE sample, so it hides the place.
3. The reader's share of an entry is c + top(r b0), and the owner's is -top(hint) s. Neither is sent. In their sum,
   the terms with s cancel.

Shares are words of 32 bits. Their sum has the entry in its upper three bytes. Its lowest byte holds an error that tells
the owner about the place and the reader about s, so **only the upper bytes of the sum may be used**.
"""

import numpy as np

from p2pfl.crypto.draws import Array, Entropy
from p2pfl.crypto.suite import Suite
from p2pfl.vertical.crypto.homomorphic.noise import Noise
from p2pfl.vertical.crypto.homomorphic.polynomials import (
    WORD,
    carried,
    dots,
    inverse_transform,
    public_polynomials,
    transform,
)
from p2pfl.vertical.crypto.homomorphic.ring_lwe import KEY_WORDS, N, VectorHolder

ERROR_BITS = 8
"""The error comes from rounding the hint, and has a deviation of 15. It is beyond ±128 once in 2^54 entries."""
ENTRY_BITS = 32 - ERROR_BITS
_LIMBS = 3
_LOW, _MIDDLE, _TOP = range(_LIMBS)


def encrypt_entries(
    suite: Suite, salt: bytes, size: int, places: Array, entries: Array, entropy: Entropy
) -> tuple[Array, Array, Array]:
    """Encrypt k vectors of a `size`, which have the `entries` [n, k] at the distinct `places` [n].

    Returns:
        The owner's secrets s, int8 [k, N]; the keys b0, uint32 [k, `KEY_WORDS`]; and c, uint32 [n, k].
    """
    vectors = entries.shape[1]
    secrets = np.empty((vectors, N), np.int8)
    keys = np.empty((vectors, KEY_WORDS), np.uint32)
    encrypted = np.empty(entries.shape, np.uint32)
    cipher = VectorHolder(suite, salt, size, entropy)
    vector = np.zeros(size)
    # The lowest byte starts in its middle, so that an error of either sign stays inside it.
    middle_of_byte = 1 << (ERROR_BITS - 1)
    for index in range(vectors):
        words = (entries[:, index].astype(np.uint32) << ERROR_BITS) | middle_of_byte
        vector[places] = words.view(np.int32)
        secrets[index], ciphertext = cipher.encrypt(vector)  # It is b0, followed by c.
        keys[index] = ciphertext[:KEY_WORDS]
        encrypted[:, index] = ciphertext[KEY_WORDS + places]
    return secrets, keys, encrypted


class EntryReader:
    """The reader's side, for the `salt`, `size` and `keys` of one call of `encrypt_entries`."""

    def __init__(self, suite: Suite, salt: bytes, size: int, keys: Array, entropy: Entropy) -> None:
        self.salt = salt
        self.size = size
        self._noise = Noise(suite, entropy)
        self._a = public_polynomials(suite, salt, size)  # [limbs, 1 + blocks, N]: a0, then each block's a
        # `transform` is a Fourier transform, under which polynomials multiply elementwise.
        self._a0 = transform(self._a[:, 0]).conj()  # Conjugated, because a hint needs the transposed multiplication.
        self._b0 = keys.reshape(-1, N).astype(np.float64)  # [k * limbs, N]

    def read(self, places: Array, encrypted: Array) -> tuple[Array, Array]:
        """Return new hints for the owner, uint32 [n, N], and the reader's shares, uint32 [n, k].

        `encrypted` is c at these `places` [n], uint32 [n, k].
        """
        r = self._noise.ternary(len(places), N)  # [n, N], each -1, 0 or 1
        hints = np.array([self._hint(place, its_r) for place, its_r in zip(places.tolist(), r, strict=True)])
        # The inner product of each r with each key. Sums stay below 2^44, so float64 is exact.
        r_b0 = (self._b0 @ r.T.astype(np.float64)).astype(np.int64)  # [k * limbs, n]
        by_vector = r_b0.reshape(-1, _LIMBS, len(places))  # [k, limbs, n]
        limbs = by_vector.transpose(1, 2, 0).copy()  # [limbs, n, k]
        return hints, encrypted + _rounded_top(limbs)

    def _hint(self, place: int, r: Array) -> Array:
        """Return the hint, uint32 [N]. Each block of N places has a polynomial a of its own."""
        block, offset = divmod(place, N)
        a = self._a[:, 1 + block].astype(np.int64)
        # Coefficient `offset` of a s is the sum over t of a[offset - t] s[t]. Where that wraps around, X^N is -1.
        # All of a is negated, so that the work is the same for each place.
        extended = np.concatenate([-a, a], axis=1)
        row = extended[:, N + offset : offset : -1]  # a[offset] down to a[0], then -a[N - 1] down to -a[offset + 1]
        limbs = row + inverse_transform(self._a0 * transform(r))
        limbs[_LOW] += self._noise.error(N)
        return _rounded_top(limbs)


def owner_shares(hints: Array, secrets: Array) -> Array:
    """Return the owner's shares, uint32 [n, k], for the reader's `hints` [n, N]."""
    inner_products = dots(hints, secrets)  # of each hint with each secret
    return (-inner_products).astype(np.uint32)


def _rounded_top(limbs: Array) -> Array:
    """Return the numbers in int64 `limbs` [3, ...], rounded to their top limb. The limbs are overwritten."""
    limbs[_MIDDLE] += WORD // 2  # Half a unit of the top limb, so that cutting off the lower ones rounds.
    return np.asarray(carried(limbs)[_TOP])  # `carried` moves each limb's overflow into the next.
