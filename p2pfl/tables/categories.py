"""Finds each row's place among the charter's values of a category, or among the classes of the target."""

from collections import Counter

import numpy as np
from numpy.typing import NDArray

from p2pfl.core.table_terms import ColumnTerms
from p2pfl.core.text import counted
from p2pfl.tables.columns import Columns, NoText, TextColumn
from p2pfl.tables.faults import QUOTED_VALUES, Fault, listed, missing_advice, quoted, subject
from p2pfl.tables.matching import exact_pattern, folded, folded_pattern, same_texts
from p2pfl.tables.missing import ALL_MISSING, MARKS
from p2pfl.tables.notes import Note, NoteKind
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
    meant, same = _codes(column.values, terms)
    notes = [Note("spelling", _spelling_text(same))] if same else []
    for code, text in enumerate(column.values):
        is_unlisted_mark = text in MARKS and text not in values and text not in same
        if text in (terms.missing_codes or ()) or is_unlisted_mark:
            how = "is read as missing" if meant[code] == MISSING_CODE else "counts as other"
            kind: NoteKind = "missing" if meant[code] == MISSING_CODE else "other"
            notes.append(Note(kind, f"{text!r} {how} in {columns.where(column.codes == code)}"))
    # The code of an empty cell is -1, which selects the last entry.
    places = np.array([*meant, MISSING_CODE], np.int64)[column.codes]
    is_mark = np.array([text in MARKS for text in column.values] + [True])[column.codes]
    if (others := (places == len(values)) & ~is_mark).any():
        notes.append(
            Note("other", f"a value that the charter does not list counts as other in {columns.where(others)}")
        )
    return places, notes


def _codes(texts: tuple[str, ...], terms: ColumnTerms) -> tuple[list[int], dict[str, str]]:
    """Return the position of each text, and the value that is meant by each that is written differently."""
    values = terms.values or ()
    codes = frozenset(terms.missing_codes or ())
    same = same_texts(texts, values) | _same_answers(texts, values)
    same = {text: value for text, value in same.items() if text not in codes}
    places = {value: place for place, value in enumerate(values)}
    other = len(values) if terms.other else UNKNOWN_CODE
    # Where the charter refuses missing values but has a place for others, a mark such as "-" is one of those.
    empty = ALL_MISSING - MARKS if terms.other and terms.missing == "refuse" else ALL_MISSING

    def place_of(text: str) -> int:
        if text in codes:
            return MISSING_CODE
        return places.get(same.get(text, text), MISSING_CODE if text in empty else other)

    return [place_of(text) for text in texts], same


def code_patterns(terms: ColumnTerms) -> dict[int, str]:
    """Return what `read_codes` does as a regular expression of RE2 for each position; other texts match none."""
    values = terms.values or ()
    codes = terms.missing_codes or ()
    answers = _same_answers(tuple(sorted(YES | NO | {"0", "1"})), values)
    alike = Counter(map(folded, {*values, *codes}))
    texts = (*values, *answers, *codes, *ALL_MISSING)
    exact: dict[int, set[str]] = {}
    for text, code in zip(texts, _codes(texts, terms)[0], strict=True):
        exact.setdefault(code, set()).add(text)
    patterns = {code: exact_pattern(each) for code, each in exact.items() if code < len(values)}
    for text, value in ({value: value for value in values} | answers).items():
        has_no_lookalike = alike[folded(text)] <= 1  # among AA, Aa and aa, only the exact spelling counts
        if has_no_lookalike and text not in codes:
            patterns[values.index(value)] += f"|{folded_pattern(text)}"
    return patterns


def _same_answers(texts: tuple[str, ...], values: tuple[str, ...]) -> dict[str, str]:
    """Return the charter's value for each text that says yes or no in other words, if the charter has just the two."""
    words = (YES | {"1"}, NO | {"0"})
    meant = [[value for value in values if folded(value) in each] for each in words]
    if len(values) != 2 or not all(meant):
        return {}
    return {
        text: charter_values[0]
        for each, charter_values in zip(words, meant, strict=True)
        for text in texts
        if folded(text) in each and text not in values
    }


def _spelling_text(same: dict[str, str]) -> str:
    pairs = list(same.items())[: 2 * QUOTED_VALUES]
    more = f" and {len(same) - len(pairs)} more" if len(same) > len(pairs) else ""
    read = f"{', '.join(quoted(text) for text, _ in pairs)}{more}"
    meant = ", ".join(quoted(value) for _, value in pairs)
    if all(text.casefold() == value.casefold() for text, value in same.items()):
        differ, are = ("differs", "is") if len(same) == 1 else ("differ", "are")
        return f"{read} {differ} from {meant} in letter case only, and {are} read as that"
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
