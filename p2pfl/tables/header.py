"""Finds the header of a table below a title, and the names in it."""

import re
from collections import Counter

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
    if width < 2 or filled[0] > width / 2:
        return 0
    used = {place for row in rows if len(row) == width for place, cell in enumerate(row) if cell.strip()}
    for place, row in enumerate(rows[: MAX_TITLES + 1]):
        if len(row) == width and filled[place] > len(used) / 2 and _has_names(row, used - {0}):
            return place
    return 0


def _has_names(row: list[str], places: set[int]) -> bool:
    """Return whether a row has a name in all these places. Of all numbers, only years are names."""
    cells = [cell.strip() for cell in row]
    return all(cells[place] for place in places) and all(map(_YEAR.fullmatch, filter(is_number, cells)))


def name_of(cell: str) -> str:
    """Return a column's name on one line: in spreadsheets, long names have line breaks and fixed spaces."""
    name = cell.strip().strip("\ufeff\u200b")
    return name if name.isprintable() else " ".join(name.split())
