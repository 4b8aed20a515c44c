"""Task files as modules, which other processes can import as well.

A `DataLoader` whose workers are spawned pickles classes by the names of their modules, and each worker imports these.
So the name of a task's module says where its file is, and which hash its bytes have. A user's file never shadows
another module.
"""

import hashlib
import importlib.util
import os
import sys
from collections.abc import Sequence
from importlib.abc import MetaPathFinder
from importlib.machinery import ModuleSpec, SourceFileLoader
from pathlib import Path
from types import CodeType, ModuleType

__path__: list[str] = []
"""Makes this module a package for the import system. `_Finder` finds what is in it."""


class _ReadOnce(SourceFileLoader):
    """Executes the bytes that were hashed, not the file's current content or cached bytecode."""

    def __init__(self, name: str, path: str, code: bytes) -> None:
        super().__init__(name, path)
        self._code = code

    def get_code(self, fullname: str) -> CodeType:
        """Compile the bytes that were hashed."""
        return compile(self._code, self.get_filename(fullname), "exec", dont_inherit=True)


def name_of(path: Path, sha256: str) -> str:
    """Return the name of the module for an absolute path and the hash of the file's bytes, in hexadecimal."""
    return f"{__name__}.task_{sha256}_{os.fsencode(path).hex()}"


def new_module(path: Path, code: bytes) -> ModuleType:
    """Return a module for the bytes of a task's file, which its loader has not executed yet.

    Args:
        path: the file, absolute. Tracebacks name it like this.
        code: its bytes.
    """
    spec = _spec(name_of(path, hashlib.sha256(code).hexdigest()), path, code)
    return importlib.util.module_from_spec(spec)


def execute(module: ModuleType) -> None:
    """Execute a module from `new_module`. Raises whatever the file raises."""
    loader = module.__loader__
    assert isinstance(loader, _ReadOnce)  # noqa: S101 - for mypy
    loader.exec_module(module)


def _spec(name: str, path: Path, code: bytes) -> ModuleSpec:
    spec = importlib.util.spec_from_file_location(name, path, loader=_ReadOnce(name, str(path), code))
    assert spec is not None  # noqa: S101 - there is a loader
    return spec


class _Finder(MetaPathFinder):
    """Finds task files for processes that were not the first to load them."""

    def find_spec(
        self, fullname: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        """See `importlib.abc.MetaPathFinder`."""
        del path, target
        if not fullname.startswith(f"{__name__}.task_"):
            return None
        sha256, _, place = fullname.removeprefix(f"{__name__}.task_").partition("_")
        file = Path(os.fsdecode(bytes.fromhex(place)))
        code = file.read_bytes()
        if hashlib.sha256(code).hexdigest() != sha256:
            raise ImportError(f"{file} has changed since the task was loaded; start again", name=fullname)
        return _spec(fullname, file, code)


sys.meta_path.append(_Finder())
