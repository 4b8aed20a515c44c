"""Nested tables of settings, addressed by dotted keys such as `data.alpha`."""

from collections.abc import Iterator, Mapping
from typing import Any

from p2pfl.core.errors import InvalidConfig


def put(values: Mapping[str, Any], key: str, value: Any) -> dict[str, Any]:
    """Return a copy of the tables in which a dotted key has this value.

    Raises:
        InvalidConfig: a part of the key names a value, not a table.
    """
    first, dot, rest = key.partition(".")
    if not dot:
        return {**values, first: value}
    inner = values.get(first, {})
    if not isinstance(inner, Mapping):
        raise InvalidConfig(f"{key}: {first} is a value, not a table; p2pfl scenario explain lists the keys")
    return {**values, first: put(inner, rest, value)}


def get(values: Mapping[str, Any], key: str) -> Any:
    """Return the value of a dotted key, or None if there is none."""
    first, dot, rest = key.partition(".")
    inner = values.get(first)
    if not dot:
        return inner
    return get(inner, rest) if isinstance(inner, Mapping) else None


def flat(values: Mapping[str, Any], prefix: str = "") -> Iterator[tuple[str, Any]]:
    """Yield every setting as its dotted key and its value. An empty table counts as a value."""
    for key, value in values.items():
        if isinstance(value, Mapping) and value:
            yield from flat(value, f"{prefix}{key}.")
        else:
            yield f"{prefix}{key}", value
