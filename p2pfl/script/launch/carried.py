"""Finds what `p2pfl run` starts if the command names no script, or names the folder of a job's files."""

import os
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, nullcontext
from importlib.machinery import PathFinder
from pathlib import Path, PurePosixPath
from typing import NamedTuple

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.script_pack import SCRIPT_FILE, ScriptPack
from p2pfl.node.consortium.client import JobHandle
from p2pfl.node.consortium.job_script import approved_script
from p2pfl.node.consortium.other_copies import KIND, conflict, other_copies
from p2pfl.node.disk.placed_files import ASIDE_FOLDER, give_back, placed
from p2pfl.node.disk.script_files import limited_bytes
from p2pfl.node.jobs.carried_script import package_warnings
from p2pfl.script.arguments import JOB_CODE
from p2pfl.script.role import CODE, PACK
from p2pfl.script.runner import JOB_SCRIPT, Script
from p2pfl.script.stops import allowed_kinds
from p2pfl.script.warning import some


class Start[AnyScript: Script | None](NamedTuple):
    """How a script starts.

    Attributes:
        code: the folder for `JOB_CODE`, if the start uses the job's files.
        files: what the working folder has to have meanwhile; None for a file that has to be out of the way.
        folders: those into which the script saves.
    """

    script: AnyScript | Script
    code: Path | None
    environment: dict[str, str]
    files: dict[str, bytes | None]
    folders: tuple[str, ...] = ()

    @contextmanager
    def with_files(self) -> Iterator[None]:
        """Keep the `files` in the working folder. Raises `InvalidConfig` as `placed` does."""
        with placed(Path.cwd(), self.files, self.folders) if self.files else nullcontext(()) as aside:
            if aside:
                sys.stderr.write(f"until the script ends, {ASIDE_FOLDER} has your own {some(aside)}\n")
            yield


def uses_job_code(script: Script | None, arguments: Sequence[str]) -> bool:
    return script == JOB_SCRIPT or any(JOB_CODE in each for each in arguments)


def start_of[AnyScript: Script | None](
    job: JobHandle | None, script: AnyScript, arguments: Sequence[str]
) -> Start[AnyScript]:
    """Check the job's files if this start uses them. Without a `job`, it is for the charter's own training.

    Raises:
        InvalidConfig: see `approved_script`; a package is missing; or the working folder has a `conflict`.
    """
    give_back(Path.cwd())  # what a killed start has left
    if not uses_job_code(script, arguments):
        return Start(script, None, {}, {})
    if job is None:
        raise InvalidConfig("only a job carries a script and its files; name your own, as in p2pfl run train.py")
    file = job.consortium.file
    pack, folder = approved_script(file, file.find(job.id))
    code = folder / pack.import_folders[0]
    starts_main = script is None and f"{JOB_CODE}/{PurePosixPath(pack.main).name}" in arguments
    if script != JOB_SCRIPT and not starts_main:
        return Start(script, code, {}, {})
    if KIND not in allowed_kinds() and (problem := conflict(file, job.proposer, pack, Path.cwd())):
        raise InvalidConfig(problem)
    main = _main_name(pack, job.id)
    files = _files_to_place(pack, main) if pack.is_placed else {}
    if starts_main:  # An operator's command may run in another environment, with other packages.
        return Start(script, code, _search_path(pack), files, pack.folders)
    if missing := package_warnings(job.terms()):
        raise InvalidConfig(missing[0])
    root = Path.cwd() if pack.is_placed else folder
    environment = {CODE: str(root), PACK: str((job.terms().files / SCRIPT_FILE).absolute())}
    return Start(pack.module if pack.is_module else root / main, code, environment, files, pack.folders)


def _search_path(pack: ScriptPack) -> dict[str, str]:
    """Return the environment in which plain Python finds the sites' own modules, and those of a `src` layout."""
    folders = pack.import_folders if pack.own_modules else pack.import_folders[1:]
    paths = [str(Path.cwd() / folder) for folder in folders]
    return {"PYTHONPATH": os.pathsep.join(filter(None, [*paths, os.environ.get("PYTHONPATH")]))} if paths else {}


def _main_name(pack: ScriptPack, job: str) -> str:
    """Return the name under which the script starts. A member's own script of that name stays where it is."""
    main = PurePosixPath(pack.main)
    if pack.is_placed and pack.main not in pack.modules.values():
        path = Path(main)
        if os.path.lexists(path) and not (path.is_file() and limited_bytes(path.resolve()) == pack.files[pack.main]):
            return str(main.with_stem(f"{main.stem}-{job[:8]}"))
    return pack.main


def _files_to_place(pack: ScriptPack, main: str) -> dict[str, bytes | None]:
    files: dict[str, bytes | None] = dict.fromkeys(each.name for each in other_copies(pack, Path.cwd()))
    files |= {main if name == pack.main else name: content for name, content in pack.files.items()}
    # A loader's workers have only `sys.path`, on which an installed package hides a folder without `__init__.py`.
    for module, folder in pack.namespaces.items():
        if "." not in module and (spec := PathFinder.find_spec(module)) is not None and spec.has_location:
            files.setdefault(f"{folder}/__init__.py", b"")
    return files
