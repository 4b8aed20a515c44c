"""Notices files that the copies of a script write into their common working folder."""

import os
from collections import deque
from collections.abc import Iterator
from contextlib import suppress
from itertools import islice
from pathlib import Path

from p2pfl.node.disk.charter_file import CHARTER_FILE

MAX_ENTRIES = 50_000
MAX_IN_FOLDER = 2000
"""The search is breadth first and bounded, because the folder may hold a dataset of millions of files."""
SHOWN = 3
_HARMLESS = ("__pycache__", "lightning_logs")
"""Lightning gives each copy a version of its own."""
_NOT_OF_SCRIPTS = (CHARTER_FILE, "pyvenv.cfg")
"""These mark the folders of trials, members and environments."""


def shared_file_warnings(folder: Path, since_ns: int) -> list[str]:
    """Return a warning if files below `folder` were modified after this time."""
    own_output = [os.fstat(descriptor) for descriptor in (1, 2)]
    changed = []
    for path in islice(_entries(folder), MAX_ENTRIES):
        with suppress(OSError):
            stat = path.stat()
            is_own_output = any(os.path.samestat(stat, each) for each in own_output)
            if stat.st_mtime_ns > since_ns and path.is_file() and not is_own_output:
                changed.append(str(path.relative_to(folder)))
    if not changed:
        return []
    more = f" and {len(changed) - SHOWN} more" if len(changed) > SHOWN else ""
    return [
        f"{', '.join(sorted(changed)[:SHOWN])}{more} changed in the working folder, which all copies share. What the "
        "script saves after training is from federated-0, the rest from any copy; write into federation.output or "
        "$P2PFL_OUTPUT"
    ]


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
