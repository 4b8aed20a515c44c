"""The SM2 key exchange of GB/T 32918.3-2016, and its use as the key agreement of the suite `gm`.

`exchange` follows the standard, with its letters. Peers call it only through `Sm2Agreement`.

**Not constant time.** So a private key serves for one masked sum, or for the handshakes of one running process, and
is never a peer's identity.
"""

import math
from dataclasses import dataclass

from p2pfl.core.errors import Malformed
from p2pfl.crypto.sm2 import (
    ORDER,
    PUBLIC_BYTES,
    USER_ID,
    coordinates,
    decode_point,
    is_infinity,
    private_scalar,
    public_point,
    sm3,
    user_digest,
)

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
    if t == 0 or is_infinity(point):
        raise Malformed("the SM2 key exchange gives the point at infinity")
    digests = [user_digest(party.static, party.user_id) for party in (initiator, responder)]
    return kdf(coordinates(point * t) + b"".join(digests), length)


def _reduced_x(public: bytes) -> int:
    """Return 2^w + (x mod 2^w) for the x of a point: steps A4 and A6."""
    x = int.from_bytes(public[1:33], "big")  # A point is the byte 4, then x and y with 32 bytes each.
    return _TWO_TO_W + (x & (_TWO_TO_W - 1))


def kdf(secret: bytes, length: int) -> bytes:
    """Return `length` bytes by the key derivation function of GB/T 32918.3-2016, section 5.4.3, with SM3."""
    blocks = math.ceil(length / 32)  # SM3 gives 32 bytes at a time.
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
