"""Finds each row's place among the charter's values of a category, or among the classes of the target."""

import numpy as np
from numpy.typing import NDArray

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.table_terms import ColumnTerms
from p2pfl.tables.columns import Columns, TextColumn
from p2pfl.tables.faults import MISSING_ADVICE, QUOTED_VALUES, Fault, listed, quoted, rows_text
from p2pfl.tables.matching import folded, same_texts
from p2pfl.tables.missing import ALL_MISSING, MARKS
from p2pfl.tables.numerals import NO, YES


def read_codes(
    columns: Columns, name: str, terms: ColumnTerms, *, is_target: bool
) -> tuple[NDArray[np.int64], NDArray[np.bool_], tuple[Fault, ...], tuple[str, ...]]:
    """Return the position of each row's value among those of a category; other values come after them.

    Returns:
        The positions, int64 [rows], -1 if the row has none; which cells are missing, bool [rows]; what is wrong; and
        how cells were read where that is not plain.
    """
    what, values = f"{'target' if is_target else 'column'} {name!r}", terms.values or ()
    try:
        column = columns.text(name)
    except InvalidConfig as error:
        return np.full(len(columns), -1), np.zeros(len(columns), np.bool_), (Fault(str(error)),), ()
    same = same_texts(column.values, values) | _same_answers(column.values, values)
    notes = [_told(same)] if same else []
    places = {value: place for place, value in enumerate(values)}
    other = len(values) if terms.other else -1
    takes_none = terms.missing == "zero"
    empty = set()
    for code, text in enumerate(column.values):
        if text not in ALL_MISSING or text in places or text in same:
            continue
        # Where the charter refuses missing values but has a place for others, a mark such as "-" is one of those.
        is_other = text in MARKS and other >= 0 and not takes_none
        if not is_other:
            empty.add(code)
        if text in MARKS:
            where = columns.where(column.codes == code)
            notes.append(f"{text!r} {'counts as other' if is_other else 'is read as missing'} in {where}")
    # The code of an empty cell is -1, which selects the last entry.
    slot_of = np.array(
        [-1 if code in empty else places.get(same.get(value, value), other) for code, value in enumerate(column.values)]
        + [-1],
        np.int64,
    )
    is_empty = np.array([code in empty for code in range(len(column.values))] + [True])
    faults: list[Fault] = []
    missing = is_empty[column.codes]
    if missing.any() and not takes_none:
        advice = MISSING_ADVICE[is_target]
        faults.append(Fault(f"{what}: missing in {columns.where(missing)}; {advice}", missing, f"{what}: missing"))
    slots: NDArray[np.int64] = slot_of[column.codes]
    is_other_value = (slot_of == other) & np.array([value not in MARKS for value in column.values] + [False])
    if other >= 0 and (others := is_other_value[column.codes]).any():
        notes.append(f"a value that the charter does not list counts as other in {columns.where(others)}")
    unknown = (slots < 0) & ~missing
    if unknown.any():
        line = f"{what}: {_unknown(columns, column, unknown)}; the charter has {listed(values)}"
        faults.append(Fault(line, unknown, f"{what}: a value that the charter does not have"))
    return slots, missing, tuple(faults), tuple(notes)


def _same_answers(found: tuple[str, ...], values: tuple[str, ...]) -> dict[str, str]:
    """Return the charter's value for each text that says yes or no in other words, if the charter has just the two."""
    words = (YES | {"1"}, NO | {"0"})
    meant = [[value for value in values if folded(value) in each] for each in words]
    if len(values) != 2 or not all(meant):
        return {}
    return {
        text: mine[0]
        for each, mine in zip(words, meant, strict=True)
        for text in found
        if folded(text) in each and text not in values
    }


def _told(same: dict[str, str]) -> str:
    pairs = list(same.items())[: 2 * QUOTED_VALUES]
    more = f" and {len(same) - len(pairs)} more" if len(same) > len(pairs) else ""
    read = f"{', '.join(quoted(text) for text, _ in pairs)}{more}"
    meant = ", ".join(quoted(value) for _, value in pairs)
    if all(text.casefold() == value.casefold() for text, value in same.items()):
        differ, are = ("differs", "is") if len(same) == 1 else ("differ", "are")
        return f"{read} {differ} from {meant} in letter case only, and {are} read as that"
    return f"{read} is read as {meant}"


def _unknown(columns: Columns, column: TextColumn, unknown: NDArray[np.bool_]) -> str:
    """Describe the values that are not in the charter, the most frequent first, with the first row of each."""
    codes, firsts, counts = np.unique(column.codes[unknown], return_index=True, return_counts=True)
    rows = columns.numbers_of_rows[unknown]
    order = sorted(range(len(codes)), key=lambda each: (-counts[each], firsts[each]))
    told = [
        f"{quoted(column.values[codes[each]])} in {rows_text(int(counts[each]))} (first row {rows[firsts[each]]})"
        for each in order[:QUOTED_VALUES]
    ]
    more = len(codes) - len(told)
    return f"unknown {', '.join(told)}" + (f" and {more} more" if more else "")
