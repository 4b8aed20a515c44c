"""Finds the imports that a trial can do once for all copies of a script.

A script that sets `OMP_NUM_THREADS` and then imports torch must import it itself, because torch reads the variable only
then. So the first copy reports its libraries only until it changes something that an import may read.
"""

import builtins
import os
import sys
import traceback
from pathlib import Path
from typing import Any

from p2pfl.script.libraries import is_beside_script, is_library
from p2pfl.script.role import Role
from p2pfl.script.workers import RECORD


class ImportWatch:
    """Reports the first copy's imports of `LIBRARIES`, and the environment variables that it changes."""

    def __init__(self, role: Role) -> None:
        self._role = role
        self._variables: set[str] = set()
        self._path_length = len(sys.path)  # An entry that is appended later cannot replace a module.
        self._is_reporting = True
        sys.meta_path.insert(0, self)
        sys.addaudithook(self._note)
        self._initial_state = self._state()

    def find_spec(self, name: str, *_: object, **__: object) -> None:
        """Report a library's module, and leave the search to the other entries of `sys.meta_path`."""
        if not self._is_reporting or not is_library(name) or _is_importing_library():
            return
        if self._variables or self._state() != self._initial_state or is_beside_script(name):
            self._is_reporting = False
        elif sys._getframe(2).f_globals.get("__name__") == "importlib._bootstrap":  # not `importlib.util.find_spec`
            self._role.tell("imported", module=name)

    def _state(self) -> tuple[object, ...]:
        cores = os.sched_getaffinity(0) if hasattr(os, "sched_getaffinity") else None
        import_system = (sys.path[: self._path_length], sys.meta_path[0], builtins.__import__)
        return (os.getpid(), Path().stat().st_ino, cores, sys.stdout, sys.stderr, import_system)

    def _note(self, event: str, arguments: tuple[Any, ...]) -> None:
        name = changed_variable(event, arguments)
        if name is not None and name not in self._variables:
            self._variables.add(name)
            self._role.tell("changed_variable", name=name)


def changed_variable(event: str, arguments: tuple[Any, ...]) -> str | None:
    """Return the environment variable that an audit event changes, unless that is part of a library's import."""
    if event in ("os.putenv", "os.unsetenv") and not _is_importing_library():
        name = os.fsdecode(arguments[0])
        return None if name == RECORD else name  # No library reads it.
    return None


def _is_importing_library() -> bool:
    return any(
        frame.f_code.co_name == "<module>" and is_library(str(frame.f_globals.get("__name__")))
        for frame, _ in traceback.walk_stack(sys._getframe())
    )
