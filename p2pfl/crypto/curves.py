"""The elliptic curve for private set intersection and base oblivious transfers: secp256k1, or SM2 under `gm`.

Both curves have prime order, so every point of the curve is in the group. The libraries multiply in variable time.
"""

from collections.abc import Callable
from dataclasses import dataclass

from coincurve import PublicKey
from coincurve._libsecp256k1 import ffi, lib
from coincurve.context import GLOBAL_CONTEXT
from coincurve.flags import EC_UNCOMPRESSED
from coincurve.utils import GROUP_ORDER_INT

from p2pfl.core.errors import Malformed
from p2pfl.crypto import sm2

POINT_BYTES = 65
"""A point is sent uncompressed (SEC 1): the byte 0x04, then x and y with 32 bytes each. The compressed form, the byte
0x02 and x, would cost the receiver a square root, which takes longer than sending y."""
Times = Callable[[bytes], bytes | None]
"""Multiplies a point in either form by a fixed scalar. Returns it uncompressed, or None if it is not on the curve."""


@dataclass(frozen=True)
class Curve:
    """A group of prime order.

    Attributes:
        generator: the standard's base point G.
        times: returns the multiplication by a scalar, for use in one thread.
        plus: returns the sum of two points that are known to be on the curve; None if it is the point at infinity.
        seconds: about what one multiplication takes, for estimates.
    """

    order: int
    generator: bytes
    times: Callable[[int], Times]
    plus: Callable[[bytes, bytes], bytes | None]
    seconds: float


def _secp256k1_times(scalar: int) -> Times:
    # libsecp256k1's own functions, as coincurve binds them. Its classes would add an eighth to the time.
    context = GLOBAL_CONTEXT.ctx
    secret = scalar.to_bytes(32)
    point = ffi.new("secp256k1_pubkey *")
    out = ffi.new(f"unsigned char[{POINT_BYTES}]")
    size = ffi.new("size_t *", POINT_BYTES)
    written = ffi.buffer(out)

    def times(data: bytes) -> bytes | None:
        is_done = (
            lib.secp256k1_ec_pubkey_parse(context, point, data, len(data))
            and lib.secp256k1_ec_pubkey_tweak_mul(context, point, secret)
            and lib.secp256k1_ec_pubkey_serialize(context, out, size, point, EC_UNCOMPRESSED)
        )
        return written[:] if is_done else None

    return times


def _secp256k1_plus(left: bytes, right: bytes) -> bytes | None:
    points = [PublicKey(left), PublicKey(right)]
    try:
        return PublicKey.combine_keys(points).format(compressed=False)
    except ValueError:
        return None


def _sm2_times(scalar: int) -> Times:
    curve = sm2.curve()

    def times(data: bytes) -> bytes | None:
        if len(data) < POINT_BYTES:  # The compressed form has only x, and stands for the point with the even y.
            x = int.from_bytes(data[1:])
            y_squared = x**3 + curve.a * x + curve.b
            # Since p = 3 mod 4, a square s has the roots y = s^((p + 1) / 4) and p - y, of which one is even. If s is
            # no square, (x, y) is not on the curve, and `decode_point` refuses it.
            y = pow(y_squared, (curve.p + 1) // 4, curve.p)
            even_y = curve.p - y if y % 2 else y
            data = b"\x04" + data[1:] + even_y.to_bytes(32)
        try:
            return b"\x04" + sm2.coordinates(sm2.decode_point(data) * scalar)
        except Malformed:
            return None

    return times


def _sm2_plus(left: bytes, right: bytes) -> bytes | None:
    total = sm2.decode_point(left) + sm2.decode_point(right)
    return None if sm2.is_infinity(total) else b"\x04" + sm2.coordinates(total)


_SECP256K1_GENERATOR = PublicKey.from_secret((1).to_bytes(32)).format(compressed=False)
SECP256K1 = Curve(GROUP_ORDER_INT, _SECP256K1_GENERATOR, _secp256k1_times, _secp256k1_plus, 50e-6)
SM2 = Curve(sm2.ORDER, sm2.GENERATOR, _sm2_times, _sm2_plus, 1.3e-3)


def curve_of(suite: str) -> Curve:
    """Return the curve of the suite with this name."""
    return SM2 if suite == "gm" else SECP256K1
