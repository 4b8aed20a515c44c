"""Reads the cells of a sheet in a workbook of Excel or LibreOffice."""

from collections.abc import Iterator
from itertools import islice
from pathlib import Path
from typing import Any

from p2pfl.core.errors import InvalidConfig
from p2pfl.tables.header import MAX_TITLES, header_of, name_of
from p2pfl.tables.values import cell_text, column_part, joined

WORKBOOKS = (".xlsx", ".xlsm", ".xlsb", ".xls", ".ods")
CHUNK_ROWS = 50_000
"""Rows that are held as Python objects at once. A sheet of Excel has at most 1,048,576 rows."""


def read_sheet(path: Path, wanted: str | None) -> tuple[tuple[str, ...], Any, tuple[str, ...]]:
    """Read the sheet that the member named, or the one with the most cells.

    Returns:
        The names in the header; an Arrow table of the rows below it, whose columns are named by their position and hold
        numbers, or text if a column has any; and notes, one line each.

    Raises:
        InvalidConfig: the workbook cannot be read, or has no such sheet.
    """
    import pyarrow as pa  # noqa: PLC0415 - takes a while to load, and few commands read tables
    from python_calamine import CalamineError, CalamineWorkbook  # noqa: PLC0415

    try:
        with CalamineWorkbook.from_path(str(path)) as book:
            sheet, notes = _chosen(path, book, wanted)
            rows = iter(sheet.iter_rows())
            above = list(islice(rows, 10 * MAX_TITLES))
            shown = [(place, [cell_text(cell) for cell in row]) for place, row in enumerate(above)]
            shown = [(place, row) for place, row in shown if any(row)]
            place, header = shown[header_of([row for _, row in shown])]
            if place:
                notes.append(f"the header is in row {place + 1} of the sheet; the rows above it are skipped")
            chunks: list[list[Any]] = [[] for _ in header]
            for block in _blocks(above[place + 1 :], rows):
                for column, cells in zip(chunks, zip(*block, strict=True), strict=True):
                    column.append(column_part(cells))
    except CalamineError as error:
        raise InvalidConfig(f"{path}: cannot be read as a workbook ({type(error).__name__}); check the file") from error
    columns = {str(place): joined(column) for place, column in enumerate(chunks)}
    return tuple(map(name_of, header)), pa.table(columns), tuple(notes)


def _chosen(path: Path, book: Any, wanted: str | None) -> tuple[Any, list[str]]:
    names = book.sheet_names
    if wanted is not None and wanted not in names:
        raise InvalidConfig(f"{path}: there is no sheet {wanted!r}; it has {', '.join(map(repr, names))}")
    filled = [name for name in names if book.get_sheet_by_name(name).height]
    if not filled:
        raise InvalidConfig(f"{path}: is empty; it needs a header and rows")
    sizes = {name: book.get_sheet_by_name(name).height * book.get_sheet_by_name(name).width for name in filled}
    name = wanted or max(sizes, key=sizes.__getitem__)
    others = [other for other in filled if other != name]
    if wanted is not None or not others:
        return book.get_sheet_by_name(name), []
    note = (
        f"the sheet {name!r} is read, and not {', '.join(map(repr, others))}; reading.sheet in peer.toml names another"
    )
    return book.get_sheet_by_name(name), [note]


def _blocks(first: list[list[Any]], rows: Iterator[list[Any]]) -> Iterator[list[list[Any]]]:
    if first:
        yield first
    while block := list(islice(rows, CHUNK_ROWS)):
        yield block
