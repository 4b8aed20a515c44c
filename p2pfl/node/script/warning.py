"""Shows a warning at the line of the user's script that has led to it."""

import inspect
import warnings
from collections.abc import Sequence

_NAMES_SHOWN = 3


def warn(warning: str | Warning) -> None:
    """Warn at the first caller outside p2pfl."""
    frame = inspect.currentframe()
    level = 1
    while frame is not None and frame.f_globals.get("__name__", "").startswith(("p2pfl.", "contextlib")):
        frame = frame.f_back
        level += 1
    warnings.warn(warning, stacklevel=level)


def some(names: Sequence[str]) -> str:
    """Return the first few names, and the number of the rest."""
    shown = ", ".join(names[:_NAMES_SHOWN])
    return shown if len(names) <= _NAMES_SHOWN else f"{shown} and {len(names) - _NAMES_SHOWN} more"
