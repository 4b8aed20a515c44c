"""Hashes a script and its local modules. `p2pfl.node.jobs.training.script.same_code` compares them between members."""

import codecs
import hashlib
import sys
import sysconfig
from contextlib import suppress
from pathlib import Path
from types import ModuleType

from p2pfl.node.jobs.training.script.messages import MAIN, MAX_CODE_FILES

MAX_FILE_BYTES = 1 << 24
"""Only so much of a file is compared."""
_INSTALLED = ("/site-packages/", "/dist-packages/")
of_this_site: set[str] = set()
"""The files of the modules that a sent script has declared as each site's own. They are meant to differ."""


def script_name() -> str:
    """Return the name of the script's file; empty in a notebook."""
    return Path(_file_of(sys.modules.get("__main__"))).name


def code_digests() -> dict[str, str]:
    """Return the SHA-256 of the script, as `MAIN`, and of each imported module that is not installed, as `a/b.py`."""
    digests = {}
    for key, path in code_files().items():
        with suppress(OSError):
            if path.is_file():
                digests[key] = _digest(path)
    return digests


def code_files() -> dict[str, Path]:
    """Return the files of `code_digests`, by the same keys."""
    script = _file_of(sys.modules.get("__main__"))
    library = f"{sysconfig.get_path('stdlib')}/"
    files = {}
    for name, module in sys.modules.copy().items():
        file = _file_of(module)
        if file.startswith(library) or any(part in file for part in _INSTALLED) or name.split(".")[0] == "p2pfl":
            continue
        if file == script:
            files[MAIN] = Path(file)
        elif file.endswith(".py") and file not in of_this_site:
            ending = "/__init__.py" if file.endswith("/__init__.py") else ".py"
            files[name.replace(".", "/") + ending] = Path(file)
    folder = Path(script).resolve().parent
    nearest_first = sorted(files, key=lambda key: (key != MAIN, not files[key].is_relative_to(folder), key))
    return {key: files[key] for key in nearest_first[:MAX_CODE_FILES]}


def _file_of(module: object) -> str:
    if not issubclass(type(module), ModuleType):
        return ""
    file = object.__getattribute__(module, "__dict__").get("__file__")  # Asking a lazy module would import it.
    return file if isinstance(file, str) else ""


def _digest(path: Path) -> str:
    """Hash a file without what editors and git change unasked: the byte order mark, and the ends of lines."""
    with path.open("rb") as file:
        lines = file.read(MAX_FILE_BYTES).removeprefix(codecs.BOM_UTF8).rstrip().splitlines()
    return hashlib.sha256(b"\n".join(lines)).hexdigest()
