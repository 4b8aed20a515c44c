"""The SM2 curve of the suite `gm`: keys, points, and the SM3 hash of a user and its key.

Point arithmetic comes from `fastecdsa`, in version 2 or 4, and is not constant time. GmSSL signs. Both
belong to the extra `gm` and are imported lazily. Neither is a certified module.
"""

from functools import cache
from importlib import import_module
from types import ModuleType
from typing import Any

from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from p2pfl.core.errors import InvalidConfig, Malformed

PRIVATE_BYTES = 32
PUBLIC_BYTES = 65
FIELD_BYTES = 32
USER_ID = b"1234567812345678"
"""The default user id (GM/T 0009-2012, section 10)."""

# GB/T 32918.5-2017, section 2: the recommended curve y^2 = x^3 + ax + b over F_p, its base point and prime order.
_P = 0xFFFFFFFE_FFFFFFFF_FFFFFFFF_FFFFFFFF_FFFFFFFF_00000000_FFFFFFFF_FFFFFFFF
_A = _P - 3
_B = 0x28E9FA9E_9D9F5E34_4D5A9E4B_CF6509A7_F39789F5_15AB8F92_DDBCBD41_4D940E93
ORDER = 0xFFFFFFFE_FFFFFFFF_FFFFFFFF_FFFFFFFF_7203DF6B_21C6052B_53BBF409_39D54123
_G = (
    0x32C4AE2C_1F198119_5F990446_6A39C994_8FE30BBF_F2660BE1_715A4589_334C74C7,
    0xBC3736A2_F4F6779C_59BDCEE3_6B692153_D0A9877C_C62A4740_02DF32E5_2139F0A0,
)
_UNCOMPRESSED = b"\x04"
GENERATOR = _UNCOMPRESSED + b"".join(number.to_bytes(FIELD_BYTES, "big") for number in _G)
"""The base point, uncompressed."""
# 128 bits more than the order has keep the bias of the reduction below 2^-128. FIPS 186-5, appendix A.2.1, asks for 64.
_SCALAR_BYTES = 48


def verify_installed() -> None:
    """Check that the libraries of the extra `gm` are installed.

    Raises:
        InvalidConfig: a library is missing.
    """
    for name in ("fastecdsa.curve", "fastecdsa.point", "gmssl_pyx"):
        library(name)


def library(name: str) -> ModuleType:
    """Import a module of the extra `gm`.

    Raises:
        InvalidConfig: the extra is not installed.
    """
    try:
        return import_module(name)
    except ImportError as error:
        package = name.partition(".")[0]
        raise InvalidConfig(f"SM2 needs {package}, which is not installed: pip install 'p2pfl-mesh[gm]'") from error


@cache
def curve() -> Any:
    """Return the curve as an object of fastecdsa."""
    return library("fastecdsa.curve").Curve("sm2p256v1", _P, _A, _B, ORDER, *_G)


def private_scalar(entropy: bytes) -> int:
    """Return the private key made from 32 bytes of entropy: a number from 1 to n - 2, as GB/T 32918.1 requires.

    Raises:
        ValueError: the entropy does not have 32 bytes.
    """
    if len(entropy) != PRIVATE_BYTES:
        raise ValueError(f"an SM2 key needs {PRIVATE_BYTES} bytes of entropy, got {len(entropy)}")
    expand = HKDF(algorithm=hashes.SM3(), length=_SCALAR_BYTES, salt=None, info=b"p2pfl/sm2-private-key/1")
    return int.from_bytes(expand.derive(entropy), "big") % (ORDER - 2) + 1


def public_point(private: int) -> bytes:
    """Return the public key of a private key: an uncompressed point, `PUBLIC_BYTES` long. Not constant time."""
    return _UNCOMPRESSED + coordinates(curve().G * private)


def decode_point(public: bytes) -> Any:
    """Return an uncompressed point as an object of fastecdsa. It is never infinity, and its order is the prime n.

    Raises:
        Malformed: the bytes do not encode a point of the curve.
    """
    if len(public) != PUBLIC_BYTES or public[:1] != _UNCOMPRESSED:
        raise Malformed(f"an SM2 public key must have {PUBLIC_BYTES} bytes and begin with 04")
    x, y = (int.from_bytes(public[at : at + FIELD_BYTES], "big") for at in (1, 1 + FIELD_BYTES))
    # fastecdsa reduces coordinates modulo p. Without this check, one point would have several encodings.
    if x >= _P or y >= _P or (x**3 + _A * x + _B - y**2) % _P != 0:
        raise Malformed("the SM2 public key is not a point of the curve")
    return library("fastecdsa.point").Point(x, y, curve())


def is_infinity(point: Any) -> bool:
    """Return whether a point is the group's identity, for which the versions of fastecdsa have no common name."""
    return bool(point == curve().G * 0)


def coordinates(point: Any) -> bytes:
    """Return the x and y of a point, 32 bytes each."""
    return b"".join(number.to_bytes(FIELD_BYTES, "big") for number in (point.x, point.y))


def user_digest(public: bytes, user_id: bytes) -> bytes:
    """Return Z, the hash of a user id, the curve and the user's public key (GB/T 32918.2-2016, section 5.5)."""
    parameters = b"".join(number.to_bytes(FIELD_BYTES, "big") for number in (_A, _B, *_G))
    return sm3((len(user_id) * 8).to_bytes(2, "big") + user_id + parameters + public[1:])


def sm3(data: bytes) -> bytes:
    """Return the 32-byte SM3 hash."""
    digest = hashes.Hash(hashes.SM3())
    digest.update(data)
    return digest.finalize()
