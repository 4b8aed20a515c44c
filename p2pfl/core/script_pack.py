"""A script with its local modules, packed into one file of a proposal.

The first line is a header in JSON, and the files' bytes follow in its order. Nothing is compressed, and an entry has
only a name and a size, so a pack can hold neither a link nor more than its own length.
"""

import re
import sys
import unicodedata
from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import PurePosixPath
from typing import Annotated, Literal

from pydantic import Field, ValidationError

from p2pfl.core.code_text import is_read_as_utf8, visible
from p2pfl.core.errors import InvalidConfig
from p2pfl.core.settings import Settings
from p2pfl.core.terms.task import Sha256
from p2pfl.core.text import size_text

SCRIPT_FILE = "script.pack"
MAX_FILES = 1000
MAX_BYTES = 16_000_000
MAX_LINES = 400_000
MAX_NAME_BYTES = 240
MAX_HEADER_BYTES = 500_000
_PART = re.compile(r"\w(?:[\w .,+=@-]*[\w,+=@-])?")
"""One part of a name. A leading dot could leave the folder, or give git and shells a configuration that they run."""
ROOT_MARKS = (".project-root", ".here")
"""rootutils and pyprojroot find a project by these. They are the only hidden files that a pack can hold."""
_COMPILED = (".pyc", ".pyd", ".so")
_NO_PLAIN_NAME = "is no plain name within the script's folder; rename it with letters, digits and underscores"
_RESERVED_MODULES = frozenset({"p2pfl", "sitecustomize", "usercustomize", *sys.stdlib_module_names})
_Word = Annotated[str, Field(pattern=r"^[A-Za-z0-9_.+!-]*$", max_length=100)]
_Name = Annotated[str, Field(min_length=1, max_length=MAX_NAME_BYTES)]


class ScriptTerms(Settings):
    """The script that a job carries. `p2pfl propose --send-script` writes this section.

    Attributes:
        sha256: the hash of `script.pack`, which has its files.
    """

    sha256: Sha256


class Package(Settings):
    """An installed package that the script has imported in its trial.

    Attributes:
        module: its top-level module. It has no dot, so looking for it imports nothing.
        name, version: as the proposer has installed it; empty if unknown.
        is_optional: whether the script imports it only under `try` or `if`.
    """

    module: Annotated[str, Field(pattern=r"^[A-Za-z_][A-Za-z0-9_]*$", max_length=100)]
    name: _Word = ""
    version: _Word = ""
    is_optional: bool = False

    def __str__(self) -> str:
        return f"{self.name or self.module} {self.version}".strip()


class _Header(Settings):
    format: Literal[1, 2]
    main: str
    is_module: bool
    files: tuple[tuple[str, Annotated[int, Field(ge=0)]], ...]
    packages: Annotated[tuple[Package, ...], Field(max_length=MAX_FILES)]
    arguments: tuple[str, ...] | None
    modules: Annotated[dict[_Name, str], Field(max_length=2 * MAX_FILES)] = Field(default_factory=dict)
    own_modules: Annotated[dict[_Name, str], Field(max_length=MAX_FILES)] | None = None
    folders: Annotated[tuple[str, ...], Field(max_length=MAX_FILES)] = ()


@dataclass(frozen=True)
class ScriptPack:
    """The code that a job carries.

    Attributes:
        main: the name of the file that is started.
        files: the exact bytes of each file, by its relative name.
        is_module: whether `main` is started as by `python -m`.
        packages: what the trial has imported. p2pfl installs nothing.
        arguments: the trial's, if the proposer has sent them. They are only shown.
        modules: the file of each sent module, by the name under which the trial has imported it.
        own_modules: the files of the modules that each site has for itself, each with that name, if it is known. None
            in a pack of release 0.12.0, which declares nothing.
        folders: those into which the trial has saved without making them.
    """

    main: str
    files: Mapping[str, bytes]
    is_module: bool = False
    packages: tuple[Package, ...] = ()
    arguments: tuple[str, ...] | None = None
    modules: Mapping[str, str] = field(default_factory=dict)
    own_modules: Mapping[str, str] | None = None
    folders: tuple[str, ...] = ()

    @property
    def is_placed(self) -> bool:
        """Whether its files run in the member's working folder. Those of release 0.12.0 run in the job's folder."""
        return self.own_modules is not None

    @property
    def importable(self) -> Mapping[str, str]:
        """`modules`; for a pack of release 0.12.0, the names that follow from the paths."""
        if self.is_placed:
            return self.modules
        installed = {each.module for each in self.packages}  # `--with` may have added a file in a folder of that name.
        names = [name for name in self.files if name.endswith(".py") and name.partition("/")[0] not in installed]
        return {module_name(name): name for name in names}

    @property
    def namespaces(self) -> dict[str, str]:
        """The folder of each package that has sent modules, but no `__init__.py`."""
        modules = self.importable
        with_init = {*modules, *(self.own_modules or {}).values()}
        folders: dict[str, str] = {}
        for module, name in modules.items():
            if (folder := import_folder(module, name)) is not None:
                parts = module.split(".")
                folders |= {".".join(parts[:end]): folder + "/".join(parts[:end]) for end in range(1, len(parts))}
        return {module: folder for module, folder in folders.items() if module not in with_init}

    @property
    def import_folders(self) -> list[str]:
        """The folders that the trial had on `sys.path`, the script's first. Each is empty, or ends with a slash."""
        first = "" if self.is_module else self.main[: self.main.rfind("/") + 1]
        named = [*self.modules.items(), *((module, name) for name, module in (self.own_modules or {}).items())]
        folders = (import_folder(module, name) for module, name in named)
        return list(dict.fromkeys([first, *(each for each in folders if each is not None)]))

    @property
    def module(self) -> str:
        """The name of `main` for `python -m`."""
        return next((module for module, name in self.modules.items() if name == self.main), module_name(self.main))

    @property
    def start(self) -> str:
        """What follows `python` in the command that starts it."""
        return f"-m {self.module}" if self.is_module else self.main

    def content(self, where: str) -> bytes:
        """Return the packed file. Raises `InvalidConfig` if `parse_pack` would refuse it."""
        _verify(self, where)
        header = _Header(
            format=2,
            main=self.main,
            is_module=self.is_module,
            files=tuple((name, len(content)) for name, content in self.files.items()),
            packages=self.packages,
            arguments=self.arguments,
            modules=dict(self.modules),
            own_modules=None if self.own_modules is None else dict(self.own_modules),
            folders=self.folders,
        )
        content = b"".join([header.model_dump_json().encode(), b"\n", *self.files.values()])
        if len(content) > MAX_BYTES:
            raise _beyond_limits(where, self.files)
        parse_pack(content, where)
        return content


def module_name(path: str) -> str:
    """Return the name of the module at this path below a folder of `sys.path`."""
    return path.removesuffix(".py").removesuffix("/__init__").replace("/", ".")


def import_folder(module: str, name: str) -> str | None:
    """Return the folder of `sys.path` in which Python finds a module as the file `name`; None if there is none."""
    for ending in (".py", "/__init__.py"):
        path = module.replace(".", "/") + ending
        if f"/{name}".endswith(f"/{path}"):
            return name.removesuffix(path)
    return None


def file_fault(name: str, content: bytes) -> str:
    """Return why no pack can hold a file; empty if one can."""
    if len(content) > MAX_BYTES or content.count(b"\n") > MAX_LINES:
        return "is too large for a job"
    return _name_fault(name) or _content_fault(name, content, is_main=False)


def parse_pack(content: bytes, where: str) -> ScriptPack:
    """Undo `ScriptPack.content`. Raises `InvalidConfig` for any other content, and beyond a limit."""
    if len(content) > MAX_BYTES:
        raise _beyond_limits(where, {})
    malformed = InvalidConfig(f"{where}: is no packed script of this release; have the job proposed again")
    offset = content.find(b"\n", 0, MAX_HEADER_BYTES) + 1
    try:
        header = _Header.model_validate_json(content[:offset])
    except ValidationError:
        raise malformed from None
    if offset + sum(size for _, size in header.files) != len(content) or len(dict(header.files)) < len(header.files):
        raise malformed
    files = {}
    for name, size in header.files:
        files[name] = content[offset : offset + size]
        offset += size
    declared = (header.modules, header.own_modules, header.folders)
    pack = ScriptPack(header.main, files, header.is_module, header.packages, header.arguments, *declared)
    _verify(pack, where)
    return pack


def _beyond_limits(where: str, files: Mapping[str, bytes]) -> InvalidConfig:
    def share(name: str) -> float:
        return max(len(files[name]) / MAX_BYTES, files[name].count(b"\n") / MAX_LINES)

    limits = f"{where}: a job can carry {MAX_FILES} files, with {size_text(MAX_BYTES)} and {MAX_LINES} lines in all"
    if not files:
        return InvalidConfig(f"{limits}; have members install the rest as a package")
    largest = max(files, key=share)
    return InvalidConfig(
        f"{limits}, and the largest of these {len(files)} is {visible(largest[:MAX_NAME_BYTES])} "
        f"({size_text(len(files[largest]))}); leave data to the sites with --own, or have members install a package"
    )


def _verify(pack: ScriptPack, where: str) -> None:
    if len(pack.files) > MAX_FILES or sum(each.count(b"\n") for each in pack.files.values()) > MAX_LINES:
        raise _beyond_limits(where, pack.files)
    for name, fault in _faults(pack):
        if fault:
            raise InvalidConfig(f"{where}: {visible(name[:MAX_NAME_BYTES])}: {fault}")
    if name := _colliding(pack.files):
        raise InvalidConfig(f"{where}: {name}: collides with another name on a disk that ignores case; rename it")
    is_importable = pack.importable.get(pack.module) == pack.main and pack.main.count(".") == 1
    if pack.main not in pack.files or not (is_importable if pack.is_module else pack.is_placed or "/" not in pack.main):
        raise InvalidConfig(f"{where}: has no file to start; have the job proposed again")


def _faults(pack: ScriptPack) -> Iterator[tuple[str, str]]:
    """Yield each name in a pack with what is wrong with it, if anything."""
    for name, content in pack.files.items():
        yield name, _name_fault(name) or _content_fault(name, content, is_main=name == pack.main)
    for name in pack.folders:
        yield name, _name_fault(name)
    for name, module in (pack.own_modules or {}).items():
        is_inside = {"", ".", ".."}.isdisjoint(name.split("/")) and visible(name + module) == name + module
        yield name, "" if is_inside else _NO_PLAIN_NAME
    for module, name in pack.modules.items():
        is_module = name in pack.files and name.endswith(".py") and all(map(is_plain_part, module.split(".")))
        yield (
            module,
            _module_fault(module) if is_module else "is no Python file of the job; have the job proposed again",
        )
    folders = sorted(pack.import_folders, key=len, reverse=True)
    for name in filter(_is_python, pack.files):
        if (folder := next((each for each in folders if name.startswith(each)), None)) is not None:
            yield name, _module_fault(name.removeprefix(folder).partition("/")[0].removesuffix(".py"))


def _module_fault(module: str) -> str:
    if module.partition(".")[0] in _RESERVED_MODULES:
        return "would replace p2pfl or a module of the standard library; rename it"
    return ""


def is_plain_part(part: str) -> bool:
    """Return whether a pack can hold a file or folder of this name. A combining mark counts with its letter."""
    letters = part[:1] + "".join("a" if unicodedata.category(each)[0] == "M" else each for each in part[1:])
    return _PART.fullmatch(letters) is not None and visible(part) == part


def _name_fault(name: str) -> str:
    is_plain = name in ROOT_MARKS or (all(map(is_plain_part, name.split("/"))) and len(name.encode()) <= MAX_NAME_BYTES)
    if not is_plain:
        return _NO_PLAIN_NAME
    if name.lower().endswith(_COMPILED) or "__pycache__" in _folded(name):
        return "is compiled, so nobody can read it; have members install it as a package"
    return ""


def _is_python(name: str) -> bool:
    return name.lower().endswith(".py")


def _content_fault(name: str, content: bytes, *, is_main: bool) -> str:
    try:
        is_text = "\0" not in content.decode()
    except UnicodeDecodeError:
        is_text = False
    if not is_text:
        return "is no text in UTF-8; save it as that, or leave it out"
    if (is_main or _is_python(name)) and not is_read_as_utf8(content):
        return "may run other code than people see; save it with LF or CRLF, and without a line that names a coding"
    return ""


def _folded(name: str) -> str:
    return unicodedata.normalize("NFKC", unicodedata.normalize("NFKC", name).casefold())


def _colliding(names: Collection[str]) -> str:
    """Return a file or folder that a disk could take for another; empty if there is none."""
    folders = {str(folder) for name in names for folder in PurePosixPath(name).parents}
    seen = set()
    for name in (*sorted(folders), *names):
        if _folded(name) in seen:
            return name
        seen.add(_folded(name))
    return ""
