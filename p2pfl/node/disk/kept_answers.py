"""Stores each table's guessed dialect. If each job guessed anew, one row could change how all others are read.

There is a JSON file for each dataset and each of its tables. It outlasts changes of the path and of `reading`, which
overlays it. A dialect is *confirmed* once it was shown to a person who went on. `data` is a dataset's settings.
"""

import hashlib
import os
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any, Literal

from pydantic import ValidationError

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.settings import Settings
from p2pfl.core.text import quoted
from p2pfl.node.disk.home import open_home
from p2pfl.node.disk.store import KEY_MODE, read_text, write_atomic
from p2pfl.tables.answers import DP_LEAD, FileDialect, described
from p2pfl.tables.notes import Note
from p2pfl.tables.read_options import KEPT, KEY, NO_OPTIONS, ReadOptions, options_of, setting

FOLDER = "reading"
_TABLE_KEYS = ("path", "test_path")
_LAYOUT_OPTIONS = ("encoding", "delimiter", "sheet", "header", "quotes", "line_breaks")


class _Record(Settings):
    """A file of kept answers. Version 1 has only `answers`, guessed by a plain majority.

    Attributes:
        answers: the dialect under DP.
        by_majority: the dialect without DP, if that may differ.
        declared: the options under which they were guessed.
        path_hash: of the path of the table from which they were guessed.
    """

    version: Literal[1, 2]
    answers: FileDialect
    by_majority: FileDialect | None = None
    declared: ReadOptions = NO_OPTIONS
    path_hash: str = ""
    is_confirmed: bool = False


class KeptDialect:
    """The stored dialect of one of a dataset's tables.

    Methods raise `InvalidConfig` if the table cannot be read, or its record cannot be read or written.
    """

    def __init__(self, folder: Path, table: Path, options: ReadOptions) -> None:
        self.table = table
        self._folder = folder
        self._options = options.model_copy(update={KEPT: {}})
        path = os.fsencode(_portable(folder, table))
        self._path_hash = hashlib.sha256(path).hexdigest()
        self.dataset, key = _place_in_settings(folder, table, self._options)
        # A table that no dataset names is known by its path.
        self._file = _file_named(folder, f"{key}\0{self.dataset}".encode() if key else path)
        reading = options.model_dump_json(exclude_defaults=True, exclude={KEPT, "derive"})
        self._file_of_version_1 = _file_named(folder, path + b"\0" + reading.encode())

    def is_available(self) -> bool:
        """Return whether there is a dialect, or a table to take it from."""
        return self.table.exists() or (self._options.guess and self._stored() is not None)

    def is_confirmed(self) -> bool:
        """Return whether a person has confirmed or declared the dialect. No row is read."""
        if not self._options.guess:
            return True
        record = self._stored()
        return record is not None and record.is_confirmed

    def is_of_other_file(self) -> bool:
        """Return whether the dataset's path has changed since the guess. No row is read."""
        record = self._stored() if self._options.guess else None
        return record is not None and record.path_hash != self._path_hash

    def dialect(self, *, has_noise: bool = True) -> FileDialect:
        """Return the dialect under the member's present options. It is guessed and kept if there is none."""
        from p2pfl.tables.declared import declared_dialect, overlaid  # noqa: PLC0415 - a standing peer reads no tables

        options = self._options
        if not options.guess:
            return declared_dialect(self.table, options)
        record = self._stored() or self._write(self._guessed())
        if options.skip != record.declared.skip:
            record = self._write(self._with_skipped_rows(record))
        dialect = record.answers if has_noise else record.by_majority or record.answers
        # The guess has taken account of these: a byte-order mark, for one, overrules a declared encoding.
        known = [key for key in _LAYOUT_OPTIONS if getattr(options, key) == getattr(record.declared, key)]
        if options.quotes != record.declared.quotes:  # `line_breaks` overrules what `quotes` implies.
            known = [key for key in known if key != "line_breaks"]
        return overlaid(self.table, dialect, options.model_copy(update=dict.fromkeys(known)))

    def lines(self, *, has_noise: bool = True) -> list[str]:
        """Return the dialect in words, with the options that overrule it for cells."""
        options = self._options
        declared = [f'reading.{key} = "{value}"' for key in ("decimal", "dates") if (value := getattr(options, key))]
        for name, column in options.columns.items():
            values = column.model_dump(include={"decimal", "dates", "currency"}, exclude_none=True)
            declared += [setting(name, key, f'"{value}"') for key, value in values.items()]
        lines = [*described(self.dialect(has_noise=has_noise)), *(f"overruled by {line}" for line in declared)]
        return lines if options.guess else [*lines, "nothing is guessed"]

    def recount(self) -> None:
        """Before a person sees a guess of version 1, hold it to `DP_LEAD`, if the file is still the same."""
        from p2pfl.tables.guess import stamp_of  # noqa: PLC0415

        record = None if self.is_confirmed() else self._stored()
        if record is None or record.answers.lead >= DP_LEAD:
            return
        if record.answers.stamp and record.answers.stamp == stamp_of(self.table):
            self._write(self._guessed(self._kept_encoding(record)))

    def confirm(self) -> None:
        """Record that a person has seen the stored dialect."""
        if not self.is_confirmed() and (record := self._stored()):
            self._write(record.model_copy(update={"is_confirmed": True}))

    def guess_again(self) -> None:
        """Replace the dialect by an unconfirmed guess from the table as it is now."""
        if self._options.guess:
            self._write(self._guessed())

    def command(self) -> str:
        """Return the command that shows and confirms the dialect."""
        choice = "" if self.dataset in ("", "default") else f" --dataset {quoted(self.dataset)}"
        return f"p2pfl data reading {quoted(self._folder)}{choice}"

    def _guessed(self, encoding: str | None = None) -> _Record:
        from p2pfl.tables.guess import guess_answers, stamp_of  # noqa: PLC0415

        options = self._options.model_copy(update={"encoding": encoding or self._options.encoding})
        stamp = {"stamp": stamp_of(self.table)}  # Taken first, so that a change during the guess shows later.
        answers = guess_answers(self.table, options, DP_LEAD).model_copy(update=stamp)
        by_majority = guess_answers(self.table, options).model_copy(update=stamp) if answers.lacks_lead else None
        return _Record(
            version=2, answers=answers, by_majority=by_majority, declared=self._options, path_hash=self._path_hash
        )

    def _kept_encoding(self, record: _Record) -> str | None:
        """Return the stored encoding, which no setting may name; None if the member has named another since."""
        return record.answers.encoding if self._options.encoding == record.declared.encoding else None

    def _with_skipped_rows(self, record: _Record) -> _Record:
        """Return the record with the cells of the rows that `reading.skip` now names by their numbers."""
        no_rows = {"no_rows": self._guessed(self._kept_encoding(record)).answers.no_rows}
        changes = {
            "answers": record.answers.model_copy(update=no_rows),
            "by_majority": record.by_majority and record.by_majority.model_copy(update=no_rows),
            "declared": record.declared.model_copy(update={"skip": self._options.skip}),
        }
        return record.model_copy(update=changes)

    def _stored(self) -> _Record | None:
        if self._file.exists():
            return self._read(self._file)
        if not self._file_of_version_1.exists():
            return None
        # The old file stays, because several datasets may share it.
        return self._write(
            _Record(
                version=2,
                answers=self._read(self._file_of_version_1).answers,
                declared=self._options,
                path_hash=self._path_hash,
            )
        )

    def _read(self, file: Path) -> _Record:
        try:
            return _Record.model_validate_json(read_text(file, "the kept answers"))
        except ValidationError as error:
            advice = f"run {self.command()} --again"
            raise InvalidConfig(f"{file}: is no record of how {self.table.name} is read", advice=advice) from error

    def _write(self, record: _Record) -> _Record:
        try:
            self._file.parent.mkdir(exist_ok=True)
        except OSError as error:
            raise InvalidConfig(f"{self._file.parent}: cannot be made: {error.strerror}") from error
        content = record.model_dump_json(indent=1, exclude_defaults=True).encode()
        write_atomic(self._file, content, KEY_MODE)  # as private as a key, because answers quote cells of the table
        return record


def dialects_of(folder: Path, data: Mapping[str, Any]) -> list[KeptDialect]:
    """Return the dialects of a dataset's tables, but for those in `data` itself, as in the copy in a job's folder."""
    options = options_of(data)
    return [KeptDialect(folder, table, options) for table in tables_of(data) if str(table) not in options.kept]


def with_kept_answers(folder: Path, data: Mapping[str, Any], *, has_noise: bool = True) -> dict[str, Any]:
    """Return a dataset's settings with the dialect of each of its tables added, under `reading.kept`.

    A dialect that was never kept is guessed and kept now, unless the table does not exist.

    Raises:
        InvalidConfig: a table cannot be read, or its answers cannot be read or written.
    """
    kept = dict(options_of(data).kept)
    for each in dialects_of(folder, data):
        if each.is_available():
            kept[str(each.table)] = each.dialect(has_noise=has_noise)
    if not kept:
        return dict(data)
    values = {table: answers.model_dump(mode="json", exclude_defaults=True) for table, answers in kept.items()}
    reading = {**data.get(KEY, {}), KEPT: values}
    return {**data, KEY: reading}


def with_confirmed_answers(folder: Path, table: Path, options: ReadOptions) -> ReadOptions:
    """Return the options with a table's confirmed dialect, or else with the declared one. Nothing is guessed.

    Raises:
        InvalidConfig: as `with_kept_answers`.
    """
    from p2pfl.tables.declared import declared_dialect  # noqa: PLC0415

    kept = KeptDialect(folder, table, options)
    dialect = kept.dialect() if kept.is_confirmed() else declared_dialect(table, options)
    return options.model_copy(update={KEPT: {str(table): dialect}})


def notes_on_answers(folder: Path, data: Mapping[str, Any], *, has_noise: bool = True) -> tuple[Note, ...]:
    """Return the dialect of each table of a dataset in one line, for its operator.

    Raises:
        InvalidConfig: as `with_kept_answers`.
    """
    lines = {Path(table): described(dialect) for table, dialect in options_of(data).kept.items()}
    lines |= {each.table: each.lines(has_noise=has_noise) for each in dialects_of(folder, data) if each.is_available()}
    return tuple(Note("layout", f"{table.name}: {'; '.join(parts)}") for table, parts in lines.items())


def unconfirmed_notes(folder: Path, data: Mapping[str, Any]) -> list[Note]:
    """Return a warning for each table of a dataset whose dialect no person has seen."""
    return [
        Note("unconfirmed", f"nobody has confirmed the format of {each.table.name}; run {each.command()}")
        for each in dialects_of(folder, data)
        if not each.is_confirmed()
    ]


def tables_of(data: Mapping[str, Any]) -> list[Path]:
    """Return the tables that a dataset's settings name."""
    return [Path(data[key]) for key in _TABLE_KEYS if isinstance(data.get(key), str) and data[key]]


def _place_in_settings(folder: Path, table: Path, options: ReadOptions) -> tuple[str, str]:
    """Return the dataset and its key that name a table with these options; empty texts if there are none."""
    try:
        home = open_home(folder)
    except InvalidConfig:
        return "", ""
    path = _portable(folder, table)
    for name in home.dataset_names():
        with suppress(InvalidConfig):  # A fault in one dataset must not stop the jobs on another.
            data = home.dataset(name).data
            for key in _TABLE_KEYS:
                is_named = isinstance(data.get(key), str) and _portable(folder, Path(data[key])) == path
                if is_named and options_of(data) == options:
                    return name, key
    return "", ""


def _portable(folder: Path, table: Path) -> Path:
    """Return a table's path; relative if it is inside the member's folder, so that the folder can be moved."""
    home = folder.resolve()
    # The file itself is not resolved: it may be a link that points to a new export each month.
    path = table.parent.resolve() / table.name
    return path.relative_to(home) if path.is_relative_to(home) else path


def _file_named(folder: Path, name: bytes) -> Path:
    return folder / FOLDER / f"{hashlib.sha256(name).hexdigest()[:16]}.json"
