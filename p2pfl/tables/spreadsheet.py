"""Reads the cells of a sheet in a workbook of Excel or LibreOffice, as its owner sees them."""

from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from itertools import chain, dropwhile, islice
from pathlib import Path
from typing import Any
from xml.etree.ElementTree import ParseError

from p2pfl.core.errors import InvalidConfig
from p2pfl.tables.answers import SheetAnswers
from p2pfl.tables.faults import UnclearReading
from p2pfl.tables.header import MAX_TITLES, header_of, name_of
from p2pfl.tables.notes import Note
from p2pfl.tables.read_options import ReadOptions
from p2pfl.tables.sheet_scan import Cell, Scan, scan_sheets, without_far_cells
from p2pfl.tables.values import cell_text, column_part, joined

CHUNK_CELLS = 1_000_000
"""Cells that are held as Python objects at once."""
UNCALCULATED = "#NOT CALCULATED"
"""Stands for a formula without a result. It is neither a number nor missing."""
UNREADABLE = "#NOT READABLE"
"""Stands for each cell of a row that calamine cannot hand over. It is neither a number nor missing."""
Row = tuple[int, list[Any]]
"""A row's place in the sheet from 0, and its cells."""


@dataclass(frozen=True)
class Sheet:
    """The table in a sheet.

    Attributes:
        names: those in the header.
        table: an Arrow table of the rows below it, whose columns are named by their position and hold numbers, or text
            if a column has any.
        notes: how it was read, where that is not plain.
        answers: the same for a later reading.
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

    try:
        scans = scan_sheets(path)
        source: Any = path
        if kept is not None and kept.name in scans and scans[kept.name].far:  # one row must not make it unreadable
            source = without_far_cells(path, scans[kept.name], kept.header)
            scans = scan_sheets(source)
        with path.open("rb") as file:
            content = file if source is path else source
            content.seek(0)
            with CalamineWorkbook.from_filelike(content) as book:  # whatever the name's ending
                sheet, notes = _chosen(path, book, kept.name if kept else options.sheet, scans)
                return _table_in(
                    path, sheet, scans.get(sheet.name), notes, kept.header if kept else options.header, kept
                )
    except (CalamineError, ParseError) as error:
        advice = "check the file, and remove its password if it has one"
        raise InvalidConfig(f"{path}: cannot be read as a workbook ({type(error).__name__})", advice=advice) from error


def _table_in(
    path: Path, sheet: Any, scan: Scan | None, notes: list[Note], header_row: int | None, kept: SheetAnswers | None
) -> Sheet:
    """Find the header in a sheet, unless `header_row` gives it from 1, and read the rows below. Adds to `notes`."""
    import pyarrow as pa  # noqa: PLC0415 - takes a while to load, and few commands read tables

    are_zeros_stale = kept.uncalculated if kept else bool(scan and scan.is_uncalculated)
    uncalculated = [] if scan is None else list(scan.without_result)
    if scan is not None and are_zeros_stale:
        uncalculated += scan.zeros
    if uncalculated:
        problem = f"formulas were never calculated, the first in row {min(uncalculated)[0] + 1} of the sheet"
        notes.append(Note("suspect", f"{problem}; open the workbook in a spreadsheet, and save it"))
    merged = _merged(sheet) if kept is None or kept.merged else {}
    if merged:
        notes.append(Note("layout", "cells that are merged over several rows count for each of them"))

    first = (header_row or 1) - 1
    rows = dropwhile(
        lambda row: row[0] < first or all(cell == "" for cell in row[1]), _as_seen(sheet, uncalculated, merged)
    )
    top = list(islice(rows, 10 * MAX_TITLES))
    texts = ((place, [cell_text(cell) for cell in row]) for place, row in top)
    filled = [(place, row) for place, row in texts if any(row)]
    if not filled:
        raise InvalidConfig(f"{path}: the sheet {sheet.name!r} is empty; it needs a header and rows")
    place, header = filled[0 if header_row else header_of([row for _, row in filled])]
    if place:
        notes.append(Note("layout", f"the header is in row {place + 1} of the sheet; the rows above it are skipped"))

    below = (row for at, row in chain(top, rows) if at > place)
    parts: list[list[Any]] = [[] for _ in header]
    while block := list(islice(below, 1 + CHUNK_CELLS // len(header))):
        for column, cells in zip(parts, zip(*block, strict=True), strict=True):
            column.append(column_part(cells))
    table = pa.table({str(at): joined(column) for at, column in enumerate(parts)})
    answers = SheetAnswers(name=sheet.name, header=place + 1, merged=bool(merged), uncalculated=are_zeros_stale)
    in_percent = _in_percent(table, scan, sheet.start[1]) if scan else frozenset()
    return Sheet(tuple(map(name_of, header)), table, tuple(notes), answers, in_percent)


def _in_percent(table: Any, scan: Scan, left: int) -> frozenset[int]:
    columns = enumerate(table.columns)
    return frozenset(
        at for at, cells in columns if 2 * scan.in_percent.get(left + at, 0) > len(cells) - cells.null_count
    )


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
    far = [name for name in names if name in scans and scans[name].far]
    best = None
    filled = [*far]
    for sheet in (book.get_sheet_by_name(name) for name in names if name not in far):
        if sheet.start is not None:
            filled.append(sheet.name)
            best = sheet if best is None or sheet.height * sheet.width > best.height * best.width else best
    for name in far:
        if best is None or best.name not in scans or scans[name].size > scans[best.name].size:
            what = f"the sheet {name!r} has single cells far from its table, as far as {scans[name].far}"
            advice = "delete them, or set reading.sheet to another sheet"
            raise UnclearReading(f"{path}: {what}", advice=advice, setting="sheet")
    if best is None:
        raise InvalidConfig(f"{path}: is empty; it needs a header and rows")
    others = [name for name in (*filled, *hidden) if name != best.name and not wanted]
    note = f"the sheet {best.name!r} is read, and not {_listed(others)}; reading.sheet in peer.toml names another"
    return best, [Note("layout", note, setting="sheet")] if others else []


def _listed(names: Iterable[str]) -> str:
    return ", ".join(map(repr, names))


def _merged(sheet: Any) -> dict[int, list[tuple[int, int]]]:
    """Return the cells that are merged over rows, by their first row: each as its column and its last row."""
    left = sheet.start[1]
    merged: dict[int, list[tuple[int, int]]] = {}
    for (top, column), (bottom, _) in sheet.merged_cell_ranges or ():
        if bottom > top and 0 <= column - left < sheet.width:
            merged.setdefault(top, []).append((column - left, bottom))
    return merged


def _as_seen(sheet: Any, uncalculated: Iterable[Cell], merged: Mapping[int, list[tuple[int, int]]]) -> Iterator[Row]:
    """Yield the rows, in which a cell that is merged over rows has its value in each."""
    formulas: dict[int, list[int]] = {}
    for row, column in uncalculated:
        formulas.setdefault(row, []).append(column - sheet.start[1])
    held: dict[int, tuple[int, Any]] = {}  # by column, the last row and the value of its latest merged cell
    for place, cells in enumerate(_rows(sheet)):
        for column in formulas.get(place, ()):
            if 0 <= column < len(cells):
                cells[column] = UNCALCULATED
        for column, (bottom, value) in held.items():
            if place <= bottom:
                cells[column] = value
        held |= {column: (bottom, cells[column]) for column, bottom in merged.get(place, ())}
        yield place, cells


def _rows(sheet: Any) -> Iterator[list[Any]]:
    """Yield the cells of each row, from the sheet's first row but its first filled column."""
    rows = sheet.iter_rows()
    for _ in range(sheet.start[0] + sheet.height):
        try:
            cells = next(rows)
        except BaseException as error:
            # A duration beyond Python's range, or beyond Rust's. The class of a panic cannot be imported.
            if not isinstance(error, OverflowError) and type(error).__name__ != "PanicException":
                raise
            cells = [UNREADABLE] * sheet.width
        yield cells
