"""Keyed tags of ids, which the label holder can get without showing its ids: Diffie-Hellman on hashed points.

The tag of an id under the key k follows from k H(salt, id). The curve is secp256k1, or SM2 under the suite `gm`. Both
have prime order, so every point of the curve is in the group. Hashing tries x coordinates until one fits, and the
libraries multiply in variable time: neither resists somebody who can time single operations on the same machine.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
from coincurve import PublicKey
from coincurve.utils import GROUP_ORDER_INT

from p2pfl.core.errors import Malformed
from p2pfl.crypto.draws import Array, Entropy
from p2pfl.crypto.sm2 import curve as sm2
from p2pfl.crypto.suite import Suite

POINT_BYTES = 33
"""A compressed point: 2 or 3 for an even or odd y, then x."""


@dataclass(frozen=True)
class Curve:
    """A group of prime order.

    Attributes:
        decode: returns the library's object for a compressed point; raises `ValueError` if it is none.
        times: returns such an object times a scalar of 32 bytes, compressed.
        seconds: about what one multiplication takes, for estimates.
    """

    order: int
    decode: Callable[[bytes], Any]
    times: Callable[[Any, bytes], bytes]
    seconds: float


def _sm2_point(data: bytes) -> Any:
    curve, x = sm2.curve(), int.from_bytes(data[1:])
    if data[0] not in (2, 3) or x >= curve.p:
        raise ValueError("no compressed point")
    y = pow(x**3 + curve.a * x + curve.b, (curve.p + 1) // 4, curve.p)  # The root if there is one, as p = 3 mod 4.
    return sm2.library("fastecdsa.point").Point(x, y if y % 2 == data[0] % 2 else curve.p - y, curve)  # Checks it.


def _sm2_times(point: Any, scalar: bytes) -> bytes:
    product = point * int.from_bytes(scalar)
    return bytes([2 + product.y % 2]) + int(product.x).to_bytes(32)


SECP256K1 = Curve(GROUP_ORDER_INT, PublicKey, lambda point, scalar: point.multiply(scalar).format(), 60e-6)
SM2 = Curve(sm2.ORDER, _sm2_point, _sm2_times, 1.4e-3)


def curve_of(suite: str) -> Curve:
    """Return the curve of the suite with this name."""
    return SM2 if suite == "gm" else SECP256K1


class Key:
    """A new secret scalar: a partner's key for one table, or the label holder's blinding for one list of ids.

    Args:
        salt: of the ids' points; 32 bytes.
        secret: 48 random bytes, so that the bias of the reduction is below 2^-128.
    """

    SECRET_BYTES = 48

    def __init__(self, suite: Suite, salt: bytes, secret: bytes) -> None:
        self._hash, self._curve, self._prefix = suite.hash, curve_of(suite.name), b"p2pfl/id/1" + salt
        scalar = 1 + int.from_bytes(secret) % (self._curve.order - 1)
        self._scalar, self._inverse = scalar.to_bytes(32), pow(scalar, -1, self._curve.order).to_bytes(32)

    @classmethod
    def new(cls, suite: Suite, salt: bytes, entropy: Entropy) -> "Key":
        """Return a key that has served nothing yet."""
        return cls(suite, salt, entropy(cls.SECRET_BYTES))

    def blind(self, ids: Sequence[bytes]) -> bytes:
        """Return the points of `ids` times this key. The ids must be distinct: equal ones would show."""
        return b"".join(self._times(map(self._point, ids), self._scalar))

    def evaluate(self, points: bytes) -> bytes:
        """Return another member's points times this key.

        Raises:
            Malformed: the bytes are not points of the curve.
        """
        return b"".join(self._times(self._decoded(points), self._scalar))

    def unblind(self, points: bytes, words: int) -> Array:
        """Return the tags under a partner's key, from its `evaluate` of our `blind`; see `tags`.

        Raises:
            Malformed: the bytes are not points of the curve.
        """
        return self._tags(self._times(self._decoded(points), self._inverse), words)

    def tags(self, ids: Sequence[bytes], words: int) -> Array:
        """Return the tags of `ids` under this key: uint64 [ids, 4 + words].

        Two words choose the cells of a table, two are the row's name, and the rest is the pad of a value of `words`
        words. They are different bits of hashes, so that none tells anything about another.
        """
        return self._tags(self._times(map(self._point, ids), self._scalar), words)

    def _point(self, name: bytes) -> Any:
        for attempt in range(256):
            try:
                return self._curve.decode(b"\x02" + self._hash(b"%b%c%b" % (self._prefix, attempt, name)))
            except ValueError:
                continue
        raise AssertionError("happens once in 2^256")

    def _decoded(self, points: bytes) -> Iterator[Any]:
        try:
            if len(points) % POINT_BYTES == 0:
                for at in range(0, len(points), POINT_BYTES):
                    yield self._curve.decode(points[at : at + POINT_BYTES])
                return
        except ValueError:
            pass
        # Multiplying a point of another curve would reveal the key (an invalid-curve attack).
        raise Malformed("a point is not on the curve")

    def _times(self, points: Iterable[Any], scalar: bytes) -> list[bytes]:
        return [self._curve.times(point, scalar) for point in points]

    def _tags(self, points: list[bytes], words: int) -> Array:
        prefixes = [b"p2pfl/tag/1" + part.to_bytes(2) for part in range(1 + -(-words // 4))]
        hashes = b"".join([self._hash(prefix + point) for point in points for prefix in prefixes])
        return np.frombuffer(hashes, "<u8").reshape(len(points), 4 * len(prefixes))[:, : 4 + words].copy()


def names(tags: Array) -> Array:
    """Return the rows' names of 128 bits, as values that numpy can sort and compare."""
    return np.ascontiguousarray(tags[:, 2:4]).view("V16")[:, 0]
