"""Reads the cells of a sheet in a workbook of Excel or LibreOffice, as its owner sees them.

The library calamine reads the cells. A `Scan` (`sheet_scan.py`) adds what it does not tell: formulas without a result,
percent formats, and stray cells so *far* from the table that the sheet would not fit the memory.

A sheet is read in one of two ways. The first time, this module finds the sheet and its header, and returns what it has
decided as `SheetAnswers`. A training with differential privacy passes these back as the *kept* answers. Then nothing is
decided again, so that no single row can change how the others are read, or make the file unreadable.
"""

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from itertools import chain, dropwhile, islice
from pathlib import Path
from typing import Any, NamedTuple
from xml.etree.ElementTree import ParseError

from p2pfl.core.errors import InvalidConfig
from p2pfl.tables.answers import SheetAnswers
from p2pfl.tables.faults import UnclearReading
from p2pfl.tables.header import MAX_TITLES, header_of, name_of
from p2pfl.tables.notes import Note
from p2pfl.tables.read_options import ReadOptions
from p2pfl.tables.sheet_scan import Cell, Scan, scan_sheets
from p2pfl.tables.sheet_trimming import without_far_cells
from p2pfl.tables.values import cell_text, column_part, joined

CHUNK_CELLS = 1_000_000
"""Cells that are held as Python objects at once."""
HEADER_SEARCH_ROWS = 10 * MAX_TITLES
"""The rows among which the header is looked for: the titles above it, with ample room for empty rows."""
UNCALCULATED = "#NOT CALCULATED"
"""Stands for a formula without a result. It is neither a number nor missing."""
UNREADABLE = "#NOT READABLE"
"""Stands for each cell of a row that calamine cannot hand over. It is neither a number nor missing."""


class _Row(NamedTuple):
    """A row's place in the sheet from 0, and its cells."""

    place: int
    cells: list[Any]


class _Merged(NamedTuple):
    """A cell that is merged over rows: its position in a row's cells, and the place of its last row."""

    column: int
    last_row: int


@dataclass(frozen=True)
class Sheet:
    """The table in a sheet.

    Attributes:
        names: those in the header.
        table: an Arrow table of the rows below it, whose columns are named by their position and hold numbers, or text
            if a column has any.
        notes: remarks for the user on how it was read.
        answers: where the table is and how it was read, so that a later reading can do the same.
        shown_in_percent: the positions of the columns in which most numbers are shown in percent.
    """

    names: tuple[str, ...]
    table: Any
    notes: tuple[Note, ...]
    answers: SheetAnswers
    shown_in_percent: frozenset[int]


def read_sheet(path: Path, options: ReadOptions, kept: SheetAnswers | None = None) -> Sheet:
    """Read the sheet as the `kept` answers say; or else the one that the member named, or the largest visible one.

    Raises:
        InvalidConfig: the workbook cannot be read, or has no such sheet.
    """
    from python_calamine import CalamineError, CalamineWorkbook  # noqa: PLC0415 - few commands read workbooks

    wanted = kept.name if kept else options.sheet
    header_row = kept.header if kept else options.header
    try:
        scans = scan_sheets(path)
        trimmed = None  # a copy of the workbook in memory, without the far cells
        # A first reading refuses a sheet with far cells. With kept answers it must stay readable, so they are dropped.
        if kept is not None and kept.name in scans and scans[kept.name].far_corner:
            trimmed = without_far_cells(path, scans[kept.name], kept.header)
            scans = scan_sheets(trimmed)
            trimmed.seek(0)
        # calamine gets an open file, because with a path it would go by the file's extension.
        with path.open("rb") as file, CalamineWorkbook.from_filelike(trimmed or file) as book:
            sheet, notes = _chosen(path, book, wanted, scans)
            return _table_in(path, sheet, scans.get(sheet.name), notes, header_row, kept)
    except (CalamineError, ParseError) as error:
        advice = "check the file, and remove its password if it has one"
        raise InvalidConfig(f"{path}: cannot be read as a workbook ({type(error).__name__})", advice=advice) from error


def _table_in(
    path: Path, sheet: Any, scan: Scan | None, notes: list[Note], header_row: int | None, kept: SheetAnswers | None
) -> Sheet:
    """Return the table in a sheet.

    Args:
        path: the workbook, for messages.
        sheet: calamine's sheet.
        scan: what the sheet's XML shows; None if there is no scan of it.
        notes: the notes so far. More are added to this list.
        header_row: the row of the header, from 1; None to find it.
        kept: the answers of an earlier reading; None to decide from the sheet.
    """
    # Some programs store 0 as the result of each formula that they have not calculated.
    are_zeros_stale = kept.uncalculated if kept else bool(scan and scan.is_uncalculated)
    uncalculated = _uncalculated_cells(scan, are_zeros_stale=are_zeros_stale)
    if uncalculated:
        first_row, _ = min(uncalculated)
        problem = f"formulas were never calculated, the first in row {first_row + 1} of the sheet"
        notes.append(Note("suspect", f"{problem}; open the workbook in a spreadsheet, and save it"))
    merged = _merged(sheet) if kept is None or kept.merged else {}
    if merged:
        notes.append(Note("layout", "cells that are merged over several rows count for each of them"))

    # The header is among the first rows, which are read ahead as `top`. `rows` then yields the remaining ones.
    first_place = (header_row or 1) - 1
    rows = _as_seen(sheet, uncalculated, merged)
    rows = dropwhile(lambda row: row.place < first_place or all(cell == "" for cell in row.cells), rows)
    top = list(islice(rows, HEADER_SEARCH_ROWS))
    header = _header_among(top, starts_at_header=bool(header_row))
    if header is None:
        raise InvalidConfig(f"{path}: the sheet {sheet.name!r} is empty; it needs a header and rows")
    if header.place > 0:
        text = f"the header is in row {header.place + 1} of the sheet; the rows above it are skipped"
        notes.append(Note("layout", text))

    table = _arrow_table((row.cells for row in chain(top, rows) if row.place > header.place), len(header.cells))
    answers = SheetAnswers(name=sheet.name, header=header.place + 1, merged=bool(merged), uncalculated=are_zeros_stale)
    in_percent = _in_percent(table, scan, _left_column(sheet)) if scan else frozenset()
    return Sheet(tuple(map(name_of, header.cells)), table, tuple(notes), answers, in_percent)


def _uncalculated_cells(scan: Scan | None, *, are_zeros_stale: bool) -> list[Cell]:
    """Return the row and column of each formula that has no real result."""
    if scan is None:
        return []
    return [*scan.without_result, *scan.zeros] if are_zeros_stale else [*scan.without_result]


def _header_among(top: list[_Row], *, starts_at_header: bool) -> _Row | None:
    """Return the header as texts; None if no row is filled.

    With `starts_at_header`, it is the first filled row. Otherwise it is the row that looks most like a header.
    """
    texts = (_Row(row.place, [cell_text(cell) for cell in row.cells]) for row in top)
    filled = [row for row in texts if any(row.cells)]
    if not filled:
        return None
    return filled[0] if starts_at_header else filled[header_of([row.cells for row in filled])]


def _arrow_table(rows: Iterator[list[Any]], width: int) -> Any:
    """Return rows as an Arrow table. They are converted in blocks, so that few cells are Python objects at once."""
    import pyarrow as pa  # noqa: PLC0415 - takes a while to load, and few commands read tables

    parts: list[list[Any]] = [[] for _ in range(width)]
    while block := list(islice(rows, 1 + CHUNK_CELLS // width)):
        for column, cells in zip(parts, zip(*block, strict=True), strict=True):
            column.append(column_part(cells))
    return pa.table({str(place): joined(column) for place, column in enumerate(parts)})


def _left_column(sheet: Any) -> int:
    """Return the sheet's first filled column, from 0. calamine's rows begin there."""
    _, column = sheet.start
    return int(column)


def _in_percent(table: Any, scan: Scan, left: int) -> frozenset[int]:
    """Return the positions of the columns in which most filled cells are shown in percent."""
    places = set()
    for place, cells in enumerate(table.columns):
        filled = len(cells) - cells.null_count
        if 2 * scan.in_percent.get(left + place, 0) > filled:
            places.add(place)
    return frozenset(places)


def _chosen(path: Path, book: Any, wanted: str | None, scans: Mapping[str, Scan]) -> tuple[Any, list[Note]]:
    """Return the wanted sheet or else the largest visible one, and a note on the others.

    A sheet with cells far from its table would not fit the memory. It is never loaded, and refused if it may be the
    largest.
    """
    from python_calamine import SheetTypeEnum, SheetVisibleEnum  # noqa: PLC0415

    sheets = [each for each in book.sheets_metadata if each.typ == SheetTypeEnum.WorkSheet]
    if wanted is not None and wanted not in book.sheet_names:
        raise InvalidConfig(f"{path}: there is no sheet {wanted!r}; it has {_listed(book.sheet_names)}")
    hidden = [each.name for each in sheets if each.visible != SheetVisibleEnum.Visible]
    names = [wanted] if wanted else [each.name for each in sheets if each.name not in hidden]
    far = [name for name in names if name in scans and scans[name].far_corner]
    largest, filled = _largest_sheet(book, [name for name in names if name not in far])
    for name in far:
        # It is not loaded, so the sheets are compared by the size of their XML.
        may_be_larger = largest is None or largest.name not in scans or scans[name].size > scans[largest.name].size
        if may_be_larger:
            what = f"the sheet {name!r} has single cells far from its table, as far as {scans[name].far_corner}"
            advice = "delete them, or set reading.sheet to another sheet"
            raise UnclearReading(f"{path}: {what}", advice=advice, setting="sheet")
    if largest is None:
        raise InvalidConfig(f"{path}: is empty; it needs a header and rows")
    others = [name for name in (*far, *filled, *hidden) if name != largest.name]
    if wanted or not others:
        return largest, []
    note = f"the sheet {largest.name!r} is read, and not {_listed(others)}; reading.sheet in peer.toml names another"
    return largest, [Note("layout", note, setting="sheet")]


def _largest_sheet(book: Any, names: Iterable[str]) -> tuple[Any, list[str]]:
    """Return the sheet with the most cells among these, or None if all are empty; and the names of the filled ones."""
    largest = None
    filled = []
    for name in names:
        sheet = book.get_sheet_by_name(name)
        if sheet.start is None:  # an empty sheet
            continue
        filled.append(sheet.name)
        if largest is None or sheet.height * sheet.width > largest.height * largest.width:
            largest = sheet
    return largest, filled


def _listed(names: Iterable[str]) -> str:
    return ", ".join(map(repr, names))


def _merged(sheet: Any) -> dict[int, list[_Merged]]:
    """Return the cells that are merged over rows, by their first row."""
    left = _left_column(sheet)
    merged: dict[int, list[_Merged]] = {}
    for (top, column), (bottom, _) in sheet.merged_cell_ranges or ():
        if bottom > top and 0 <= column - left < sheet.width:
            merged.setdefault(top, []).append(_Merged(column - left, bottom))
    return merged


def _as_seen(sheet: Any, uncalculated: Iterable[Cell], merged: Mapping[int, list[_Merged]]) -> Iterator[_Row]:
    """Yield the rows. Formulas without a result are `UNCALCULATED`, and a merged cell has its value in each row."""
    uncalculated_in_row: dict[int, list[int]] = {}
    for row, column in uncalculated:
        uncalculated_in_row.setdefault(row, []).append(column - _left_column(sheet))
    from_above: dict[int, tuple[int, Any]] = {}  # by column, the last row and the value of its latest merged cell
    for place, cells in enumerate(_rows(sheet)):
        for column in uncalculated_in_row.get(place, ()):
            if 0 <= column < len(cells):
                cells[column] = UNCALCULATED
        for column, (last_row, value) in from_above.items():
            if place <= last_row:
                cells[column] = value
        for cell in merged.get(place, ()):
            from_above[cell.column] = (cell.last_row, cells[cell.column])
        yield _Row(place, cells)


def _rows(sheet: Any) -> Iterator[list[Any]]:
    """Yield the cells of each row, beginning in row 1 of the sheet and in its first filled column."""
    rows = sheet.iter_rows()
    empty_rows_above, _ = sheet.start
    for _ in range(empty_rows_above + sheet.height):
        try:
            cells = next(rows)
        except BaseException as error:
            # A cell with a huge duration makes calamine raise `OverflowError`, or panic in its Rust code. The
            # exception of a panic cannot be imported, so it is recognized by its name.
            if not isinstance(error, OverflowError) and type(error).__name__ != "PanicException":
                raise
            cells = [UNREADABLE] * sheet.width
        yield cells
