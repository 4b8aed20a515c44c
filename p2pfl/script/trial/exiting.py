"""Ends a forked copy without freeing the preloaded libraries, if that cannot lose anything of the script's.

Python takes seconds to free them, and a trial's copies leave one at a time. What the fork server has imported is
frozen, so the garbage collector lists only the copy's own objects. If any of those could still act when it is freed,
Python ends the copy as usual.
"""

import atexit
import ctypes
import gc
import inspect
import io
import os
import stat
import sys
import threading
import weakref
from contextlib import suppress
from pathlib import Path
from types import GeneratorType
from typing import Any

from p2pfl.core.imports import thaw_for_triton
from p2pfl.script.libraries import is_library

_STDERR = 2
_BUFFERS = {
    *map(id, (io.BytesIO, io.StringIO, io.BufferedReader, io.BufferedWriter, io.BufferedRandom, io.TextIOWrapper))
}
"""These hold only memory, or pass it to a raw file, which is judged by itself. A metaclass may forbid hashing."""


class ForkExit:
    """Make it in a copy, before the script runs."""

    def __init__(self) -> None:
        self._pid = os.getpid()

    def end(self) -> None:
        """End a script that has succeeded, with the exit code 0. Return if Python has to free its objects."""
        if os.getpid() != self._pid:  # The script has forked.
            return
        atexit.unregister(gc.unfreeze)
        atexit.unregister(thaw_for_triton)
        # These are the first two steps of Python's own exit, which does not repeat them.
        vars(threading)["_shutdown"]()
        atexit._run_exitfuncs()
        with suppress(OSError, ValueError):  # The script has closed a descriptor, or a standard stream.
            if not self._needs_teardown():
                sys.stdout.flush()
                sys.stderr.flush()
                ctypes.PyDLL(None).exit(0)  # Unlike `os._exit`, it runs the exit handlers of native libraries.
        gc.unfreeze()

    def _needs_teardown(self) -> bool:
        if sys.stdout is not sys.__stdout__ or sys.stderr is not sys.__stderr__ or _is_writing_file():
            return True
        gc.collect()
        objects = gc.get_objects()
        has_frozen_own_objects = not any(each is self for each in objects)
        return has_frozen_own_objects or any(map(_acts_when_freed, objects))


def _is_writing_file() -> bool:
    """Return whether a file is open for writing. A native library may complete it only when its object is freed."""
    for link in Path("/proc/self/fd").iterdir():
        with suppress(FileNotFoundError):  # That was the listing's own descriptor.
            if (
                int(link.name) > _STDERR
                and link.lstat().st_mode & stat.S_IWUSR
                and link.is_file()
                and link.stat().st_nlink
            ):
                return True
    return False


def _acts_when_freed(thing: Any) -> bool:
    kind = type(thing)
    if kind is GeneratorType:
        return bool(thing.gi_suspended)
    if kind is io.FileIO:  # It may be a pipe. A temporary file without a name is lost anyway.
        return not thing.closed and thing.writable() and os.fstat(thing.fileno()).st_nlink > 0
    if id(kind) in _BUFFERS:
        return False
    if issubclass(kind, weakref.ref) and thing.__callback__ is not None:
        package = str(getattr(thing.__callback__, "__module__", "")).partition(".")[0]
        return inspect.isfunction(thing.__callback__) and not (
            is_library(package) or package in sys.stdlib_module_names
        )
    return any("__del__" in vars(base) for base in kind.__mro__)
