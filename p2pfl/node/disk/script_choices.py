"""Decides of each file that a trial has used whether a job sends it, or each site has its own.

Invariants: only a Python module is sent unless the proposer says so, and no file stays behind undecided. The choices
stay in the proposer's folder.
"""

import hashlib
import os
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from importlib import metadata
from importlib.machinery import EXTENSION_SUFFIXES
from itertools import islice
from pathlib import Path
from typing import Literal

from pydantic import Field, ValidationError

from p2pfl.core.code_text import visible
from p2pfl.core.errors import InvalidConfig
from p2pfl.core.script_pack import MAX_BYTES, MAX_FILES, Package, ScriptPack, file_fault
from p2pfl.core.settings import Settings
from p2pfl.core.text import quoted
from p2pfl.node.disk.project_files import Project, folder_of, is_within, joined
from p2pfl.node.disk.script_files import limited_bytes, sendable_bytes
from p2pfl.node.disk.store import KEY_MODE, write_atomic
from p2pfl.node.disk.trial_script import stored_script

CHOICES_FILE = "script-choices.json"
MAX_FOLDER_FILES = 20 * MAX_FILES
"""A folder in `--with` is searched only so far."""
_NAMED_FILES = 8
_NAMED_FOLDERS = 40

Choice = Literal["with", "with its folder", "own"]


class Choices(Settings):
    """What the proposer has said of a project's files.

    Attributes:
        folder, main: the project's root, and the script's name below that.
        paths: the choice for each name. Only `own` applies to folders: a sent one is kept as its files.
        outside: the sent files that are not below the root.
    """

    folder: str = ""
    main: str = ""
    paths: dict[str, Choice] = Field(default_factory=dict)
    outside: tuple[str, ...] = ()

    def write(self, job_folder: Path) -> None:
        write_atomic(job_folder / CHOICES_FILE, self.model_dump_json().encode(), KEY_MODE)


def read_choices(job_folder: Path) -> Choices | None:
    """Return the choices with which this member has proposed a job; None if it has not."""
    with suppress(OSError, ValidationError):
        return Choices.model_validate_json((job_folder / CHOICES_FILE).read_bytes())
    return None


class Decision:
    """Sorts a trial's files into `sent`, `own` and `undecided`. `sent` has the bytes of each.

    Raises:
        InvalidConfig: the trial has no code that a job can carry.
    """

    def __init__(self, trial: Path) -> None:
        self._pack, self._origin = stored_script(trial)
        self._project = Project(Path(self._origin.folder))
        self._chosen: dict[str, Choice] = {}
        self._outside: dict[str, Path] = {}
        private = {*self._origin.doubtful, *self._project.private(self._pack.files, unlike=self._pack.main)}
        self.sent = {name: content for name, content in self._pack.files.items() if name not in private}
        self.own = set(self._origin.own)
        self.undecided = private | self._origin.others.keys()
        self._own_by_default = frozenset((*self._origin.own, *self._origin.written))

    def is_about(self, choices: Choices) -> bool:
        """Return whether earlier choices are those for this script."""
        return Path(choices.folder, choices.main) == self._project.root / self._pack.main

    def choose(self, kept: Choices, with_paths: Sequence[Path], own_paths: Sequence[Path]) -> None:
        """Apply an earlier job's choices, and then the options. Among those, the longer path wins.

        Raises:
            InvalidConfig: a path does not exist or is in both options, or a file cannot be sent as the trial read it.
        """
        dropped = {path.resolve() for path in own_paths} & {Path(each).resolve() for each in kept.outside}
        own = {self._name_in_option("--own", path) for path in own_paths if path.resolve() not in dropped}
        sent = {self._name_in_option("--with", path) for path in with_paths if not self._note_if_outside(path)}
        if both := own & sent:
            raise InvalidConfig(f"{self._path(min(both))} is in --with and in --own; remove one")
        if self._pack.main in own:
            raise InvalidConfig(f"--own {self._path(self._pack.main)}: is the script itself; remove that option")
        for path in map(Path, kept.outside):
            if path.is_file() and path.resolve() not in dropped:
                self._outside.setdefault(self._beside_script(path), path)
        earlier = {name: choice for name, choice in self._rebased(kept).items() if not _is_covered(name, own)}
        for name in sorted(earlier, key=len):
            if earlier[name] == "own" and name not in sent:
                self._chosen[name] = "own"
            elif earlier[name] == "with" and (self._project.root / name).is_file():
                self._chosen[name] = "with"
        self._choose_with_folder([name for name, choice in earlier.items() if choice == "with its folder"])
        for name in sorted(own | sent, key=len):
            if name in own:
                self._chosen = {each: choice for each, choice in self._chosen.items() if not is_within(each, name)}
                self._chosen[name] = "own"
            elif (self._project.root / name).is_dir():
                own_below = {each for each in self._own_paths() if is_within(each, name)}
                self._choose_with_folder([each for each in self._files_below(name) if not _is_covered(each, own_below)])
            else:
                self._chosen[name] = "with"
        self._apply()

    @property
    def choices(self) -> Choices:
        outside = tuple(map(str, self._outside.values()))
        return Choices(folder=self._origin.folder, main=self._pack.main, paths=self._chosen, outside=outside)

    def pack(self, tell: Callable[[str], None], *, with_arguments: bool) -> ScriptPack:
        """Return what the job carries, and tell what stays. Raises `InvalidConfig` while a file is undecided."""
        for line in self._lines_on_the_rest():
            tell(line)
        if self.undecided:
            newer = {*filter(self._may_be_later_output, self.undecided)}
            private = self._only_by_name(self.undecided) | newer
            used = f"{'may have' if newer else 'has'} used {self.listed(self.undecided)}"
            itself = f" No folder in --with includes {self.listed(private)}." if private else ""
            raise InvalidConfig(
                f"--send-script: the trial {used}, which may hold data or a password; "
                "send each file or folder to all who are invited with --with PATH, or let each site have its own with "
                f"--own PATH.{itself} So far, the job would send {self.listed(self.sent)}"
            )
        for name, content in self._pack.files.items():
            with suppress(InvalidConfig):  # The trial may come from another machine.
                if name in self.sent and limited_bytes(self._project.root / name) != content:
                    tell(f"WARNING: {name} has changed since the trial, and the job gets it as the trial ran it")
        needs = self._origin.needs
        needed = {package for name in self.sent for package in needs.get(name, ())}
        modules = self._origin.modules
        names = {name: module for module, name in modules.items()}
        needed_own = sorted(self.own - self._origin.others.keys())
        own_modules = [name for name in needed_own if name.endswith((".py", *EXTENSION_SUFFIXES))]
        # Sites have the folders of their data anyway, and their names are nobody's business.
        data = self.own - {*self._origin.written}
        data_folders = {*map(folder_of, data), *data, *self._own_paths()}
        return replace(
            self._pack,
            files=self.sent,
            folders=tuple(each for each in self._pack.folders if not _is_covered(each, data_folders - {""})),
            packages=_with_names([each for each in self._pack.packages if each.module in needed or not needs]),
            arguments=self._pack.arguments if with_arguments else None,
            modules={module: name for module, name in modules.items() if name in self.sent and name.endswith(".py")},
            own_modules={name: names.get(name, "") for name in own_modules} if self._pack.is_placed else None,
        )

    def listed(self, names: Iterable[str], *, by_top: bool = False) -> str:
        """Return files by folder, or by top folder, with paths that the options take in this working folder."""
        by_folder = defaultdict(list)
        for name in sorted(names):
            by_folder[folder_of(name).partition("/")[0] if by_top else folder_of(name)].append(name)
        parts = []
        for folder, files in islice(by_folder.items(), _NAMED_FOLDERS):
            if folder and len(files) > _NAMED_FILES:
                examples = ", ".join(visible(name.rpartition("/")[2]) for name in files[:2])
                parts.append(f"{self._path(folder)}/ ({len(files)} files, such as {examples})")
            else:
                parts += map(self._path, files[:_NAMED_FOLDERS])
                parts += [f"{len(files) - _NAMED_FOLDERS} more beside them"] if files[_NAMED_FOLDERS:] else []
        rest = len(by_folder) - _NAMED_FOLDERS
        return ", ".join(parts) + (f" and files in {rest} more folders" if rest > 0 else "")

    def _lines_on_the_rest(self) -> list[str]:
        known = {*self.sent, *self.own, *self.undecided, *self._origin.written}
        folders = {folder_of(name) for name in (*self.sent, *self.undecided)}
        unread = [name for folder in folders for name in self._project.files_in(folder) if name not in known]
        own_folders = self._own_paths()
        unread = [name for name in unread if not _is_covered(name, own_folders)]
        lines = [f"each site's own, and not sent: {self.listed(self.own, by_top=True)}"] if self.own else []
        if unread:
            lines.append(f"not sent, since Python did not open them, though a library may have: {self.listed(unread)}")
        return lines

    def _own_paths(self) -> set[str]:
        return {name for name, choice in self._chosen.items() if choice == "own"}

    def _path(self, name: str) -> str:
        return visible(quoted(os.path.relpath(self._project.root / name)))

    def _name_in_option(self, option: str, path: Path) -> str:
        """Return the name of a path from the working folder, or else from the root."""
        for each in (path, self._project.root / path):
            name = self._project.name_of(os.path.abspath(each))  # noqa: PTH100 - A link keeps its own name.
            if name is not None and (os.path.lexists(each) or name in self.sent or name in self.undecided):
                return name
        if os.path.lexists(path):
            raise InvalidConfig(f"{option} {path}: is not in the trial's project {self._project.root}; leave it out")
        raise InvalidConfig(f"{option} {path}: there is no such file or folder; give its path from the working folder")

    def _note_if_outside(self, path: Path) -> bool:
        """Take a file that is not below the root, and return True. It keeps only its name, beside the script."""
        if not path.is_file() or self._project.name_of(os.path.abspath(path)) is not None:  # noqa: PTH100
            return False
        if self._outside.setdefault(self._beside_script(path), path.absolute()) != path.absolute():
            raise InvalidConfig(f"--with {path}: the job has another file of this name; rename it, or leave it out")
        return True

    def _beside_script(self, path: Path) -> str:
        return joined("" if self._pack.is_module else folder_of(self._pack.main), path.name)

    def _rebased(self, kept: Choices) -> Mapping[str, Choice]:
        """Return the choices by their names below this root. The same script may have been started elsewhere."""
        if not kept.folder or not self.is_about(kept):
            return kept.paths
        names = {name: self._project.name_of(str(Path(kept.folder, name))) for name in kept.paths}
        return {name: kept.paths[old] for old, name in names.items() if name is not None}

    def _files_below(self, folder: str) -> list[str]:
        names = list(islice(self._project.files_below(folder), MAX_FOLDER_FILES + 1))
        if len(names) > MAX_FOLDER_FILES:
            raise InvalidConfig(f"--with {self._path(folder)}: has over {MAX_FOLDER_FILES} files; name smaller folders")
        return names

    def _choose_with_folder(self, names: Collection[str]) -> None:
        """Choose these files, apart from those that have to be named themselves."""
        root = self._project.root
        names = [name for name in names if name not in self._chosen and not self._is_own_by_default(name)]
        private = self._only_by_name(names)
        for name in names:
            if name not in private and sendable_bytes(root / name, name) is not None:
                if self._may_be_later_output(name):
                    self.undecided.add(name)
                else:
                    self._chosen[name] = "with its folder"

    def _only_by_name(self, names: Collection[str]) -> set[str]:
        """Return those that no folder includes. A compiled writer, which no trial sees, leaves only a file's time."""
        began, ended = self._origin.span
        changed = set()
        for name in names:
            with suppress(OSError):
                if began < (self._project.root / name).stat().st_mtime <= ended:
                    changed.add(name)
        return self._project.private(names) | changed | ({*names} & {*self._origin.doubtful})

    def _may_be_later_output(self, name: str) -> bool:
        """Return whether a file that the trial has not read is newer than that. Another trial may have written it."""
        ended = self._origin.span[1]
        if ended and not (name.endswith(".py") or name in self._pack.files or self._origin.others.get(name)):
            with suppress(OSError):
                return (self._project.root / name).stat().st_mtime > ended
        return False

    def _is_own_by_default(self, name: str) -> bool:
        """Also count the unread files in a folder that the trial has made. A library may have written them."""
        is_used = name in self._origin.others or name in self._pack.files
        return name in self._own_by_default or (not is_used and _is_covered(name, self._own_by_default))

    def _apply(self) -> None:
        own_paths = self._own_paths()
        for name in {*self.sent, *self.undecided} - {self._pack.main}:
            if _is_covered(name, own_paths):
                self.sent.pop(name, None)
                self.undecided.discard(name)
                self.own.add(name)
        self.own |= {name for name in own_paths if (self._project.root / name).is_file()}
        for name in sorted(self._chosen.keys() - own_paths):
            self.sent[name] = self._pack.files[name] if name in self._pack.files else self._as_it_was_read(name)
            self.own.discard(name)
            self.undecided.discard(name)
            if len(self.sent) > MAX_FILES or sum(map(len, self.sent.values())) > MAX_BYTES:
                replace(self._pack, files=self.sent).content("--with")  # It refuses, and names the largest file.
        self._drop_unnamed()
        for name, path in self._outside.items():
            if self.sent.setdefault(name, content := limited_bytes(path)) != content:
                raise InvalidConfig(f"--with {path}: the job has another file named {name}; rename it, or leave it out")

    def _drop_unnamed(self) -> None:
        """Leave out the modules that no copy has used, and that only the sites' own ones name."""
        candidates = {*self.sent, *self.undecided}
        unnamed = (candidates & self._origin.named_by.keys()) - self._chosen.keys()
        importers = candidates - unnamed
        while importers := {name for name in unnamed if not importers.isdisjoint(self._origin.named_by[name])}:
            unnamed -= importers
        self.undecided -= unnamed
        self.sent = {name: content for name, content in self.sent.items() if name not in unnamed}

    def _as_it_was_read(self, name: str) -> bytes:
        content = limited_bytes(self._project.root / name)
        if fault := file_fault(name, content):
            raise InvalidConfig(f"--with {self._path(name)}: {fault}")
        if self._origin.others.get(name, "") not in ("", hashlib.sha256(content).hexdigest()):
            raise InvalidConfig(f"{self._path(name)} has changed since the trial read it; run the trial again")
        return content


def _is_covered(name: str, paths: Collection[str]) -> bool:
    """Return whether a file, or a folder above it, is among the paths."""
    while name and name not in paths:
        name = folder_of(name)
    return name in paths


def _with_names(packages: Sequence[Package]) -> tuple[Package, ...]:
    """Add the names under which these modules are installed. That reads all metadata, so no trial waits for it."""
    distributions = metadata.packages_distributions() if packages else {}
    named = []
    for package in packages:
        named.append(package)
        with suppress(KeyError, ValueError, metadata.PackageNotFoundError):
            [name] = set(distributions[package.module])
            version = package.version or metadata.version(name)
            named[-1] = Package(module=package.module, name=name, version=version, is_optional=package.is_optional)
    return tuple(named)
