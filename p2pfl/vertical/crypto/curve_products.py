"""Multiplies many points of an elliptic curve by one secret scalar: the slow part of private set intersection.

`matching.py` hashes each id, such as a customer number, to a point, and compares hashes of such products. A
`Multiplication` is plain data, and this file does not import numpy. So a member can cheaply hand parts of one to other
processes (`vertical/job/curve_workers.py`).
"""

from collections.abc import Callable, Sequence
from typing import NamedTuple

from p2pfl.core.errors import Malformed
from p2pfl.crypto.curves import Times, curve_of
from p2pfl.crypto.suite import Suite, suite

ATTEMPTS = 256
"""How many hashes of an id are tried as the x coordinate of a point. About half of all numbers are one."""
_COMPRESSED_POINT = b"\x02"
"""The byte before x in the encoding of a point with an even y."""


class Multiplication(NamedTuple):
    """What `products` computes.

    Attributes:
        suite: the name of the suite, which gives the curve and the hash.
        scalar: the secret factor, as a big-endian number.
        factors: ids if there is an `id_prefix`, and else encoded points.
        id_prefix: is put before each id when it is hashed to a point; None if the factors are points.
        hashes: how many hashes of each product are returned in its place; 0 for the product itself.
    """

    suite: str
    scalar: bytes
    factors: Sequence[bytes]
    id_prefix: bytes | None
    hashes: int


Multiplier = Callable[[Multiplication], bytes]
"""Returns what `products` does, perhaps with more cores. Threads may call it at the same time."""


def products(multiplication: Multiplication) -> bytes:
    """Return the products, or their hashes, one after the other.

    Raises:
        Malformed: a factor is no point of the curve.
    """
    ciphers = suite(multiplication.suite)
    times = curve_of(multiplication.suite).times(int.from_bytes(multiplication.scalar))
    if multiplication.id_prefix is None:
        points = [_product_of_point(times, point) for point in multiplication.factors]
    else:
        points = [_product_of_id(ciphers, times, multiplication.id_prefix, name) for name in multiplication.factors]
    if not multiplication.hashes:
        return b"".join(points)
    prefixes = [b"p2pfl/tag/1" + part.to_bytes(2) for part in range(multiplication.hashes)]
    return b"".join([ciphers.hash(prefix + point) for point in points for prefix in prefixes])


def _product_of_point(times: Times, point: bytes) -> bytes:
    product = times(point)
    if product is None:  # The product with a point of another curve would reveal the key (an invalid-curve attack).
        raise Malformed("a point is not on the curve")
    return product


def _product_of_id(ciphers: Suite, times: Times, prefix: bytes, name: bytes) -> bytes:
    """Return the product of an id's point, whose x is the first of the id's hashes that lies on the curve."""
    for attempt in range(ATTEMPTS):
        x = ciphers.hash(b"%b%c%b" % (prefix, attempt, name))
        if product := times(_COMPRESSED_POINT + x):  # None if no point has this x
            return product
    raise AssertionError("happens once in 2^256")
