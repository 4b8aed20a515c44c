"""Finds and hashes the files that the settings of a scenario refer to.

A *scenario* is the TOML file that describes an experiment. Its settings are nested tables, which `get` and `put`
address by dotted keys such as `data.settings.path`. A setting can refer to a file in two ways:

- The keys in `FILES` hold the path of a file or folder with data.
- The keys in `CLASSES` hold the name of a built-in class, or `FILE.py:CLASS` for a user's class (`is_own` tells which).

`located` makes these paths absolute when a scenario is read. `identified` replaces them by hashes of the contents, so
that the hash of a run changes with its files, and not with the folder in which they lie.
"""

import hashlib
from collections.abc import Mapping
from contextlib import suppress
from functools import lru_cache
from pathlib import Path
from typing import Any

from p2pfl.core.errors import InvalidConfig
from p2pfl.lab.settings.dotted import flat, get, put
from p2pfl.learning.loading.class_files import ClassFile, is_own

CLASSES: Mapping[str, str] = {
    "data.task": "data.settings",
    "data.partition": "data.options",
    "training.algorithm": "training.options",
    "training.schedule": "training.schedule_options",
    "averaging.topology": "averaging.options",
    "compression.name": "compression.options",
    "attackers.attack": "attackers.options",
    "defense.rule": "defense.options",
}
"""Keys that can name a class in a user's file as FILE.py:CLASS, each with the key of the class's options."""

FILES = (
    "data.settings.path",
    "data.settings.test_path",
    # Tasks have the two keys above. Every other kind of class has the option `file`.
    *(f"{options}.file" for options in CLASSES.values() if options != "data.settings"),
)
"""Keys that name a file or a folder of data."""


def located(values: Mapping[str, Any], base: Path) -> dict[str, Any]:
    """Return the tables of a scenario with absolute paths, so that they mean the same from everywhere.

    Args:
        values: the tables. The table `sweep`, which lists several values to try for a key, is searched too.
        base: the folder that their paths are relative to.
    """
    changed = dict(values)
    if isinstance(sweep := changed.get("sweep"), Mapping):
        changed["sweep"] = {key: _located_values(key, each, base) for key, each in sweep.items()}
    for key in (*FILES, "sites"):
        if isinstance(file := get(changed, key), str) and file:
            changed = put(changed, key, str((base / file).resolve()))
    for key in CLASSES:
        if isinstance(source := get(changed, key), str) and is_own(source):
            file, _, name = source.rpartition(":")
            changed = put(changed, key, f"{(base / file).resolve()}:{name}")
    return changed


def _located_values(key: str, values: Any, base: Path) -> Any:
    """Return the values that a sweep tries for a key, with absolute paths."""
    if not isinstance(values, list | tuple) or not isinstance(key, str):
        return values  # The sweep is invalid, which its validation reports later.
    absolute = []
    for value in values:
        single_setting = put({}, key, value)
        absolute.append(get(located(single_setting, base), key))
    return tuple(absolute)


def identified(values: Mapping[str, Any]) -> dict[str, Any]:
    """Return the tables of a scenario with the hashes of files in place of their paths.

    Raises:
        InvalidConfig: a file does not exist, or cannot be read.
    """
    changed = dict(values)
    if "sites" in changed:  # The settings have the table's rows already.
        changed["sites"] = changed["sites"]["rows"]
    for key in FILES:
        if isinstance(file := get(changed, key), str) and file:
            table, _, _ = key.rpartition(".")
            changed = put(changed, key, contents(Path(file), table))
    for key in CLASSES:
        if isinstance(source := get(changed, key), str) and is_own(source):
            class_file = ClassFile.read(source, Path(), key)
            changed = put(changed, key, f"{class_file.sha256}:{class_file.name}")
    return changed


def source_files(values: Mapping[str, Any]) -> dict[str, str]:
    """Return the hashes of the files of classes and data that are part of a run's hash, by their paths."""
    paths = [get(values, key) for key in FILES]
    paths += [source.rpartition(":")[0] for key in CLASSES if is_own(source := get(values, key) or "")]
    hashes = {}
    for path in paths:
        if isinstance(path, str) and path:
            with suppress(InvalidConfig):  # Whatever reads the file says what is wrong with it.
                hashes[path] = contents(Path(path), "")
    if path := get(values, "sites.read_from"):
        hashes[path] = sites_hash(values)
    return hashes


def sites_hash(values: Mapping[str, Any]) -> str:
    """Return the SHA-256 of the rows of a scenario's sites, in hexadecimal."""
    return hashlib.sha256(repr(get(values, "sites.rows")).encode()).hexdigest()


def other_files(values: Mapping[str, Any]) -> dict[str, str]:
    """Return the hashes of the files that options of a user's classes name beside `FILES`, by the options' values.

    They are no part of a run's hash: a class may also write such a file, and the run's folder must not change then.
    """
    hashes = {}
    for key, options in CLASSES.items():
        if not is_own(get(values, key) or ""):
            continue
        for option, value in flat(get(values, options) or {}):
            for text in value if isinstance(value, list) else [value]:
                with suppress(OSError, ValueError):  # Most texts are no paths.
                    if f"{options}.{option}" not in FILES and isinstance(text, str) and Path(text).is_file():
                        hashes[text] = _file_hash(Path(text))
    return hashes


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
            return _file_hash(path)
        files = sorted(each for each in path.rglob("*") if each.is_file())
        lines = "".join(f"{_file_hash(each)} {each.relative_to(path).as_posix()}\n" for each in files)
        return hashlib.sha256(lines.encode(errors="surrogateescape")).hexdigest()
    except OSError as error:
        raise InvalidConfig(f"{error.filename or path}: {error.strerror}; correct {table}") from error


def _file_hash(path: Path) -> str:
    status = path.stat()
    return _cached_hash(path, status.st_mtime_ns, status.st_size)


@lru_cache(maxsize=100_000)  # All runs of a sweep hash the same files.
def _cached_hash(path: Path, changed: int, size: int) -> str:
    del changed, size  # They are only part of the cache's key, so that a changed file is read again.
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()
