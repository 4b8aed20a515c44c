"""A script with its local modules, packed into one file of a proposal.

The first line is a header in JSON, and the files' bytes follow in its order. Nothing is compressed, and an entry has
only a name and a size, so a pack can hold neither a link nor more than its own length.
"""

import re
import sys
import unicodedata
from collections.abc import Collection, Mapping
from dataclasses import dataclass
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
_COMPILED = (".pyc", ".pyd", ".so")
_RESERVED_MODULES = frozenset({"p2pfl", "sitecustomize", "usercustomize", *sys.stdlib_module_names})
_Word = Annotated[str, Field(pattern=r"^[A-Za-z0-9_.+!-]*$", max_length=100)]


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
    format: Literal[1]
    main: str
    is_module: bool
    files: tuple[tuple[str, Annotated[int, Field(ge=0)]], ...]
    packages: Annotated[tuple[Package, ...], Field(max_length=MAX_FILES)]
    arguments: tuple[str, ...] | None


@dataclass(frozen=True)
class ScriptPack:
    """The code that a job carries.

    Attributes:
        main: the name of the file that is started.
        files: the exact bytes of each file, by its relative name.
        is_module: whether `main` is started as by `python -m`.
        packages: what the trial has imported. p2pfl installs nothing.
        arguments: the trial's, if the proposer has sent them. They are only shown.
    """

    main: str
    files: Mapping[str, bytes]
    is_module: bool = False
    packages: tuple[Package, ...] = ()
    arguments: tuple[str, ...] | None = None

    @property
    def module(self) -> str:
        """The name of `main` for `python -m`."""
        return self.main.removesuffix(".py").replace("/", ".")

    @property
    def start(self) -> str:
        """What follows `python` in the command that starts it."""
        return f"-m {self.module}" if self.is_module else self.main

    def content(self, where: str) -> bytes:
        """Return the packed file. Raises `InvalidConfig` if `parse_pack` would refuse it."""
        _verify(self, where)
        header = _Header(
            format=1,
            main=self.main,
            is_module=self.is_module,
            files=tuple((name, len(content)) for name, content in self.files.items()),
            packages=self.packages,
            arguments=self.arguments,
        )
        content = b"".join([header.model_dump_json().encode(), b"\n", *self.files.values()])
        parse_pack(content, where)
        return content


def parse_pack(content: bytes, where: str) -> ScriptPack:
    """Undo `ScriptPack.content`. Raises `InvalidConfig` for any other content, and beyond a limit."""
    if len(content) > MAX_BYTES:
        raise _beyond_limits(where)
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
    pack = ScriptPack(header.main, files, header.is_module, header.packages, header.arguments)
    _verify(pack, where)
    return pack


def _beyond_limits(where: str) -> InvalidConfig:
    return InvalidConfig(
        f"{where}: a job can carry {MAX_FILES} files, with {size_text(MAX_BYTES)} and {MAX_LINES} lines in all; "
        "have members install the rest as a package"
    )


def _verify(pack: ScriptPack, where: str) -> None:
    if len(pack.files) > MAX_FILES or sum(each.count(b"\n") for each in pack.files.values()) > MAX_LINES:
        raise _beyond_limits(where)
    for name, content in pack.files.items():
        if fault := _name_fault(name) or _content_fault(name, content, is_main=name == pack.main):
            raise InvalidConfig(f"{where}: {visible(name[:MAX_NAME_BYTES])}: {fault}")
    if name := _colliding(pack.files):
        raise InvalidConfig(f"{where}: {name}: collides with another name on a disk that ignores case; rename it")
    is_importable = pack.main.endswith(".py") and pack.main.count(".") == 1
    if pack.main not in pack.files or not (is_importable if pack.is_module else "/" not in pack.main):
        raise InvalidConfig(f"{where}: has no file to start; have the job proposed again")


def _name_fault(name: str) -> str:
    parts = name.split("/")
    is_plain = all(map(_PART.fullmatch, parts)) and visible(name) == name and len(name.encode()) <= MAX_NAME_BYTES
    if not is_plain:
        return "is no plain name within the script's folder; rename it with letters, digits and underscores"
    if name.lower().endswith(_COMPILED) or "__pycache__" in _folded(name):
        return "is compiled, so nobody can read it; have members install it as a package"
    if _is_python(name) and parts[0].removesuffix(".py") in _RESERVED_MODULES:
        return "would replace p2pfl or a module of the standard library; rename it"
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
