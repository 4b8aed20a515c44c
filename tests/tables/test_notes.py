"""Notes and errors are values, which callers choose and take apart without reading their words."""

import copy

from p2pfl.core.errors import InvalidConfig
from p2pfl.tables.notes import Note


def test_a_note_is_its_line_and_keeps_its_parts_in_a_copy():
    note = copy.deepcopy(Note("unit", "too large", "a: b", "notation"))
    assert (note, note.kind, note.column, note.text, note.setting) == (
        "a: b: too large",
        "unit",
        "a: b",
        "too large",
        "notation",
    )


def test_an_error_keeps_a_semicolon_in_its_problem():
    error = InvalidConfig("temporary: has 'a; b'", advice="correct temporary")
    error.rename("temporary", "the rows")
    assert (error.problem, error.advice) == ("the rows: has 'a; b'", "correct the rows")
    assert str(error) == "the rows: has 'a; b'; correct the rows"
