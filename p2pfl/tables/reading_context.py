"""Passes a member's read options into a task, and notes on its files back out, by context variables.

A user's task calls `check_table` without the options, so they cannot be an argument. `data` is the section `[data]` of
`peer.toml`.
"""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from contextvars import ContextVar

from p2pfl.tables.notes import Note
from p2pfl.tables.read_options import KEY, NO_OPTIONS, ReadOptions, options_of

_current: ContextVar[ReadOptions] = ContextVar("reading", default=NO_OPTIONS)
"""The options of the enclosing `reading_of`."""
_files: ContextVar[dict[str, list[Note]] | None] = ContextVar("files", default=None)
"""Where the enclosing `files_read` collects notes, by file name; None outside of one."""


def current_options() -> ReadOptions:
    """Return the options of the enclosing `reading_of`; outside of one, the defaults."""
    return _current.get()


def remember_file(name: str, notes: Sequence[Note], warnings: Sequence[Note] = ()) -> None:
    """Hand the notes on how the file `name` was read to the enclosing `files_read`, if there is one.

    The plain `notes` are joined into one line. Each warning stays a line of its own. All begin with the file's name.
    """
    if (files := _files.get()) is not None:
        plain = [Note("layout", "; ".join(notes))] if notes else []
        files[name] = [note.after(name) for note in (*plain, *warnings)]


@contextmanager
def files_read() -> Iterator[dict[str, list[Note]]]:
    """Yield the notes on each table that is read within the context, by its name."""
    files: dict[str, list[Note]] = {}
    token = _files.set(files)
    try:
        yield files
    finally:
        _files.reset(token)
        if (outer := _files.get()) is not None:  # An enclosing `files_read` gets these notes, too.
            outer |= files


@contextmanager
def reading_of(data: Mapping[str, object]) -> Iterator[dict[str, object]]:
    """Apply the read options in `[data]` to calls of `check_table` within the context; yield the rest of `[data]`.

    Raises:
        InvalidConfig: an option has an unknown key or value.
    """
    rest = {key: value for key, value in data.items() if key != KEY}
    token = _current.set(options_of(data))
    try:
        yield rest
    finally:
        _current.reset(token)
