"""The 127 oblivious transfers on an elliptic curve from which this package derives all its others.

In an oblivious transfer, one side gets two keys. The other side has a secret bit, and gets only the key that the bit
selects. The protocol is that of Chou and Orlandi (2015, "The simplest protocol for oblivious transfer").

The two members are named after their roles in the derived transfers, where the *offerer* gets both keys and the
*chooser* one. Here it is the other way round. The offerer has a secret Δ of 128 bits (see `blocks.py`), and each of
its bits Δ₁ to Δ₁₂₇ selects one of the chooser's two keys. With the curve's generator G, transfer i is:

    chooser (`BaseChooser`)                    offerer (`answer_to`)
    draws r             --- R = rG --->
                        <-- Sᵢ = sᵢG + ΔᵢR --  draws sᵢ
    key 0 from rSᵢ                             key Δᵢ from sᵢR
    key 1 from r(Sᵢ - R)

The chooser's point for key Δᵢ equals rsᵢG, which is the offerer's sᵢR. Sᵢ is uniform whatever Δᵢ is, so the chooser
does not learn the bit. For the other key the offerer would need r²G, which is a Diffie-Hellman problem.
"""

from typing import NamedTuple

from p2pfl.core.errors import Malformed
from p2pfl.crypto.curves import POINT_BYTES, Curve, curve_of
from p2pfl.crypto.draws import Array
from p2pfl.crypto.suite import Suite
from p2pfl.mpc.shares.streams import Stream
from p2pfl.mpc.shares.transfers.blocks import BLOCK_BITS

BASE_TRANSFERS = BLOCK_BITS - 1
"""One for each bit of Δ but the lowest, which is always 1."""

_SCALAR_BYTES = 48  # 128 bits more than the order has keep the bias of the reduction below 2^-128.
_UNCOMPRESSED = b"\x04"
_KEY_LABEL = b"p2pfl/base-transfer/1"


class KeyPair(NamedTuple):
    """The chooser's keys of one base transfer: the offerer has `zero` if its bit of Δ is 0, and else `one`."""

    zero: bytes
    one: bytes


class BaseChooser:
    """The chooser's side of all base transfers.

    Args:
        salt: known to both members, and new for each direction and attempt.
        secrets: a source of random bytes that only this member knows.

    Attributes:
        point: R, its message.
    """

    def __init__(self, suite: Suite, salt: bytes, secrets: Stream) -> None:
        self._suite = suite
        self._salt = salt
        self._curve = curve_of(suite.name)
        self._r = _new_scalar(self._curve, secrets)
        self.point = _product(self._curve, self._r, self._curve.generator)

    def key_pairs(self, answers: list[bytes]) -> list[KeyPair]:
        """Return both keys of each base transfer, from the offerer's points Sᵢ.

        Raises:
            Malformed: an Sᵢ is not on the curve, or equals R.
        """
        curve = self._curve
        correction = _product(curve, curve.order - self._r, self.point)  # -rR
        pairs = []
        for i, answer in enumerate(answers, start=1):
            shared_if_zero = _product(curve, self._r, answer)
            shared_if_one = _sum(curve, shared_if_zero, correction)  # r(Sᵢ - R) = rSᵢ - rR
            zero = _key(self._suite, self._salt, i, self.point, answer, shared_if_zero)
            one = _key(self._suite, self._salt, i, self.point, answer, shared_if_one)
            pairs.append(KeyPair(zero, one))
        return pairs


class Answer(NamedTuple):
    """What the offerer makes of R: its message, the `points` Sᵢ, and its secret `keys`."""

    points: list[bytes]
    keys: list[bytes]


def answer_to(point: bytes, delta_bits: Array, suite: Suite, salt: bytes, secrets: Stream) -> Answer:
    """Return the offerer's side of all base transfers.

    Args:
        point: the chooser's R.
        delta_bits: Δ₁ to Δ₁₂₇.
        suite: gives the curve and HKDF.
        salt: that of the chooser.
        secrets: a source of random bytes that only this member knows.

    Raises:
        Malformed: R is not on the curve.
    """
    curve = curve_of(suite.name)
    answer = Answer([], [])
    for i, bit in enumerate(delta_bits, start=1):
        # With one s for all i, equal points would show which bits of Δ are equal.
        s = _new_scalar(curve, secrets)
        shared = _product(curve, s, point)
        # Both points are computed, so that the number of additions does not depend on Δ.
        if_zero = _product(curve, s, curve.generator)
        if_one = _sum(curve, if_zero, point)
        sent = if_one if bit else if_zero
        answer.points.append(sent)
        answer.keys.append(_key(suite, salt, i, point, sent, shared))
    return answer


def _key(suite: Suite, salt: bytes, i: int, point: bytes, answer: bytes, shared: bytes) -> bytes:
    """Return a key of transfer i. It depends on i, R and Sᵢ, so that a repeated Sᵢ gives no key twice."""
    return suite.hkdf(shared, salt, _KEY_LABEL + i.to_bytes(1) + point + answer, suite.key_bytes)


def _new_scalar(curve: Curve, secrets: Stream) -> int:
    """Return a number from 1 to the curve's order less 1."""
    return 1 + int.from_bytes(secrets.draw((_SCALAR_BYTES,)).tobytes()) % (curve.order - 1)


def _product(curve: Curve, scalar: int, point: bytes) -> bytes:
    """Return a multiple of a point. Each point of the other member passes through here before any other use.

    A product with a point of another curve would show the scalar. The order is prime, so there is no small subgroup.
    """
    is_uncompressed = len(point) == POINT_BYTES and point.startswith(_UNCOMPRESSED)
    product = curve.times(scalar)(point) if is_uncompressed else None
    if product is None:
        raise Malformed("a point of the base transfers is not on the curve")
    return product


def _sum(curve: Curve, left: bytes, right: bytes) -> bytes:
    total = curve.plus(left, right)
    if total is None:
        raise Malformed("a base transfer gives the point at infinity")
    return total
