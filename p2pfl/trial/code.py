"""Stores the code that a trial's copies have run, and what else they have used, for `p2pfl propose --send-script`."""

import hashlib
import json
import sys
import time
from collections import Counter, defaultdict
from collections.abc import Collection, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.script_pack import MAX_FILES, ROOT_MARKS, Package, ScriptPack, file_fault, is_plain_part
from p2pfl.node.disk.project_files import Project, folder_of, folders_above, installed_version
from p2pfl.node.disk.script_choices import Decision
from p2pfl.node.disk.script_files import limited_bytes, sendable_bytes
from p2pfl.node.disk.trial_script import Origin, store_problem, store_script
from p2pfl.script.runner import Script
from p2pfl.script.trial.imported import IMPORTED_FILE
from p2pfl.trial.import_statements import Import, files_of, imports_in

_MAIN = ("__main__", "__mp_main__")


def store_code(trial: Path, script: Script, arguments: Sequence[str], began: float) -> None:
    """Store the code of a trial, or of a series of trials, that `began` at this time since 1970."""
    try:
        store_script(trial, *_Collection(trial, script, began).result(tuple(arguments)))
    except (InvalidConfig, ValueError) as error:  # A name or an argument may be no Unicode.
        store_problem(trial, str(error))


def sending_lines(trial: Path) -> list[str]:
    """Return what `--send-script` will ask of the proposer, or why it cannot send this trial's code."""
    try:
        decision = Decision(trial)
    except InvalidConfig as error:
        return [f"No job can carry this code yet. {error}"]
    lines = ["Add --send-script, and the job carries the code that this trial ran, for each member to approve."]
    if decision.undecided:
        choice = (
            "Unless an earlier job has settled it, send these (--with PATH) or leave them to each site (--own PATH)"
        )
        lines.append(f"{choice}: {decision.listed(decision.undecided)}")
    return lines


def root_of(script: Script) -> Path:
    """Return the working folder if the script lies below it, and else the script's folder."""
    if isinstance(script, Path):
        folder = script.resolve().parent
        if not (folder.is_relative_to(Path.cwd()) and all(map(is_plain_part, folder.relative_to(Path.cwd()).parts))):
            return folder
    return Path.cwd()


@dataclass
class _Notes:
    """The `IMPORTED_FILE` of all copies. A path in `read` or `listed` has the sites whose copies did that."""

    local: dict[str, str] = field(default_factory=dict)
    installed: dict[str, str] = field(default_factory=dict)
    main: str = ""
    path: list[str] = field(default_factory=list)
    sites: set[str] = field(default_factory=set)
    imported: dict[str, set[str]] = field(default_factory=lambda: defaultdict(set))
    read: dict[str, set[str]] = field(default_factory=lambda: defaultdict(set))
    listed: dict[str, set[str]] = field(default_factory=lambda: defaultdict(set))
    written: set[str] = field(default_factory=set)


def _notes_in(trial: Path) -> _Notes:
    notes = _Notes()
    for file in sorted([*trial.glob(f"*/{IMPORTED_FILE}"), *trial.glob(f"*/*/{IMPORTED_FILE}")]):
        with suppress(OSError, ValueError, KeyError):  # The trial has stopped that copy.
            noted = json.loads(file.read_bytes())
            notes.local |= noted["local"]
            notes.installed |= noted["installed"]
            notes.main = noted["main"]
            notes.path += [each for each in noted["path"] if each not in notes.path]
            notes.sites.add(noted["site"])
            notes.written.update(noted.get("written", ()))
            for path in noted["local"].values():
                notes.imported[path].add(noted["site"])
            for path in noted.get("read", ()):
                notes.read[path].add(noted["site"])
            for path in noted.get("listed", ()):
                notes.listed[path].add(noted["site"])
    if not notes.local:
        raise InvalidConfig("--send-script: the trial has noted no local code; let the script end without os._exit")
    return notes


class _Collection:
    """Sorts the files that a trial has used into modules, those that are own by default, and the rest."""

    def __init__(self, trial: Path, script: Script, began: float) -> None:
        self._script = script
        self._began = began
        self._notes = _notes_in(trial)
        self._project = Project(root_of(script))
        self._trial = self._project.name_of(str(trial.resolve()))
        self._written = set(filter(None, map(self._name_of, self._notes.written)))
        self._installed = dict(self._notes.installed)
        self._files: dict[str, bytes] = {}
        self._imports: dict[str, list[Import]] = {}
        self._modules: dict[str, str] = {}
        self._own: set[str] = set()
        self._of_some_sites: set[str] = set()
        self._others: dict[str, str] = {}
        self._named_by: dict[str, set[str]] = {}

    def result(self, arguments: tuple[str, ...]) -> tuple[ScriptPack, Origin]:
        main = self._main()
        self._add_module(main)
        for module, path in self._notes.local.items():
            if module not in _MAIN and (name := self._name_of(path)):
                self._modules[module] = name
        if not isinstance(self._script, Path):
            self._modules[self._notes.main] = main
        self._sort_used(main)
        self._add_named_modules()
        # A module that an import statement names, and that only some sites have used, may be either kind.
        doubtful = self._of_some_sites & self._files.keys()
        self._own |= self._of_some_sites - doubtful
        self._verify_named_modules()
        is_module = not isinstance(self._script, Path)
        modules = {module: name for module, name in self._modules.items() if all(map(is_plain_part, module.split(".")))}
        sent = {module: name for module, name in modules.items() if name in self._files and name.endswith(".py")}
        pack = ScriptPack(main, self._files, is_module, self._packages(), arguments, sent, {}, self._output_folders())
        origin = Origin(
            folder=str(self._project.root),
            modules=modules,
            doubtful=tuple(sorted(doubtful | self._project.private(self._files, unlike=main))),
            own=tuple(sorted(self._own)),
            written=tuple(sorted(self._written)),
            others={name: digest for name, digest in self._others.items() if name not in self._files},
            needs={name: tuple(sorted({one.package for one in each})) for name, each in self._imports.items()},
            named_by={name: tuple(sorted(importers)) for name, importers in self._named_by.items()},
            span=(self._began, time.time()),
        )
        return pack, origin

    def _main(self) -> str:
        path = str(self._script.resolve()) if isinstance(self._script, Path) else self._notes.local.get("__main__", "")
        if not (main := self._project.name_of(path)):
            raise InvalidConfig(
                f"--send-script: -m {self._script} is not in the working folder; start the trial in its folder"
            )
        return main

    def _name_of(self, path: str, *, is_folder: bool = False) -> str | None:
        """Return a path's name if it is the project's. Libraries generate modules in caches, which are hidden."""
        name = self._project.name_of(path)
        if name is None or (self._trial and f"{name}/".startswith(f"{self._trial}/")):
            return None
        folder = name if is_folder else folder_of(name)
        return None if self._project.is_foreign(folder) else name

    def _sites_by_name(self) -> tuple[dict[str, set[str]], set[str]]:
        """Return the sites that have used each file, and the files that were only listed."""
        sites: dict[str, set[str]] = defaultdict(set)
        for path, users in [*self._notes.imported.items(), *self._notes.read.items()]:
            if name := self._name_of(path):
                sites[name] |= users
        for mark in ROOT_MARKS:  # Libraries only ask whether these exist, which no hook sees.
            sites[mark] |= self._notes.sites
        only_listed = set()
        for path, users in self._notes.listed.items():
            if (folder := self._name_of(path, is_folder=True)) is not None:
                names = [name for name in self._project.files_in(folder) if name not in sites]
                only_listed.update(names)
                sites |= dict.fromkeys(names, users)
        return sites, only_listed

    def _sort_used(self, main: str) -> None:
        sites, only_listed = self._sites_by_name()
        # A search such as `glob("*.csv")` at the top also meets unrelated scripts, which may hold a password.
        tops = {"", folder_of(main)} if isinstance(self._script, Path) else {""}
        unrelated = set() if tops.isdisjoint(map(self._project.name_of, self._notes.listed)) else only_listed
        datasets = _crowded_folders([name for name in sites if not name.endswith(".py")])
        self._own |= datasets
        for name in sorted(sites.keys() - self._files.keys()):
            path = self._project.root / name
            is_module = name.endswith(".py") or name in ROOT_MARKS
            if (not is_module and not datasets.isdisjoint(folders_above(name))) or not path.is_file():
                continue
            if sites[name] != self._notes.sites and not self._is_written(name):
                self._of_some_sites.add(name)
            elif self._is_written(name) or (content := self._bytes(name)) is None:
                self._own.add(name)
            elif not is_module or name in unrelated:
                self._others[name] = "" if name in only_listed else hashlib.sha256(content).hexdigest()
            elif installed_version(path) is None:
                self._add_module(name)

    def _is_written(self, name: str) -> bool:
        """Also count a new file in a folder that the trial has made or renamed, since native writers are not seen."""
        is_new = (self._project.root / name).stat().st_mtime >= self._began
        return name in self._written or (is_new and not self._written.isdisjoint(folders_above(name)))

    def _bytes(self, name: str) -> bytes | None:
        path = self._project.root / name
        return sendable_bytes(path.resolve() if name.endswith(".py") else path, name)

    def _add_module(self, name: str) -> None:
        path = self._project.root / name
        self._files[name] = limited_bytes(path.resolve())
        if self._began < path.stat().st_mtime <= time.time():
            raise InvalidConfig(f"--send-script: {path} was changed while the trial ran; finish editing it")
        self._imports[name] = list(imports_in(self._files[name]))

    def _add_named_modules(self) -> None:
        """Add the local modules that the sent ones name, also in a branch that did not run."""
        root = self._project.root
        search_path = [root / name for name in map(self._project.name_of, self._notes.path) if name is not None]
        # An editable installation may find a package without `sys.path`.
        inits = [name for module, name in self._modules.items() if name.endswith(f"{module}/__init__.py")]
        search_path += [(root / name).parent.parent for name in inits]
        elsewhere = {module for module in self._notes.local if "." not in module and module not in self._modules}
        elsewhere |= {"p2pfl", *self._installed, *sys.stdlib_module_names}
        waiting = list(self._files)
        while waiting:
            importer = waiting.pop()
            for statement in {each for each in self._imports[importer] if each.package not in elsewhere}:
                for module, file in files_of(statement, root / importer, search_path):
                    if not (name := self._name_of(str(file))) or self._modules.get(module, name) != name:
                        continue
                    if module:
                        self._modules[module] = name
                    if name in self._named_by:
                        self._named_by[name].add(importer)
                    if name in self._files or name in self._own:
                        continue
                    if self._bytes(name) is None:
                        self._own.add(name)
                    elif installed_version(file) is None:
                        self._add_module(name)
                        waiting.append(name)
                        if name not in self._of_some_sites:
                            self._named_by[name] = {importer}

    def _verify_named_modules(self) -> None:
        """Refuse a module that the sent ones name, and that is neither the project's nor installed."""
        named = {each.package for imports in self._imports.values() for each in imports} - {*_MAIN}
        for module, path in sorted(self._notes.local.items()):
            package = module.partition(".")[0]
            is_sorted = self._modules.get(module) in self._files or self._modules.get(module) in self._own
            if package not in named or package in self._installed or is_sorted:
                continue
            if (version := installed_version(Path(path))) is not None:
                self._installed[package] = version
                continue
            is_inside = self._project.name_of(path) is not None
            where = "in a hidden folder or an environment" if is_inside else f"outside {self._project.root}"
            raise InvalidConfig(
                f"--send-script: the local module {module} is {path}, {where}; move it beside the script, start the "
                "trial in a folder that has both, or install it as a package without -e"
            )

    def _packages(self) -> tuple[Package, ...]:
        imports = {(each.package, each.is_optional) for imports in self._imports.values() for each in imports}
        packages = []
        for module in sorted(({module for module, _ in imports} & self._installed.keys()) - sys.stdlib_module_names):
            is_optional = (module, False) not in imports
            for version in (self._installed[module], ""):  # A package may call anything its version.
                with suppress(ValueError):
                    packages.append(Package(module=module, version=version, is_optional=is_optional))
                    break
        return tuple(packages)

    def _output_folders(self) -> tuple[str, ...]:
        """Return the folders into which the script saves without making them. A site's own are nobody's business."""
        folders = {folder_of(name) for name in self._written if not (self._project.root / name).is_dir()}
        expected = [each for each in folders if each and self._written.isdisjoint([each, *folders_above(each)])]
        common = [each for each in expected if not any(site in each for site in filter(None, self._notes.sites))]
        existing = [each for each in common if (self._project.root / each).is_dir() and not file_fault(each, b"")]
        return tuple(sorted(existing)[:MAX_FILES])


def _crowded_folders(names: Collection[str]) -> set[str]:
    """Return the innermost folders with more files than a pack can hold, so that nobody has to read a whole dataset."""
    counts = Counter(folder for name in names for folder in folders_above(name))
    crowded = {folder for folder, count in counts.items() if count > MAX_FILES}
    return crowded - set(map(folder_of, crowded))
