"""Keeps the former path of a module working, without importing the module until one of its names is used."""

from collections.abc import Callable, Mapping
from importlib import import_module
from typing import Any


def forward(
    former: str, *homes: str, renamed: Mapping[str, str] | None = None
) -> tuple[Callable[[str], Any], Callable[[], list[str]]]:
    """Return `__getattr__` and `__dir__` for a module whose names have moved.

    Args:
        former: the module's name.
        homes: the modules that have its names now.
        renamed: today's name for each former name that has changed.
    """

    def public_names() -> dict[str, Any]:
        names: dict[str, Any] = {}
        for home in homes:
            names |= {name: value for name, value in vars(import_module(home)).items() if not name.startswith("_")}
        return names | {old: names[new] for old, new in (renamed or {}).items()}

    def attribute(name: str) -> Any:
        if name == "__all__":  # for `from ... import *`
            return list(public_names())
        # Python itself asks for names such as `__path__`, which must not import anything.
        if name.startswith("_") or name not in public_names():
            raise AttributeError(f"module {former!r} has no attribute {name!r}")
        return public_names()[name]

    return attribute, lambda: sorted(public_names())
