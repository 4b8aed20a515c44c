"""Refuses a table whose reading would give a wrong result, until its owner has said what the cells mean.

Reading only marks such a note as a *stop*, since no row may end a job that has differential privacy. A member's check
raises it before anything is signed. The error quotes cells, and stays with the member.
"""

from collections.abc import Iterable
from typing import get_args

from p2pfl.tables.faults import UnclearReading
from p2pfl.tables.notes import Note
from p2pfl.tables.read_options import Allowed, ReadOptions, setting


def without_allowed(notes: Iterable[Note], options: ReadOptions) -> list[Note]:
    """Return the notes without the warnings that the member has allowed for all their columns."""
    return [note for note in notes if not (note.is_warning and note.columns) or _open_columns(note, options)]


def _open_columns(note: Note, options: ReadOptions) -> list[str]:
    return [name for name in note.columns if note.kind not in options.of(name).allow]


def verify_settled(place: object, notes: Iterable[Note], options: ReadOptions) -> None:
    """Raise the first stop among the notes on the table at `place`, unless the member has allowed it."""
    stops = [note for note in dict.fromkeys(without_allowed(notes, options)) if note.stops]
    if not stops:
        return
    first = stops[0]
    problem, _, advice = first.partition("; ")
    if first.kind in get_args(Allowed):
        name = _open_columns(first, options)[0]
        kinds = [*options.of(name).allow, first.kind]
        advice += f"; if it is right as it is, set {setting(name, 'allow', str(kinds))}"
    further = dict.fromkeys(name for note in stops for name in note.columns if name not in first.columns[:1])
    if further:
        advice += f"; then check {', '.join(list(further)[:10])}"
    advice = advice.removeprefix("; ")
    raise UnclearReading(
        f"{place}: {problem}",
        advice=advice,
        setting=first.setting or "allow",
        column=next(iter(first.columns), ""),
        brief=f"{problem}; {advice}",
    )
