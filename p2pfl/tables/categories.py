"""Finds each row's position among the charter's values of a category, or among the classes of the target.

A text counts as a value also if it differs only in letter case or the like (`matching.folded`), or says yes or no in
other words. If the terms allow *other* values, these share the position after the last value. A *mark* is a text such
as "-", which mostly stands for a missing value.
"""

from collections import Counter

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


def read_codes(
    columns: Columns, name: str, terms: ColumnTerms, *, is_target: bool
) -> tuple[NDArray[np.int64], NDArray[np.bool_], tuple[Fault, ...], tuple[Note, ...]]:
    """Return the position of each row's value among those of a category; other values come after them.

    Returns:
        The positions, int64 [rows], -1 if the row has none; which cells are missing, bool [rows]; what is wrong; and
        how cells were read where that is not plain.
    """
    what = subject(name, is_target=is_target)
    values = terms.values or ()
    try:
        column = columns.text(name, values=values)
    except NoText as error:
        fault = Fault(error.problem, error.advice)
        return np.full(len(columns), MISSING_CODE), np.zeros(len(columns), np.bool_), (fault,), ()
    places, notes = places_among(columns, column, terms)
    missing = places == MISSING_CODE
    unknown = places == UNKNOWN_CODE
    faults: list[Fault] = []
    if missing.any() and terms.missing == "refuse":
        advice = missing_advice(is_target=is_target)
        faults.append(Fault(f"{what}: missing in {columns.where(missing)}", advice, missing, f"{what}: missing"))
    if unknown.any():
        problem = f"{what}: {unknown_text(columns, column, unknown)}"
        reason = f"{what}: a value that the charter does not have"
        faults.append(Fault(problem, f"the charter has {listed(values)}", unknown, reason))
    return places.clip(min=MISSING_CODE), missing, tuple(faults), tuple(notes)


def places_among(columns: Columns, column: TextColumn, terms: ColumnTerms) -> tuple[NDArray[np.int64], list[Note]]:
    """Return each row's position among a category's values, or one of the two codes above; and how cells were read."""
    values = terms.values or ()
    respellings = _respellings(column.values, terms)
    positions = _positions(column.values, terms, respellings)
    notes = [Note("spelling", _spelling_text(respellings))] if respellings else []
    for code, text in enumerate(column.values):
        is_unlisted_mark = text in MARKS and text not in values and text not in respellings
        if text in (terms.missing_codes or ()) or is_unlisted_mark:
            rows = columns.where(column.codes == code)
            if positions[code] == MISSING_CODE:
                notes.append(Note("missing", f"{text!r} is read as missing in {rows}"))
            else:
                notes.append(Note("other", f"{text!r} counts as other in {rows}"))
    # The code of an empty cell is -1, which selects the last entry.
    places = np.array([*positions, MISSING_CODE], np.int64)[column.codes]
    is_mark = np.array([text in MARKS for text in column.values] + [True])[column.codes]
    if (others := (places == len(values)) & ~is_mark).any():
        notes.append(
            Note("other", f"a value that the charter does not list counts as other in {columns.where(others)}")
        )
    return places, notes


def _respellings(texts: tuple[str, ...], terms: ColumnTerms) -> dict[str, str]:
    """Return the charter's value for each text that is another way to write it."""
    values = terms.values or ()
    respellings = same_texts(texts, values) | _same_answers(texts, values)
    return {text: value for text, value in respellings.items() if text not in (terms.missing_codes or ())}


def _positions(texts: tuple[str, ...], terms: ColumnTerms, respellings: dict[str, str]) -> list[int]:
    """Return the position of each text among the charter's values, or `MISSING_CODE` or `UNKNOWN_CODE`."""
    values = terms.values or ()
    missing_codes = frozenset(terms.missing_codes or ())
    places = {value: place for place, value in enumerate(values)}
    # Where the charter refuses missing values but has a place for others, a mark such as "-" is one of those.
    empty = ALL_MISSING - MARKS if terms.other and terms.missing == "refuse" else ALL_MISSING

    def position_of(text: str) -> int:
        if text in missing_codes:
            return MISSING_CODE
        value = respellings.get(text, text)
        if value in places:
            return places[value]
        if text in empty:
            return MISSING_CODE
        return len(values) if terms.other else UNKNOWN_CODE

    return [position_of(text) for text in texts]


def code_patterns(terms: ColumnTerms) -> dict[int, str]:
    """Return what `read_codes` does as a regular expression of RE2 for each position, for models in ONNX.

    `MISSING_CODE` has a pattern, too. Other values match none.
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

    # Then their other spellings. But among AA, Aa and aa, only the exact spelling counts.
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
    codes, firsts, counts = np.unique(column.codes[unknown], return_index=True, return_counts=True)
    rows = columns.numbers_of_rows[unknown]
    order = sorted(range(len(codes)), key=lambda each: (-counts[each], firsts[each]))
    descriptions = [
        f"{quoted(column.values[codes[each]])} in {counted(int(counts[each]), 'row')} (first row {rows[firsts[each]]})"
        for each in order[:QUOTED_VALUES]
    ]
    more = len(codes) - len(descriptions)
    return f"unknown {', '.join(descriptions)}" + (f" and {more} more" if more else "")
