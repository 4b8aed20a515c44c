"""Reads the cells of a sheet in a workbook of Excel or LibreOffice, as its owner sees them."""

from collections.abc import Iterable, Iterator, Mapping
from itertools import chain, dropwhile, islice
from pathlib import Path
from typing import Any
from xml.etree.ElementTree import ParseError

from p2pfl.core.errors import InvalidConfig
from p2pfl.tables.header import MAX_TITLES, header_of, name_of
from p2pfl.tables.read_options import ReadOptions
from p2pfl.tables.sheet_scan import Scan, scan_sheets
from p2pfl.tables.values import cell_text, column_part, joined

CHUNK_CELLS = 1_000_000
"""Cells that are held as Python objects at once."""
UNCALCULATED = "#NOT CALCULATED"
"""Stands for a formula without a result. It is neither a number nor missing."""
Row = tuple[int, list[Any]]
"""A row's place in the sheet from 0, and its cells."""


def read_sheet(path: Path, options: ReadOptions) -> tuple[tuple[str, ...], Any, tuple[str, ...]]:
    """Read the sheet that the member named, or the visible one with the most cells.

    Returns:
        The names in the header; an Arrow table of the rows below it, whose columns are named by their position and hold
        numbers, or text if a column has any; and notes, one line each.

    Raises:
        InvalidConfig: the workbook cannot be read, or has no such sheet.
    """
    import pyarrow as pa  # noqa: PLC0415 - takes a while to load, and few commands read tables
    from python_calamine import CalamineError, CalamineWorkbook  # noqa: PLC0415

    try:
        scans = scan_sheets(path)
        with path.open("rb") as file, CalamineWorkbook.from_filelike(file) as book:  # whatever the name's ending
            sheet, notes = _chosen(path, book, options.sheet, scans)
            rows = _as_seen(sheet, scans.get(sheet.name), notes)
            first = (options.header or 1) - 1
            rows = dropwhile(lambda row: row[0] < first or all(cell == "" for cell in row[1]), rows)
            above = list(islice(rows, 10 * MAX_TITLES))
            shown = [(place, [cell_text(cell) for cell in row]) for place, row in above]
            if not (shown := [(place, row) for place, row in shown if any(row)]):
                raise InvalidConfig(f"{path}: the sheet {sheet.name!r} is empty; it needs a header and rows")
            place, header = shown[0 if options.header else header_of([row for _, row in shown])]
            if place:
                notes.append(f"the header is in row {place + 1} of the sheet; the rows above it are skipped")
            below = (row for at, row in chain(above, rows) if at > place)
            chunks: list[list[Any]] = [[] for _ in header]
            while block := list(islice(below, 1 + CHUNK_CELLS // len(header))):
                for column, cells in zip(chunks, zip(*block, strict=True), strict=True):
                    column.append(column_part(cells))
    except (CalamineError, ParseError) as error:
        advice = "check the file, and remove its password if it has one"
        raise InvalidConfig(f"{path}: cannot be read as a workbook ({type(error).__name__}); {advice}") from error
    columns = {str(place): joined(column) for place, column in enumerate(chunks)}
    return tuple(map(name_of, header)), pa.table(columns), tuple(notes)


def _chosen(path: Path, book: Any, wanted: str | None, scans: Mapping[str, Scan]) -> tuple[Any, list[str]]:
    from python_calamine import SheetTypeEnum, SheetVisibleEnum  # noqa: PLC0415

    sheets = [each for each in book.sheets_metadata if each.typ == SheetTypeEnum.WorkSheet]
    if wanted is not None and wanted not in book.sheet_names:
        raise InvalidConfig(f"{path}: there is no sheet {wanted!r}; it has {_listed(book.sheet_names)}")
    hidden = [each.name for each in sheets if each.visible != SheetVisibleEnum.Visible]
    names = [wanted] if wanted else [each.name for each in sheets if each.name not in hidden]
    far = [name for name in names if name in scans and scans[name].far]
    best, filled = None, [*far]
    for sheet in (book.get_sheet_by_name(name) for name in names if name not in far):
        if sheet.start is not None:
            filled.append(sheet.name)
            best = sheet if best is None or sheet.height * sheet.width > best.height * best.width else best
    for name in far:
        if best is None or best.name not in scans or scans[name].size > scans[best.name].size:
            what = f"the sheet {name!r} has single cells far from its table, as far as {scans[name].far}"
            raise InvalidConfig(f"{path}: {what}; delete them, or set reading.sheet to another sheet")
    if best is None:
        raise InvalidConfig(f"{path}: is empty; it needs a header and rows")
    others = [name for name in (*filled, *hidden) if name != best.name and not wanted]
    note = f"the sheet {best.name!r} is read, and not {_listed(others)}; reading.sheet in peer.toml names another"
    return best, [note] if others else []


def _listed(names: Iterable[str]) -> str:
    return ", ".join(map(repr, names))


def _as_seen(sheet: Any, scan: Scan | None, notes: list[str]) -> Iterator[Row]:
    """Yield the rows, in which a cell that is merged over rows has its value in each. Notes are added at the start."""
    formulas: dict[int, list[int]] = {}
    left = sheet.start[1]
    for row, column in scan.uncalculated if scan else ():
        formulas.setdefault(row, []).append(column - left)
    if formulas:
        notes.append(
            f"formulas were never calculated, the first in row {min(formulas) + 1} of the sheet; "
            "open the workbook in a spreadsheet, and save it"
        )
    merged: dict[int, list[tuple[int, int]]] = {}
    for (top, column), (bottom, _) in sheet.merged_cell_ranges or ():
        if bottom > top and 0 <= column - left < sheet.width:
            merged.setdefault(top, []).append((column - left, bottom))
    if merged:
        notes.append("cells that are merged over several rows count for each of them")
    held: dict[int, tuple[int, Any]] = {}
    for place, cells in enumerate(sheet.iter_rows()):  # from the sheet's first row, but the first filled column
        for column in formulas.get(place, ()):
            if 0 <= column < len(cells):
                cells[column] = UNCALCULATED
        for column, (bottom, value) in held.items():
            if place <= bottom:
                cells[column] = value
        held |= {column: (bottom, cells[column]) for column, bottom in merged.get(place, ())}
        yield place, cells
