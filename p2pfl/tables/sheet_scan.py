"""What calamine does not tell of the sheets of an .xlsx file, from a quick look at their XML (ECMA-376, part 1, 18.3).

It keeps a sheet as one rectangle in memory, and aborts the process if that is too large. And it gives a formula that
was never calculated as an empty cell or as 0.
"""

import re
import zipfile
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


@dataclass(frozen=True)
class Scan:
    """What a sheet's XML shows.

    Attributes:
        size: its bytes.
        far: the last row and column, as XFD1048576, if the sheet is nearly empty and too large to read; else empty.
        uncalculated: the row and the column of each formula without a result, from 0.
    """

    size: int
    far: str
    uncalculated: tuple[tuple[int, int], ...]


def scan_sheets(path: Path) -> dict[str, Scan]:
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
        found = {}
        for sheet in book.iterfind(".//{*}sheet"):
            part = targets.get(next((value for key, value in sheet.attrib.items() if key.endswith("}id")), None))
            if part in archive.namelist():
                found[sheet.get("name", "")] = _scan(archive, part, is_stale)
        return found


def _parsed(archive: zipfile.ZipFile, name: str) -> ElementTree.Element:
    with archive.open(name) as file:
        return ElementTree.fromstring(file.read(4 * CHUNK))  # noqa: S314 - expat limits the growth of entities


def _scan(archive: zipfile.ZipFile, part: str, is_stale: bool) -> Scan:
    size, rows, columns = archive.getinfo(part).file_size, 0, 26
    empty: list[tuple[bytes, bytes]] = []
    zeros: list[tuple[bytes, bytes]] = []
    formulas = 0
    for chunk in _chunks(archive, part):
        columns = max([columns, *map(_number, set(_WIDE.findall(chunk)))])
        rows = max([rows, *map(int, _ROW.findall(chunk, max(0, chunk.rfind(b' r="'))))])
        if b"<f" in chunk:
            formulas += chunk.count(b"<f>") + chunk.count(b"<f ")
            empty += _EMPTY.findall(chunk)
            zeros += _ZERO.findall(chunk) if is_stale else []
    limit = max(MAX_SPARSE, size)
    cells = empty + (zeros if len(zeros) == formulas else [])
    uncalculated = tuple((int(row) - 1, _number(letters) - 1) for letters, row in cells)
    return Scan(size, _far(archive, part, limit) if rows * columns > limit else "", uncalculated)


def _far(archive: zipfile.ZipFile, part: str, limit: int) -> str:
    """Look at the cells with a value only: many sheets have formats down to the last row."""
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
