"""Tells the launcher what a copy writes below the working folder. A file's time does not say who has written it."""

import os
from contextlib import suppress
from pathlib import Path
from typing import Any

from p2pfl.script.role import Role

MAX_PATHS = 50_000
_PLACE_OF_PATH = {
    "open": 0,
    "os.mkdir": 0,
    "os.rename": 1,
    "os.link": 1,
    "os.symlink": 1,
    "os.remove": 0,
    "shutil.rmtree": 0,
}
"""For each of Python's audit events, the argument with the path that is written or removed."""


class WriteWatch:
    """A hook for `sys.addaudithook`. It does not see what compiled code writes, as in `torch.save`."""

    def __init__(self, role: Role) -> None:
        self._role = role
        self._root = Path.cwd()
        self._trial = Path(role.trial).resolve()
        self._told: set[Path] = set()

    def note(self, event: str, arguments: tuple[Any, ...]) -> None:
        """Report the path of an event that writes, once."""
        if event not in _PLACE_OF_PATH or (event == "open" and not arguments[2] & (os.O_WRONLY | os.O_RDWR)):
            return
        if event == "os.remove" and arguments[1] != -1:  # `rmtree` gives names relative to a folder's descriptor.
            return
        # An error here would be raised in the script. The argument may be a descriptor, or lie outside the folder.
        with suppress(OSError, TypeError, ValueError):
            path = Path(os.fsdecode(arguments[_PLACE_OF_PATH[event]]))
            # Only `open` follows a link such as `latest.pt`.
            path = Path(os.path.realpath(path)) if event == "open" else Path(os.path.realpath(path.parent), path.name)
            relative = path.relative_to(self._root)
            if not path.is_relative_to(self._trial) and path not in self._told and len(self._told) < MAX_PATHS:
                self._told.add(path)
                self._role.tell("wrote", path=str(relative))
