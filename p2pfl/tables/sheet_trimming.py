"""Makes a copy of an .xlsx workbook without the stray cells that lie far from a sheet's table.

calamine, the library that reads the cells, keeps a sheet as one rectangle in memory. A single value in the last row and
column makes that too large. If `sheet_scan.py` has found such a sheet, `spreadsheet.py` reads this copy instead. In it,
the cells to the right of the header are gone, and the filled rows below the header are moved up to close all gaps.

The workbook is a zip archive with an XML file for each sheet. That is edited with regular expressions, for speed. In
them, a tag may have a prefix, as in <x:row>.
"""

import io
import re
import zipfile
from bisect import bisect_left
from pathlib import Path

from p2pfl.tables.sheet_scan import FILLED_CELL, Scan, column_number

_ROW_XML = re.compile(rb'<((?:\w+:)?row) [^>]*?\br="(?P<row>\d{1,9})"[^>]*(?:/>|(?<!/)>(?P<cells>.*?)</\1>)', re.S)
"""A whole row: <row r="7">cells</row>, or <row r="7"/>."""
_CELL_XML = re.compile(rb'<((?:\w+:)?c) [^>]*?\br="(?P<column>[A-Z]{1,3})\d{1,9}"[^>]*(?:/>|(?<!/)>.*?</\1>)', re.S)
"""A whole cell: <c r="B7">...</c>, or <c r="B7"/>."""
_ADDRESS = re.compile(rb'(?P<up_to_row><[\w:]+ [^>]*?\br="[A-Z]*)\d+')
"""The tag of a row or a cell, as far as its row number: <c r="B7."""
_MERGED_XML = re.compile(rb'(mergeCell ref="[A-Z]{1,3})(\d{1,9})(:[A-Z]{1,3})(\d{1,9})')
"""A merged area, mergeCell ref="A1:C2, in four pieces. The second and the fourth are row numbers."""


def without_far_cells(path: Path, scan: Scan, header: int) -> io.BytesIO:
    """Return a copy of a workbook in which the sheet of `scan` is trimmed. `header` is its header's row, from 1."""
    copy = io.BytesIO()
    with zipfile.ZipFile(path) as archive, zipfile.ZipFile(copy, "w") as target:
        for name in archive.namelist():
            content = archive.read(name)
            target.writestr(name, _Trimmer(content, header).trimmed() if name == scan.part else content)
    copy.seek(0)
    return copy


class _Trimmer:
    """Rewrites the XML of one sheet."""

    def __init__(self, sheet: bytes, header: int) -> None:
        self._sheet = sheet
        self._header = header
        rows = {int(row["row"]): row["cells"] or b"" for row in _ROW_XML.finditer(sheet)}
        header_cells = FILLED_CELL.findall(rows.get(header, b""))  # each as (column's letters, row)
        self._last_column = max((column_number(letters) for letters, _ in header_cells), default=0)
        self._data_rows = sorted(row for row, cells in rows.items() if row > header and FILLED_CELL.search(cells))
        """The numbers of the filled rows below the header."""

    def trimmed(self) -> bytes:
        """Return the new XML."""
        sheet = _MERGED_XML.sub(self._moved_area, self._sheet)
        sheet = re.sub(rb"<(?:\w+:)?dimension [^>]*/>", b"", sheet)  # It states the old size.
        return _ROW_XML.sub(self._trimmed_row, sheet)

    def _moved_area(self, area: re.Match[bytes]) -> bytes:
        left, top, right, bottom = area.groups()
        return left + self._new_number(top) + right + self._new_number(bottom)

    def _trimmed_row(self, row: re.Match[bytes]) -> bytes:
        """Return a row under its new number and without its far cells; nothing if it is empty."""
        if not FILLED_CELL.search(row.group()):
            return b""
        near_cells = _CELL_XML.sub(self._cell_if_near, row.group())
        number = self._new_number(row["row"])
        return _ADDRESS.sub(lambda address: address["up_to_row"] + number, near_cells)

    def _cell_if_near(self, cell: re.Match[bytes]) -> bytes:
        return cell.group() if column_number(cell["column"]) <= self._last_column else b""

    def _new_number(self, row: bytes) -> bytes:
        number = int(row)
        if number > self._header:
            data_rows_above = bisect_left(self._data_rows, number)
            number = self._header + data_rows_above + 1
        return b"%d" % number
