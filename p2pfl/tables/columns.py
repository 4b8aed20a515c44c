"""Reads single columns of a member's table from a file of any format, and hides the differences.

Cells are numbers, or text without surrounding spaces. Rows are counted from 1, the first one below the header. Rows
without any content are not part of the table, and neither are repeated headers and totals at its end. A note counts
the rows that are left out for each reason.
"""

import csv
import re
import zipfile
import zlib
from collections import Counter
from collections.abc import Collection, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field, replace
from functools import cached_property
from itertools import takewhile
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.table_terms import ColumnTerms
from p2pfl.tables.database import read_query
from p2pfl.tables.delimited import read_cells, read_layout
from p2pfl.tables.formats import MAX_BYTES, format_of, read_typed, unpacked, verify_width
from p2pfl.tables.header import is_remark, name_of
from p2pfl.tables.matching import same_texts
from p2pfl.tables.missing import ALL_MISSING, FIGURES, MARKS, MISSING, TOTALS
from p2pfl.tables.numerals import (
    COMMAS_NOTE,
    OPEN,
    PROBE,
    FileHints,
    decimal_mark,
    has_proof,
    is_number,
    read_decimal_commas,
    read_numerals,
)
from p2pfl.tables.numerals import MARKS as NUMBER_PATTERNS
from p2pfl.tables.read_options import NO_OPTIONS, ColumnOptions, ReadOptions, key_of
from p2pfl.tables.serial_dates import DATES_NOTE, are_dates, as_years
from p2pfl.tables.spreadsheet import read_sheet
from p2pfl.tables.values import STORED, cell_text

__all__ = ["MISSING", "Columns", "NumberColumn", "TextColumn", "read_columns"]

_ALL = ()
"""As `wanted`: all columns, however many."""
_PLAIN = re.compile(r"[-+]?\d+(?:\.\d+)?(?:e[-+]?\d+)?")
MAX_FOOT = 10
"""Rows at the end that may have totals and remarks. A guess."""


@dataclass(frozen=True)
class TextColumn:
    """A column as text: row i holds `values[codes[i]]`, or nothing if the code is -1. Codes are int64 [rows]."""

    values: tuple[str, ...]
    codes: NDArray[np.int64]


@dataclass(frozen=True)
class NumberColumn:
    """A column as numbers.

    Attributes:
        values: float64 [rows]; nan if the cell does not hold a number.
        empty: bool [rows], whether the cell is empty. If it is not and the value is nan, it holds something else.
        notes: how cells were read, where that is not plain.
        doubt: what is wrong if cells may be two numbers, such as 1.234, and nothing decides.
        doubtful: bool [rows], which cells these are; their values are not to be used.
    """

    values: NDArray[np.float64]
    empty: NDArray[np.bool_]
    notes: tuple[str, ...] = ()
    doubt: str = ""
    doubtful: NDArray[np.bool_] | None = None


@dataclass(frozen=True)
class Columns:
    """The requested columns of a file.

    Attributes:
        names: the names of all columns of the file, in order.
        ragged: the rows with more or fewer cells than the header. They are missing in all columns, so that positions in
            a column are not row numbers.
        numbers_of_rows: the number of each row in the file, int64 [rows].
        notes: how the file was read, where that is not plain, one line each.
        decimal: the decimal mark of the file's numbers, if the first rows leave no doubt.
        table: the Arrow table; its columns are named by their position in `names`.
        options: the member's answers about its files.
        left_out: what each row has that is not part of the table, by its number.
        every_row: whether the rows are read for scoring, so that no rule for whole files may concern them.
    """

    names: tuple[str, ...]
    ragged: tuple[int, ...]
    numbers_of_rows: NDArray[np.int64]
    notes: tuple[str, ...]
    decimal: str | None
    table: Any
    options: ReadOptions = NO_OPTIONS
    left_out: Mapping[int, str] = field(default_factory=dict)
    every_row: bool = False

    def __len__(self) -> int:
        """Return the number of rows."""
        return int(self.table.num_rows)

    @cached_property
    def twice(self) -> frozenset[str]:
        """The names that occur more than once."""
        return frozenset(name for name, count in Counter(self.names).items() if count > 1)

    def text(self, name: str, *, of_anything: bool = False) -> TextColumn:
        """Return a column as text; with `of_anything` also lists and records, as Python writes them.

        Raises:
            InvalidConfig: the cells hold lists or other values that are not text.
        """
        import pyarrow as pa  # noqa: PLC0415 - takes a while to load, and few commands read tables

        cells = self._cells(name)
        if of_anything and pa.types.is_nested(cells.type):
            cells = pa.chunked_array([list(map(cell_text, cells.to_pylist()))], pa.string())
        try:
            cells = _as_text(cells).dictionary_encode().unify_dictionaries().combine_chunks()
        except pa.ArrowException as error:
            raise InvalidConfig(f"column {name!r}: holds {cells.type}; write text or numbers") from error
        codes = cells.indices.fill_null(-1).to_numpy(zero_copy_only=False).astype(np.int64)
        return TextColumn(tuple(text.removesuffix(STORED) for text in cells.dictionary.to_pylist()), codes)

    def numbers(
        self, name: str, span: tuple[float, float] | None = None, terms: ColumnTerms | None = None
    ) -> NumberColumn:
        """Return a column as numbers.

        Args:
            name: the column.
            span: the charter's range. It may decide what 1.234 is; without a notation also about dates and percent.
            terms: give the notation and the codes for missing values; by default the member's answers do.
        """
        own = self.options.of(name)
        notation, codes = (own.notation, own.missing) if terms is None else (terms.notation, terms.missing_codes or ())
        answers = {"notation": notation, "missing": codes, "dates": own.dates or self.options.dates}
        found = self._numbers(name, span, own.model_copy(update=answers))
        if codes and (coded := np.isin(found.values, [float(code) for code in codes if _PLAIN.fullmatch(code)])).any():
            note = f"a code is read as missing in {self.where(coded)}"
            values = np.where(coded, np.nan, found.values)
            found = replace(found, values=values, empty=found.empty | coded, notes=(*found.notes, note))
        if DATES_NOTE not in found.notes and not (notation == "date" if notation else are_dates(found.values, span)):
            return found
        years = as_years(found.values)
        if DATES_NOTE in found.notes:  # A date as text is a year by now, also 9999-12-31.
            years = np.where(found.values < 10_000, found.values, years)
        is_told = DATES_NOTE in found.notes or np.array_equal(years, found.values, equal_nan=True)
        return replace(found, values=years, notes=found.notes if is_told else (*found.notes, DATES_NOTE))

    def _numbers(self, name: str, span: tuple[float, float] | None, options: ColumnOptions) -> NumberColumn:
        import pyarrow as pa  # noqa: PLC0415
        import pyarrow.compute as pc  # noqa: PLC0415

        cells = self._cells(name)
        kind = cells.type
        if pa.types.is_integer(kind) or pa.types.is_floating(kind) or pa.types.is_decimal(kind):
            values = _floats(pc.cast(cells, pa.float64(), safe=False))
            return NumberColumn(values, np.isnan(values))
        try:
            cells = _as_text(cells)
        except pa.ArrowException:  # lists and the like
            return NumberColumn(np.full(len(cells), np.nan), _flags(pc.is_null(cells)))
        missing = pc.is_in(cells, value_set=pa.array([None, *sorted(ALL_MISSING), *options.missing], cells.type))
        marked: tuple[str, ...] = ()
        if pc.any(missing).as_py():
            marked = self._marked(cells, missing, options.missing)
            cells = pc.if_else(missing, pa.scalar(None, cells.type), cells)
        # The quick ways let any cell decide what 1.234 is.
        if not ((self.every_row or options.decimal) and pc.any(pc.match_substring_regex(cells, OPEN)).as_py()):
            with suppress(pa.ArrowException):
                values = _floats(pc.cast(cells, pa.float64()))
                if _has_plain_points(cells):
                    return NumberColumn(values, _flags(missing), marked)
            if (commas := read_decimal_commas(cells)) is not None:
                return NumberColumn(commas, _flags(missing), (COMMAS_NOTE, *marked))
        encoded = cells.dictionary_encode().unify_dictionaries().combine_chunks()
        hints = FileHints(self.options.decimal, self.decimal, self.every_row)
        found = read_numerals(encoded.dictionary, hints, span, options)
        codes = encoded.indices.fill_null(-1).to_numpy(zero_copy_only=False)
        doubt, doubtful = "", None
        if found.doubtful is not None:
            doubtful = np.append(found.doubtful, False)[codes]
            doubt = found.doubt.replace("{}", f"row {self.numbers_of_rows[np.argmax(doubtful)]}")
            doubt = doubt.replace("NAME", key_of(name))
        values = np.append(found.values, np.nan)[codes]  # the code of an empty cell is -1, which selects the last entry
        return NumberColumn(values, _flags(missing), (*found.notes, *marked), doubt, doubtful)

    def padded(self, name: str) -> float:
        """Return the share of cells that are whole numbers with a leading zero, as keys and postal codes have."""
        import pyarrow.compute as pc  # noqa: PLC0415

        cells = self._cells(name)
        return (pc.mean(pc.match_substring_regex(cells, r"^\s*0\d+\s*$")).as_py() or 0.0) if _is_text(cells) else 0.0

    def head(self, name: str, rows: int) -> list[str]:
        """Return the first cells of a column as text, for a quick look."""
        return [_cell(cell) for cell in self.table[str(self.names.index(name))].slice(0, rows)]

    def named_as(self, wanted: Collection[str]) -> "Columns":
        """Return the same columns under the charter's names, where names differ in letter case only."""
        names, notes = _matched(self.names, wanted)
        return replace(self, names=names, notes=(*self.notes, *notes))

    def where(self, rows: NDArray[np.bool_]) -> str:
        """Return the number of rows that are marked, bool [rows], and the first, for a message."""
        count, first = int(rows.sum()), int(self.numbers_of_rows[np.argmax(rows)])
        return f"row {first}" if count == 1 else f"{count} rows, the first row {first}"

    def _cells(self, name: str) -> Any:
        return _undictionary(self.table[str(self.names.index(name))])

    def _marked(self, cells: Any, missing: Any, codes: Collection[str]) -> tuple[str, ...]:
        """Say which texts that may be meant as values are read as missing."""
        import pyarrow as pa  # noqa: PLC0415
        import pyarrow.compute as pc  # noqa: PLC0415

        texts = sorted(set(pc.unique(cells.filter(missing)).to_pylist()) & MARKS.union(codes))
        rows = [_flags(pc.fill_null(pc.equal(cells, pa.scalar(text)), False)) for text in texts]
        return tuple(
            f"{text!r} is read as missing in {self.where(each)}" for text, each in zip(texts, rows, strict=True)
        )


def read_columns(
    path: Path, wanted: Collection[str] | None = None, options: ReadOptions = NO_OPTIONS, *, every_row: bool = False
) -> Columns:
    """Read all columns of a table, or only those `wanted`. With `every_row`, no row counts as totals or as a remark.

    Raises:
        InvalidConfig: the file cannot be read, or holds no table.
    """
    with _readable(path, "a table"):
        kind = format_of(path)
        if kind == "zip":
            with unpacked(path) as inner:
                if format_of(inner) == "zip":
                    raise InvalidConfig(f"{path}: has another zip file in it; unpack it")
                return read_columns(inner, wanted, options, every_row=every_row)
    with _readable(path, kind):
        columns = _read(path, kind, wanted, options)
        is_part = len(columns.table.columns) < len(columns.names)
        if (outside := _outside(columns, every_row)) and is_part:
            columns = _read(path, kind, _ALL, options)  # only all cells show whether a row is empty, or has totals
            outside = _outside(columns, every_row)
    columns = _without(replace(columns, options=options, every_row=every_row), outside)
    return columns if wanted is None else columns.named_as(wanted)


@contextmanager
def _readable(path: Path, kind: str) -> Iterator[None]:
    import pyarrow as pa  # noqa: PLC0415

    try:
        yield
    except FileNotFoundError as error:
        raise InvalidConfig(f"there is no file {path}; correct the path") from error
    except UnicodeDecodeError as error:
        raise InvalidConfig(f"{path}: is not in the encoding {error.encoding}; save it as CSV in UTF-8") from error
    except (
        OSError,
        EOFError,
        pa.ArrowException,
        csv.Error,
        zipfile.BadZipFile,
        zlib.error,
        NotImplementedError,
    ) as error:
        # Arrow's messages quote cells, which may be confidential.
        what = error.strerror if isinstance(error, OSError) and error.strerror else "it is damaged or incomplete"
        raise InvalidConfig(f"{path}: cannot be read as {kind}: {what}; check the file") from error


def _read(path: Path, kind: str, wanted: Collection[str] | None, options: ReadOptions) -> Columns:
    def choose(names: Collection[str]) -> list[int]:
        if wanted is None:
            verify_width(path, len(names))
        matched, _ = _matched(tuple(map(name_of, names)), wanted)
        # The first column tells rows with content from empty ones, and holds the word for a total.
        return [place for place, name in enumerate(matched) if not wanted or name in wanted or place == 0]

    if kind == "text":
        layout = read_layout(path, options)
        found = read_cells(path, layout, choose(layout.names), options)
        names, notes, decimal = found.layout.names, found.layout.notes, found.layout.decimal
        return Columns(names, found.ragged, found.numbers(), notes, decimal, found.table, left_out=found.others)
    notes = ()
    if kind == "workbook":
        names, table, notes = read_sheet(path, options)
    elif kind == "query":
        names, table = read_query(path, MAX_BYTES, options.encoding)
    else:
        written, table = read_typed(path, kind, choose, options.encoding)
        names = tuple(map(name_of, written))
    return Columns(names, (), np.arange(len(table)) + 1, notes, _decimal_of(table), table)


def _decimal_of(table: Any) -> str | None:
    """Return the decimal mark of numbers that are stored as text, if the first rows leave no doubt."""
    texts = (text for cells in table.columns if _is_text(cells) for text in cells.slice(0, PROBE).to_pylist())
    return decimal_mark(text for text in texts if text and not text.endswith(STORED))


def _matched(names: tuple[str, ...], wanted: Collection[str] | None) -> tuple[tuple[str, ...], tuple[str, ...]]:
    """Return the names with the wanted spelling, and a note about each that differs."""
    same = same_texts(names, [name for name in wanted or () if name not in names])
    same = {name: meant for name, meant in same.items() if list(same.values()).count(meant) == 1}
    notes = tuple(f"the column {name!r} is read as {meant!r}" for name, meant in same.items())
    return tuple(same.get(name, name) for name in names), notes


def _outside(columns: Columns, every_row: bool) -> dict[str, NDArray[np.int64]]:
    """Return the positions of the rows that are not part of the table, by what they have.

    Unless all columns were read, it may return too many.
    """
    table = columns.table
    filled = np.zeros(len(table), np.bool_)
    for cells in table.columns:
        filled |= _has_content(cells)
        if filled.all():
            break
    found, rows = {"no content": np.flatnonzero(~filled)}, np.flatnonzero(filled)
    if len(rows) > 1:
        found["the header again"] = _headers(columns)
    if len(rows) > 1 and not every_row:
        if all(cell in ALL_MISSING or not cell.strip("-") for cell in _row(table, rows[0])):
            found["no values"] = rows[:1]  # a row of units, all of them "-", or a line below the header
        elif _has_units(table, rows):
            found["units or labels"] = rows[:1]
        last = rows[1:][-MAX_FOOT:]
        foot = _foot(columns, last)
        found |= {"totals": foot[:1], "a remark below the totals": foot[1:]}
        if not len(foot) and len(columns.names) > 2:
            found["a remark"] = np.array([*takewhile(lambda row: _is_remark(table, row), last[::-1])][::-1], np.int64)
    return {what: places for what, places in found.items() if len(places)}


def _has_units(table: Any, rows: NDArray[np.int64]) -> bool:
    """Return whether the first row has no number, and texts in several columns that have numbers below."""
    first, *below = (_row(table, row) for row in rows[:4])
    if len(below) < 3 or any(map(is_number, first)):
        return False
    numbers = [at for at in range(len(first)) if all(is_number(row[at]) for row in below)]
    return sum(first[at] not in ALL_MISSING for at in numbers) > 1


def _is_remark(table: Any, row: int) -> bool:
    first, *others = _row(table, row)
    return is_remark(first) and not any(others)


def _row(table: Any, place: int) -> list[str]:
    return [_cell(cells[int(place)]) for cells in table.columns]


def _cell(scalar: Any) -> str:
    try:
        return cell_text(scalar.as_py()).strip()
    except (OverflowError, ValueError):  # a time that Python has no object for
        return "a time"


def _headers(columns: Columns) -> NDArray[np.int64]:
    """Return the rows that repeat the header, as where files were joined."""
    import pyarrow.compute as pc  # noqa: PLC0415

    same = np.full(len(columns), len(columns.names) > 1)
    for place, cells in zip(columns.table.column_names, columns.table.columns, strict=True):
        if not _is_text(cells) or not same.any():
            return np.empty(0, np.int64)
        same &= _flags(pc.fill_null(pc.equal(pc.utf8_trim(cells, " \ufeff"), columns.names[int(place)]), False))
    return np.flatnonzero(same)


def _foot(columns: Columns, last: NDArray[np.int64]) -> NDArray[np.int64]:
    """Return those of the last rows that are totals, or remarks below totals. Each has no value in some column."""
    table, start = columns.table, len(last)
    for place in reversed(range(len(last))):
        cells = _row(table, last[place])
        words = {at: cell.lower().rstrip(":\uff1a") for at, cell in enumerate(cells) if cell not in MISSING}
        if len(words) == len(columns.names):
            break
        at = next((at for at, word in words.items() if word in TOTALS), None)
        if at is not None and not _occurs(table.columns[at].slice(0, int(last[place])), cells[at]):
            start = place
        elif len(words) > 1 and FIGURES.isdisjoint(words.values()):
            break
    return last[start:]


def _is_text(cells: Any) -> bool:
    import pyarrow as pa  # noqa: PLC0415

    return bool(pa.types.is_string(cells.type) or pa.types.is_large_string(cells.type))


def _occurs(cells: Any, text: str) -> bool:
    import pyarrow.compute as pc  # noqa: PLC0415

    return bool(pc.any(pc.equal(_as_text(_undictionary(cells)), text)).as_py())


def _has_content(cells: Any) -> NDArray[np.bool_]:
    import pyarrow as pa  # noqa: PLC0415
    import pyarrow.compute as pc  # noqa: PLC0415

    cells = _undictionary(cells)
    if _is_text(cells):
        return _flags(pc.fill_null(pc.greater(pc.binary_length(pc.utf8_trim_whitespace(cells)), 0), False))
    return ~_flags(pc.is_null(cells, nan_is_null=pa.types.is_floating(cells.type)))


def _without(columns: Columns, outside: dict[str, NDArray[np.int64]]) -> Columns:
    import pyarrow as pa  # noqa: PLC0415

    left_out = dict(columns.left_out)
    for what, places in outside.items():
        left_out |= dict.fromkeys(columns.numbers_of_rows[places].tolist(), what)
    if not columns.every_row:  # rows to score are in another file than the one that the member counted in
        last = len(columns) + len(columns.ragged) + len(columns.left_out)
        left_out |= {row: "its number in reading.skip" for row in columns.options.skip if row <= last}
    if not left_out:
        return columns
    notes = []
    for what, count in Counter(left_out.values()).items():
        first = min(row for row, why in left_out.items() if why == what)
        notes.append(f"row {first} has {what}, and is left out{f', with {count - 1} more like it' * (count > 1)}")
    inside = ~np.isin(columns.numbers_of_rows, list(left_out))
    return replace(
        columns,
        ragged=tuple(row for row in columns.ragged if row not in left_out),
        numbers_of_rows=columns.numbers_of_rows[inside],
        notes=(*columns.notes, *notes),
        table=columns.table.filter(pa.array(inside)),
        left_out=left_out,
    )


def _has_plain_points(cells: Any) -> bool:
    """Return whether the points in a column are decimal points for sure, or there are none."""
    import pyarrow.compute as pc  # noqa: PLC0415

    if has_proof(cells, "."):
        return True
    if not pc.any(pc.match_substring(cells, ".")).as_py():
        return True
    return bool(pc.any(pc.match_substring_regex(cells, NUMBER_PATTERNS["."])).as_py())


def _undictionary(cells: Any) -> Any:
    """Return cells without dictionary encoding, which pandas uses for categories."""
    import pyarrow as pa  # noqa: PLC0415

    return cells.cast(cells.type.value_type) if pa.types.is_dictionary(cells.type) else cells


def _as_text(cells: Any) -> Any:
    """Return cells as pandas would write them to a CSV file: True for true, 3 for a float without a fraction."""
    import pyarrow as pa  # noqa: PLC0415
    import pyarrow.compute as pc  # noqa: PLC0415

    if pa.types.is_boolean(cells.type):
        return pc.if_else(cells, "True", "False")
    if pa.types.is_floating(cells.type):
        values = _floats(cells.cast(pa.float64()))
        present = values[~np.isnan(values)]
        cells = pc.if_else(pc.is_nan(cells), pa.scalar(None, cells.type), cells)
        if (np.abs(present) < 2**53).all() and (present == np.floor(present)).all():
            cells = cells.cast(pa.int64())
    return pc.utf8_trim_whitespace(cells.cast(pa.string()))


def _floats(cells: Any) -> NDArray[np.float64]:
    values: NDArray[np.float64] = np.asarray(cells.to_numpy(zero_copy_only=False), np.float64)
    return values


def _flags(cells: Any) -> NDArray[np.bool_]:
    values: NDArray[np.bool_] = np.asarray(cells.to_numpy(zero_copy_only=False), np.bool_)
    return values
