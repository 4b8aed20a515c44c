"""Turns a column's cells into numbers, for every kind of job. A cell's value follows from it and the arguments alone.

The caller decides what a single cell leaves open, such as the decimal mark: by the stored dialect
(`translate_numbers.py`), or by the whole column (`inference.py`).
"""

import math
from collections.abc import Mapping, Sequence
from functools import cache, cached_property
from typing import Any

import numpy as np
from numpy.typing import NDArray

from p2pfl.tables.arrow import flags, floats, is_numeric, is_text, matches, replaced, text_array, trimmed
from p2pfl.tables.cells.dates import Dates, as_years, is_date, read_dates
from p2pfl.tables.cells.labels import Labels
from p2pfl.tables.cells.limits import are_limits, limit_factors, without_signs
from p2pfl.tables.cells.numerals import AMBIGUOUS, NO, YES, Numerals, is_coded, read_numerals
from p2pfl.tables.cells.plain import has_character, plain_numbers, without_times
from p2pfl.tables.cells.units import Span
from p2pfl.tables.missing import ALL_MISSING
from p2pfl.tables.notes import Note
from p2pfl.tables.values import cell_texts

Flags = NDArray[np.bool_]
NO_MARK = ""
"""In place of a decimal mark that nothing decides."""
FIRST_DAY_NUMBER = 10_000
"""Among years, a smaller number is a year too, and no spreadsheet's count of days."""
COMMAS_NOTE = Note("decimal", "decimal commas: 3,5 is read as 3.5")
DATES_NOTE = Note("dates", "dates are read as years, 2024-07-02 as 2024.5")
PERCENT_NOTES = {
    "fraction": Note("percent", "12% is read as 0.12"),
    "percent": Note("percent", "12% is read as 12, as the charter counts in percent"),
}
"""By notation."""
_THOUSANDS_NOTES = {",": Note("decimal", "1.234 is read as 1234"), ".": Note("decimal", "1,234 is read as 1234")}
"""By decimal mark."""
_YES_NO_NOTE = Note("spelling", "yes is read as 1, and no as 0")


class Numbers:
    """A column while it is read. Each method `read_*` gives values to the cells of one more kind.

    Args:
        cells: an Arrow column of any type.
        labels: the texts that stand in place of some codes.
        missing: the codes for a missing value, beside the usual marks.
        limits: the member's rule for cells such as <0.2.
        mark: the decimal mark, if it is known already.
        takes_shortcut: whether plain numbers are read at once, and times of day cut off. `texts` then lacks both.

    Attributes:
        values: float64 [rows]; nan if a cell has no number, or is not read yet.
        is_empty: whether a cell is missing, bool [rows].
        texts: the different cells that are neither missing nor read at once, as an Arrow array.
        notes: how cells were read.
    """

    def __init__(
        self,
        cells: Any,
        labels: Labels,
        missing: Sequence[str],
        limits: str | None,
        mark: str | None = None,
        *,
        takes_shortcut: bool = True,
    ) -> None:
        import pyarrow.compute as pc  # noqa: PLC0415 - takes a while to load, and few commands read tables

        self.notes: list[Note] = []
        self._missing = missing
        if is_numeric(cells) and not labels:
            self.values = floats(cells).copy()
            self.is_empty = np.isnan(self.values)
        elif is_text(cells) and takes_shortcut and not labels:
            self._read_plain(cells, mark)
        else:
            self.values = np.full(len(cells), np.nan)
            self.is_empty = flags(pc.is_null(cells, nan_is_null=True)).copy()

        is_spelled = np.isnan(self.values) & ~self.is_empty
        self._rows = np.flatnonzero(is_spelled)
        """The rows that remain. Row `_rows[i]` has the cell `_written[_places[i]]`."""
        written, self._places = text_array([]), self._rows
        if len(self._rows):
            rest = cells if is_spelled.all() else cells.filter(is_spelled)
            if is_text(rest) and takes_shortcut and not labels and not any(map(is_date, missing)):
                rest = without_times(rest)
            written, self._places = cell_texts(rest)
        self._written = without_signs(replaced(written, labels), limits)
        self._is_text = np.ones(0, np.bool_)
        if len(written):
            self._is_text = ~flags(pc.is_in(self._written, value_set=text_array([None, *ALL_MISSING, *missing])))
        self.is_empty[self._rows] = ~self._is_text[self._places]
        self.texts = self._written.filter(self._is_text)
        self._factors = limit_factors(written.filter(self._is_text), limits)

    def _read_plain(self, cells: Any, mark: str | None) -> None:
        import pyarrow.compute as pc  # noqa: PLC0415

        self.values, self.is_empty = plain_numbers(cells, mark)
        if self._missing:  # A code is recognized as it is written, whatever the decimal mark.
            is_code = pc.is_in(trimmed(cells), value_set=text_array(self._missing))
            self.values[flags(is_code)] = np.nan
        if mark is None or np.isnan(self.values).all():
            return
        if mark == "," and has_character(cells, ","):
            self.notes.append(COMMAS_NOTE)
        thousands = "." if mark == "," else ","
        if has_character(cells, thousands) and matches(cells, AMBIGUOUS.replace("[.,]", f"[{thousands}]")).any():
            self.notes.append(_THOUSANDS_NOTES[mark])

    @cached_property
    def numerals(self) -> Numerals:
        """The texts as numbers."""
        return read_numerals(self.texts) if len(self.texts) else _no_numerals()

    @cached_property
    def is_number(self) -> Flags:
        """Whether each text is a number."""
        return ~np.isnan(self.numerals.values["."])

    @cached_property
    def words(self) -> list[str]:
        """The texts, with an empty one in place of each number."""
        written = self.numerals.written.to_pylist()
        return ["" if is_number else text for text, is_number in zip(written, self.is_number, strict=True)]

    @cached_property
    def dates(self) -> Dates:
        """The texts as dates."""
        return read_dates(self.words)

    def rows_with(self, texts: Flags) -> Flags:
        """Return which rows have one of the texts that are marked."""
        rows = np.zeros(len(self.values), np.bool_)
        if texts.any():
            rows[self._rows] = self._of_rows(texts, False)
        return rows

    def rows_by_mark(self) -> dict[str, NDArray[np.int64]]:
        """Return the positions of the rows that have each text which stands for a missing value."""
        places: dict[str, list[int]] = {}
        for place in np.flatnonzero(~self._is_text).tolist():
            places.setdefault(self._written[place].as_py() or "", []).append(place)
        return {mark: self._rows[np.isin(self._places, places[mark])] for mark in sorted(places)}

    def limit_rows(self) -> Flags:
        """Return the rows with a cell such as <0.2, if the member has no rule for these."""
        return self.rows_with(are_limits(self.texts))

    def percent_rows(self) -> Flags:
        """Return the rows whose number has a percent sign."""
        return self.rows_with(self.numerals.has_percent & self.is_number)

    def fits_by_mark(self, span: Span | None) -> dict[str, Flags]:
        """Return for each decimal mark whether each text, read with that mark, is within a range."""
        low, high = span or (-math.inf, math.inf)
        return {mark: (low <= values) & (values <= high) for mark, values in self.numerals.values.items()}

    def read_numerals(self, marks: NDArray[np.str_] | str) -> Flags:
        """Read the numbers with one decimal mark, or one for each text. Return the rows that need one and have none."""
        numerals = self.numerals
        marks = np.broadcast_to(marks, len(self.texts))
        self._set(np.where(marks == ",", numerals.values[","], numerals.values["."]) * self._factors)
        if numerals.is_dash.any():
            self.notes.append(Note("currency", "a dash with a currency sign is read as 0"))
        if numerals.currencies:
            self.notes.append(Note("currency", f"the currency sign {numerals.currencies[0]} is left out"))
        has_point = numerals.is_ambiguous & matches(numerals.bare, r"\.")
        has_comma = numerals.is_ambiguous & ~has_point
        if (numerals.proves[","] | (has_comma & (marks == ","))).any():
            self.notes.append(COMMAS_NOTE)
        for mark, has_other_mark in ((",", has_point), (".", has_comma)):
            if (has_other_mark & (marks == mark)).any():
                self.notes.append(_THOUSANDS_NOTES[mark])
        return self.rows_with(numerals.is_ambiguous & (marks == NO_MARK))

    def read_yes_and_no(self, *, with_letters: bool) -> bool:
        """Read yes as 1 and no as 0, and return whether there were any. Beside M, an F is not false."""
        # Bytes are counted, because one Chinese character is a whole word.
        meant = {word: float(word in YES) for word in YES | NO if with_letters or len(word.encode()) > 1}
        return self._set(np.array([meant.get(word.lower(), np.nan) for word in self.words], np.float64), _YES_NO_NOTE)

    def read_dates(self, order: str | None) -> None:
        """Read dates as years. Without an order, 01/02/2024 stays unread."""
        self._set(self.dates.years(order), DATES_NOTE)

    def read_day_numbers(self, rows: Flags) -> bool:
        """Read 20240702, and a spreadsheet's 45475, as years in some rows. Return whether that changed any."""
        years = as_years(self.values[rows])
        if np.array_equal(years, self.values[rows], equal_nan=True):
            return False
        self.values[rows] = years
        self.notes.append(DATES_NOTE)
        return True

    def read_percent_signs(self, notation: str) -> None:
        """Read 12% as `percent`, which is 12, or as `fraction`."""
        if notation == "fraction":
            self.values[self.percent_rows()] /= 100
        self.notes.append(PERCENT_NOTES[notation])

    def read_as_shown(self, rows: Flags) -> None:
        """Read 12 in some rows where a sheet stores 0.12, and shows 12%."""
        with np.errstate(over="ignore"):
            self.values[rows] = np.round(self.values[rows] * 100, 12)  # 0.07 * 100 is not 7.
        self.notes.append(PERCENT_NOTES["percent"])

    def coded_rows(self) -> Flags:
        """Return the rows whose number is a code for a missing value, however it is written."""
        return is_coded(self.values, self._missing)

    def leave_out(self, rows: Flags) -> Flags:
        """Make some rows missing, and return those that were not so already."""
        if rows.any():
            rows = rows & ~self.is_empty
            self.values[rows] = np.nan
            self.is_empty |= rows
        return rows

    def _set(self, of_texts: NDArray[np.float64], note: Note | None = None) -> bool:
        """Give each row the value of its text, unless that is nan. Return whether any is not."""
        if np.isnan(of_texts).all():
            return False
        values = self._of_rows(of_texts, np.nan)
        has_value = ~np.isnan(values)
        self.values[self._rows[has_value]] = values[has_value]
        if note is not None:
            self.notes.append(note)
        return True

    def _of_rows(self, of_texts: NDArray[Any], of_missing: float) -> NDArray[Any]:
        of_written = np.full(len(self._is_text), of_missing, of_texts.dtype)
        of_written[self._is_text] = of_texts
        return of_written[self._places]


def mark_that_fits(fits: Mapping[str, Any]) -> NDArray[np.str_]:
    """Return the decimal mark with which a number is in its range; `NO_MARK` if with both, or neither.

    `fits` says for each mark whether the number is in the range then: one truth value, or one for each number.
    """
    return np.where(fits["."] == fits[","], NO_MARK, np.where(fits["."], ".", ","))


@cache
def _no_numerals() -> Numerals:
    return read_numerals(text_array([]))  # Compiling its patterns takes longer than reading most columns.
