"""Notes at a copy's exit which modules it has imported. `p2pfl.trial.code` packs the local ones."""

import atexit
import json
import os
import sys
from contextlib import suppress
from pathlib import Path
from types import ModuleType

from p2pfl.script.role import Role

IMPORTED_FILE = "imported.json"
"""Has the `local` modules with their files, and the `installed` top-level modules with their versions."""


def note_at_exit(role: Role) -> None:
    atexit.register(_note, role.folder / IMPORTED_FILE, os.getpid())


def _note(path: Path, pid: int) -> None:
    if os.getpid() != pid:  # a fork of the script
        return
    local: dict[str, str] = {}
    installed: dict[str, str] = {}
    library = f"{Path(os.__file__).parent}/"
    for name, module in sys.modules.copy().items():
        package = name.partition(".")[0]
        if not issubclass(type(module), ModuleType):
            continue
        values = object.__getattribute__(module, "__dict__")  # Asking a lazy module would import it.
        file, version = values.get("__file__"), values.get("__version__")
        if not isinstance(file, str) or not Path(file).is_absolute() or package == "p2pfl":
            continue
        if "/site-packages/" in file or "/dist-packages/" in file:
            installed.setdefault(package, "")
            if name == package and isinstance(version, str):
                installed[package] = version
        elif not file.startswith(library):
            local[name] = file
    with suppress(OSError):
        path.write_text(json.dumps({"local": local, "installed": installed}), "utf-8")
