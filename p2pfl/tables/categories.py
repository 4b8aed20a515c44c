"""Encodes a categorical column, or a target with classes, as positions in the list of values that the charter gives.

With the values ("north", "south"), the cells "south", "North" and "" become 1, 0 and `MISSING_CODE`. A text counts as a
value also if it differs only in letter case or the like (`matching.folded`), or says yes or no in other words. If the
column's terms allow *other* values, these share the position after the last value. A *mark* is a text such as "-",
which mostly stands for a missing value.

A `TextColumn` is dictionary-encoded: `values` has its distinct texts, and `codes` each row's index among these, or -1
for an empty cell. So positions are found for the distinct texts, and then looked up for the rows.
"""

from collections import Counter
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from p2pfl.core.table_terms import ColumnTerms
from p2pfl.core.text import counted
from p2pfl.tables.columns import Columns, NoText, TextColumn
from p2pfl.tables.faults import QUOTED_VALUES, Fault, listed, missing_advice, quoted, subject
from p2pfl.tables.matching import exact_pattern, folded, folded_pattern, same_texts
from p2pfl.tables.missing import ALL_MISSING, MARKS
from p2pfl.tables.notes import Note
from p2pfl.tables.numerals import NO, YES

MISSING_CODE, UNKNOWN_CODE = -1, -2
"""In place of a position: for a missing value, and for one that the terms refuse."""


class EncodedColumn(NamedTuple):
    """A categorical column as positions.

    Attributes:
        positions: int64 [rows]; `MISSING_CODE` if the row's value is missing or refused.
        is_missing: bool [rows].
        faults: what is wrong with the column.
        notes: for the user, on cells that were not taken as they are written.
    """

    positions: NDArray[np.int64]
    is_missing: NDArray[np.bool_]
    faults: tuple[Fault, ...]
    notes: tuple[Note, ...]


def read_codes(columns: Columns, name: str, terms: ColumnTerms, *, is_target: bool) -> EncodedColumn:
    """Encode the column `name` of a table by its terms."""
    what = subject(name, is_target=is_target)
    values = terms.values or ()
    try:
        column = columns.text(name, values=values)
    except NoText as error:
        fault = Fault(error.problem, error.advice)
        return EncodedColumn(np.full(len(columns), MISSING_CODE), np.zeros(len(columns), np.bool_), (fault,), ())
    positions, notes = places_among(columns, column, terms)
    missing = positions == MISSING_CODE
    unknown = positions == UNKNOWN_CODE
    faults: list[Fault] = []
    if missing.any() and terms.missing == "refuse":
        advice = missing_advice(is_target=is_target)
        faults.append(Fault(f"{what}: missing in {columns.where(missing)}", advice, missing, f"{what}: missing"))
    if unknown.any():
        problem = f"{what}: {unknown_text(columns, column, unknown)}"
        reason = f"{what}: a value that the charter does not have"
        faults.append(Fault(problem, f"the charter has {listed(values)}", unknown, reason))
    return EncodedColumn(np.where(unknown, MISSING_CODE, positions), missing, tuple(faults), tuple(notes))


def places_among(columns: Columns, column: TextColumn, terms: ColumnTerms) -> tuple[NDArray[np.int64], list[Note]]:
    """Return each row's position, or `MISSING_CODE` or `UNKNOWN_CODE`; and notes on how cells were read."""
    respellings = _respellings(column.values, terms)
    position_of_text = _positions(column.values, terms, respellings)
    # Empty cells have the code -1, so both lookups get a last entry for them.
    position_of_row = np.array([*position_of_text, MISSING_CODE], np.int64)[column.codes]
    is_mark_or_empty = np.array([*(text in MARKS for text in column.values), True])[column.codes]

    notes = [Note("spelling", _spelling_text(respellings))] if respellings else []
    notes += _notes_on_marks(columns, column, terms, respellings, position_of_text)
    other_position = len(terms.values or ())
    is_other = (position_of_row == other_position) & ~is_mark_or_empty  # Marks have their own notes.
    if is_other.any():
        rows = columns.where(is_other)
        notes.append(Note("other", f"a value that the charter does not list counts as other in {rows}"))
    return position_of_row, notes


def _notes_on_marks(
    columns: Columns, column: TextColumn, terms: ColumnTerms, respellings: dict[str, str], position_of_text: list[int]
) -> list[Note]:
    """Say how each text was read that may stand for a missing value: a mark, or one of the terms' `missing_codes`."""
    notes = []
    for code, text in enumerate(column.values):
        is_unlisted_mark = text in MARKS and text not in (terms.values or ()) and text not in respellings
        if text in (terms.missing_codes or ()) or is_unlisted_mark:
            rows = columns.where(column.codes == code)
            if position_of_text[code] == MISSING_CODE:
                notes.append(Note("missing", f"{text!r} is read as missing in {rows}"))
            else:
                notes.append(Note("other", f"{text!r} counts as other in {rows}"))
    return notes


def _respellings(texts: tuple[str, ...], terms: ColumnTerms) -> dict[str, str]:
    """Return the charter's value for each text that is another way to write it."""
    values = terms.values or ()
    respellings = same_texts(texts, values) | _same_answers(texts, values)
    return {text: value for text, value in respellings.items() if text not in (terms.missing_codes or ())}


def _positions(texts: tuple[str, ...], terms: ColumnTerms, respellings: dict[str, str]) -> list[int]:
    """Return the position of each text among the charter's values, or `MISSING_CODE` or `UNKNOWN_CODE`."""
    values = terms.values or ()
    missing_codes = frozenset(terms.missing_codes or ())
    position_of_value = {value: position for position, value in enumerate(values)}
    # Where the charter refuses missing values but allows others, a mark such as "-" counts as other.
    missing_texts = ALL_MISSING - MARKS if terms.other and terms.missing == "refuse" else ALL_MISSING

    def position_of(text: str) -> int:
        if text in missing_codes:
            return MISSING_CODE
        value = respellings.get(text, text)
        if value in position_of_value:
            return position_of_value[value]
        if text in missing_texts:
            return MISSING_CODE
        return len(values) if terms.other else UNKNOWN_CODE

    return [position_of(text) for text in texts]


def code_patterns(terms: ColumnTerms) -> dict[int, str]:
    """Return for each position a regular expression (RE2) of the texts that `read_codes` puts there.

    With these, a model in ONNX encodes its inputs by itself. `MISSING_CODE` has a pattern too; other values match none.
    """
    values = terms.values or ()
    missing_codes = terms.missing_codes or ()
    yes_and_no = _same_answers(tuple(sorted(YES | NO | {"0", "1"})), values)

    # First the texts exactly as they are written.
    texts = (*values, *yes_and_no, *missing_codes, *ALL_MISSING)
    texts_at: dict[int, set[str]] = {}
    for text, position in zip(texts, _positions(texts, terms, _respellings(texts, terms)), strict=True):
        texts_at.setdefault(position, set()).add(text)
    patterns = {position: exact_pattern(each) for position, each in texts_at.items() if position < len(values)}

    # Then their other spellings. But if the charter lists both AA and aa, each matches only its exact spelling.
    lookalikes = Counter(map(folded, {*values, *missing_codes}))
    value_of = {value: value for value in values} | yes_and_no
    for text, value in value_of.items():
        if lookalikes[folded(text)] <= 1 and text not in missing_codes:
            patterns[values.index(value)] += f"|{folded_pattern(text)}"
    return patterns


def _same_answers(texts: tuple[str, ...], values: tuple[str, ...]) -> dict[str, str]:
    """Return the charter's value for each text that says yes or no in other words, if the charter has just the two."""
    if len(values) != 2:
        return {}
    meant: dict[str, str] = {}
    for words in (YES | {"1"}, NO | {"0"}):
        value = next((value for value in values if folded(value) in words), None)
        if value is None:
            return {}
        meant |= {text: value for text in texts if folded(text) in words and text not in values}
    return meant


def _spelling_text(respellings: dict[str, str]) -> str:
    pairs = list(respellings.items())[: 2 * QUOTED_VALUES]
    more = f" and {len(respellings) - len(pairs)} more" if len(respellings) > len(pairs) else ""
    read = f"{', '.join(quoted(text) for text, _ in pairs)}{more}"
    meant = ", ".join(quoted(value) for _, value in pairs)
    if all(text.casefold() == value.casefold() for text, value in respellings.items()):
        if len(respellings) == 1:
            return f"{read} differs from {meant} in letter case only, and is read as that"
        return f"{read} differ from {meant} in letter case only, and are read as that"
    return f"{read} is read as {meant}"


def unknown_text(columns: Columns, column: TextColumn, unknown: NDArray[np.bool_]) -> str:
    """Describe the values that are not in the charter, the most frequent first, with the first row of each."""
    codes, first_indices, counts = np.unique(column.codes[unknown], return_index=True, return_counts=True)
    first_rows = columns.numbers_of_rows[unknown][first_indices]
    order = sorted(range(len(codes)), key=lambda index: (-counts[index], first_indices[index]))
    descriptions = []
    for index in order[:QUOTED_VALUES]:
        text = quoted(column.values[codes[index]])
        descriptions.append(f"{text} in {counted(int(counts[index]), 'row')} (first row {first_rows[index]})")
    more = len(codes) - len(descriptions)
    return f"unknown {', '.join(descriptions)}" + (f" and {more} more" if more else "")
