"""The messages by which a partner learns its matrix times the label holder's vector, and nothing else.

In a vertical regression, the *label holder* has the target and a *partner* has further columns about the same people.
The partner's gradient is such a product: its columns, [outputs, people], times the label holder's residuals. The
functions are generators that yield messages and slow computations, and do no I/O. There are two encryption schemes:
ring-LWE and Paillier's.

Each scheme has an *asker*, which is the label holder's side, and an *answerer*, which is a partner's. After both have
run `begin`, each product takes three messages, between the asker's `give` and the answerer's `take`:

1. The *query*: the asker sends its vector, encrypted.
2. The *answer*: the answerer multiplies that by its matrix, and adds a random mask, which hides the product.
3. The asker decrypts the answer and sends it back. The answerer subtracts its mask.

Under ring-LWE, a partner first sends a *hint*: an encryption that depends on its matrix, and without which the label
holder cannot decrypt the answers. docs/design/encrypted-product.md has the cryptography.
"""

from collections.abc import Mapping
from functools import partial
from typing import Any

import numpy as np

from p2pfl.crypto.draws import Array, drawn
from p2pfl.mpc.runtime.script import Read, Script, Work, Write, computed
from p2pfl.vertical.crypto.homomorphic import paillier, ring_lwe
from p2pfl.vertical.side import Side, receive_array, send_array

UNIT = 32
"""A partner standardizes its columns to the variance 1, multiplies them by this and rounds them to integers. So a row
of its matrix has a Euclidean length of about `UNIT` * sqrt(people) at most."""
MAX_PRODUCT = 2**30
"""Vectors are scaled so that their products stay below this. They must fit an int32, with room for noise."""
ALL_LIMBS = 3
"""A hint's numbers have 96 bits, and travel as three *limbs* of 32 bits. Other protocols send only the top limb. Here
all are needed: the partner gets the decrypted product, whose rounding errors would tell it about the secret key."""
PAILLIER_PIECE = 16
"""Numbers that one task encrypts, which takes about half a second with the default key."""


def scale_for(people: int, length: float) -> float:
    """Return the factor by which a vector of this Euclidean length is scaled before it is rounded and encrypted.

    By Cauchy and Schwarz, its product with any row of a partner's matrix then stays within `MAX_PRODUCT`.
    """
    length = max(length, 1e-100)  # A perfect fit has residuals of length 0.
    return float(MAX_PRODUCT / (UNIT * np.sqrt(people) * length))


def send_hint(side: Side, matrix: Any, limbs: int) -> Script[ring_lwe.MatrixHolder]:
    """Send the label holder the hint for `matrix`, piece by piece. Return the cipher that multiplies by `matrix`."""
    cipher = yield from computed(ring_lwe.MatrixHolder, side.suite, side.salt, matrix, side.entropy)
    pieces = yield Work(cipher.hint(limbs), "encrypting the columns")  # `Work` runs a list of tasks, for their results.
    for piece in pieces:
        yield send_array(side.terms.holder, piece, "<u4")
    return cipher


def receive_hint(partner: str, outputs: int, limbs: int) -> Script[Array]:
    """Receive the hint of a partner whose matrix has `outputs` rows, as uint32 [limbs, outputs, coefficients]."""
    hint = np.empty((limbs, outputs, ring_lwe.N), np.uint32)
    for start in range(0, outputs, ring_lwe.PIECE):
        piece = hint[:, start : start + ring_lwe.PIECE]
        piece[:] = yield from receive_array(partner, "<u4", *piece.shape)
    return hint


class RingAsker:
    """The label holder's side under ring-LWE. `outputs` maps each partner to the number of rows of its matrix."""

    def __init__(self, side: Side, people: int, outputs: Mapping[str, int]) -> None:
        self._side = side
        self._people = people
        self._outputs = outputs
        self._hints: dict[str, Array] = {}

    def begin(self) -> Script[None]:
        """Make the key, and take the partners' hints."""
        side = self._side
        self._cipher = yield from computed(ring_lwe.VectorHolder, side.suite, side.salt, self._people, side.entropy)
        for partner, outputs in self._outputs.items():
            self._hints[partner] = yield from receive_hint(partner, outputs, ALL_LIMBS)

    def give(self, vector: Array, partners: list[str], text: str) -> Script[None]:
        """Let each of `partners` learn its matrix times `vector`. `text` is shown as the progress."""
        secret, query = yield from computed(self._cipher.encrypt, vector, text=text)
        for partner in partners:
            yield send_array(partner, query, "<u4")
        secrets = secret[None]  # The cipher decrypts batches of vectors, and this is a batch of one.
        for partner in partners:
            answer = yield from receive_array(partner, "<u4", self._outputs[partner], 1)
            masked = yield from computed(self._cipher.decrypt_for_partner, self._hints[partner], secrets, answer)
            yield send_array(partner, masked, "<i4")


class RingAnswerer:
    """A partner's side under ring-LWE, for a matrix of integers [outputs, people]."""

    def __init__(self, side: Side, matrix: Array) -> None:
        self._side = side
        self._matrix = matrix

    def begin(self) -> Script[None]:
        """Send the hint."""
        self._cipher = yield from send_hint(self._side, self._matrix, ALL_LIMBS)

    def take(self, text: str) -> Script[Array]:
        """Return the matrix times the label holder's next vector, float64 [outputs]."""
        holder = self._side.terms.holder
        outputs, people = self._matrix.shape
        # The query is one encrypted vector: a fixed number of 32-bit words, and then one for each person.
        query = yield from receive_array(holder, "<u4", 1, ring_lwe.KEY_WORDS + people)
        mask = drawn(self._side.suite, self._side.entropy, (outputs, 1), np.uint32)
        answer = yield from computed(self._cipher.answer, query, text=text)
        yield send_array(holder, answer + mask, "<u4")
        masked = yield from receive_array(holder, "<u4", outputs, 1)
        product = (masked - mask).view(np.int32)  # [outputs, 1], in two's complement
        return np.asarray(product[:, 0], float)


class PaillierAsker:
    """Like `RingAsker`, under Paillier's scheme. A ciphertext has twice the bytes of the modulus."""

    def __init__(self, side: Side, people: int, outputs: Mapping[str, int]) -> None:
        self._side = side
        self._people = people
        self._outputs = outputs

    def begin(self) -> Script[None]:
        """Make the key, and send its modulus."""
        self._cipher = yield from computed(paillier.VectorHolder, self._side.terms.key_bits, self._side.entropy)
        for partner in self._outputs:
            yield Write(partner, self._cipher.modulus)

    def give(self, vector: Array, partners: list[str], text: str) -> Script[None]:
        """See `RingAsker.give`."""
        starts = range(0, self._people, PAILLIER_PIECE)
        tasks = [partial(self._cipher.encrypt, vector[start : start + PAILLIER_PIECE]) for start in starts]
        query = b"".join((yield Work(tasks, f"{text}: encrypting")))
        for partner in partners:
            yield Write(partner, query)
        ciphertext_bytes = 2 * len(self._cipher.modulus)
        for partner in partners:
            answer = yield Read(partner, ciphertext_bytes * self._outputs[partner])
            masked = yield from computed(self._cipher.decrypt_for_partner, answer)
            yield Write(partner, masked)


class PaillierAnswerer:
    """Like `RingAnswerer`, under Paillier's scheme."""

    def __init__(self, side: Side, matrix: Array) -> None:
        self._side = side
        self._matrix = matrix
        self._modulus_bytes = side.terms.key_bits // 8

    def begin(self) -> Script[None]:
        """Take the label holder's modulus."""
        side = self._side
        modulus = yield Read(side.terms.holder, self._modulus_bytes)
        self._cipher = yield from computed(paillier.MatrixHolder, modulus, side.terms.key_bits, side.entropy)

    def take(self, text: str) -> Script[Array]:
        """See `RingAnswerer.take`."""
        holder = self._side.terms.holder
        outputs, people = self._matrix.shape
        ciphertexts = yield Read(holder, 2 * self._modulus_bytes * people)
        query = yield from computed(self._cipher.read, ciphertexts)
        masks_and_answers = yield Work([partial(self._cipher.answer, row, query) for row in self._matrix], text)
        yield Write(holder, b"".join(answer for _, answer in masks_and_answers))
        masked = yield Read(holder, self._modulus_bytes * outputs)
        return self._cipher.unmasked([mask for mask, _ in masks_and_answers], masked).astype(float)


ASKERS: Mapping[str, type[RingAsker | PaillierAsker]] = {"ring-lwe": RingAsker, "paillier": PaillierAsker}
ANSWERERS: Mapping[str, type[RingAnswerer | PaillierAnswerer]] = {
    "ring-lwe": RingAnswerer,
    "paillier": PaillierAnswerer,
}
