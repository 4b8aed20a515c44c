"""Reads one column of a file as numbers: for a draft, for a job, or for scoring.

Typed columns and plain numerals take Arrow's fast path. Only the others go to `read_numbers`.
"""

from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Any

import numpy as np
from numpy.typing import NDArray

from p2pfl.tables.arrow import as_text, distinct, flags, floats, is_numeric, matches, replaced
from p2pfl.tables.cells.dates import are_dates, as_years
from p2pfl.tables.cells.decimal_marks import COMMAS_NOTE
from p2pfl.tables.cells.labels import Labels, is_category, number_labels
from p2pfl.tables.cells.limits import doubt_about_limits, limit_factors, without_signs
from p2pfl.tables.cells.number_column import DATES_NOTE, read_numbers
from p2pfl.tables.cells.numerals import AMBIGUOUS, PROOFS, has_proof, is_coded, read_decimal_commas
from p2pfl.tables.cells.parsed_column import FileHints
from p2pfl.tables.cells.units import MAX_FRACTION, Doubt, Span, doubt_about_fractions, percent_doubt
from p2pfl.tables.faults import rows_text
from p2pfl.tables.missing import ALL_MISSING, MARKS
from p2pfl.tables.notes import Note
from p2pfl.tables.read_options import ColumnOptions


@dataclass(frozen=True)
class NumberColumn:
    """A column as numbers.

    Attributes:
        values: float64 [rows]; nan if the cell does not hold a number.
        empty: bool [rows], whether the cell is empty. If it is not and the value is nan, it holds something else.
        notes: how cells were read, where that is not plain.
        doubt: the rows whose cells may be two numbers, such as 1.234, if nothing decides.
        notation: `date`, `fraction` or `percent`, if cells were read so.
    """

    values: NDArray[np.float64]
    empty: NDArray[np.bool_]
    notes: tuple[Note, ...] = ()
    doubt: Doubt | None = None
    notation: str | None = None


@dataclass(frozen=True)
class NumberReader:
    """A column's cells, with all that decides what they mean.

    Attributes:
        name: the column's, for messages.
        cells: the column as an Arrow array.
        labels: the value labels of an SPSS or Stata file, such as "yes" for the stored code 1.
        numbers_of_rows: the number of each row in the file, int64 [rows].
        span: the column's lowest and highest value according to the charter; None while a charter is drafted.
        options: the column's notation, codes for missing values and so on.
        hints: what the rest of the file says about numbers.
        is_for_scoring: whether the rows are to be scored. Then no row may decide how another one is read.
        is_shown_in_percent: whether a workbook shows 0.12 as 12% in this column.
    """

    name: str
    cells: Any
    labels: Labels
    numbers_of_rows: NDArray[np.int64]
    span: Span | None
    options: ColumnOptions
    hints: FileHints
    is_for_scoring: bool
    is_shown_in_percent: bool

    @property
    def is_for_draft(self) -> bool:
        """Whether a charter is drafted from the column, which may then still turn out to be a category."""
        return self.span is None

    def read(self) -> NumberColumn:
        """Parse the cells. Then deal with cells such as <0.2, codes for missing values, percent and dates, in turn."""
        column = self._parsed()
        column = self._with_detection_limits(column)
        column = self._without_missing_codes(column)
        has_bare_numbers = column.notation is None and column.doubt is None
        if self.is_for_scoring and self.span is not None and has_bare_numbers:
            column = self._in_unit_of_model(column, self.span)
        return _with_dates_as_years(column, self.span, self.options.notation)

    def _parsed(self) -> NumberColumn:
        import pyarrow as pa  # noqa: PLC0415 - takes a while to load, and few commands read tables
        import pyarrow.compute as pc  # noqa: PLC0415

        # If the member has a rule for cells such as <0.2, read them as 0.2 here; `_with_detection_limits` applies it.
        cells = without_signs(self._cells_with_labels(), self.options.limits)
        if is_numeric(cells):
            values = floats(cells)
            return NumberColumn(values, np.isnan(values))
        try:
            cells = as_text(cells)
        except pa.ArrowException:  # lists and the like
            return NumberColumn(np.full(len(cells), np.nan), flags(pc.is_null(cells)))
        missing_texts = pa.array([None, *sorted(ALL_MISSING), *self.options.missing], cells.type)
        missing = pc.is_in(cells, value_set=missing_texts)
        empty = flags(missing)
        notes: tuple[Note, ...] = ()
        if empty.any():
            notes = self._notes_on_marks(cells, missing)
            cells = pc.if_else(missing, pa.scalar(None, cells.type), cells)
        column = self._as_plain_numbers(cells, empty) or self._in_any_notation(cells, empty)
        return replace(column, notes=(*column.notes, *notes))

    def _cells_with_labels(self) -> Any:
        """Return the cells, with value labels in place of the stored codes if the labels are the real values.

        That is so if a draft takes the column for a category, or if the labels are numbers, or yes and no.
        """
        if not self.labels:
            return self.cells
        texts = as_text(self.cells)
        if self.is_for_draft and self.options.kind != "number" and self.options.notation is None:
            filled = texts.filter(matches(texts, "."))
            codes, places = distinct(filled)
            rows_per_code = np.bincount(places, minlength=len(codes))
            if is_category(self.labels, codes.to_pylist(), rows_per_code):
                return replaced(texts, self.labels)
        replacements = number_labels(self.labels, self.span)
        return replaced(texts, replacements) if replacements else self.cells

    def _notes_on_marks(self, cells: Any, missing: Any) -> tuple[Note, ...]:
        """Return a note for each text that is read as missing, although it may have been meant as a value."""
        import pyarrow.compute as pc  # noqa: PLC0415

        notes = []
        for text in sorted(set(pc.unique(cells.filter(missing)).to_pylist()) & MARKS.union(self.options.missing)):
            rows = flags(pc.fill_null(pc.equal(cells, text), False))
            notes.append(Note("missing", f"{text!r} is read as missing in {self._where(rows)}"))
        return tuple(notes)

    def _as_plain_numbers(self, texts: Any, empty: NDArray[np.bool_]) -> NumberColumn | None:
        """Convert texts at once if all have a decimal point, or all a decimal comma; otherwise return None."""
        import pyarrow as pa  # noqa: PLC0415

        # Here one cell such as 0.5 would decide how 1.234 is read in another row. That must not happen in scoring,
        # or if the member has set the decimal mark.
        if (self.is_for_scoring or self.options.decimal) and matches(texts, AMBIGUOUS).any():
            return None
        with suppress(pa.ArrowException):
            values = floats(texts)
            if _has_plain_points(texts):
                return NumberColumn(values, empty)
        commas = read_decimal_commas(texts)
        return None if commas is None else NumberColumn(commas, empty, (COMMAS_NOTE,))

    def _in_any_notation(self, texts: Any, empty: NDArray[np.bool_]) -> NumberColumn:
        """Read each distinct text once, and give each row the result for its text."""
        distinct_texts, place_of_row = distinct(texts)
        numbers = read_numbers(self.name, distinct_texts, self.hints, self.span, self.options)
        # The place of an empty cell is -1, which selects the entry that is appended here.
        values = np.append(numbers.values, np.nan)[place_of_row]
        doubt = None
        if numbers.doubt is not None:
            doubt = replace(numbers.doubt, cells=np.append(numbers.doubt.cells, False)[place_of_row])
        return NumberColumn(values, empty, tuple(numbers.notes), doubt, numbers.notation)

    def _with_detection_limits(self, column: NumberColumn) -> NumberColumn:
        """Scale cells such as <0.2 by the member's rule for them. Without a rule, mark them as a doubt."""
        if rule := self.options.limits:
            return replace(column, values=column.values * limit_factors(self.cells, rule))
        if self.is_for_draft or column.doubt is not None:
            return column
        is_unread = np.isnan(column.values) & ~column.empty
        return replace(column, doubt=doubt_about_limits(self.name, self.cells, is_unread))

    def _without_missing_codes(self, column: NumberColumn) -> NumberColumn:
        """Treat the numbers as missing that the member has listed as codes for a missing value, such as -9999."""
        if not self.options.missing:
            return column
        coded = is_coded(column.values, self.options.missing)
        if not coded.any():
            return column
        note = Note("missing", f"a code is read as missing in {self._where(coded)}")
        values = np.where(coded, np.nan, column.values)
        return replace(column, values=values, empty=column.empty | coded, notes=(*column.notes, note))

    def _in_unit_of_model(self, column: NumberColumn, span: Span) -> NumberColumn:
        """Return numbers to score in the model's unit, which may be percent (12) or a fraction (0.12).

        Cells without a percent sign do not say which they are. If the unit seems wrong or is unknown, they get a doubt.
        """
        notation = self.options.notation  # the model's
        if not self.is_shown_in_percent:
            # Ordinarily they are taken as they are. Only where the model wants 0.12, somebody may have written 12.
            doubt = doubt_about_fractions(self.name, column.values, span) if notation == "fraction" else None
            return replace(column, doubt=doubt)
        # The workbook shows 12%, and stores 0.12.
        if notation == "percent":
            return replace(column, values=column.values * 100)
        _, high = span
        if notation is None and high > MAX_FRACTION:  # The model's range is too wide for fractions, so it may want 12.
            return replace(column, doubt=percent_doubt(self.name, ~np.isnan(column.values)))
        return column

    def _where(self, rows: NDArray[np.bool_]) -> str:
        return rows_text(self.numbers_of_rows[rows])


def _with_dates_as_years(column: NumberColumn, span: Span | None, declared_notation: str | None) -> NumberColumn:
    """If the column holds dates, turn numbers such as 20240702 or 45475 (a spreadsheet's count of days) into years."""
    has_dates_as_text = column.notation == "date"
    if has_dates_as_text:
        # Parsing has made years of these already. Only cells that were written as numbers remain.
        is_year = column.values < 10_000
        return replace(column, values=np.where(is_year, column.values, as_years(column.values)))
    if declared_notation == "date" or (declared_notation is None and are_dates(column.values, span)):
        years = as_years(column.values)
        if not np.array_equal(years, column.values, equal_nan=True):
            return replace(column, values=years, notes=(*column.notes, DATES_NOTE), notation="date")
    return column


def _has_plain_points(cells: Any) -> bool:
    """Return whether the points in a column are decimal points for sure, or there are none."""
    if has_proof(cells, "."):  # A shortcut: it looks for a cell such as 0.5 in the first rows only.
        return True
    has_points = matches(cells, r"\.").any()
    return not has_points or bool(matches(cells, PROOFS["."]).any())
