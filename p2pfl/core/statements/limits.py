"""The types and sizes that the fields of a received statement may have, since any peer may send one.

Fields with the same name have the same check in all kinds. A vector has at most one chunk for each member.
"""

from collections.abc import Callable
from itertools import pairwise

from p2pfl.core.errors import Malformed
from p2pfl.core.ids import Round
from p2pfl.core.moved import Moved
from p2pfl.core.untrusted import finite, fixed_bytes, integer, items, place, short_bytes
from p2pfl.core.upload_log import SESSION_BYTES

MAX_GROUP = 64
"""The largest group. Lists with one digest for each member then stay far below the limit of a message."""
MAX_ATTEMPTS = 3
"""How often a group may try to begin its sum in one round."""
MAX_ROUND = 2**48
MAX_SECONDS = 10.0**7
DIGEST_BYTES = 32
KEY_BYTES = 32
"""The length of a private key, and the longest key of a mask."""
MAX_KEYS_BYTES = 256
MAX_SEALED_BYTES = 256
"""The limit for the secret shares that are encrypted for one member."""

# These three repeat sizes from `p2pfl.crypto.masking`, which `core` must not import.
MAX_CHECKSUMS_BYTES = 80
"""The checksums of one chunk (`checksums.py`)."""
PROJECTION_BYTES = 128
"""The random projections of one chunk or vector (`projections.py`)."""
MASKED_HEADER_BYTES = 16
"""The header of one masked chunk (`sum_header.py`)."""

Check = Callable[[str, object], object]
"""Takes a field's name and its received value. Returns the value, or raises `Malformed`."""


def _integer(maximum: int) -> Check:
    return lambda name, value: integer(name, value, maximum)


def _exactly(length: int) -> Check:
    return lambda name, value: fixed_bytes(name, value, length)


def _at_most(length: int) -> Check:
    return lambda name, value: short_bytes(name, value, length)


def _list_of(check: Check) -> Check:
    return lambda name, value: tuple(check(name, each) for each in items(name, value))


def _places(name: str, value: object) -> tuple[int, ...]:
    """Check a list of members, given by their places in ascending order."""
    places = tuple(place(name, each) for each in items(name, value))
    if any(a >= b for a, b in pairwise(places)):
        raise Malformed(f"{name} must be ascending")
    return places


def _digest_or_empty(name: str, value: object) -> bytes:
    return b"" if value == b"" else fixed_bytes(name, value, DIGEST_BYTES)


_digest = _exactly(DIGEST_BYTES)
_bit_for_each_chunk = _integer(2**MAX_GROUP - 1)

CHECKS: dict[str, Check] = {
    # Numbers
    "round": lambda name, value: Round(integer(name, value, MAX_ROUND)),
    "seconds": lambda name, value: finite(name, value, MAX_SECONDS),
    "attempt": _integer(MAX_ATTEMPTS - 1),
    "moved": _integer(max(Moved)),
    "chunk": _integer(MAX_GROUP - 1),
    "by_deputy": _bit_for_each_chunk,
    "unchecked": _bit_for_each_chunk,
    # Members
    "owner": place,
    "owners": _places,
    "members": _places,
    "uploaders": _places,
    "live": _places,
    "survivors": _places,
    # Ids and digests
    "session": _exactly(SESSION_BYTES),
    "digest": _digest,
    "deal": _digest,
    "deals": _digest,
    "results": _digest,
    "base": _digest_or_empty,
    "ranges": _digest_or_empty,
    "summands": _digest_or_empty,
    "digests": _list_of(_digest),
    "adverts": _list_of(_digest),
    "of_seed": _list_of(_digest),
    "of_key": _list_of(_digest),
    "key_digests": _list_of(_at_most(DIGEST_BYTES)),
    # Keys and secret shares
    "keys": _at_most(MAX_KEYS_BYTES),
    "mask_key": _exactly(KEY_BYTES),
    "wrap_key": _exactly(KEY_BYTES),
    "seed": _at_most(DIGEST_BYTES),
    "pairs": _list_of(_at_most(DIGEST_BYTES)),
    "header_keys": _list_of(_at_most(KEY_BYTES)),
    "sealed": _list_of(_at_most(MAX_SEALED_BYTES)),
    "shares": _list_of(_at_most(MAX_SEALED_BYTES)),
    # Checks of a sum
    "nonce": _exactly(DIGEST_BYTES),
    "products": _list_of(_at_most(MAX_CHECKSUMS_BYTES)),
    "witnessed": _list_of(_at_most(MAX_CHECKSUMS_BYTES)),
    "headers": _list_of(_exactly(MASKED_HEADER_BYTES)),
    "projections": _list_of(_exactly(PROJECTION_BYTES)),
}
"""The check of each field, by the field's name."""
