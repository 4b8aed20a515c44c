"""Notes which modules a copy imports, and which files it reads, lists and writes. `p2pfl.trial.code` sorts them."""

import atexit
import json
import os
import sys
from collections import defaultdict
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from importlib.util import source_from_cache
from pathlib import Path
from traceback import walk_stack
from types import ModuleType
from typing import Any

from p2pfl.script.mistakes.written_files import MAX_PATHS, subscribe
from p2pfl.script.role import Role

IMPORTED_FILE = "imported.json"
"""Has the `local` modules with their files, the `installed` top-level modules with their versions, the name of the
`main` module, `sys.path` as `path`, the copy's `site`, and the paths that it has `read`, `listed` and `written`."""
_LIBRARY = f"{Path(os.__file__).parent}/"
_P2PFL = f"{Path(__file__).parents[2]}/"
_LOADERS = ("importlib._bootstrap", "_frozen_importlib")
"""These also read a module that is loaded by its path and stays out of `sys.modules`, and for `pkgutil.get_data`."""
_IMPORTERS = (*_LOADERS, "importlib.metadata", "zipimport", "linecache")
"""These look at every folder of `sys.path`, and read sources."""
_NOT_THE_SCRIPT = ("p2pfl.", "importlib_metadata", "pkg_resources")
"""What these list is nothing that the script needs."""
_notes: list[Callable[[], None]] = []


def note_at_exit(role: Role) -> None:
    paths = _Paths()
    subscribe(paths.audit, paths.wrote)
    _notes.append(partial(_note, role, paths, os.getpid()))
    atexit.register(note_now)


def note_now() -> None:
    """Note what this copy has used so far. A trial may kill the only one that has prepared the data."""
    for note in _notes:
        note()


class _Paths:
    """Collects absolute paths. An event costs no call to the disk, since a dataset may open a file for each row."""

    def __init__(self) -> None:
        self.by_use: dict[str, set[str]] = defaultdict(set)

    def wrote(self, path: Path) -> None:
        if len(self.by_use["written"]) < MAX_PATHS:
            self.by_use["written"].add(str(path))

    def audit(self, event: str, arguments: tuple[Any, ...]) -> None:
        if isinstance(arguments[0], int) or (event == "open" and arguments[2] & (os.O_WRONLY | os.O_TRUNC)):
            return
        with suppress(OSError, TypeError, ValueError):  # The script's call reports a bad path.
            path = os.path.abspath(os.fsdecode(arguments[0] or "."))  # noqa: PTH100 - also resolves `..`
            noted = self.by_use["read" if event == "open" else "listed"]
            if path in noted or len(noted) >= MAX_PATHS or path.startswith(_LIBRARY) or _is_installed(path):
                return
            caller = _caller()
            if event == "open" and caller.startswith(_LOADERS):
                source = source_from_cache(path) if path.endswith(".pyc") else path
                if not source.startswith((_P2PFL, _LIBRARY)):
                    noted.add(source)
            elif not caller.startswith(_IMPORTERS) and (event == "open" or not caller.startswith(_NOT_THE_SCRIPT)):
                noted.add(path)


def _caller() -> str:
    """Return the module that has caused an audit event, skipping the standard library's helpers such as `glob`."""
    for frame, _ in walk_stack(sys._getframe()):
        module = str(frame.f_globals.get("__name__"))
        is_hook = module in (__name__, subscribe.__module__) and frame.f_code.co_name.startswith(("audit", "_caller"))
        if module.startswith(_IMPORTERS) or not (is_hook or module.partition(".")[0] in sys.stdlib_module_names):
            return module
    return ""


def _is_installed(file: str) -> bool:
    return "/site-packages/" in file or "/dist-packages/" in file


def _note(role: Role, paths: _Paths, pid: int) -> None:
    if os.getpid() != pid:  # a fork of the script
        return
    local: dict[str, str] = {}
    installed: dict[str, str] = {}
    for name, module in sys.modules.copy().items():
        package = name.partition(".")[0]
        if not issubclass(type(module), ModuleType):
            continue
        values = object.__getattribute__(module, "__dict__")  # Asking a lazy module would import it.
        file, version = values.get("__file__"), values.get("__version__")
        if not isinstance(file, str) or package == "p2pfl":
            continue
        if _is_installed(file):
            installed.setdefault(package, "")
            if name == package and isinstance(version, str):
                installed[package] = version
        elif not file.startswith(_LIBRARY) and (Path(file).is_absolute() or values.get("__spec__")):
            local[name] = os.path.abspath(file)  # noqa: PTH100
    noted = {
        "local": local,
        "installed": installed,
        "main": getattr(getattr(sys.modules["__main__"], "__spec__", None), "name", ""),
        "path": [os.path.abspath(each) for each in sys.path if isinstance(each, str)],  # noqa: PTH100
        "site": role.site,
    }
    with suppress(OSError):
        uses = {use: list(each) for use, each in paths.by_use.copy().items()}
        (role.folder / IMPORTED_FILE).write_text(json.dumps(noted | uses), "utf-8")
