"""The encrypted product as messages, for results that go to the partners. Each scheme has a class for each side.

A partner's matrix is `UNIT` times whitened columns, so no row is longer than about `UNIT` times the root of the people.
"""

from collections.abc import Mapping
from functools import partial
from typing import Any

import numpy as np

from p2pfl.crypto.draws import Array, drawn
from p2pfl.crypto.homomorphic import paillier, ring_lwe
from p2pfl.gossip.vertical.script import Read, Script, Work, Write, computed
from p2pfl.vertical.side import Side, got, put

UNIT = 32
PAILLIER_PIECE = 16


def scale_for(people: int, length: float) -> float:
    """Return the factor for a vector of this Euclidean length. By Cauchy and Schwarz, results stay below 2^31."""
    return float(2**30 / (UNIT * np.sqrt(people) * max(length, 1e-100)))


def send_hint(side: Side, matrix: Any, limbs: int) -> Script[ring_lwe.MatrixHolder]:
    """Send the label holder the hint for `matrix`, and return the object that answers its queries."""
    holder = yield from computed(ring_lwe.MatrixHolder, side.suite, side.salt, matrix, side.entropy)
    for piece in (yield Work(holder.hint(limbs), "encrypting the columns")):
        yield put(side.terms.holder, piece, "<u4")
    return holder


def get_hint(partner: str, outputs: int, limbs: int) -> Script[Array]:
    """Wait for a partner's hint."""
    hint = np.empty((limbs, outputs, ring_lwe.N), np.uint32)
    for at in range(0, outputs, ring_lwe.PIECE):
        piece = hint[:, at : at + ring_lwe.PIECE]
        piece[:] = yield from got(partner, "<u4", *piece.shape)
    return hint


class RingAsker:
    """The label holder's side, for partners whose matrices have so many `outputs`."""

    def __init__(self, side: Side, people: int, outputs: Mapping[str, int]) -> None:
        self._side, self._people, self._outputs = side, people, outputs
        self._hints: dict[str, Array] = {}

    def begin(self) -> Script[None]:
        """Do what all products share."""
        side = self._side
        self._holder = yield from computed(ring_lwe.VectorHolder, side.suite, side.salt, self._people, side.entropy)
        for partner, outputs in self._outputs.items():
            self._hints[partner] = yield from get_hint(partner, outputs, 3)

    def give(self, vector: Array, partners: list[str], text: str) -> Script[None]:
        """Let each of `partners` learn its matrix times `vector`, and learn nothing ourselves."""
        secret, query = yield from computed(self._holder.encrypt, vector, text=text)
        for partner in partners:
            yield put(partner, query, "<u4")
        for partner in partners:
            answer = yield from got(partner, "<u4", self._outputs[partner], 1)
            masked = yield from computed(self._holder.decrypt_for_partner, self._hints[partner], secret[None], answer)
            yield put(partner, masked, "<i4")


class RingAnswerer:
    """A partner's side, for a matrix of integers [outputs, people]."""

    def __init__(self, side: Side, matrix: Array) -> None:
        self._side, self._matrix = side, matrix

    def begin(self) -> Script[None]:
        """Do what all products share."""
        self._holder = yield from send_hint(self._side, self._matrix, 3)

    def take(self, text: str) -> Script[Array]:
        """Return the matrix times the label holder's next vector."""
        side, (outputs, people) = self._side, self._matrix.shape
        query = yield from got(side.terms.holder, "<u4", 1, ring_lwe.KEY_WORDS + people)
        mask = drawn(side.suite, side.entropy, (outputs, 1), np.uint32)
        yield put(side.terms.holder, (yield from computed(self._holder.answer, query, text=text)) + mask, "<u4")
        masked = yield from got(side.terms.holder, "<u4", outputs, 1)
        return np.asarray((masked - mask).view(np.int32)[:, 0], float)


class PaillierAsker:
    """Like `RingAsker`."""

    def __init__(self, side: Side, people: int, outputs: Mapping[str, int]) -> None:
        self._side, self._people, self._outputs = side, people, outputs

    def begin(self) -> Script[None]:
        """Do what all products share."""
        self._holder = yield from computed(paillier.VectorHolder, self._side.terms.key_bits, self._side.entropy)
        for partner in self._outputs:
            yield Write(partner, self._holder.modulus)

    def give(self, vector: Array, partners: list[str], text: str) -> Script[None]:
        """See `RingAsker.give`."""
        starts, size = range(0, self._people, PAILLIER_PIECE), 2 * len(self._holder.modulus)
        tasks = [partial(self._holder.encrypt, vector[at : at + PAILLIER_PIECE]) for at in starts]
        query = b"".join((yield Work(tasks, f"{text}: encrypting")))
        for partner in partners:
            yield Write(partner, query)
        for partner in partners:
            answer = yield Read(partner, size * self._outputs[partner])
            yield Write(partner, (yield from computed(self._holder.decrypt_for_partner, answer)))


class PaillierAnswerer:
    """Like `RingAnswerer`."""

    def __init__(self, side: Side, matrix: Array) -> None:
        self._side, self._matrix, self._size = side, matrix, side.terms.key_bits // 8

    def begin(self) -> Script[None]:
        """Do what all products share."""
        modulus = yield Read(self._side.terms.holder, self._size)
        self._holder = yield from computed(paillier.MatrixHolder, modulus, 8 * self._size, self._side.entropy)

    def take(self, text: str) -> Script[Array]:
        """See `RingAnswerer.take`."""
        holder, (outputs, people) = self._side.terms.holder, self._matrix.shape
        query = yield from computed(self._holder.read, (yield Read(holder, 2 * self._size * people)))
        answers = yield Work([partial(self._holder.answer, row, query) for row in self._matrix], text)
        yield Write(holder, b"".join(answer for _, answer in answers))
        masked = yield Read(holder, self._size * outputs)
        return self._holder.unmasked([mask for mask, _ in answers], masked).astype(float)


ASKERS: Mapping[str, type[RingAsker | PaillierAsker]] = {"ring-lwe": RingAsker, "paillier": PaillierAsker}
ANSWERERS: Mapping[str, type[RingAnswerer | PaillierAnswerer]] = {
    "ring-lwe": RingAnswerer,
    "paillier": PaillierAnswerer,
}
