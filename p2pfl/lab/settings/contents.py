"""Hashes the contents of data files, which identify a run in place of their paths."""

import hashlib
from functools import lru_cache
from pathlib import Path

from p2pfl.core.errors import InvalidConfig


def contents(path: Path, table: str) -> str:
    """Return the SHA-256 of a file, or of the names and contents of all files in a folder, in hexadecimal.

    Args:
        path: the file or folder.
        table: the table that names it, for errors.

    Raises:
        InvalidConfig: there is no such file or folder, or it cannot be read.
    """
    try:
        if not path.is_dir():
            return _file(path)
        files = sorted(each for each in path.rglob("*") if each.is_file())
        lines = "".join(f"{_file(each)} {each.relative_to(path).as_posix()}\n" for each in files)
        return hashlib.sha256(lines.encode(errors="surrogateescape")).hexdigest()
    except OSError as error:
        raise InvalidConfig(f"{error.filename or path}: {error.strerror}; correct {table}") from error


def _file(path: Path) -> str:
    found = path.stat()
    return _read(path, found.st_mtime_ns, found.st_size)


@lru_cache(maxsize=100_000)  # All runs of a sweep hash the same files.
def _read(path: Path, changed: int, size: int) -> str:
    del changed, size
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()
