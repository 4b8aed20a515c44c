"""What a member should know beside the result of a training, such as the numbers that were clipped.

The lines may quote cells. They are for the member's own operator, and never leave its folder.
"""

from contextlib import suppress
from pathlib import Path

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.text import printable
from p2pfl.node.disk.store import KEY_MODE, write_atomic

WARNINGS_FILE = "warnings.txt"
"""In the run folder."""
MAX_WARNINGS = 100
"""Further ones are only in the trace."""


def read_warnings(run: Path) -> list[str]:
    """Return the warnings of all starts of a run, one line each."""
    try:
        return (run / WARNINGS_FILE).read_text("utf-8", errors="replace").splitlines()
    except OSError:
        return []


def add_warning(run: Path, warning: str) -> None:
    """Keep a warning, unless it is known. This never fails: only some rows cause a warning, and none may end a run."""
    known = read_warnings(run)
    line = printable(warning)
    if line in known or len(known) >= MAX_WARNINGS:
        return
    _write(run, [*known, line])


def remove_warning(run: Path, warning: str) -> None:
    """Drop a warning that no longer holds."""
    _write(run, [line for line in read_warnings(run) if line != printable(warning)])


def _write(run: Path, lines: list[str]) -> None:
    with suppress(InvalidConfig):
        write_atomic(run / WARNINGS_FILE, "".join(f"{each}\n" for each in lines).encode(), KEY_MODE)
