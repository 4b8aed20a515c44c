"""Notes on how a table was read. They may quote cells, so they never leave the owner's machine."""

from collections.abc import Iterable
from typing import Any, Literal

from p2pfl.tables.faults import listed

NoteKind = Literal[
    # How the file was read.
    "layout",  # its encoding, sheet or header, or a column's name
    "no_row",  # a line that is no part of the table, such as totals
    "decimal",
    "percent",
    "currency",
    "dates",
    "spelling",  # a text that is read as another
    "missing",  # a text that is read as a missing value
    # What did not fit the columns that the members have agreed on, or the way the file was read before.
    "clipped",  # a number outside the agreed range
    "other",  # a value that is not in the category's list
    "labels",  # other labels or codes in place of the agreed ones
    "unreadable",  # a cell that is read as missing
    "row_left_out",
    "unit",  # the numbers may have another unit than the agreed range
    "misfit",  # the file does not fit the stored decisions on how to read it, such as its encoding
    "unconfirmed",  # no person has seen how the file is read
    "changed",  # the rows are not those with which a model was trained
    "code",  # a number or date that may stand for a missing value
    "suspect",  # anything else that looks wrong
    # What a member should review after the columns of a new job were drafted from its table.
    "target",
    "column_left_out",
    "maybe_no_key",  # a column that was left out because it looks like an identifier
    "outside_draft",
    "review",
]
WARNINGS: frozenset[NoteKind] = frozenset(
    {"clipped", "other", "unreadable", "row_left_out", "unit", "misfit", "unconfirmed", "changed", "code", "suspect"}
)
"""The kinds that a person should see before a job is approved, and beside its result."""


class Note(str):
    """A line for the owner of a table. Programs choose notes by `kind` and `column`, and never by their words.

    It is a `str`, because `Data.notes` promises strings, and has p2pfl's notes beside the plain lines of a task.

    Attributes:
        kind: what it is about.
        text: the line without the column's name.
        column: the column that it is about; None for the whole file, or for several columns.
        columns: all columns that it is about, also those that only its text names.
        setting: the option that it advises to set, if any: a key of `reading` under `[data]` in `peer.toml`.
        stops: whether the result would be wrong, so that a member's check refuses the table; see `stops.py`.
    """

    __slots__ = ("column", "columns", "kind", "setting", "stops", "text")
    kind: NoteKind
    text: str
    column: str | None
    columns: tuple[str, ...]
    setting: str | None
    stops: bool

    def __new__(
        cls, kind: NoteKind, text: str, column: str | None = None, setting: str | None = None, *, stops: bool = False
    ) -> Note:
        """Make the line `COLUMN: TEXT`."""
        note = super().__new__(cls, text if column is None else f"{column}: {text}")
        note.kind = kind
        note.text = text
        note.column = column
        note.columns = () if column is None else (column,)
        note.setting = setting
        note.stops = stops
        return note

    def __getnewargs__(self) -> tuple[Any, ...]:
        """Return the arguments of `__new__`, which `copy` needs to duplicate a note."""
        return self.kind, self.text, self.column, self.setting

    @property
    def is_warning(self) -> bool:
        """Whether the note reports something that may harm the model."""
        return self.kind in WARNINGS or self.stops

    def about(self, column: str) -> Note:
        """Return a copy of this note whose `column` is the given one."""
        return Note(self.kind, self.text, column, self.setting, stops=self.stops)

    def after(self, place: str) -> Note:
        """Return the note `PLACE: LINE`, where `place` names a file or some columns. The new note has no `column`."""
        return Note(self.kind, f"{place}: {self}", None, self.setting, stops=self.stops).concerning(*self.columns)

    def followed_by(self, advice: str) -> Note:
        """Return the note with one more piece of advice."""
        note = Note(self.kind, f"{self.text}; {advice}", self.column, self.setting, stops=self.stops)
        return note.concerning(*self.columns)

    def concerning(self, *columns: str) -> Note:
        """Return the same line with these `columns`."""
        note = Note(self.kind, self.text, self.column, self.setting, stops=self.stops)
        note.columns = columns
        return note


def merged(notes: Iterable[Note]) -> tuple[Note, ...]:
    """Merge notes about columns that have the same text into one note, which begins with the names of these columns."""
    alike: dict[str, list[Note]] = {}
    for note in notes:
        alike.setdefault(note.text, []).append(note)
    lines = []
    for text, group in alike.items():
        names = tuple(note.column or "" for note in group)
        line = Note(group[0].kind, text, None, group[0].setting, stops=group[0].stops)
        lines.append(line.concerning(*names).after(listed(names)))
    return tuple(lines)


def changes_in(notes: Iterable[str]) -> tuple[str, ...]:
    """Return the notes that say that the rows are not those with which a model was trained."""
    return tuple(note for note in notes if isinstance(note, Note) and note.kind == "changed")
