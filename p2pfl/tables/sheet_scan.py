"""What calamine does not tell of the sheets of an .xlsx file, from a quick look at their XML (ECMA-376, part 1, 18.3).

It keeps a sheet as one rectangle in memory, and aborts the process if that is too large. And it gives a formula that
was never calculated as an empty cell or as 0, and does not tell that 0.12 is shown as 12%.
"""

import io
import re
import zipfile
from bisect import bisect_left
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from xml.etree import ElementTree

MAX_SPARSE = 5_000_000
"""The cells of a sheet's rectangle, unless its XML has at least one byte for each. A cell takes 32 bytes of memory."""
CHUNK = 1 << 22
_FILLED = re.compile(rb'<(?:\w+:)?c [^>]*?\br="([A-Z]{1,3})(\d{1,9})"[^>]*(?<!/)>(?!</)')
_WIDE, _ROW = re.compile(rb' r="([A-Z]{2,3})\d'), re.compile(rb' r="[A-Z]{0,3}(\d{1,9})"')
_FORMULA = rb'<c r="([A-Z]{1,3})(\d{1,9})"(?![^>]* t="str")[^>]*><f\b[^>]*(?:/>|>[^<]*</f>)'
_EMPTY = re.compile(_FORMULA + rb"(?:<v ?/>|<v></v>)?</c>")
_ZERO = re.compile(_FORMULA + rb"<v>0</v>")
_ROW_XML = re.compile(rb'<((?:\w+:)?row) [^>]*?\br="(\d{1,9})"[^>]*(?:/>|(?<!/)>(.*?)</\1>)', re.S)
_CELL_XML = re.compile(rb'<((?:\w+:)?c) [^>]*?\br="([A-Z]{1,3})\d{1,9}"[^>]*(?:/>|(?<!/)>.*?</\1>)', re.S)
_MERGED_XML = re.compile(rb'(mergeCell ref="[A-Z]{1,3})(\d{1,9})(:[A-Z]{1,3})(\d{1,9})')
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
        far: the last row and column, as XFD1048576, if the sheet is nearly empty and too large to read; else empty.
        without_result: the formulas that have no result.
        zeros: the formulas whose result is 0, in a workbook that asks to be calculated when it is opened.
        formulas: the number of all formulas.
        in_percent: how many numbers of a column are shown in percent, by its position from 0.
    """

    part: str
    size: int
    far: str
    without_result: tuple[Cell, ...]
    zeros: tuple[Cell, ...]
    formulas: int
    in_percent: dict[int, int]

    @property
    def is_uncalculated(self) -> bool:
        """Whether the zeros stand for results that were never calculated."""
        return 0 < len(self.zeros) == self.formulas


def scan_sheets(path: Path | io.BytesIO) -> dict[str, Scan]:
    """Return what each sheet shows, by its name; nothing for other kinds of workbook."""
    if not zipfile.is_zipfile(path):
        return {}
    with zipfile.ZipFile(path) as archive:
        if not {"xl/workbook.xml", "xl/_rels/workbook.xml.rels"} <= set(archive.namelist()):
            return {}
        book, links = (_parsed(archive, name) for name in ("xl/workbook.xml", "xl/_rels/workbook.xml.rels"))
        targets = {link.get("Id"): "xl/" + link.get("Target", "").removeprefix("/xl/") for link in links}
        # XlsxWriter stores 0 as each result, and asks the spreadsheet to calculate all when it opens the file.
        is_stale = any(each.get("fullCalcOnLoad") in {"1", "true"} for each in book.iterfind(".//{*}calcPr"))
        styles = _percent_styles(archive)
        scans = {}
        for sheet in book.iterfind(".//{*}sheet"):
            part = targets.get(next((value for key, value in sheet.attrib.items() if key.endswith("}id")), None))
            if part in archive.namelist():
                scans[sheet.get("name", "")] = _scan(archive, part, is_stale, styles)
        return scans


def without_far_cells(path: Path, scan: Scan, header: int) -> io.BytesIO:
    """Return a workbook in which a sheet has no cells to the right of its header, and no empty rows below it.

    `header` is the number of that row, from 1.
    """
    copy = io.BytesIO()
    with zipfile.ZipFile(path) as archive, zipfile.ZipFile(copy, "w") as target:
        for name in archive.namelist():
            content = archive.read(name)
            target.writestr(name, _compact(content, header) if name == scan.part else content)
    copy.seek(0)
    return copy


def _compact(sheet: bytes, header: int) -> bytes:
    """Return a sheet's XML for `without_far_cells`: the filled rows below the header get consecutive numbers."""
    # The groups of a row are its tag, its number and its cells; those of a cell, its tag and its column's letters.
    rows = {int(row[2]): row[3] or b"" for row in _ROW_XML.finditer(sheet)}
    width = max((_number(letters) for letters, _ in _FILLED.findall(rows.get(header, b""))), default=0)
    below = sorted(number for number, cells in rows.items() if number > header and _FILLED.search(cells))

    def moved(number: int) -> bytes:
        return b"%d" % (number if number <= header else header + 1 + bisect_left(below, number))

    def compact_row(row: re.Match[bytes]) -> bytes:
        if not _FILLED.search(row[0]):
            return b""
        near = _CELL_XML.sub(lambda cell: cell[0] if _number(cell[2]) <= width else b"", row[0])
        return re.sub(rb'(<[\w:]+ [^>]*?\br="[A-Z]*)\d+', lambda tag: tag[1] + moved(int(row[2])), near)

    sheet = _MERGED_XML.sub(lambda area: area[1] + moved(int(area[2])) + area[3] + moved(int(area[4])), sheet)
    return _ROW_XML.sub(compact_row, re.sub(rb"<(?:\w+:)?dimension [^>]*/>", b"", sheet))


def _percent_styles(archive: zipfile.ZipFile) -> list[bytes]:
    """Return the numbers of the styles that show 0.12 as 12%. A quoted sign only follows the number."""
    if "xl/styles.xml" not in archive.namelist():
        return []
    try:
        styles = _parsed(archive, "xl/styles.xml")
    except ElementTree.ParseError:  # longer than what is read; the cells can be read without it
        return []
    codes = {each.get("numFmtId"): each.get("formatCode", "") for each in styles.iterfind("{*}numFmts/{*}numFmt")}
    formats = _PERCENT_FORMATS | {key for key, code in codes.items() if "%" in re.sub(r'"[^"]*"|[\\_].', "", code)}
    cell_styles = enumerate(styles.iterfind("{*}cellXfs/{*}xf"))
    return [b"%d" % number for number, style in cell_styles if style.get("numFmtId") in formats]


def _parsed(archive: zipfile.ZipFile, name: str) -> ElementTree.Element:
    with archive.open(name) as file:
        return ElementTree.fromstring(file.read(4 * CHUNK))  # noqa: S314 - expat limits the growth of entities


def _scan(archive: zipfile.ZipFile, part: str, is_stale: bool, percent_styles: list[bytes]) -> Scan:
    size = archive.getinfo(part).file_size
    rows, columns = 0, 26  # Only columns beyond Z are searched for.
    percent_cell = re.compile(rb'<c r="([A-Z]{1,3})\d+" s="(?:%b)"(?: t="n")?><[vf]' % b"|".join(percent_styles))
    in_percent = Counter[bytes]()
    empty: list[tuple[bytes, bytes]] = []
    zeros: list[tuple[bytes, bytes]] = []
    formulas = 0
    for chunk in _chunks(archive, part):
        columns = max([columns, *map(_number, set(_WIDE.findall(chunk)))])
        rows = max([rows, *map(int, _ROW.findall(chunk, max(0, chunk.rfind(b' r="'))))])
        if percent_styles:
            in_percent.update(percent_cell.findall(chunk))
        if b"<f" in chunk:
            formulas += chunk.count(b"<f>") + chunk.count(b"<f ")
            empty += _EMPTY.findall(chunk)
            zeros += _ZERO.findall(chunk) if is_stale else []
    limit = max(MAX_SPARSE, size)
    far = _far(archive, part, limit) if rows * columns > limit else ""
    percent_columns = {_number(letters) - 1: count for letters, count in in_percent.items()}
    return Scan(part, size, far, _places(empty), _places(zeros), formulas, percent_columns)


def _places(cells: list[tuple[bytes, bytes]]) -> tuple[Cell, ...]:
    return tuple((int(row) - 1, _number(letters) - 1) for letters, row in cells)


def _far(archive: zipfile.ZipFile, part: str, limit: int) -> str:
    """Return the far corner of the cells with a value if they span more than `limit` cells, else nothing.

    Cells without a value do not count: many sheets have formats down to the last row.
    """
    letters: set[bytes] = set()
    rows: list[int] = []
    for chunk in _chunks(archive, part):
        if cells := _FILLED.findall(chunk):
            letters.update(each for each, _ in cells)
            rows += [int(cells[0][1]), int(cells[-1][1])]
    if not rows:
        return ""
    right = max(letters, key=_number)
    area = (max(rows) - min(rows) + 1) * (_number(right) - min(map(_number, letters)) + 1)
    return f"{right.decode()}{max(rows)}" if area > limit else ""


def _chunks(archive: zipfile.ZipFile, part: str) -> Iterator[bytes]:
    """Yield the XML in pieces that end after a cell."""
    rest = b""
    with archive.open(part) as file:
        while chunk := file.read(CHUNK):
            whole, end, rest = (rest[-CHUNK:] + chunk).rpartition(b"c>")
            yield whole + end
    yield rest


def _number(letters: bytes) -> int:
    """Return 1 for the column A, and 27 for AA."""
    return sum((letter - ord("@")) * 26**place for place, letter in enumerate(reversed(letters)))
