"""Decides whether "1.234" is 1234 or 1.234, from the options, the column's span and its other cells."""

import math
from collections.abc import Mapping
from typing import Any

import numpy as np
from numpy.typing import NDArray

from p2pfl.tables.arrow import matches
from p2pfl.tables.cells.numerals import Numerals
from p2pfl.tables.cells.parsed_column import Flags, ParsedColumn, decided_by_others
from p2pfl.tables.cells.units import Doubt
from p2pfl.tables.notes import Note
from p2pfl.tables.read_options import key_of

NO_MARK = ""
"""In place of a decimal mark: nothing decides, or the text needs none."""
COMMAS_NOTE = Note("decimal", "decimal commas: 3,5 is read as 3.5")


def decimal_marks(column: ParsedColumn) -> tuple[NDArray[np.str_], list[Note]]:
    """Return the decimal mark of each ambiguous text, like 1.234, and notes. Other texts get `NO_MARK`.

    A mark that the member gives for this column always decides. Without one, the first of these sources does:

    For training, with one mark for all texts:
        1. the column's other cells, if they prove exactly one mark;
        2. the mark that the member declares for the file;
        3. the usual mark of the file's other columns;
        4. the span, if exactly one mark puts all ambiguous texts within it.

    For scoring, see `_marks_to_score`. A text that nothing decides gets `NO_MARK`.
    """
    numerals = column.numerals
    is_ambiguous = numerals.is_ambiguous
    marks = np.full(len(is_ambiguous), NO_MARK, "U1")
    proven = [mark for mark, texts in numerals.proves.items() if texts.any()]  # "2,5" proves the comma.
    notes = [COMMAS_NOTE] if "," in proven else []
    if not is_ambiguous.any():
        return marks, notes

    file = column.file
    mark_of_others = proven[0] if len(proven) == 1 else file.declared_mark or file.usual_mark  # sources 1 to 3
    if column.options.decimal:
        marks[is_ambiguous] = column.options.decimal
    elif file.is_for_scoring:
        marks[is_ambiguous], scoring_notes = _marks_to_score(column, mark_of_others)
        notes += scoring_notes
    else:
        all_fit = {mark: fits.all() for mark, fits in _fits_by_mark(column).items()}
        marks[is_ambiguous] = mark_of_others or mark_that_fits(all_fit)
    return marks, list(dict.fromkeys([*notes, *mark_notes(numerals, marks)]))


def _fits_by_mark(column: ParsedColumn) -> dict[str, Flags]:
    """Return for each mark whether each ambiguous text, read with that mark, is within the span."""
    low, high = column.span or (-math.inf, math.inf)
    fits = {}
    for mark, values in column.numerals.values.items():
        ambiguous_values = values[column.numerals.is_ambiguous]
        fits[mark] = (low <= ambiguous_values) & (ambiguous_values <= high)
    return fits


def mark_that_fits(fits: Mapping[str, Any]) -> NDArray[np.str_]:
    """Return the decimal mark with which a number is in the charter's range; `NO_MARK` if with both, or neither.

    `fits` says for each mark whether the number is in the range then: one truth value, or one for each number.
    """
    return np.where(fits["."] == fits[","], NO_MARK, np.where(fits["."], ".", ","))


def _marks_to_score(column: ParsedColumn, mark_of_others: str | None) -> tuple[NDArray[np.str_], list[Note]]:
    """Return the decimal mark of each ambiguous text in rows to score, and notes.

    Each text is first judged alone: by the mark that the member declares for the file, or else by the span. If that
    does not decide, it gets `mark_of_others`, which the other cells suggest. If the two disagree, it gets `NO_MARK`.
    """
    if column.file.declared_mark:
        marks_alone = np.full(column.numerals.is_ambiguous.sum(), column.file.declared_mark)
    else:
        marks_alone = mark_that_fits(_fits_by_mark(column))
    is_undecided = marks_alone == NO_MARK
    notes = []
    if mark_of_others is None:
        if not is_undecided.all():
            notes.append(Note("decimal", "the charter's range decides what a number like 1.234 is"))
        return marks_alone, notes
    if is_undecided.any():
        decision = f'"{mark_of_others}" is the decimal mark in 1.234 and 1,234'
        notes.append(Note("decimal", decided_by_others(decision, f"decimal={mark_of_others}")))
    is_contradicted = ~is_undecided & (marks_alone != mark_of_others)
    return np.where(is_contradicted, NO_MARK, mark_of_others), notes


def mark_notes(numerals: Numerals, marks: NDArray[np.str_]) -> list[Note]:
    """Return a note for each unusual way in which ambiguous texts were read. `marks` has each text's decimal mark."""
    has_point = numerals.is_ambiguous & matches(numerals.bare, r"\.")
    has_comma = numerals.is_ambiguous & ~has_point
    notes = []
    if (has_point & (marks == ",")).any():
        notes.append(Note("decimal", "1.234 is read as 1234"))
    if (has_comma & (marks == ",")).any():
        notes.append(COMMAS_NOTE)
    if (has_comma & (marks == ".")).any():
        notes.append(Note("decimal", "1,234 is read as 1234"))
    return notes


def doubt_about_mark(name: str, cells: Flags, *, is_for_scoring: bool) -> Doubt:
    """Return the doubt about the ambiguous `cells` of a column for which nothing has decided."""
    problem = "a number like 1.234, which may be 1234 or 1.234"
    if is_for_scoring:
        option = f"predict --read columns.{key_of(name)}.decimal=MARK"
        return Doubt(cells, problem, f'name its decimal mark, "." or ",", with {option} or in peer.toml')
    return Doubt(cells, problem, 'set reading.decimal = "." or "," under [data] in peer.toml', "decimal")
