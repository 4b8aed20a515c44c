"""A member's answers about its own files, where a file alone leaves two readings open.

They are in `peer.toml`, as `reading` under `[data]`, and are passed to each function that reads. Only a task's `data`
gets them through a context variable: users' own tasks call `check_table` with nothing but a path.
"""

from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Literal

from p2pfl.core.settings import Settings, validate

KEY = "reading"


class ReadOptions(Settings):
    """How to read a member's tables.

    Attributes:
        encoding: the encoding of text files that are not UTF-8, as Python names it: `gb18030`, `cp1252`.
        decimal: the decimal mark of columns in which 1.234 or 1,234 could be either number.
        dates: the order of 01/02/2024.
        sheet: the sheet of a workbook that has several.
    """

    encoding: str | None = None
    decimal: Literal[".", ","] | None = None
    dates: Literal["day-first", "month-first"] | None = None
    sheet: str | None = None


NO_OPTIONS = ReadOptions()
_current: ContextVar[ReadOptions] = ContextVar("reading", default=NO_OPTIONS)
_files: ContextVar[dict[str, str] | None] = ContextVar("files", default=None)


def options_of(data: Mapping[str, object]) -> ReadOptions:
    """Return the answers in a member's `[data]`.

    Raises:
        InvalidConfig: an answer has an unknown key or value.
    """
    return validate(ReadOptions, data.get(KEY, {}), f"[data] {KEY}")


def current_options() -> ReadOptions:
    """Return the answers that hold here."""
    return _current.get()


def remember_file(name: str, notes: Iterable[str]) -> None:
    """Remember in one line how a file was read, for the caller of a task that read it."""
    if (files := _files.get()) is not None and (told := "; ".join(notes)):
        files[name] = f"{name}: {told}"


@contextmanager
def files_read() -> Iterator[dict[str, str]]:
    """Yield a line for each table that is read within the context, by its name, where its reading is not plain."""
    files: dict[str, str] = {}
    token = _files.set(files)
    try:
        yield files
    finally:
        _files.reset(token)
        if (outer := _files.get()) is not None:
            outer |= files


@contextmanager
def reading_of(data: Mapping[str, object]) -> Iterator[dict[str, object]]:
    """Apply the answers in `[data]` to calls of `check_table` within the context; yield the rest of `[data]`.

    Raises:
        InvalidConfig: an answer has an unknown key or value.
    """
    rest = {key: value for key, value in data.items() if key != KEY}
    token = _current.set(options_of(data))
    try:
        yield rest
    finally:
        _current.reset(token)
