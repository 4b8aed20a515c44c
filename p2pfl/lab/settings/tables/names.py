"""Settings of a scenario that choose a component, such as an attack or a compressor.

Such a setting names either something that is built in, or a user's class as `FILE.py:CLASS`. The tables in this package
check these settings, and the `options` that go with them, by the functions here.
"""

from collections.abc import Collection
from typing import Annotated, Any

from pydantic import BeforeValidator

from p2pfl.learning.loading.class_files import is_own
from p2pfl.learning.loading.notebook import save_task


def class_as_name(value: object) -> object:
    """Return a class as `FILE.py:CLASS`, and any other value as it is. A notebook's class is saved to a file first."""
    return save_task(value) if isinstance(value, type) else value


Name = Annotated[str, BeforeValidator(class_as_name)]
"""The name of something that p2pfl has, or a class of one's own; see `p2pfl.lab.settings.named_files`."""


def checked_name(name: str, names: Collection[str]) -> str:
    """Return a name if it is one of `names`, or a class in a user's file."""
    if name not in names and not is_own(name):
        raise ValueError(f"{name!r} is unknown; there are {', '.join(names)}, or your own as FILE.py:CLASS")
    return name


def checked_options(options: dict[str, Any], name: str | None) -> dict[str, Any]:
    """Return `options`, which only a user's class may have. What is built in has keys such as `alpha` instead.

    `name` is the setting that the options belong to; None if that was invalid, and has an error of its own.
    """
    if options and name is not None and not is_own(name):
        raise ValueError(f"are for a class of your own; {name} has its options as keys of this table")
    return options
