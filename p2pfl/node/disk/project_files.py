"""What can be told of the files below a project's root: which belong to tools, and which their owner keeps private.

A *name* is a path relative to the root, with slashes.
"""

import os
import shutil
import stat
import subprocess
import tempfile
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator
from contextlib import suppress
from importlib.metadata import distributions
from pathlib import Path

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.script_pack import ROOT_MARKS

_FOREIGN_MARKS = ("pyvenv.cfg", "conda-meta", "peer.toml", "script-origin.json", ".unfinished-trial")
"""These mark the folders of environments, members and trials."""
_FOREIGN_FOLDERS = ("__pycache__", "site-packages", "dist-packages", "node_modules")
_GIT_SECONDS = 60


class Project:
    """The files below `root`. It remembers what it has found of each folder."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self._is_foreign: dict[str, bool] = {"": False}
        self._real_folders: dict[str, str] = {}

    def name_of(self, path: str) -> str | None:
        """Return the name of an absolute path that is below the root, with or without following its folders' links."""
        start = os.path.join(self.root, "")  # noqa: PTH118 - Texts are far quicker, for a dataset's many files.
        if not f"{path}/".startswith(start):
            folder, _, last = path.rpartition("/")
            if folder not in self._real_folders:
                self._real_folders[folder] = os.path.realpath(folder or "/")
            path = os.path.join(self._real_folders[folder], last)  # noqa: PTH118
        return path[len(start) :] if f"{path}/".startswith(start) else None

    def is_foreign(self, folder: str) -> bool:
        """Return whether a folder is hidden, or is that of an environment, a member or a trial, or lies in one."""
        if folder not in self._is_foreign:
            parent, _, last = folder.rpartition("/")
            path = self.root / folder
            self._is_foreign[folder] = (
                self.is_foreign(parent)
                or last.startswith(".")
                or last in _FOREIGN_FOLDERS
                or last.endswith((".dist-info", ".egg-info"))
                or any(os.path.lexists(path / mark) for mark in _FOREIGN_MARKS)
                or any(path.glob("*.dist-info"))
            )
        return self._is_foreign[folder]

    def files_in(self, folder: str) -> list[str]:
        """Return the names of a folder's files, apart from hidden ones."""
        names = []
        with suppress(OSError), os.scandir(self.root / folder) as entries:
            names = [each.name for each in entries if each.is_file()]
        shown = [name for name in sorted(names) if not name.startswith(".") or (name in ROOT_MARKS and not folder)]
        return [joined(folder, name) for name in shown]

    def files_below(self, folder: str) -> Iterator[str]:
        """Yield `files_in` a folder, and in those below it that are neither foreign nor links."""
        for parent, folders, _ in (self.root / folder).walk():
            name = joined(*parent.relative_to(self.root).parts)
            folders[:] = sorted(each for each in folders if not self.is_foreign(joined(name, each)))
            yield from self.files_in(name)

    def private(self, names: Collection[str], *, unlike: str | None = None) -> set[str]:
        """Return the files that git ignores, or that only their owner may read, unless `unlike` is like that too.

        Raises:
            InvalidConfig: git cannot say what it ignores.
        """
        if {*names} <= {unlike}:
            return set()
        names = [*names, unlike] if unlike else names
        closed = {name for name in names if any(_is_for_owner(self.root / each) for each in folders_above(name))}
        for_owner = {name for name in names if _is_for_owner(self.root / name)}
        kinds = (self._ignored(names), for_owner, for_owner | closed)
        return {name for kind in kinds if unlike not in kind for name in kind}

    def _ignored(self, names: Iterable[str]) -> set[str]:
        asked: dict[Path, dict[str, set[str]]] = defaultdict(lambda: defaultdict(set))
        for name in names:
            # git refuses a path beyond a link, but may ignore the link itself.
            links = [self.root / each for each in (name, *folders_above(name)) if (self.root / each).is_symlink()]
            for path in ((self.root / name).resolve(), *(link.parent.resolve() / link.name for link in links)):
                if path.exists():
                    fallback = self.root if path.is_relative_to(self.root) else path.parent
                    checkout = next((each for each in path.parents if (each / ".git").exists()), fallback)
                    asked[checkout][f"./{path.relative_to(checkout)}"].add(name)
        ignored = (paths[path] for checkout, paths in asked.items() for path in _ignored_in(checkout, paths))
        return {name for each in ignored for name in each}


def joined(*parts: str) -> str:
    return "/".join(filter(None, parts))


def folder_of(name: str) -> str:
    return name.rpartition("/")[0]


def folders_above(name: str) -> Iterator[str]:
    """Yield the folders between a file and the root, the innermost first."""
    while name := folder_of(name):
        yield name


def is_within(name: str, path: str) -> bool:
    """Return whether a name is `path`, or lies in that folder. The root is empty."""
    return not path or f"{name}/".startswith(f"{path}/")


def installed_version(path: Path) -> str | None:
    """Return the version of the package that has put a module outside site-packages, as `pip --target` does."""
    for folder in path.parents:
        for each in distributions(path=[str(folder)]):
            # An editable installation has no RECORD of its sources.
            if f"\n{path.relative_to(folder).as_posix()}," in f"\n{each.read_text('RECORD')}":
                return each.version
    return None


def _is_for_owner(path: Path) -> bool:
    with suppress(OSError):
        return not path.stat().st_mode & (stat.S_IRGRP | stat.S_IROTH)
    return False


def _ignored_in(checkout: Path, paths: Collection[str]) -> list[str]:
    """Ask git. A folder that is no repository, or another user's, is judged by its `.gitignore` files alone."""
    folders = {"", *(folder for path in paths for folder in folders_above(path))}
    if not (checkout / ".git").exists() and not any((checkout / each / ".gitignore").exists() for each in folders):
        return []
    unknown = InvalidConfig(
        f"--send-script: cannot ask git which files of {checkout} it ignores, and those may hold a password; install "
        "git, or copy the files that may be sent into a folder without .git and .gitignore"
    )
    if (git := shutil.which("git")) is None:
        raise unknown

    def run(*words: str) -> subprocess.CompletedProcess[bytes]:
        asked = b"".join(os.fsencode(path) + b"\0" for path in paths)
        command = [git, "-C", str(checkout), *words]
        try:
            return subprocess.run(command, input=asked, capture_output=True, check=False, timeout=_GIT_SECONDS)  # noqa: S603
        except (OSError, subprocess.TimeoutExpired) as error:
            raise unknown from error

    answer = run("check-ignore", "-z", "--stdin")
    if answer.returncode not in (0, 1):
        with tempfile.TemporaryDirectory() as empty:
            run("init", "--bare", "--template=", empty)
            answer = run(f"--git-dir={empty}", "--work-tree=.", "check-ignore", "-z", "--stdin")
    if answer.returncode not in (0, 1):
        raise unknown
    return [os.fsdecode(path) for path in answer.stdout.split(b"\0") if path]
