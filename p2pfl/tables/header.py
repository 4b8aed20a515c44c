"""Finds the header of a table below a title, and the names in it."""

import re
from collections import Counter
from collections.abc import Sequence

from p2pfl.tables.dates import is_date
from p2pfl.tables.numerals import is_number

MAX_TITLES = 30
"""Rows above the header. A guess: reports have a few lines with a title, a date and an author."""
_YEAR = re.compile(r"(?:19|20)\d\d")


def header_of(rows: list[list[str]]) -> int:
    """Return which row is the header: the first, unless it has few cells and names for all columns follow.

    Empty columns need no name, and neither does the first, in which pandas and R number the rows.
    """
    width = Counter(map(len, rows)).most_common(1)[0][0]
    filled = [sum(bool(cell.strip()) for cell in row) for row in rows]
    if len(rows) > 1 and rows[0][0].startswith("#") and len(rows[0]) != width:  # a comment
        return 1 + header_of(rows[1:])
    if width < 2:
        return 0
    used = {place for row in rows if len(row) == width for place, cell in enumerate(row) if cell.strip()}
    need_name = used - {0}
    if filled[0] > width / 2:
        # The first row is no title. But it may name groups of columns: then it has gaps, and names and numbers follow.
        is_grouped = len(rows) > 2 and len(rows[0]) == len(rows[1]) == width and not _has_names(rows[0], need_name)
        is_second_row = is_grouped and _has_names(rows[1], used) and any(map(is_number, rows[2]))
        return 1 if is_second_row else 0
    for place, row in enumerate(rows[: MAX_TITLES + 1]):
        if len(row) == width and filled[place] > len(used) / 2 and _has_names(row, need_name):
            return place
    return 0


def _has_names(row: list[str], places: set[int]) -> bool:
    """Return whether a row has a name in all these places. Of all numbers, only years are names."""
    cells = [cell.strip() for cell in row]
    return all(cells[place] for place in places) and all(map(_YEAR.fullmatch, filter(is_number, cells)))


def looks_like_data(name: str, below: Sequence[str]) -> bool:
    """Return whether a column's name is a number or a date. A year is a name, unless years are below it."""
    if _YEAR.fullmatch(name):
        return all(_YEAR.fullmatch(cell) for cell in below if cell)
    return is_number(name) or is_date(name)


def is_remark(cell: str) -> bool:
    """Return whether a cell that stands alone below a table is a footnote, and not a row that was cut off."""
    return cell.startswith("*") or bool(re.search(r"[^\W\d](?:: |\uff1a)", cell)) or len(cell.split()) > 3


def name_of(cell: str) -> str:
    """Return a column's name on one line: in spreadsheets, long names have line breaks and fixed spaces."""
    name = cell.strip().strip("\ufeff\u200b")
    return name if name.isprintable() else " ".join(name.split())
