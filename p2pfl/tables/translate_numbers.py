"""Parses each cell by itself as a number, from the column's terms and its stored format.

Each distinct cell is read once, in steps: its text, codes for missing values, percent signs, and day counts. No cell is
an error: one that does not fit becomes missing, with a note.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from typing import Any

import numpy as np
from numpy.typing import NDArray

from p2pfl.core.table_terms import ColumnTerms
from p2pfl.tables.advice import unit_advice
from p2pfl.tables.answers import ColumnFormat
from p2pfl.tables.arrow import flags, floats, is_numeric, matches, replaced, text_array
from p2pfl.tables.cells.dates import as_years, is_of_years, may_hold_years, read_dates
from p2pfl.tables.cells.decimal_marks import COMMAS_NOTE, NO_MARK, mark_notes, mark_that_fits
from p2pfl.tables.cells.labels import number_labels
from p2pfl.tables.cells.limits import limit_factors, without_signs
from p2pfl.tables.cells.number_column import DATES_NOTE, PERCENT_NOTES, YES_NO_NOTE, currency_notes
from p2pfl.tables.cells.numerals import AMBIGUOUS, NO, YES, Numerals, is_coded, read_numerals
from p2pfl.tables.cells.units import MAX_PERCENT, PERCENT_POINTS, Span
from p2pfl.tables.columns import Columns
from p2pfl.tables.kept_reading import GUESS_AGAIN, cell_texts
from p2pfl.tables.missing import ALL_MISSING
from p2pfl.tables.notes import Note, NoteKind
from p2pfl.tables.read_options import setting

LARGEST = 1e30
"""Larger numbers are read as this one, which is beyond any range and still a float32."""
_PLAIN = r"^-?\d{1,30}(?:\.\d{1,30})?$"
Floats = NDArray[np.float64]
Flags = NDArray[np.bool_]


@dataclass(frozen=True)
class _Misfit:
    """Cells that are read as missing for one reason, from which a note is made.

    Attributes:
        cells: which ones, bool [cells].
        kind: of the note.
        problem: what they have, such as "a code".
        advice: what the owner can do about it; may be empty.
        setting: the setting that would make them readable, if there is one.
    """

    cells: Flags
    kind: NoteKind
    problem: str
    advice: str
    setting: str | None = None


@dataclass
class _Cells:
    """The different cells of a column, while they are read. All arrays are [cells].

    Attributes:
        values: the numbers so far; nan if a cell has none, or is not read yet.
        is_empty: whether a cell is known to be missing, so that later steps report nothing about it.
        has_percent: whether it has a percent sign.
        is_date: whether it was a date as text, and is a year by now.
        misfits: the cells that were made missing, and why.
        notes: how the other cells were read.
    """

    values: Floats
    is_empty: Flags
    has_percent: Flags
    is_date: Flags
    misfits: list[_Misfit] = field(default_factory=list)
    notes: list[Note] = field(default_factory=list)

    @classmethod
    def of(cls, values: Floats, is_empty: Flags) -> "_Cells":
        return cls(values, is_empty, np.zeros(len(values), np.bool_), np.zeros(len(values), np.bool_))

    def leave_out(self, misfit: _Misfit) -> None:
        """Make the misfit's cells missing, and remember why."""
        if misfit.cells.any():
            self.misfits.append(misfit)
            self.values = np.where(misfit.cells, np.nan, self.values)
            self.is_empty = self.is_empty | misfit.cells


def translate_numbers(
    columns: Columns, name: str, terms: ColumnTerms, answers: ColumnFormat
) -> tuple[Floats, list[Note]]:
    """Return a column's numbers, float64 [rows], not clipped and nan where missing; and notes for its owner.

    Args:
        columns: the file.
        name: the column.
        terms: its range, notation and codes for missing values.
        answers: how it is written, with the member's own answers in place of the guessed ones.
    """
    cells, cell_of_row = _read_cells(columns, name, terms, answers)
    coded = is_coded(cells.values, terms.missing_codes or ())
    cells.leave_out(_Misfit(coded, "missing", "a code", ""))
    _read_percent(name, cells, terms, answers)
    _read_day_numbers(cells, terms)
    advice = f"correct it, or {GUESS_AGAIN}"
    cells.leave_out(_Misfit(~np.isfinite(cells.values) & ~cells.is_empty, "unreadable", "what is not a number", advice))

    # A row without a cell (a null) has the position -1, so it gets the entry that is appended here.
    values = np.append(cells.values, np.nan)[cell_of_row]
    values = values.clip(-LARGEST, LARGEST) + 0.0  # Adding 0 turns -0 into 0.
    notes = list(cells.notes)
    for misfit in cells.misfits:
        rows = np.append(misfit.cells, False)[cell_of_row]
        notes.append(_misfit_note(columns, misfit, rows))
    notes += _range_notes(columns, name, values, _span_of(terms))
    return values, list(dict.fromkeys(notes))


def _span_of(terms: ColumnTerms) -> Span:
    """Return the agreed range of the column, with 0 for an end that the terms do not have."""
    return terms.low or 0.0, terms.high or 0.0


def _read_cells(columns: Columns, name: str, terms: ColumnTerms, answers: ColumnFormat) -> tuple[_Cells, Any]:
    """Return the column's cells as numbers, and for each row the position of its cell, int [rows]."""
    column = columns.cells(name)
    # Files of statistics programs may store codes, with labels that say which number each code stands for.
    labels = number_labels(columns.labels_of(name), _span_of(terms))
    if is_numeric(column) and not labels:
        values = floats(column)
        return _Cells.of(values, np.isnan(values)), np.arange(len(column))
    texts, cell_of_row = cell_texts(column)
    # A cell such as "<0.5" is a detection limit. The member's rule may read it as 0.5, or as half of that.
    limit_rule = columns.options.of(name).limits
    cells = _read_texts(name, without_signs(replaced(texts, labels), limit_rule), terms, answers)
    cells.values *= limit_factors(texts, limit_rule)
    return cells, cell_of_row


def _read_texts(name: str, texts: Any, terms: ColumnTerms, answers: ColumnFormat) -> _Cells:
    """Read an Arrow array of texts: the plain numbers at once, and the rest by `_read_spelled`."""
    import pyarrow.compute as pc  # noqa: PLC0415 - takes a while to load, and few commands read tables

    is_empty = flags(pc.is_in(texts, value_set=text_array([*ALL_MISSING, *(terms.missing_codes or ())])))
    cells = _Cells.of(np.full(len(texts), np.nan), is_empty)
    # Most cells are plain numbers. `_read_spelled` gives the same for them, and takes many times as long.
    is_plain = matches(texts, _PLAIN) & ~is_empty
    if answers.decimal != ".":  # Then 1.234 may be 1234.
        is_plain &= ~matches(texts, AMBIGUOUS)
    cells.values[is_plain] = floats(texts.filter(is_plain))

    rest = ~is_plain & ~is_empty
    if not rest.any():
        return cells
    spelled = _read_spelled(name, read_numerals(texts.filter(rest)), terms, answers)
    cells.values[rest] = spelled.values
    cells.is_empty[rest] = spelled.is_empty
    cells.has_percent[rest] = spelled.has_percent
    cells.is_date[rest] = spelled.is_date
    cells.notes = spelled.notes
    for misfit in spelled.misfits:
        among_all = np.zeros(len(texts), np.bool_)
        among_all[rest] = misfit.cells
        cells.misfits.append(replace(misfit, cells=among_all))
    return cells


def _read_spelled(name: str, numerals: Numerals, terms: ColumnTerms, answers: ColumnFormat) -> _Cells:
    """Read numbers with separators or signs, dates, and yes and no.

    `numerals` has each text read twice, with a decimal point and with a decimal comma. A text is ambiguous if the two
    readings differ, as for 1.234.
    """
    low, high = _span_of(terms)
    marks = _decimal_marks(numerals, low, high, answers)
    values = np.where(marks == ",", numerals.values[","], numerals.values["."])
    is_no_number = np.isnan(values)
    cells = _Cells.of(values, np.zeros(len(values), np.bool_))
    cells.has_percent = numerals.has_percent
    cells.notes = [*currency_notes(numerals), *mark_notes(numerals, marks)]
    if numerals.proves[","].any():  # Some text, such as 1,5, can only have a decimal comma.
        cells.notes.append(COMMAS_NOTE)

    problem = "a number like 1.234, which may be 1234,"
    advice = 'set reading.decimal = "." or ","'
    cells.leave_out(_Misfit(numerals.is_ambiguous & (marks == NO_MARK), "unreadable", problem, advice, "decimal"))
    if answers.currency is not None:
        is_foreign = (numerals.currency != "") & (numerals.currency != answers.currency) & ~is_no_number
        cells.leave_out(_Misfit(is_foreign, "misfit", f"an amount that is not in {answers.currency}", GUESS_AGAIN))

    words = numerals.written.filter(is_no_number).to_pylist()
    is_flag = (low, high) == (0, 1)
    has_room_for_flag = low <= 0 and high >= 1
    if is_flag or (answers.yes_no and has_room_for_flag):
        _read_yes_and_no(cells, is_no_number, words, with_letters=answers.yes_no)
    if terms.notation in {None, "date"}:
        _read_dates(name, cells, is_no_number, words, terms, answers)
    return cells


def _decimal_marks(numerals: Numerals, low: float, high: float, answers: ColumnFormat) -> Any:
    """Return each text's decimal mark: that of the answers, or the only one that puts it in range, or `NO_MARK`."""
    if answers.decimal is not None:
        return np.full(len(numerals.is_ambiguous), answers.decimal)
    is_in_range = {mark: (low <= values) & (values <= high) for mark, values in numerals.values.items()}
    return mark_that_fits(is_in_range)


def _read_yes_and_no(cells: _Cells, where: Flags, words: Sequence[str], *, with_letters: bool) -> None:
    """Read yes as 1 and no as 0 in the cells `where`, whose texts are `words`; y, n and such only `with_letters`."""
    # A single Latin letter could mean something else. Bytes are counted, because one Chinese character is a whole word.
    meant = {word: float(word in YES) for word in YES | NO if with_letters or len(word.encode()) > 1}
    values = np.array([meant.get(word.lower(), np.nan) for word in words], np.float64)
    if not np.isnan(values).all():
        cells.values[where] = values
        cells.notes.append(YES_NO_NOTE)


def _read_dates(
    name: str, cells: _Cells, where: Flags, words: Sequence[str], terms: ColumnTerms, answers: ColumnFormat
) -> None:
    """Read dates as years in the cells `where`, whose texts are `words`."""
    dates = read_dates(words)
    years = np.full(len(where), np.nan)
    years[where] = dates.years(answers.dates)
    is_date = np.zeros(len(where), np.bool_)
    is_date[where] = ~np.isnan(dates.day_first) | ~np.isnan(dates.month_first)
    if terms.notation is None and not may_hold_years(_span_of(terms)):
        choice = setting(name, "notation", '"date"')
        advice = f"write it as the other members do, or if they count years, set {choice}"
        cells.leave_out(_Misfit(is_date, "unit", "a date, where the range is not one of years,", advice, "notation"))
        return
    if is_date.any():
        cells.values = np.where(is_date, years, cells.values)
        cells.is_date = is_date
        cells.notes.append(DATES_NOTE)
    has_no_year = is_date & np.isnan(years)  # The order of its day and month is unknown, or is not that of the answers.
    if answers.dates is None:
        advice = 'set reading.dates = "day-first" or "month-first"'
        cells.leave_out(_Misfit(has_no_year, "unreadable", "a date like 01/02/2024", advice, "dates"))
    else:
        cells.leave_out(_Misfit(has_no_year, "misfit", f"a date that is not {answers.dates}", GUESS_AGAIN))


def _read_percent(name: str, cells: _Cells, terms: ColumnTerms, answers: ColumnFormat) -> None:
    """Read 12% as 12 or as 0.12, as the column's notation says; as missing if that is unknown."""
    is_number = ~np.isnan(cells.values)
    in_percent = cells.has_percent & is_number
    if answers.percent:
        lacks_sign = ~cells.has_percent & is_number & (cells.values != 0)
        cells.leave_out(_Misfit(lacks_sign, "misfit", "a number without the column's percent sign", GUESS_AGAIN))
    if not in_percent.any():
        return
    notation = terms.notation
    _, high = _span_of(terms)
    if notation is None and PERCENT_POINTS < high <= MAX_PERCENT:  # A range such as 0 to 100 is not one of fractions.
        notation = "percent"
    if notation == "fraction":
        cells.values = np.where(in_percent, cells.values / 100, cells.values)
    if notation in PERCENT_NOTES:
        cells.notes.append(PERCENT_NOTES[notation])
    else:
        choice = setting(name, "notation", '"percent" or "fraction"')
        advice = f"ask whether the other members count 12% as 12 or as 0.12, and set {choice}"
        cells.leave_out(_Misfit(in_percent, "unit", "a number with a percent sign", advice, "notation"))


def _read_day_numbers(cells: _Cells, terms: ColumnTerms) -> None:
    """In a column of dates, read 20240702, and a spreadsheet's number of a day such as 45475, as years."""
    if terms.notation == "date":
        is_day = ~cells.is_date
    elif terms.notation is None and is_of_years(_span_of(terms)):
        is_day = cells.values >= 10_000  # a smaller number is a year outside the range
    else:
        return
    years = np.where(is_day, as_years(cells.values), cells.values)
    if not np.array_equal(years, cells.values, equal_nan=True):
        cells.notes.append(DATES_NOTE)
    cells.values = years


def _misfit_note(columns: Columns, misfit: _Misfit, rows: Flags) -> Note:
    text = f"{misfit.problem} is read as missing in {columns.where(rows)}"
    return Note(misfit.kind, f"{text}; {misfit.advice}" if misfit.advice else text, setting=misfit.setting)


def _range_notes(columns: Columns, name: str, values: Floats, span: Span) -> list[Note]:
    """Return a note on values outside the range. If at least half are, the column probably has another unit."""
    low, high = span
    outside = (values < low) | (values > high)
    if not outside.any():
        return []
    text = f"outside {low:.15g} to {high:.15g} in {columns.where(outside)}, read as the nearer end"
    present = values[~np.isnan(values)]
    if 2 * outside.sum() < len(present):
        return [Note("clipped", text)]
    advice = unit_advice(name, present, span, columns.options.derive)
    return [Note("unit", f"{text}; is the unit the same? Another unit spoils the model; {advice}")]
