"""Tells whether a user's function is the one that a stored run was made with.

A fingerprint is a hash of the function's code and of all that the code can reach: defaults, closures, the globals that
it names, and so on through helpers, objects and the user's own modules. Names of functions and line numbers do not
count, so a notebook's cell may run again. Installed libraries count by their version and file, and named files by their
size and time. Where anything is in doubt there is no fingerprint, and the run is computed again.
"""

import dis
import hashlib
import logging
import site
import sys
import sysconfig
from collections.abc import Iterator
from contextlib import suppress
from functools import cache, cached_property
from importlib.util import find_spec
from pathlib import Path
from types import BuiltinFunctionType, CodeType, FunctionType, MappingProxyType, MethodType, ModuleType
from typing import Any

import torch

MAX_OBJECTS = 200_000
"""The most objects that are hashed. A guess that keeps the time below a second."""

OPAQUE = frozenset({"eval", "exec", "globals", "input", "__import__", "import_module", "environ", "getenv", "modules"})
"""Names by which code reaches things that it does not name."""

BOOKKEEPING = frozenset({
    "__annotations__", "__builtins__", "__cached__", "__dataclass_fields__", "__dataclass_params__", "__dict__",
    "__doc__", "__file__", "__firstlineno__", "__loader__", "__path__", "__slotnames__", "__spec__",
    "__warningregistry__", "__weakref__", "_abc_impl", "__annotate__", "__annotate_func__", "__annotations_cache__",
    "__conditional_annotations__",
})  # fmt: skip
"""What Python keeps in classes and modules for itself."""


def fingerprint(function: object) -> str | None:
    """Return a hash that is equal only for functions that compute the same; None if that cannot be told."""
    digest = hashlib.sha256(sys.implementation.cache_tag.encode())
    seen: dict[int, tuple[int, object]] = {}  # It keeps the objects alive, so that no id is used twice.
    pending = [function]
    try:
        for _ in range(MAX_OBJECTS):
            if not pending:
                return digest.hexdigest()
            value = pending.pop()
            if type(value) is bytes:
                digest.update(b"bytes" + hashlib.sha256(value).digest())
            elif value is None or value is Ellipsis or type(value) in (bool, int, float, complex, str):
                digest.update(f"{value!a} {_file_state(value)};".encode())
            elif id(value) in seen:
                digest.update(f"again {seen[id(value)][0]};".encode())
            else:
                if type(value) not in (tuple, frozenset):  # Python shares equal constants as it likes.
                    seen[id(value)] = (len(seen), value)
                parts = _parts(value)
                digest.update(f"{type(value).__name__} of {len(parts)};".encode())
                pending += parts
    except Exception:  # noqa: BLE001 - such as for an open file or a lock, and whatever a user's `__reduce__` raises
        return None
    return None


def _parts(value: Any) -> list[object]:
    """Return what an object consists of."""
    if isinstance(value, FunctionType):
        return _of_function(value)
    if isinstance(value, CodeType):
        arguments = (value.co_argcount, value.co_kwonlyargcount, value.co_varnames, value.co_flags)
        return [value.co_code, value.co_consts, value.co_names, value.co_exceptiontable, arguments]
    if isinstance(value, ModuleType):
        return _of_library(value.__name__) if _is_library(value.__name__) else _attributes(value)
    if isinstance(value, type):
        if _is_library(value.__module__):
            return [value.__qualname__, *_of_library(value.__module__)]
        return [value.__bases__, *_attributes(value)]
    return _of_wrapper(value) or _of_data(value)


def _of_function(function: FunctionType) -> list[object]:
    cells = [cell.cell_contents for cell in function.__closure__ or ()]
    parts = [function.__code__, function.__defaults__, function.__kwdefaults__, vars(function), *cells]
    module = function.__globals__.get("__name__", "")  # A decorator copies `__module__` from what it wraps.
    if _is_library(module):
        return parts + _of_library(module)
    for instruction in _instructions(function.__code__):
        name = instruction.argval
        if instruction.opcode in dis.hasname and name in OPAQUE:
            raise LookupError(name)
        if instruction.opname == "IMPORT_NAME":
            if not _is_library(name):
                raise LookupError(name)
            parts += _of_library(name.partition(".")[0])
        elif instruction.opname in ("LOAD_GLOBAL", "LOAD_NAME") and name in function.__globals__:
            parts.append(function.__globals__[name])
    return parts


def _instructions(code: CodeType) -> Iterator[dis.Instruction]:
    """Yield the instructions of some code, with those of the functions and comprehensions in it."""
    yield from dis.get_instructions(code)
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _instructions(constant)


def _attributes(owner: type | ModuleType) -> list[object]:
    return [(name, value) for name, value in vars(owner).items() if name not in BOOKKEEPING]


def _of_wrapper(value: Any) -> list[object]:
    """Return the parts of an object that stands for a function; none for other objects."""
    if isinstance(value, MethodType):
        return [value.__func__, value.__self__]
    if isinstance(value, BuiltinFunctionType):
        return [value.__module__, value.__qualname__, value.__self__]
    if isinstance(value, property):
        return [value.fget, value.fset]
    if isinstance(value, cached_property):
        return [value.func]
    if isinstance(value, staticmethod | classmethod) or hasattr(type(value), "cache_info"):
        return [value.__wrapped__]
    return []


def _of_data(value: Any) -> list[object]:
    if type(value) in (tuple, list):
        return list(value)
    if type(value) in (dict, MappingProxyType):
        return list(value.items())
    if type(value) in (set, frozenset):
        return sorted(value, key=repr)
    if isinstance(value, torch.Tensor):
        values = value.detach().cpu().contiguous().flatten().view(torch.uint8)
        return [str(value.dtype), tuple(value.shape), values.numpy().tobytes()]
    if isinstance(value, Path | logging.Logger):
        return [str(value)]
    # This is how `copy` takes an object apart: into its class, arguments, state and items.
    reduced = value.__reduce_ex__(4)
    if isinstance(reduced, str):  # the name of a constant in a module
        return [reduced, type(value), getattr(value, "__dict__", None)]
    return [list(part) if isinstance(part, Iterator) else part for part in reduced]


def _file_state(value: object) -> tuple[int, int] | None:
    """Return the size and time of the file that a text names; None if it names none."""
    with suppress(OSError, ValueError):
        if isinstance(value, str) and Path(value).is_file():
            status = Path(value).stat()
            return status.st_size, status.st_mtime_ns
    return None


def _is_library(module: str) -> bool:
    """Return whether a module is part of Python, of p2pfl or of an installed package, and not the user's."""
    package = module.partition(".")[0]
    if package in ("", "__main__"):
        return False
    origin = _origin(package)
    if package == "p2pfl" or origin in ("built-in", "frozen"):
        return True
    homes = [sysconfig.get_path("stdlib"), *site.getsitepackages(), site.getusersitepackages()]
    return any(Path(origin).is_relative_to(home) for home in homes)


def _origin(module: str) -> str:
    """Return the file of a module, or "built-in" or "frozen"; an empty string if it has none."""
    spec = getattr(sys.modules[module], "__spec__", None) if module in sys.modules else find_spec(module)
    return "" if spec is None else spec.origin or ""


def _of_library(module: str) -> list[object]:
    return [module, _version(module.partition(".")[0]), _file_hash(_origin(module))]


@cache
def _version(package: str) -> str:
    return str(getattr(__import__(package), "__version__", ""))


@cache
def _file_hash(origin: str) -> bytes:
    return hashlib.sha256(Path(origin).read_bytes()).digest() if origin.endswith(".py") else b""
