"""Shortens a copy's exit. Python takes seconds to collect torch's objects, and a trial's copies exit in turn."""

import gc
import io
from types import FunctionType

from p2pfl.script.trial.import_watch import is_library

_STDERR = 2


def skip_needless_collection() -> None:
    """Skip the garbage collections at exit, unless they may close a file or call a `__del__` that is no library's."""
    objects = gc.get_objects()  # In a fork, these lack the preloaded ones, which are frozen.
    kinds = set(map(type, objects))
    finalizers = (vars(base).get("__del__") for kind in kinds for base in kind.__mro__)
    has_finalizer = any(isinstance(each, FunctionType) and not is_library(each.__module__ or "") for each in finalizers)
    files = (each for each in objects if type(each) is io.FileIO and not each.closed)
    if has_finalizer or any(each.writable() and each.fileno() > _STDERR for each in files):
        gc.unfreeze()
    else:
        gc.freeze()
