"""Searches the XML of an .xlsx file for three things that calamine, the library that reads its cells, does not report.

1. Stray cells far from the table. calamine keeps a sheet as one rectangle in memory, and aborts the process if that is
   too large. `sheet_trimming.py` makes a copy that it can read.
2. Formulas that were never calculated. calamine gives them as empty cells, or as 0.
3. Numbers that are shown in percent. calamine gives 0.12 for a cell that shows 12%.

An .xlsx file is a zip archive with one XML file, or *part*, for each sheet (ECMA-376, part 1, 18.3). Sheets can be
huge, so they are searched with regular expressions, and not parsed. `spreadsheet.py` calls `scan_sheets` first.
"""

import io
import re
import zipfile
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from xml.etree import ElementTree

MAX_SPARSE = 5_000_000
"""The most cells, at 32 bytes of memory each, in the rectangle of a mostly empty sheet. A sheet with much content may
have more: as many cells as its XML has bytes."""
CHUNK = 1 << 22
"""The bytes of XML that are searched at a time."""
_COLUMN_Z = 26

# A cell with a value is written <c r="B7" s="3"><v>0.12</v></c>: column B, row 7, style 3. A formula adds <f>...</f>.
# In the next four patterns, the groups are the column's letters and the row.
FILLED_CELL = re.compile(rb'<(?:\w+:)?c [^>]*?\br="([A-Z]{1,3})(\d{1,9})"[^>]*(?<!/)>(?!</)')
"""The opening tag of a cell that is not empty, so neither <c .../> nor <c ...></c>. It may have a prefix: <x:c>."""
_FORMULA = rb'<c r="([A-Z]{1,3})(\d{1,9})"(?![^>]* t="str")[^>]*><f\b[^>]*(?:/>|>[^<]*</f>)'
"""A cell up to the end of its formula, <f .../> or <f>...</f>. Not one with t="str", whose result is a text."""
_FORMULA_WITHOUT_RESULT = re.compile(_FORMULA + rb"(?:<v ?/>|<v></v>)?</c>")
_FORMULA_WITH_ZERO = re.compile(_FORMULA + rb"<v>0</v>")

_COLUMN_BEYOND_Z = re.compile(rb' r="([A-Z]{2,3})\d')
_ROW_NUMBER = re.compile(rb' r="[A-Z]{0,3}(\d{1,9})"')

_PERCENT_FORMATS = {"9", "10"}
"""The built-in formats 0% and 0.00% (18.8.30)."""
Cell = tuple[int, int]
"""A cell's row and column, from 0."""


@dataclass(frozen=True)
class Scan:
    """What a sheet's XML shows.

    Attributes:
        part: the name of its file in the workbook.
        size: its bytes.
        far_corner: its bottom right corner, such as "XFD1048576", if stray cells make it too large to read; else None.
        without_result: the formulas that have no result.
        zeros: the formulas whose result is 0, in a workbook that asks to be calculated when it is opened.
        formulas: the number of all formulas.
        in_percent: how many numbers of a column are shown in percent, by its position from 0.
    """

    part: str
    size: int
    far_corner: str | None
    without_result: tuple[Cell, ...]
    zeros: tuple[Cell, ...]
    formulas: int
    in_percent: dict[int, int]

    @property
    def is_uncalculated(self) -> bool:
        """Whether all formulas have the result 0, which then only stands for results that were never calculated."""
        return self.formulas > 0 and len(self.zeros) == self.formulas


def scan_sheets(path: Path | io.BytesIO) -> dict[str, Scan]:
    """Return what each sheet shows, by its name; nothing for other kinds of workbook."""
    if not zipfile.is_zipfile(path):
        return {}
    with zipfile.ZipFile(path) as archive:
        if not {"xl/workbook.xml", "xl/_rels/workbook.xml.rels"} <= set(archive.namelist()):
            return {}
        # The workbook lists the sheets, each with the id of a link. The link gives the sheet's part.
        book = _parsed(archive, "xl/workbook.xml")
        links = _parsed(archive, "xl/_rels/workbook.xml.rels")
        part_by_link = {link.get("Id"): "xl/" + link.get("Target", "").removeprefix("/xl/") for link in links}
        # XlsxWriter stores 0 as each result, and asks the spreadsheet to calculate all when it opens the file.
        is_stale = any(each.get("fullCalcOnLoad") in {"1", "true"} for each in book.iterfind(".//{*}calcPr"))
        styles = _percent_styles(archive)
        scans = {}
        for sheet in book.iterfind(".//{*}sheet"):
            link_id = next((value for key, value in sheet.attrib.items() if key.endswith("}id")), None)
            part = part_by_link.get(link_id)
            if part in archive.namelist():
                scans[sheet.get("name", "")] = _scan(archive, part, is_stale, styles)
        return scans


def _percent_styles(archive: zipfile.ZipFile) -> list[bytes]:
    """Return the numbers of the cell styles that show 0.12 as 12%."""
    if "xl/styles.xml" not in archive.namelist():
        return []
    try:
        styles = _parsed(archive, "xl/styles.xml")
    except ElementTree.ParseError:  # `_parsed` cuts a huge file off. The cells can be read without styles.
        return []
    codes = {each.get("numFmtId"): each.get("formatCode", "") for each in styles.iterfind("{*}numFmts/{*}numFmt")}
    formats = _PERCENT_FORMATS | {format_id for format_id, code in codes.items() if _shows_percent(code)}
    cell_styles = enumerate(styles.iterfind("{*}cellXfs/{*}xf"))
    return [b"%d" % number for number, style in cell_styles if style.get("numFmtId") in formats]


def _shows_percent(format_code: str) -> bool:
    """Return whether a number format multiplies by 100. A quoted or escaped percent sign is only text, and does not."""
    return "%" in re.sub(r'"[^"]*"|[\\_].', "", format_code)


def _parsed(archive: zipfile.ZipFile, name: str) -> ElementTree.Element:
    with archive.open(name) as file:
        return ElementTree.fromstring(file.read(4 * CHUNK))  # noqa: S314 - expat limits the growth of entities


def _scan(archive: zipfile.ZipFile, part: str, is_stale: bool, percent_styles: list[bytes]) -> Scan:
    """Search one sheet in a single pass. `is_stale` says that the workbook's stored results may be placeholders."""
    size = archive.getinfo(part).file_size
    # A quick upper bound of the sheet's rectangle. It takes the columns A to Z for granted, and includes empty cells.
    rows = 0
    columns = _COLUMN_Z
    # A number or a formula in one of the percent styles. The group is the column's letters.
    percent_cell = re.compile(rb'<c r="([A-Z]{1,3})\d+" s="(?:%b)"(?: t="n")?><[vf]' % b"|".join(percent_styles))
    in_percent = Counter[bytes]()
    without_result: list[tuple[bytes, bytes]] = []
    zeros: list[tuple[bytes, bytes]] = []
    formulas = 0
    for chunk in _chunks(archive, part):
        columns = max(columns, _last_column_beyond_z(chunk))
        rows = max(rows, _last_row(chunk))
        if percent_styles:
            in_percent.update(percent_cell.findall(chunk))
        if b"<f" in chunk:
            formulas += chunk.count(b"<f>") + chunk.count(b"<f ")
            without_result += _FORMULA_WITHOUT_RESULT.findall(chunk)
            if is_stale:
                zeros += _FORMULA_WITH_ZERO.findall(chunk)
    most_cells = max(MAX_SPARSE, size)
    may_be_too_large = rows * columns > most_cells
    far_corner = _far_corner(archive, part, most_cells) if may_be_too_large else None  # a second, slower pass
    percent_columns = {column_number(letters) - 1: count for letters, count in in_percent.items()}
    return Scan(part, size, far_corner, _places(without_result), _places(zeros), formulas, percent_columns)


def _last_column_beyond_z(chunk: bytes) -> int:
    """Return the number of the last column in some XML; 0 if it has none beyond Z."""
    return max(map(column_number, set(_COLUMN_BEYOND_Z.findall(chunk))), default=0)


def _last_row(chunk: bytes) -> int:
    """Return the number of the last row in some XML; 0 if it has none."""
    last_address = max(0, chunk.rfind(b' r="'))  # Rows ascend, so the last address is enough.
    return max(map(int, _ROW_NUMBER.findall(chunk, last_address)), default=0)


def _places(cells: list[tuple[bytes, bytes]]) -> tuple[Cell, ...]:
    """Return the positions of cells that are given as column letters and row number: (6, 1) for B7."""
    return tuple((int(row) - 1, column_number(letters) - 1) for letters, row in cells)


def _far_corner(archive: zipfile.ZipFile, part: str, limit: int) -> str | None:
    """Return the far corner of the cells with a value if they span more than `limit` cells, else None.

    Cells without a value do not count: many sheets have formats down to the last row.
    """
    letters: set[bytes] = set()
    rows: list[int] = []
    for chunk in _chunks(archive, part):
        if cells := FILLED_CELL.findall(chunk):
            letters.update(each for each, _ in cells)
            _, first_row = cells[0]
            _, last_row = cells[-1]
            rows += [int(first_row), int(last_row)]
    if not rows:
        return None
    right = max(letters, key=column_number)
    height = max(rows) - min(rows) + 1
    width = column_number(right) - min(map(column_number, letters)) + 1
    return f"{right.decode()}{max(rows)}" if height * width > limit else None


def _chunks(archive: zipfile.ZipFile, part: str) -> Iterator[bytes]:
    """Yield a part's XML in pieces that end with a cell's closing tag, so that no pattern is cut in two."""
    rest = b""
    with archive.open(part) as file:
        while chunk := file.read(CHUNK):
            # What follows the last closing tag goes into the next piece, but never more than a chunk of it.
            cells, tag_end, rest = (rest[-CHUNK:] + chunk).rpartition(b"c>")
            yield cells + tag_end
    yield rest


def column_number(letters: bytes) -> int:
    """Return 1 for the column A, and 27 for AA."""
    digits = [letter - ord("A") + 1 for letter in letters]  # in base 26, from A = 1 to Z = 26
    return sum(digit * 26**place for place, digit in enumerate(reversed(digits)))
