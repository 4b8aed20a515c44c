"""Stores each table's guessed dialect. If each job guessed anew, one row could change how all others are read.

There is a JSON file for each table and each value of `reading` in `data`, the dataset's settings. So a table is guessed
again only if these options change, or if the operator asks for it.
"""

import hashlib
import os
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Literal

from pydantic import ValidationError

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.settings import Settings
from p2pfl.node.disk.store import KEY_MODE, read_text, write_atomic
from p2pfl.tables.answers import FileDialect, described
from p2pfl.tables.notes import Note
from p2pfl.tables.read_options import KEPT, KEY, ReadOptions, options_of

FOLDER = "reading"


class _Record(Settings):
    """A file of kept answers."""

    version: Literal[1]
    answers: FileDialect


def with_kept_answers(folder: Path, data: Mapping[str, Any]) -> dict[str, Any]:
    """Return a data set's settings with the answers about each of its tables added, under `reading.kept`.

    Answers that were never kept are guessed and kept now, unless the table does not exist. If the settings have answers
    about a table already, as the copy in a job's folder does, those are not replaced.

    Raises:
        InvalidConfig: a table cannot be read, or its answers cannot be read or written.
    """
    options = options_of(data)
    kept = dict(options.kept)
    for table in tables_of(data):
        file = _file_of(folder, table, options)
        if str(table) not in kept and (file.exists() or table.exists()):
            kept[str(table)] = kept_answers(folder, table, options)
    if not kept:
        return dict(data)
    values = {table: answers.model_dump(mode="json", exclude_defaults=True) for table, answers in kept.items()}
    reading = {**data.get(KEY, {}), KEPT: values}
    return {**data, KEY: reading}


def notes_on_answers(folder: Path, data: Mapping[str, Any]) -> tuple[Note, ...]:
    """Return the kept answers about each table of a data set in one line, for its operator.

    Raises:
        InvalidConfig: as `with_kept_answers`.
    """
    kept = options_of(with_kept_answers(folder, data)).kept
    return tuple(Note("layout", f"{Path(table).name}: {'; '.join(described(each))}") for table, each in kept.items())


def kept_answers(folder: Path, table: Path, options: ReadOptions) -> FileDialect:
    """Return the kept answers about a table; guess and keep them if there are none.

    Raises:
        InvalidConfig: as `with_kept_answers`.
    """
    file = _file_of(folder, table, options)
    if not file.exists():
        return guess_again(folder, table, options)
    try:
        return _Record.model_validate_json(read_text(file, "the kept answers")).answers
    except ValidationError as error:
        advice = f"run p2pfl data reading {folder} --again"
        raise InvalidConfig(f"{file}: is no record of how {table.name} is read", advice=advice) from error


def guess_again(folder: Path, table: Path, options: ReadOptions) -> FileDialect:
    """Guess the answers about a table as it is now, and keep them in place of the former ones.

    Raises:
        InvalidConfig: the table cannot be read, or the answers cannot be written.
    """
    from p2pfl.tables.guess import guess_answers, stamp_of  # noqa: PLC0415 - a standing peer reads no tables

    stamp = stamp_of(table)  # The file's size and time. Taken first, so that a change during the guess shows later.
    record = _Record(version=1, answers=guess_answers(table, options).model_copy(update={"stamp": stamp}))
    file = _file_of(folder, table, options)
    try:
        file.parent.mkdir(exist_ok=True)
    except OSError as error:
        raise InvalidConfig(f"{file.parent}: cannot be made: {error.strerror}") from error
    content = record.model_dump_json(indent=1, exclude_defaults=True).encode()
    write_atomic(file, content, KEY_MODE)  # as private as a key, because answers quote cells of the table
    return record.answers


def tables_of(data: Mapping[str, Any]) -> list[Path]:
    """Return the tables that a data set's settings name."""
    return [Path(data[key]) for key in ("path", "test_path") if isinstance(data.get(key), str) and data[key]]


def _file_of(folder: Path, table: Path, options: ReadOptions) -> Path:
    """Return the file of a table's answers. Its name is a hash of the table's path and of the options for parsing.

    For a table inside the member's folder the path is relative, so the answers are still found if the folder is moved.
    """
    home = folder.resolve()
    # The file itself is not resolved: it may be a link that points to a new export each month.
    path = table.parent.resolve() / table.name
    name = path.relative_to(home) if path.is_relative_to(home) else path
    reading = options.model_dump_json(exclude_defaults=True, exclude={KEPT, "derive"})
    digest = hashlib.sha256(os.fsencode(name) + b"\0" + reading.encode()).hexdigest()
    return folder / FOLDER / f"{digest[:16]}.json"
