"""Provides the folder of a trial. After a failure, the same command can be repeated."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from p2pfl.core.errors import InvalidConfig
from p2pfl.demo.run import first_free
from p2pfl.node.disk.store import exclusive, is_held

DEFAULT_FOLDER = Path("runs/trial")
UNFINISHED = ".unfinished-trial"
"""This file is locked while a trial runs, and removed when it has succeeded."""


@contextmanager
def trial_folder(wanted: Path | None) -> Iterator[Path]:
    """Yield an empty folder: `wanted`, or a new one below `runs`. An unfinished trial there moves to `NAME-failed`.

    Raises:
        InvalidConfig: `wanted` has other files.
    """
    if wanted is None:
        DEFAULT_FOLDER.parent.mkdir(exist_ok=True)
        folder = first_free(DEFAULT_FOLDER)
    else:
        folder = wanted
        if folder.name and (folder / UNFINISHED).exists() and not is_held(folder, UNFINISHED):
            folder.replace(first_free(folder.with_name(f"{folder.name}-failed")))
        folder.mkdir(parents=True, exist_ok=True)
        if any(folder.iterdir()):
            raise InvalidConfig(f"--run {folder}: is not empty; choose another folder")
    with exclusive(folder, "another trial has just started there; choose another folder", UNFINISHED):
        yield folder
        (folder / UNFINISHED).unlink()
