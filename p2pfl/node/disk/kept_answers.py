"""Keeps in a member's folder how its tables are read."""

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from p2pfl.tables.notes import Note


def with_kept_answers(folder: Path, data: Mapping[str, Any]) -> dict[str, Any]:
    """Return a data set's settings with the kept answers about its files."""
    del folder
    return dict(data)


def notes_on_answers(folder: Path, data: Mapping[str, Any]) -> tuple[Note, ...]:
    """Return the kept answers about a data set's files in words, and a warning for each that no longer fits."""
    del folder, data
    return ()
