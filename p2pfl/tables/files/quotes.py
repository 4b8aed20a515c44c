"""Finds stray quotes in a CSV file, which would silently swallow rows.

A quoted cell may contain line breaks, so a parser reads these three lines as one record:

    1,"Ann,30
    2,Bob,41
    3,Eve",52
"""

import csv
import io
import re
from collections.abc import Iterable, Iterator, Sequence
from itertools import islice
from pathlib import Path

from p2pfl.tables.faults import UnclearReading
from p2pfl.tables.files.encoding import chunks_of, open_bytes

_ADVICE = "correct it, or set reading.quotes = false if quotes are plain text in this file"


def may_span_lines(path: Path, records: int) -> bool:
    """Return whether a file has quotes, and more lines than the records that were parsed in it."""
    feeds = returns = 0
    has_quotes = False
    last = b""
    for chunk in chunks_of(path):
        feeds += chunk.count(b"\n")
        if not feeds:  # old Macs end a line with a carriage return alone
            returns += chunk.count(b"\r")
        has_quotes = has_quotes or b'"' in chunk
        last = chunk[-1:]
    lines = feeds or returns
    if last not in b"\r\n":  # The last line has no line break.
        lines += 1
    return has_quotes and lines > records


def verify_quotes(path: Path, encoding: str, delimiter: str, header_end: int, *, trusts_pairs: bool) -> None:
    """Check that no record of several lines is the result of a stray quote.

    Args:
        path: the file.
        encoding: as Python names it.
        delimiter: between cells.
        header_end: the number of lines up to and including the header, which are skipped.
        trusts_pairs: whether the user has confirmed that quotes enclose cells. A properly closed cell is then accepted
            even if its lines look like rows.

    Raises:
        UnclearReading: a quote is never closed, or closed by one that opens another cell or stands in another row.
    """
    row = 1
    with open_bytes(path) as source, io.TextIOWrapper(source, encoding, "replace", newline="") as file:
        try:
            for cells, lines in _records(islice(file, header_end, None), delimiter):
                if len(lines) > 1 and not pair_up(lines, delimiter):
                    raise _never_closed(path, row)
                if len(lines) > 1 and not trusts_pairs and holds_rows(cells, lines, delimiter):
                    problem = f"{path}: quotes in row {row} make one cell of {len(lines)} lines that look like rows"
                    raise UnclearReading(problem, advice=f"{_ADVICE}, or true if that cell is right", setting="quotes")
                if cells:  # A blank line is no row.
                    row += 1
        except csv.Error as error:
            raise _never_closed(path, row) from error


def _records(lines: Iterable[str], delimiter: str) -> Iterator[tuple[list[str], list[str]]]:
    """Parse CSV, and yield the cells of each record with the lines that they came from, in a list that is reused."""
    consumed: list[str] = []

    def recording() -> Iterator[str]:
        for line in lines:
            consumed.append(line)
            yield line

    for cells in csv.reader(recording(), delimiter=delimiter):
        yield cells, consumed
        consumed.clear()


def _never_closed(path: Path, row: int) -> UnclearReading:
    problem = f"a quote in row {row} is never closed, or its cell has over {csv.field_size_limit():,} characters"
    return UnclearReading(f"{path}: {problem}", advice=_ADVICE, setting="quotes")


def pair_up(lines: Sequence[str], delimiter: str) -> bool:
    """Return whether each quote that opens a cell in these lines is closed at the end of a cell."""
    unpadded = (re.sub(r'" +', '"', line) for line in lines)  # Spaces after a closing quote are no fault.
    try:
        list(csv.reader(unpadded, delimiter=delimiter, strict=True))
    except csv.Error:
        return False
    return True


def holds_rows(cells: Sequence[str], lines: Sequence[str], delimiter: str) -> bool:
    """Return whether each line of a record looks like a row itself: it has enough delimiters for all the cells."""
    delimiters_in_row = len(cells) - 1
    return delimiters_in_row > 0 and all(line.count(delimiter) >= delimiters_in_row for line in lines if line.strip())
