"""Makes a job's script import the modules that its member has approved, and no other from the working folder.

This guards against mistakes, and is no sandbox. Processes that the script starts find the same files by `sys.path`.
"""

import os
import sys
import tempfile
import time
from collections.abc import Sequence
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from importlib.util import spec_from_file_location
from pathlib import Path
from traceback import walk_stack
from types import CodeType
from typing import Any

from p2pfl.core.script_pack import ScriptPack, parse_pack
from p2pfl.node.disk.mistakes_file import Mistake
from p2pfl.node.disk.project_files import Project, folder_of, installed_version
from p2pfl.node.disk.script_files import limited_bytes
from p2pfl.script.code_digests import of_this_site
from p2pfl.script.role import CODE, PACK
from p2pfl.script.stops import stop

_CACHE_VARIABLES = ("TORCH_HOME", "HF_HOME", "HF_MODULES_CACHE", "XDG_CACHE_HOME", "TORCHINDUCTOR_CACHE_DIR")
_OTHER_MODULE = Mistake(
    "other-module",
    "the script imports {path}, which the job has neither sent nor declared as each site's own",
    "move it away, or have the job proposed again with --with or --own for it",
    "p2pfl run",
)


def use_sent_modules(main: Path | None) -> None:
    """Set up the imports of the script in `PACK`, whose files are in `CODE`. With `-m`, there is no `main`."""
    pack = parse_pack(limited_bytes(Path(os.environ[PACK])), os.environ[PACK])
    root = Path(os.environ[CODE])
    folders = [str(root / folder) for folder in pack.import_folders]
    sys.path[:0] = folders
    if further := [folder for folder in folders[1:] if folder != str(root)]:  # Lightning starts its ranks by `python`.
        os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, [*further, os.environ.get("PYTHONPATH")]))
    sys.meta_path.insert(0, SentFinder(pack, root))
    if pack.own_modules:
        sys.path.append(str(root))  # A site may keep them at the top of its working folder.
    if pack.is_placed:
        sys.addaudithook(ModuleGuard(pack, root, main).audit)


class SentFinder:
    """Finds each sent module under the name that it had in the trial, before anything on `sys.path`."""

    def __init__(self, pack: ScriptPack, root: Path) -> None:
        self._pack = pack
        self._root = root
        self._modules = pack.importable
        self._folders = pack.namespaces

    def find_spec(self, name: str, path: Sequence[str] | None = None, *_: object) -> ModuleSpec | None:
        if (file := self._modules.get(name)) is not None:
            location = str(self._root / file)
            return spec_from_file_location(name, location, loader=_SentLoader(name, location, self._pack.files[file]))
        if name not in self._folders:
            return None
        usual = PathFinder.find_spec(name, path)
        portions = (usual.submodule_search_locations or ()) if usual and not usual.has_location else ()
        spec = ModuleSpec(name, None, is_package=True)
        spec.submodule_search_locations = list(dict.fromkeys([str(self._root / self._folders[name]), *portions]))
        return spec


class _SentLoader(SourceFileLoader):
    """Runs the approved bytes, whatever has happened to the file since the start, whatever bytecode is beside it."""

    def __init__(self, name: str, path: str, content: bytes) -> None:
        super().__init__(name, path)
        self._content = content

    def get_code(self, fullname: str) -> CodeType:  # noqa: ARG002 - It has only one module.
        return compile(self._content, self.path, "exec", dont_inherit=True)


class ModuleGuard:
    """Stops the script before it runs a module below `root` that is neither sent, nor the site's own, nor installed."""

    def __init__(self, pack: ScriptPack, root: Path, main: Path | None) -> None:
        self._project = Project(root)
        self._sent = {*pack.files, self._project.name_of(str(main or root))}
        own = pack.own_modules or {}
        self._own = {*own, *(name.removeprefix(folder) for name in own for folder in pack.import_folders)}
        self._packages = {each.module for each in pack.packages}
        self._import_folders = {root / folder for folder in ("", *pack.import_folders)}
        self._began = time.time()
        of_this_site.update(str(root / name) for name in self._own)

    def audit(self, event: str, arguments: tuple[Any, ...]) -> None:
        """Look at each module that is run, also by its path, and at each compiled one that is loaded."""
        if event == "exec":
            file = getattr(arguments[0], "co_filename", "")
            if file.endswith(".py"):
                self.verify(file)
        elif event == "import" and arguments[1]:
            self.verify(arguments[1])

    def verify(self, file: str) -> None:
        path = Path(os.path.abspath(file))  # noqa: PTH100 - A link keeps its own name.
        name = self._project.name_of(str(path))
        if name is None or name in self._sent or name in self._own or self._project.is_foreign(folder_of(name)):
            return
        is_members = path.is_file() and path.stat().st_mtime < self._began  # The script may generate a module.
        if not is_members or self._is_installed(path) or self._is_cached(path):
            return
        if any(frame.f_code.co_filename in of_this_site for frame, _ in walk_stack(sys._getframe())):
            of_this_site.add(str(path))  # What a site's own module imports is the site's business.
        else:
            stop(_OTHER_MODULE.format(path=path))

    def _is_installed(self, path: Path) -> bool:
        """Also count a checkout of p2pfl or of one of the trial's packages, from which `pip -e` has installed it."""
        homes = [Path(each) for name in self._packages for each in getattr(sys.modules.get(name), "__path__", ())]
        homes = [home for home in homes if home.parent not in self._import_folders]
        homes += Path(os.__file__).parent, Path(__file__).parents[1]
        return any(map(path.is_relative_to, homes)) or installed_version(path) is not None

    def _is_cached(self, path: Path) -> bool:
        caches = [tempfile.gettempdir(), *filter(None, map(os.environ.get, _CACHE_VARIABLES))]
        if (hub := sys.modules.get("torch.hub")) is not None:
            caches.append(hub.get_dir())
        folders = [Path(cache).resolve() for cache in caches]
        return any(path.is_relative_to(each) and not self._project.root.is_relative_to(each) for each in folders)
