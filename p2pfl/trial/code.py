"""Stores the code that a trial's copies have run, for `p2pfl propose --send-script`."""

import ast
import json
import os
import sys
import time
import warnings
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial
from importlib.metadata import distributions
from pathlib import Path

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.script_pack import Package, ScriptPack
from p2pfl.node.disk.script_files import is_installed, limited_bytes
from p2pfl.node.disk.trial_script import store_script
from p2pfl.script.runner import Script, folder_of
from p2pfl.script.trial.imported import IMPORTED_FILE


def store_code(trial: Path, script: Script, arguments: Sequence[str], began: float) -> None:
    """Store the code of a trial, or of a series of trials, that `began` at this time since 1970."""
    store_script(trial, folder_of(script), partial(_collect, trial, script, tuple(arguments), began))


def _collect(trial: Path, script: Script, arguments: tuple[str, ...], began: float) -> ScriptPack:
    local: dict[str, str] = {}
    installed: dict[str, str] = {}
    for path in sorted([*trial.glob(f"*/{IMPORTED_FILE}"), *trial.glob(f"*/*/{IMPORTED_FILE}")]):
        with suppress(OSError, ValueError, KeyError):  # The trial has stopped that copy.
            noted = json.loads(path.read_bytes())
            local |= noted["local"]
            installed |= noted["installed"]
    if not local:
        raise InvalidConfig("--send-script: the trial has noted no local code; let the script end without os._exit")
    folder = folder_of(script)
    paths = {module: _normal(file, folder) for module, file in local.items()}
    main = script.resolve() if isinstance(script, Path) else paths.get("__main__", Path())
    if not main.is_relative_to(folder):
        raise InvalidConfig(f"--send-script: -m {script} is not in the working folder; start the trial in its folder")
    own = [main, *sorted({path for path in paths.values() if _is_own(path, folder) and path.is_file()})]
    files = {path.relative_to(folder).as_posix(): _as_it_ran(path, began) for path in own}
    imports = [each for content in files.values() for each in _imports_in(content)]
    named = {module for module, _ in imports}
    named -= {"__main__", "__mp_main__"}
    apart: dict[str, str] = {}
    # Libraries generate modules in caches and temporary folders, which no import statement of the script names.
    for module, path in sorted(paths.items()):
        package = module.partition(".")[0]
        if package not in named or package in apart:
            continue
        if not _is_own(path, folder) and (version := _installed_version(module, path)) is not None:
            apart[package] = version
        else:
            _verify_found_elsewhere(module, path, folder)
    packages = _packages(imports, installed | apart)
    return ScriptPack(next(iter(files)), files, not isinstance(script, Path), packages, arguments)


def _is_own(path: Path, folder: Path) -> bool:
    """Hidden folders belong to tools, as `.cache` does beside a script in the home folder."""
    return path.is_relative_to(folder) and not path.relative_to(folder).as_posix().startswith(".")


def _installed_version(module: str, path: Path) -> str | None:
    """Return the version of the package that has put a module outside site-packages, as `pip --target` does."""
    for root in path.parents[module.count(".") :][:2]:  # The second is that of an `__init__.py`.
        for each in distributions(path=[str(root)]):
            # An editable installation has no RECORD of its sources.
            if f"\n{path.relative_to(root).as_posix()}," in f"\n{each.read_text('RECORD')}":
                return each.version
    return None


def _verify_found_elsewhere(module: str, path: Path, folder: Path) -> None:
    """Refuse a local module that a member's Python would not find among the job's files."""
    package = module.partition(".")[0]
    if not path.is_relative_to(folder):
        where = f"outside the script's folder {folder}"
    elif not _is_own(path, folder):
        where = "in a hidden folder"
    elif path.relative_to(folder).parts[0].partition(".")[0] != package and is_installed(package):
        where = "and only PYTHONPATH or an editable installation finds it there"
    else:
        return
    raise InvalidConfig(
        f"--send-script: the local module {module} is {path}, {where}; move it beside the script, or install it as a "
        "package without -e"
    )


def _normal(file: str, folder: Path) -> Path:
    """Return a module's path, below `folder` if it is there with or without following links."""
    path = Path(os.path.normpath(file))
    return path if path.is_relative_to(folder) else path.resolve()


def _as_it_ran(path: Path, began: float) -> bytes:
    content = limited_bytes(path.resolve())
    if began < path.stat().st_mtime <= time.time():
        raise InvalidConfig(f"--send-script: {path} was changed while the trial ran; finish editing it")
    return content


def _imports_in(code: bytes) -> Iterator[tuple[str, bool]]:
    """Yield the top-level module of each import statement, and whether that stands under `try` or `if`."""
    waiting: list[tuple[ast.AST, bool]] = []
    with suppress(SyntaxError, ValueError), warnings.catch_warnings(action="ignore"):  # The pack refuses such a file.
        waiting.append((ast.parse(code), False))
    while waiting:
        node, is_optional = waiting.pop()
        if isinstance(node, ast.Import):
            yield from ((alias.name.partition(".")[0], is_optional) for alias in node.names)
        elif isinstance(node, ast.ImportFrom) and node.module and not node.level:
            yield node.module.partition(".")[0], is_optional
        elif not isinstance(node, ast.expr):
            is_optional |= isinstance(node, ast.Try | ast.If)
            waiting += [(child, is_optional) for child in ast.iter_child_nodes(node)]


def _packages(imports: Sequence[tuple[str, bool]], installed: Mapping[str, str]) -> tuple[Package, ...]:
    packages = []
    for module in sorted(({module for module, _ in imports} & installed.keys()) - sys.stdlib_module_names):
        is_optional = (module, False) not in imports
        for version in (installed[module], ""):  # A package may call anything its version.
            with suppress(ValueError):
                packages.append(Package(module=module, version=version, is_optional=is_optional))
                break
    return tuple(packages)
