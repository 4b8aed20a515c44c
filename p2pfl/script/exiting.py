"""Shortens a script's exit. Python takes a second to collect torch's objects, and a trial's copies exit in turn."""

import atexit
import ctypes
import gc
import io
import os
import stat
import sys
import threading
from contextlib import suppress
from pathlib import Path
from types import FunctionType

from p2pfl.core.imports import thaw_for_triton
from p2pfl.script.libraries import is_library

_STDERR = 2
_DESCRIPTORS = Path("/proc/self/fd")


def skip_needless_collection() -> None:
    """Skip the garbage collections at exit, unless they may close a file or call a `__del__` that is no library's."""
    if _needs_collection():
        gc.unfreeze()
    else:
        gc.freeze()


def exit_without_teardown() -> None:
    """End a successful copy after its threads and exit handlers. Return if it has anything else to finish.

    Freeing the libraries takes a fork half a second, because it must first copy the memory that it shares.
    """
    atexit.unregister(thaw_for_triton)  # Only a teardown needs it, and thawed objects would always ask for one.
    # These are the first two steps of Python's own exit, which does not repeat them.
    vars(threading)["_shutdown"]()
    atexit._run_exitfuncs()
    is_redirected = (sys.stdout, sys.stderr) != (sys.__stdout__, sys.__stderr__)
    if not is_redirected and not _needs_collection():
        with suppress(OSError, ValueError):  # The script has closed one.
            sys.stdout.flush()
            sys.stderr.flush()
            ctypes.CDLL(None).fflush(None)
            os._exit(0)
    thaw_for_triton()


def _is_writing_file() -> bool:
    """Return whether a file is open for writing. A native library may complete it only at the exit."""
    for link in _DESCRIPTORS.iterdir():
        with suppress(FileNotFoundError):  # That was the listing's own descriptor.
            if int(link.name) > _STDERR and link.lstat().st_mode & stat.S_IWUSR and link.resolve().is_file():
                return True
    return False


def _needs_collection() -> bool:
    if not _DESCRIPTORS.is_dir() or _is_writing_file():
        return True
    objects = gc.get_objects()  # These lack the preloaded ones, which are frozen.
    files = (each for each in objects if type(each) is io.FileIO and not each.closed)
    if any(each.writable() and each.fileno() > _STDERR for each in files):  # such as a pipe
        return True
    kinds = {id(kind): kind for kind in map(type, objects)}.values()  # A metaclass may forbid hashing.
    finalizers = (vars(base).get("__del__") for kind in kinds for base in kind.__mro__)
    return any(isinstance(each, FunctionType) and not is_library(each.__module__ or "") for each in finalizers)
