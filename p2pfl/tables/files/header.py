"""Finds the header row of a table in a CSV file or a spreadsheet, and cleans the names in it.

Files that people export often have other rows above the header. `header_of` skips three kinds:

    # exported 2024-05-01     a comment, which begins with # and does not have the table's number of cells
    Sales report,,,           a title, which fills at most half of the cells
    id,Spring,,Summer         names for groups of columns, with gaps between them
"""

import re
from collections import Counter
from collections.abc import Sequence

from p2pfl.tables.cells.dates import is_date
from p2pfl.tables.cells.numerals import is_number

MAX_TITLES = 30
"""Rows above the header. A guess: reports have a few lines with a title, a date and an author."""
_INDEX_COLUMN = frozenset({0})
"""The first column needs no name in a header, because pandas and R write the row numbers there."""
_YEAR = re.compile(r"(?:19|20)\d\d")


def header_of(rows: list[list[str]]) -> int:
    """Return the index of the header among a file's first rows; 0 if nothing is recognized above it."""
    row_lengths = Counter(map(len, rows))
    [(width, _)] = row_lengths.most_common(1)
    first_row = rows[0]
    is_comment = len(rows) > 1 and first_row[0].startswith("#") and len(first_row) != width
    if is_comment:
        return 1 + header_of(rows[1:])
    if width < 2:  # In a single column, a title looks like a header.
        return 0
    used_columns: set[int] = set()
    for row in rows:
        if len(row) == width:
            used_columns |= _filled_columns(row)

    may_be_title = len(_filled_columns(first_row)) <= width / 2
    if may_be_title:
        return _header_below_titles(rows, width, used_columns)
    return 1 if _begins_with_groups(rows, width, used_columns) else 0


def _header_below_titles(rows: list[list[str]], width: int, used_columns: set[int]) -> int:
    """Return the index of the first row that looks like a header; 0 if none does."""
    for index, row in enumerate(rows[: MAX_TITLES + 1]):
        is_mostly_filled = len(_filled_columns(row)) > len(used_columns) / 2
        if len(row) == width and is_mostly_filled and _has_names(row, used_columns - _INDEX_COLUMN):
            return index
    return 0


def _filled_columns(row: list[str]) -> set[int]:
    return {place for place, cell in enumerate(row) if cell.strip()}


def _begins_with_groups(rows: list[list[str]], width: int, used_columns: set[int]) -> bool:
    """Return whether the first row names groups of columns: it has gaps, the second has names, the third numbers."""
    if len(rows) < 3:
        return False
    groups, names, values = rows[:3]
    if len(groups) != width or len(names) != width:
        return False
    has_gaps = not _has_names(groups, used_columns - _INDEX_COLUMN)
    return has_gaps and _has_names(names, used_columns) and any(map(is_number, values))


def _has_names(row: list[str], columns: set[int]) -> bool:
    """Return whether a row could be a header: it fills all these columns, and has no numbers except years."""
    cells = [cell.strip() for cell in row]
    if not all(cells[column] for column in columns):
        return False
    return all(_YEAR.fullmatch(cell) for cell in cells if is_number(cell))


def looks_like_data(name: str, below: Sequence[str]) -> bool:
    """Return whether a column's name is a number or a date. A year is a name, unless years are below it."""
    if _YEAR.fullmatch(name):
        return all(_YEAR.fullmatch(cell) for cell in below if cell)
    return is_number(name) or is_date(name)


def is_remark(cell: str) -> bool:
    """Return whether a cell that stands alone below a table is a footnote, and not a row that was cut off."""
    has_label = re.search(r"[^\W\d](?:: |\uff1a)", cell) is not None  # a letter and a colon, as in "Source: ..."
    is_sentence = len(cell.split()) > 3
    return cell.startswith("*") or has_label or is_sentence


def name_of(cell: str) -> str:
    """Return a column's name on one line: in spreadsheets, long names have line breaks and no-break spaces."""
    name = cell.strip().strip("\ufeff\u200b")  # the byte order mark and the zero-width space
    return name if name.isprintable() else " ".join(name.split())
