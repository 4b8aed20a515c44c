"""Reads the settings of tasks with synthetic data: numbers with default values."""

from collections.abc import Mapping

from p2pfl.core.errors import InvalidConfig


def numbers(settings: Mapping[str, object], defaults: Mapping[str, float]) -> list[float]:
    """Return the numbers of a `[data]` table, in the order of `defaults`, which also gives missing ones.

    Raises:
        InvalidConfig: a setting is unknown or not a number.
    """
    values = dict(defaults)
    for key, value in settings.items():
        if key not in defaults:
            raise InvalidConfig(f"[data] has the unknown key {key!r}; it may have {', '.join(defaults)}")
        if isinstance(value, bool) or not isinstance(value, int | float):
            raise InvalidConfig(f"[data] {key} is {value!r}; it must be a number")
        values[key] = float(value)
    return list(values.values())
