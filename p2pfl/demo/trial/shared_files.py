"""Notices files that the copies of a script write into their common working folder."""

import os
from collections import deque
from collections.abc import Iterator
from contextlib import suppress
from itertools import islice
from pathlib import Path
from typing import NamedTuple

from p2pfl.node.disk.charter_file import CHARTER_FILE

MAX_ENTRIES = 50_000
MAX_IN_FOLDER = 2000
"""The search is breadth first and bounded, because the folder may hold a dataset of millions of files."""
SHOWN = 3
_HARMLESS = ("__pycache__", "lightning_logs")
"""Lightning gives each copy a version of its own."""
_NOT_OF_SCRIPTS = (CHARTER_FILE, "pyvenv.cfg")
"""These mark the folders of trials, members and environments."""


class SharedFiles(NamedTuple):
    """What to tell the user about the files that the copies have written."""

    notes: list[str]
    warnings: list[str]


def shared_files(folder: Path, since_ns: int, alone_ns: int, last: str = "federated-0") -> SharedFiles:
    """Name the files below `folder` that were modified after `since_ns`, and warn of those that any copy may have left.

    From `alone_ns` on, only the copy `last` ran, and it had the last global model.
    """
    modified = _modified_since(folder, since_ns)
    lines = SharedFiles([], [])
    if saved := [name for name, time_ns in modified.items() if time_ns >= alone_ns]:
        lines.notes.append(f"last written by {last}, after its training: {_some(saved)}")
    if doubtful := [name for name, time_ns in modified.items() if time_ns < alone_ns]:
        lines.warnings.append(
            f"{_some(doubtful)} changed in the working folder, which all copies share, and may be from any of them; "
            "save after training, or write into federation.output or $P2PFL_OUTPUT"
        )
    return lines


def _modified_since(folder: Path, since_ns: int) -> dict[str, int]:
    own_output = [os.fstat(descriptor) for descriptor in (1, 2)]
    modified = {}
    for path in islice(_entries(folder), MAX_ENTRIES):
        with suppress(OSError):
            stat = path.stat()
            is_own_output = any(os.path.samestat(stat, each) for each in own_output)
            if stat.st_mtime_ns > since_ns and path.is_file() and not is_own_output:
                modified[str(path.relative_to(folder))] = stat.st_mtime_ns
    return modified


def _some(names: list[str]) -> str:
    more = f" and {len(names) - SHOWN} more" if len(names) > SHOWN else ""
    return ", ".join(sorted(names)[:SHOWN]) + more


def _entries(root: Path) -> Iterator[Path]:
    folders = deque([root])
    while folders:
        with suppress(OSError), os.scandir(folders.popleft()) as entries:
            for entry in islice(entries, MAX_IN_FOLDER):
                if entry.name.startswith(".") or entry.name in _HARMLESS:
                    continue
                path = Path(entry.path)
                yield path
                is_folder = entry.is_dir(follow_symlinks=False)
                if is_folder and not any(os.access(path / name, os.F_OK) for name in _NOT_OF_SCRIPTS):
                    folders.append(path)
