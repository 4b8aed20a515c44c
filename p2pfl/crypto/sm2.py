"""The SM2 curve, its key exchange and its signatures, for the suite `gm`."""

import base64
import binascii
import re
import textwrap
from dataclasses import dataclass
from functools import cache
from importlib import import_module
from types import ModuleType
from typing import Any

from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric.utils import decode_dss_signature
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from p2pfl.core.canonical import canonical
from p2pfl.core.errors import BadSignature, InvalidConfig, Malformed

# The SM2 curve: keys, points, and the SM3 hash of a user and its key.
#
# Point arithmetic comes from `fastecdsa`, which computes on GMP integers, and is not constant time. GmSSL signs. Both
# libraries belong to the extra `gm` and are imported when they are first needed. Neither is a certified module.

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
        InvalidConfig: it is not installed.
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
    if x >= _P or y >= _P or not curve().is_point_on_curve((x, y)):
        raise Malformed("the SM2 public key is not a point of the curve")
    return library("fastecdsa.point").Point(x, y, curve())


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


# The SM2 key exchange of GB/T 32918.3-2016, and its use as the key agreement of the suite `gm`.
#
# **Not constant time.** So a private key serves for one masked sum, or for the handshakes of one running process, and
# is never a peer's identity.

# GB/T 32918.3-2016, section 6.1: w = ceil(ceil(log2 n) / 2) - 1.
_TWO_TO_W = 1 << 127


@dataclass(frozen=True)
class Party:
    """The public data of one party: its two public keys, as uncompressed points, and its user id."""

    static: bytes
    ephemeral: bytes
    user_id: bytes = USER_ID


def exchange(static: int, ephemeral: int, initiator: Party, responder: Party, is_initiator: bool, length: int) -> bytes:
    """Return the shared key of GB/T 32918.3-2016, section 6.1, without the optional confirmation. Not constant time.

    Args:
        static: our static private key, d in the standard.
        ephemeral: our ephemeral private key, r in the standard.
        initiator: party A.
        responder: party B.
        is_initiator: whether we are A.
        length: of the shared key, in bytes.

    Raises:
        Malformed: a key of the other party is not a point of the curve, or the result is the point at infinity.
    """
    ours, theirs = (initiator, responder) if is_initiator else (responder, initiator)
    t = (static + _reduced_x(ours.ephemeral) * ephemeral) % ORDER
    # Step A7: U = [h t](P + [x] R), where the cofactor h is 1.
    point = decode_point(theirs.static) + decode_point(theirs.ephemeral) * _reduced_x(theirs.ephemeral)
    if t == 0 or point == point.IDENTITY_ELEMENT:
        raise Malformed("the SM2 key exchange gives the point at infinity")
    digests = [user_digest(party.static, party.user_id) for party in (initiator, responder)]
    return kdf(coordinates(point * t) + b"".join(digests), length)


def kdf(secret: bytes, length: int) -> bytes:
    """Return `length` bytes by the key derivation function of GB/T 32918.3-2016, section 5.4.3, with SM3."""
    blocks = -(-length // 32)
    return b"".join(sm3(secret + counter.to_bytes(4, "big")) for counter in range(1, blocks + 1))[:length]


class Sm2Agreement:
    """The SM2 exchange as an `Agreement`: each party's one key serves as both its static and its ephemeral key.

    The standard uses the static key to authenticate the ephemeral key. Here every key is fresh, and the peer's identity
    signs it. With d = r and P = R the shared point is [(1 + x1)(1 + x2) d1 d2]G, where x1 and x2 are public and neither
    factor is 0. Finding it is as hard as finding the Diffie-Hellman point.

    Party A is the one whose encoded key is smaller. A private key is 32 bytes of entropy, as for X25519;
    `private_scalar` turns it into a number.
    """

    public_bytes = PUBLIC_BYTES

    def public_key(self, private: bytes) -> bytes:
        """Return the public key of a private key; see `Agreement.public_key`. Not constant time."""
        return public_point(private_scalar(private))

    def verify(self, public: bytes) -> None:
        """Check a public key; see `Agreement.verify`."""
        decode_point(public)

    def shared_secret(self, private: bytes, public: bytes) -> bytes:
        """Return the shared secret; see `Agreement.shared_secret`. Not constant time."""
        decode_point(public)
        scalar = private_scalar(private)
        ours = public_point(scalar)
        initiator, responder = (Party(key, key) for key in sorted((ours, public)))
        return exchange(scalar, scalar, initiator, responder, ours <= public, 32)


def _reduced_x(public: bytes) -> int:
    """Return 2^w + (x mod 2^w) for the x of a point: steps A4 and A6."""
    x = int.from_bytes(public[1:33], "big")
    return _TWO_TO_W + (x & (_TWO_TO_W - 1))


# SM2 signatures with SM3 (GB/T 32918.2-2016), and the key files for them.
#
# GmSSL signs. The arithmetic above, which is not constant time, touches a signing key only when
# its public key is computed: when the key is made or read.
#
# Verifying involves no secrets, so it is done here. GmSSL would write a line to stderr for each invalid signature, and
# anybody can send invalid signatures.

SIGNATURE_BYTES = 64
# PKCS #8 (RFC 5958) around an ECPrivateKey (RFC 5915). Everything except the two keys is constant: version, the
# algorithms id-ecPublicKey (RFC 5480) and sm2p256v1 (1.2.156.10197.1.301, GM/T 0006-2012), and the inner version.
_PKCS8_HEAD = bytes.fromhex("308187020100301306072a8648ce3d020106082a811ccf5501822d046d306b0201010420")
_PKCS8_PUBLIC = bytes.fromhex("a144034200")
_PEM = re.compile(rb"\s*-----BEGIN PRIVATE KEY-----\s+([A-Za-z0-9+/=\s]{1,400})-----END PRIVATE KEY-----\s*")


class Sm2SigningKey:
    """A private key for SM2 signatures. Its `repr` shows only the public key."""

    def __init__(self, entropy: bytes) -> None:
        """Make the key from 32 bytes of entropy.

        Raises:
            InvalidConfig: the extra `gm` is not installed.
            ValueError: the entropy does not have 32 bytes.
        """
        verify_installed()
        self._set_scalar(private_scalar(entropy))

    def _set_scalar(self, scalar: int) -> None:
        self._private = scalar.to_bytes(PRIVATE_BYTES, "big")
        self.public = public_point(scalar)

    @classmethod
    def from_private(cls, private: bytes) -> "Sm2SigningKey":
        """Return the key whose `private` bytes these are.

        Raises:
            InvalidConfig: the extra `gm` is not installed.
            ValueError: the bytes are not a number from 1 to n - 2 in 32 bytes.
        """
        verify_installed()
        scalar = int.from_bytes(private, "big")
        if len(private) != PRIVATE_BYTES or not 1 <= scalar <= ORDER - 2:
            raise ValueError("an SM2 private key must be a number between 1 and n - 2")
        key = cls.__new__(cls)
        key._set_scalar(scalar)
        return key

    def private(self) -> bytes:
        """Return the secret number, 32 bytes, to be stored."""
        return self._private

    def to_pem(self) -> bytes:
        """Return the key as unencrypted PKCS #8 PEM."""
        der = _PKCS8_HEAD + self._private + _PKCS8_PUBLIC + self.public
        lines = textwrap.wrap(base64.b64encode(der).decode(), 64)
        return b"-----BEGIN PRIVATE KEY-----\n%b\n-----END PRIVATE KEY-----\n" % "\n".join(lines).encode()

    @classmethod
    def from_pem(cls, pem: bytes, where: str) -> "Sm2SigningKey":
        """Read a key that `to_pem` wrote. Errors name the file `where`.

        Raises:
            InvalidConfig: the file holds something else, or the extra `gm` is not installed.
        """
        match = _PEM.fullmatch(pem)
        try:
            der = base64.b64decode(b"".join(match.group(1).split()), validate=True) if match else b""
            key = cls.from_private(der[len(_PKCS8_HEAD) : len(_PKCS8_HEAD) + PRIVATE_BYTES])
        except (binascii.Error, ValueError):
            key = None
        if key is None or der != _PKCS8_HEAD + key.private() + _PKCS8_PUBLIC + key.public:
            raise InvalidConfig(f"{where}: not an unencrypted PEM private key for SM2; restore it from your backup")
        return key

    def __repr__(self) -> str:
        return f"Sm2SigningKey({self.public.hex()})"

    def sign(self, domain: str, message: bytes) -> bytes:
        """Return the signature of `message` for the purpose `domain`: r and s, 32 bytes each.

        Two signatures of one message differ. GmSSL draws the nonce from the operating system, because a nonce that
        leaks from code that is not constant time reveals the key.
        """
        signed = canonical([domain, message])
        der = library("gmssl_pyx").sm2_sign(self._private, self.public[1:], signed, USER_ID)
        return b"".join(number.to_bytes(FIELD_BYTES, "big") for number in decode_dss_signature(der))


def verify_sm2_signature(public: bytes, domain: str, message: bytes, signature: bytes) -> None:
    """Check that the owner of the public key signed `message` for the purpose `domain`.

    Raises:
        BadSignature: the signature is invalid.
        Malformed: `public` is not a public key.
    """
    verify_bare_signature(public, canonical([domain, message]), signature)


def verify_bare_signature(public: bytes, message: bytes, signature: bytes, user_id: bytes = USER_ID) -> None:
    """Check a signature of `message` itself, without a domain, as in the standard's example.

    Raises:
        BadSignature: the signature is invalid.
        Malformed: `public` is not a public key.
    """
    key = decode_point(public)
    r, s = (int.from_bytes(signature[at : at + FIELD_BYTES], "big") for at in (0, FIELD_BYTES))
    if len(signature) != SIGNATURE_BYTES or not (0 < r < ORDER and 0 < s < ORDER):
        raise BadSignature("the SM2 signature is not two numbers below the order")
    # GB/T 32918.2-2016, section 7.1: e = H(Z || M), t = r + s, (x, y) = [s]G + [t]P, and r must be e + x modulo n.
    t = (r + s) % ORDER
    point = curve().G * s + key * t
    digest = int.from_bytes(sm3(user_digest(public, user_id) + message), "big")
    if t == 0 or point == point.IDENTITY_ELEMENT or (digest + point.x) % ORDER != r:
        raise BadSignature("the SM2 signature does not verify")
