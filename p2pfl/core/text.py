"""How sizes, durations and text from other sources are printed."""

import shlex
import sys
from collections.abc import Collection, Mapping, Sequence
from datetime import UTC, datetime
from decimal import ROUND_CEILING, Context
from pathlib import Path


def size_text(count: float) -> str:
    """Return a number of bytes for people to read: 999 B, 6.4 MB (powers of 1000)."""
    for unit in ("B", "kB", "MB", "GB"):
        if count < 999.5:
            return f"{count:.0f} {unit}" if unit == "B" or count >= 99.5 else f"{count:.1f} {unit}"
        count /= 1000
    return f"{count:.1f} TB"


def duration_text(seconds: float) -> str:
    """Return a duration for people to read: 0:07, 12:34, 1:00:00."""
    minutes, rest = divmod(int(seconds), 60)
    hours, minutes = divmod(minutes, 60)
    return f"{hours}:{minutes:02}:{rest:02}" if hours else f"{minutes}:{rest:02}"


def time_text(seconds: float) -> str:
    """Return a time since 1970 for people to read."""
    return datetime.fromtimestamp(seconds, UTC).strftime("%Y-%m-%d %H:%M UTC")


def elapsed_text(seconds: float) -> str:
    """Write how long ago something was, in one unit: 5 s, 12 min, 3 h, 2 days."""
    if seconds < 60:
        return f"{int(seconds)} s"
    if seconds < 3600:
        return f"{int(seconds / 60)} min"
    hours = int(seconds / 3600)
    return f"{hours} h" if hours < 48 else f"{hours // 24} days"


def counted(count: int, what: str) -> str:
    """Write a number with its noun: 1 round, 3 rounds."""
    return f"{count} {what}{'' if count == 1 else 's'}"


def round_text(index: int) -> str:
    """Name a round for people, who count from 1. Programs, JSON and the names of files count from 0."""
    return f"round {index + 1}"


def figure_text(value: float) -> str:
    """Write a metric with four digits, also zeros, so that figures compare at a glance: 0.9700, 1305."""
    return f"{value:#.4g}".removesuffix(".")


def rounded_up(bound: float) -> str:
    """Write an upper bound with three digits, and never as less than it is: 2.14 for 2.131."""
    digits = Context(prec=3, rounding=ROUND_CEILING).create_decimal(f"{bound:.12g}")
    return f"{float(digits):g}"


def printable(text: str) -> str:
    """Return `text` on one line, with line breaks and terminal control characters replaced.

    Use it for text that came from another peer or from a file that somebody sent.
    """
    return "".join(character if character.isprintable() else "\N{REPLACEMENT CHARACTER}" for character in text)


def table_lines(rows: Sequence[Sequence[str]], *, right: Collection[int] = (), gap: int = 2) -> list[str]:
    """Return a line for each row, with `gap` spaces between columns. Those at the places in `right` align right.

    Cells are plain text, and are never wrapped or cut, whatever the terminal's width.
    """
    from rich.console import Console  # noqa: PLC0415 - `p2pfl --help` starts faster
    from rich.table import Column, Table  # noqa: PLC0415
    from rich.text import Text  # noqa: PLC0415

    places = range(max(map(len, rows), default=0))
    columns = (Column(justify="right" if place in right else "left", no_wrap=True) for place in places)
    table = Table.grid(*columns, padding=(0, gap, 0, 0), collapse_padding=False)
    for row in rows:
        table.add_row(*(Text(printable(cell)) for cell in row))
    # Without a height, rich takes 80 cells for the width of a dumb terminal.
    lines = Console(width=sys.maxsize, height=1).render_lines(table, pad=False) if rows else []
    return ["".join(segment.text for segment in line).rstrip() for line in lines]


def quoted(path: Path | str) -> str:
    """Return a path as it must stand in a command that people copy into a shell."""
    return shlex.quote(str(path))


def datasets_text(datasets: Mapping[str, str]) -> str:
    """Return which dataset each member gives to a job, such as `datasets: stroke at a, b; default at c`."""
    members: dict[str, list[str]] = {}
    for member, dataset in sorted(datasets.items()):
        members.setdefault(dataset, []).append(member)
    return "datasets: " + "; ".join(f"{dataset} at {', '.join(names)}" for dataset, names in members.items())
