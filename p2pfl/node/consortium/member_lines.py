"""Stores the latest line that each member's operator has sent to a job's members. A line may quote data."""

from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from p2pfl.core.text import printable
from p2pfl.node.disk.store import make_folder, write_quickly

LINES_FOLDER = "lines"
"""In a job's folder: a file for each member that has sent a line."""
MAX_LINE = 500
"""In characters."""


class MemberLine(NamedTuple):
    """A member's own words, and when they arrived here, in seconds since 1970. Show them as text."""

    member: str
    at: int
    text: str


def one_line(text: str) -> str:
    """Return a text without line breaks, control characters, or characters that reorder it."""
    return printable(" ".join(text.split()))


def keep_line(folder: Path, member: str, line: str) -> bool:
    """Replace a member's line in a job's folder; return whether it is there now. An equal one keeps its time."""
    if line == line_of(folder, member):
        return True
    make_folder(folder / LINES_FOLDER)
    return write_quickly(_path(folder, member), line.encode())


def line_of(folder: Path, member: str) -> str:
    """Return a member's line; empty if it has sent none."""
    with suppress(OSError):
        return one_line(_path(folder, member).read_text("utf-8", "replace"))[:MAX_LINE]
    return ""


def lines_in(folder: Path) -> tuple[MemberLine, ...]:
    """Return all lines in a job's folder, by their members' names."""
    lines = []
    for path in sorted((folder / LINES_FOLDER).glob("*.txt")):
        with suppress(OSError):
            lines.append(MemberLine(path.stem, int(path.stat().st_mtime), line_of(folder, path.stem)))
    return tuple(lines)


def _path(folder: Path, member: str) -> Path:
    return folder / LINES_FOLDER / f"{member}.txt"
