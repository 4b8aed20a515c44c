"""Reads a packed script, writes its files out, and checks those that were written earlier."""

import hashlib
import os
import shutil
import tempfile
from contextlib import suppress
from importlib.machinery import all_suffixes
from importlib.util import find_spec
from pathlib import Path, PurePosixPath

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.script_pack import MAX_BYTES, Package, ScriptPack, file_fault, parse_pack
from p2pfl.core.text import quoted
from p2pfl.node.disk.store import store_failed, write_atomic

CODE_FOLDER = "code"
"""In a job's folder, the files of the approved script."""


def limited_bytes(path: Path) -> bytes:
    """Return a regular file's content, cut just beyond `MAX_BYTES`. Raises `InvalidConfig` for anything else."""
    if path.is_symlink() or not path.is_file():
        raise InvalidConfig(f"{path}: is missing, or is no regular file")
    try:
        with path.open("rb") as file:
            return file.read(MAX_BYTES + 1)
    except OSError as error:
        raise InvalidConfig(f"{path}: cannot be read: {error.strerror}") from error


def sendable_bytes(path: Path, name: str) -> bytes | None:
    """Return a file's content; None if no pack can hold it under this name."""
    with suppress(InvalidConfig, OSError):
        if path.stat().st_size <= MAX_BYTES and not file_fault(name, content := limited_bytes(path)):
            return content
    return None


def read_pack(path: Path, sha256: str) -> ScriptPack:
    """Return the script with this hash. Raises `InvalidConfig` if the file is another, or breaks a rule."""
    content = limited_bytes(path)
    if len(content) <= MAX_BYTES and hashlib.sha256(content).hexdigest() != sha256:
        raise InvalidConfig(
            f"{path}: is not the script that was proposed; copy that file from another member's folder of this job"
        )
    return parse_pack(content, path.name)


def missing_packages(pack: ScriptPack) -> list[Package]:
    """Return the packages that the script needs, and that this Python lacks. This imports none of them."""
    return [each for each in pack.packages if not (each.is_optional or is_installed(each.module))]


def is_installed(module: str) -> bool:
    """Return whether this process finds a top-level module."""
    try:
        return find_spec(module) is not None
    except ValueError:  # It is imported, and has no spec.
        return True


def write_out(pack: ScriptPack, folder: Path) -> None:
    """Write all files into a new or empty folder, or none. Raises `InvalidConfig` if it has files."""
    if os.path.lexists(folder) and not (folder.is_dir() and not any(folder.iterdir())):
        raise InvalidConfig(f"{folder}: is not empty; choose another folder")
    folder = folder.resolve()
    try:
        folder.parent.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(prefix=".code-", dir=folder.parent) as temporary:
            for name, content in pack.files.items():
                path = Path(temporary, CODE_FOLDER, name)
                path.parent.mkdir(parents=True, exist_ok=True)
                write_atomic(path, content)
            Path(temporary, CODE_FOLDER).rename(folder)
    except OSError as error:
        raise store_failed(folder, error) from error


def prepare_start(pack: ScriptPack, folder: Path) -> None:
    """Make sure that Python finds the pack's code in a folder, and no other. A script may keep other files there.

    Raises:
        InvalidConfig: a file has changed since an earlier start, or a module has been added.
    """
    if not os.path.lexists(folder):
        write_out(pack, folder)
    differing = [name for name, content in pack.files.items() if not _has_content(folder / name, content)]
    known = {str(each) for name in pack.files for each in PurePosixPath(name).parents}
    for parent in () if differing else known:
        for path in (folder / parent).iterdir():
            name = str(path.relative_to(folder))
            if path.name == "__pycache__" and path.is_dir():  # Python would run these without reading their sources.
                shutil.rmtree(path)
            elif name not in pack.files and _is_module(path, is_known=name in known):
                differing.append(name)
    if differing:
        raise InvalidConfig(
            f"{folder / differing[0]}: is not what this member has approved, so the script is not started; move "
            f"{quoted(folder)} away, and the next start writes the approved files again"
        )


def _has_content(path: Path, content: bytes) -> bool:
    return path.is_file() and not path.is_symlink() and limited_bytes(path) == content


def _is_module(path: Path, *, is_known: bool) -> bool:
    if path.is_dir():
        return not is_known and any(path.glob("__init__.*"))
    return path.name.endswith(tuple(all_suffixes()))
