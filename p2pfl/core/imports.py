"""Shortens large imports."""

import atexit
import gc
import sys
from collections.abc import Iterator
from contextlib import contextmanager


@contextmanager
def without_collection() -> Iterator[None]:
    """Keep the garbage collector from walking the modules that this block imports: now, later, and at the exit.

    Imports make hardly any garbage, yet collections take a quarter of their time. Older objects are exempted too, so
    use this only while a process starts.
    """
    was_enabled = gc.isenabled()
    modules = len(sys.modules)
    gc.disable()
    try:
        yield
    finally:
        if len(sys.modules) > modules:
            gc.freeze()
        if was_enabled:
            gc.enable()


@atexit.register
def thaw_for_triton() -> None:
    """Let the exit collect everything if Triton is loaded, which would else print its objects as leaks.

    PyTorch's builds for GPUs load it with the first optimizer.
    """
    if "triton" in sys.modules:
        gc.unfreeze()
