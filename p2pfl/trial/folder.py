"""Provides the folder of a trial. After a failure, the same command can be repeated."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from p2pfl.node.disk.new_folder import empty_folder, first_free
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
    if wanted is not None and wanted.name and (wanted / UNFINISHED).exists() and not is_held(wanted, UNFINISHED):
        wanted.replace(first_free(wanted.with_name(f"{wanted.name}-failed")))
    folder = empty_folder(wanted, DEFAULT_FOLDER)
    with exclusive(folder, "another trial has just started there; choose another folder", UNFINISHED):
        yield folder
        (folder / UNFINISHED).unlink()
