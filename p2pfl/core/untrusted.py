"""Checks of single values that came from another peer."""

import math
from collections.abc import Iterable

from p2pfl.core.errors import Malformed

MAX_MEMBERS = 1024
"""The largest roster. Messages refer to members by their place in it."""


def integer(name: str, value: object, maximum: int) -> int:
    """Return `value` if it is an integer from 0 to `maximum`.

    Raises:
        Malformed: the value is no such integer.
    """
    if not isinstance(value, int) or isinstance(value, bool) or not 0 <= value <= maximum:
        raise Malformed(f"{name} must be an integer from 0 to {maximum}")
    return value


def finite(name: str, value: object, maximum: float = math.inf) -> float:
    """Return `value` if it is a finite float from 0 to `maximum`.

    Raises:
        Malformed: the value is no such number.
    """
    if not isinstance(value, float) or not math.isfinite(value) or not 0 <= value <= maximum:
        raise Malformed(f"{name} must be a finite number from 0 to {maximum:g}")
    return value


def fixed_bytes(name: str, value: object, length: int) -> bytes:
    """Return `value` if it is exactly `length` bytes.

    Raises:
        Malformed: the value is no bytes, or has another length.
    """
    if not isinstance(value, bytes) or len(value) != length:
        raise Malformed(f"{name} must be {length} bytes")
    return value


def short_bytes(name: str, value: object, maximum: int) -> bytes:
    """Return `value` if it is at most `maximum` bytes.

    Raises:
        Malformed: the value is no bytes, or is too long.
    """
    if not isinstance(value, bytes) or len(value) > maximum:
        raise Malformed(f"{name} must be at most {maximum} bytes")
    return value


def place(name: str, value: object) -> int:
    """Return `value` if it can be a member's place in the roster.

    Raises:
        Malformed: the value is no integer below `MAX_MEMBERS`.
    """
    return integer(name, value, MAX_MEMBERS - 1)


def ascii_text(name: str, value: object, maximum: int) -> str:
    """Return `value` if it is 1 to `maximum` printable ASCII characters, which are safe to log.

    Raises:
        Malformed: the value is no such text.
    """
    if not isinstance(value, str) or not 0 < len(value) <= maximum or not value.isascii() or not value.isprintable():
        raise Malformed(f"{name} must be 1 to {maximum} printable ASCII characters")
    return value


def items(name: str, value: object) -> Iterable[object]:
    """Return the elements of `value` if it is a tuple.

    Raises:
        Malformed: the value is no tuple.
    """
    if not isinstance(value, tuple):
        raise Malformed(f"{name} must be a list")
    return value
