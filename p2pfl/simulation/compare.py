"""Two names of `p2pfl.lab.results.comparison` that the manual lists here. They load on use, since `lab` is above."""

from importlib import import_module
from typing import Any


def __getattr__(name: str) -> Any:
    if name not in ("compare", "save_comparison"):
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(import_module("p2pfl.lab.results.comparison"), name)
