"""The elliptic curve for private set intersection and base oblivious transfers: secp256k1, or SM2 under `gm`.

Both curves have prime order, so every point of the curve is in the group. The libraries multiply in variable time.
"""

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from importlib import import_module
from typing import Any

from p2pfl.crypto import sm2

try:
    from coincurve import PublicKey
    from coincurve._libsecp256k1 import ffi, lib
    from coincurve.context import GLOBAL_CONTEXT
    from coincurve.flags import EC_UNCOMPRESSED
except ImportError:  # It has no wheel for Python 3.14. fastecdsa computes the same points, more slowly.
    HAS_COINCURVE = False
else:
    HAS_COINCURVE = True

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
        seconds: about what one multiplication takes with the fastest library. Messages are cut by it, so it must be
            the same at all members.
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
        return bytes(PublicKey.combine_keys(points).format(compressed=False))
    except ValueError:
        return None


def _decode(curve: Any, data: bytes) -> Any:
    """Return a point in either form as an object of fastecdsa; None if it is not on the curve."""
    x, y = int.from_bytes(data[1:33]), int.from_bytes(data[33:])
    y_squared = (x**3 + curve.a * x + curve.b) % curve.p
    form = (data[:1], len(data))
    if form == (b"\x02", 33):  # The compressed form has only x, and stands for the point with the even y.
        # Since p = 3 mod 4, a square s has the roots y = s^((p + 1) / 4) and p - y, of which one is even. If s is
        # no square, (x, y) is not on the curve.
        root = pow(y_squared, (curve.p + 1) // 4, curve.p)
        y = curve.p - root if root % 2 else root
    elif form != (b"\x04", POINT_BYTES):
        return None
    # fastecdsa reduces coordinates modulo p. Without the first check, one point would have several encodings.
    if max(x, y) >= curve.p or y * y % curve.p != y_squared:
        return None
    return import_module("fastecdsa.point").Point(x, y, curve)


def _encode(point: Any) -> bytes:
    return b"\x04" + sm2.coordinates(point)


def _fastecdsa_times(load_curve: Callable[[], Any], scalar: int) -> Times:
    curve = load_curve()

    def times(data: bytes) -> bytes | None:
        point = _decode(curve, data)
        return None if point is None or not 0 < scalar < curve.q else _encode(point * scalar)

    return times


def _fastecdsa_plus(load_curve: Callable[[], Any], left: bytes, right: bytes) -> bytes | None:
    curve = load_curve()
    one, other = _decode(curve, left), _decode(curve, right)
    are_opposite = one.x == other.x and one.y != other.y
    return None if are_opposite else _encode(one + other)


def _secp256k1() -> Any:
    return import_module("fastecdsa.curve").secp256k1


SECP256K1 = Curve(
    order=0xFFFFFFFFFFFFFFFFFFFFFFFFFFFFFFFEBAAEDCE6AF48A03BBFD25E8CD0364141,
    generator=bytes.fromhex(
        "0479BE667EF9DCBBAC55A06295CE870B07029BFCDB2DCE28D959F2815B16F81798"
        "483ADA7726A3C4655DA4FBFC0E1108A8FD17B448A68554199C47D08FFB10D4B8"
    ),
    times=_secp256k1_times if HAS_COINCURVE else partial(_fastecdsa_times, _secp256k1),
    plus=_secp256k1_plus if HAS_COINCURVE else partial(_fastecdsa_plus, _secp256k1),
    seconds=50e-6,
)
SM2 = Curve(sm2.ORDER, sm2.GENERATOR, partial(_fastecdsa_times, sm2.curve), partial(_fastecdsa_plus, sm2.curve), 1.3e-3)


def curve_of(suite: str) -> Curve:
    """Return the curve of the suite with this name."""
    return SM2 if suite == "gm" else SECP256K1
