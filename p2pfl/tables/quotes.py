"""Finds quotes in a CSV file that do not pair. Parsers take all up to the next quote for one cell, rows included."""

import csv
import io
import re
from collections.abc import Iterator, Sequence
from itertools import islice
from pathlib import Path

from p2pfl.tables.encoding import chunks_of, open_bytes
from p2pfl.tables.faults import UnclearReading

_HOW = "correct it, or set reading.quotes = false if quotes are plain text in this file"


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
    if last not in b"\r\n":
        lines += 1
    return has_quotes and lines > records


def verify_quotes(path: Path, encoding: str, delimiter: str, above: int, *, trusts_pairs: bool) -> None:
    """Check each record that spans lines.

    Args:
        path: the file.
        encoding: as Python names it.
        delimiter: between cells.
        above: how many lines end with the header.
        trusts_pairs: whether a cell may hold lines that look like rows.

    Raises:
        UnclearReading: a quote is never closed, or closed by one that opens another cell or stands in another row.
    """
    lines: list[str] = []

    def remembered(file: io.TextIOWrapper) -> Iterator[str]:
        for line in islice(file, above, None):
            lines.append(line)
            yield line

    def never_closed() -> UnclearReading:
        problem = f"a quote in row {row} is never closed, or its cell has over {csv.field_size_limit():,} characters"
        return UnclearReading(f"{path}: {problem}", advice=_HOW, setting="quotes")

    row = 1
    with open_bytes(path) as source, io.TextIOWrapper(source, encoding, "replace", newline="") as file:
        try:
            for cells in csv.reader(remembered(file), delimiter=delimiter):
                if len(lines) > 1 and not pair_up(lines, delimiter):
                    raise never_closed()
                if len(lines) > 1 and not trusts_pairs and holds_rows(cells, lines, delimiter):
                    problem = f"{path}: quotes in row {row} make one cell of {len(lines)} lines that look like rows"
                    raise UnclearReading(problem, advice=f"{_HOW}, or true if that cell is right", setting="quotes")
                if cells:
                    row += 1
                lines.clear()
        except csv.Error as error:
            raise never_closed() from error


def pair_up(lines: Sequence[str], delimiter: str) -> bool:
    """Return whether each quote that opens a cell in these lines is closed at the end of a cell."""
    unpadded = (re.sub(r'" +', '"', line) for line in lines)
    try:
        list(csv.reader(unpadded, delimiter=delimiter, strict=True))
    except csv.Error:
        return False
    return True


def holds_rows(cells: Sequence[str], lines: Sequence[str], delimiter: str) -> bool:
    """Return whether each line of a record has as many cells as the whole, if quotes are plain text."""
    return len(cells) > 1 and all(line.count(delimiter) >= len(cells) - 1 for line in lines if line.strip())
