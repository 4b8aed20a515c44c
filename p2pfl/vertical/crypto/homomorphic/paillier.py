"""Multiplies one member's matrix with another member's encrypted vector, by Paillier's additive scheme (1999).

In vertical learning, the *label holder* has a vector such as residuals. Its *partner* has a matrix of features, and is
to learn the product and nothing else:

1. The label holder makes a key, and encrypts each entry of its vector (`VectorHolder.encrypt`).
2. For each row of its matrix, the partner computes the encrypted dot product plus a mask (`MatrixHolder.answer`).
3. The label holder decrypts these (`decrypt_for_partner`), and the partner subtracts its masks (`unmasked`).

The arithmetic is that of `tno.mpc.encryption_schemes.paillier`, from the extra `paillier`. Its key generation draws
primes from Python's `random`, so it is never used: the primes are those of a new RSA key. They are the only secret in
this package that comes from OpenSSL's generator, and not from the caller's entropy.

Numbers travel big-endian: the modulus and plain values in `size` bytes each, ciphertexts in twice as many.
"""

import math
from importlib import import_module
from types import ModuleType
from typing import Any

import numpy as np
from cryptography.hazmat.primitives.asymmetric import rsa

from p2pfl.core.errors import InvalidConfig, Malformed
from p2pfl.crypto.draws import Array, Entropy


def library(name: str = "paillier") -> ModuleType:
    """Import a part of the library.

    Raises:
        InvalidConfig: the library is not installed.
    """
    try:
        return import_module(f"tno.mpc.encryption_schemes.{name}")
    except ImportError as error:
        raise InvalidConfig("Paillier's scheme is not installed: pip install 'p2pfl-mesh[paillier]'") from error


class _Key:
    """A public key, and the secret key if this member has it."""

    def __init__(self, n: int, secret: Any, entropy: Entropy) -> None:
        self.n = n
        self.size = (n.bit_length() + 7) // 8
        self._entropy = entropy
        self.scheme = library().Paillier(library().PaillierPublicKey(n, n + 1), secret)
        self.scheme.remove_from_global_list()  # Or the library would keep the secret key until the process ends.

    def uniform(self) -> int:
        """Return a number below n. With 128 spare bits, the bias of the reduction is below 2^-128."""
        return int.from_bytes(self._entropy(self.size + 16)) % self.n

    def encrypted(self, value: int) -> Any:
        """Return a ciphertext. Its random factor r^n comes from `entropy`, and not from the library."""
        ciphertext = self.scheme.unsafe_encrypt(value % self.n, apply_encoding=False)
        ciphertext.apply_randomness(library("utils").pow_mod(self.uniform(), self.n, self.n**2))
        return ciphertext

    def written(self, ciphertext: Any) -> bytes:
        return int(ciphertext.get_value()).to_bytes(2 * self.size)

    def read(self, data: bytes) -> list[Any]:
        width = 2 * self.size
        values = [int.from_bytes(data[at : at + width]) for at in range(0, len(data), width)]
        if len(data) % width or not all(map(self._is_unit, values)):
            raise Malformed("a Paillier ciphertext must be a unit modulo n^2")
        ciphertext = library().PaillierCiphertext
        return [ciphertext(each, self.scheme) for each in values]

    def _is_unit(self, value: int) -> bool:
        return value < self.n**2 and math.gcd(value, self.n) == 1


class VectorHolder:
    """The label holder, with a new key of `bits` bits.

    Attributes:
        modulus: the public key.
    """

    def __init__(self, bits: int, entropy: Entropy) -> None:
        primes = rsa.generate_private_key(65537, bits).private_numbers()
        n = primes.p * primes.q
        totient = (primes.p - 1) * (primes.q - 1)
        # With the generator g = n + 1, which `_Key` uses, Paillier's lambda is the totient and mu its inverse modulo n.
        secret = library().PaillierSecretKey(totient, pow(totient, -1, n), n)
        self._key = _Key(n, secret, entropy)
        self.modulus = n.to_bytes(self._key.size)

    def encrypt(self, vector: Array) -> bytes:
        """Return a ciphertext for each entry of `vector`, rounded to an integer."""
        return b"".join(self._key.written(self._key.encrypted(round(each))) for each in vector.tolist())

    def decrypt_for_partner(self, answer: bytes) -> bytes:
        """Return the masked values of ciphertexts from `MatrixHolder.answer`.

        Raises:
            Malformed: the bytes are not ciphertexts.
        """
        values = (self._key.scheme.decrypt(each, apply_encoding=False) for each in self._key.read(answer))
        return b"".join(int(each).to_bytes(self._key.size) for each in values)


class MatrixHolder:
    """The partner.

    Raises:
        Malformed: `modulus` is even, or does not have `bits` bits.
    """

    def __init__(self, modulus: bytes, bits: int, entropy: Entropy) -> None:
        n = int.from_bytes(modulus)
        if n.bit_length() != bits or n % 2 == 0:
            raise Malformed(f"a Paillier modulus must be odd, and have {bits} bits")
        self._key = _Key(n, None, entropy)

    def read(self, query: bytes) -> list[Any]:
        """Return the ciphertexts in `query`.

        Raises:
            Malformed: the bytes are not ciphertexts.
        """
        return self._key.read(query)

    def answer(self, row: Array, ciphertexts: list[Any]) -> tuple[int, bytes]:
        """Return a new mask, and the encryption of that mask plus `row` (integers) times the vector.

        The mask is uniform modulo n, and hides the result. Its fresh encryption hides which ciphertexts were added.
        """
        mask = self._key.uniform()
        total = self._key.encrypted(mask)
        # Few distinct values occur in a row. So the ciphertexts for each value are added up, and multiplied only once.
        for value in np.unique(row[row != 0]).tolist():
            first, *others = (ciphertexts[at] for at in np.flatnonzero(row == value).tolist())
            total = total + sum(others, start=first) * value
        return mask, self._key.written(total)

    def unmasked(self, masks: list[int], values: bytes) -> Array:
        """Return the product, int64 [len(masks)], from the masks of `answer` and the values of `decrypt_for_partner`.

        Raises:
            Malformed: the number of values is wrong, or a result is too large to be genuine.
        """
        n = self._key.n
        size = self._key.size
        results = []
        for index, mask in enumerate(masks):
            masked = int.from_bytes(values[index * size : (index + 1) * size])
            results.append((masked - mask + n // 2) % n - n // 2)  # modulo n, between -n / 2 and n / 2
        if len(values) != len(masks) * size or max(map(abs, results)) >= 2**31:
            raise Malformed("the decrypted values do not belong to the answers")
        return np.array(results, np.int64)
