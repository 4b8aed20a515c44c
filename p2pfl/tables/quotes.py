"""Finds quotes in a CSV file that do not pair. Parsers take all up to the next quote for one cell, rows included."""

import csv
import io
import re
from collections.abc import Iterator
from itertools import islice
from pathlib import Path

from p2pfl.core.errors import InvalidConfig
from p2pfl.tables.encoding import chunks_of, open_bytes

_HOW = "correct it, or set reading.quotes = false if quotes are plain text in this file"


def may_span_lines(path: Path, records: int) -> bool:
    """Return whether a file has quotes, and more lines than the records that were parsed in it."""
    feeds, returns, has_quotes, last = 0, 0, False, b""
    for chunk in chunks_of(path):
        feeds += chunk.count(b"\n")
        returns += 0 if feeds else chunk.count(b"\r")
        has_quotes, last = has_quotes or b'"' in chunk, chunk[-1:]
    return has_quotes and (feeds or returns) + (last not in b"\r\n") > records


def verify_quotes(path: Path, encoding: str, delimiter: str, above: int, *, trusts_pairs: bool) -> None:
    """Check each record that spans lines.

    Args:
        path: the file.
        encoding: as Python names it.
        delimiter: between cells.
        above: how many lines end with the header.
        trusts_pairs: whether a cell may hold lines that look like rows.

    Raises:
        InvalidConfig: a quote is never closed, or closed by one that opens another cell or stands in another row.
    """
    lines: list[str] = []

    def remembered(file: io.TextIOWrapper) -> Iterator[str]:
        for line in islice(file, above, None):
            lines.append(line)
            yield line

    row = 0
    with open_bytes(path) as source, io.TextIOWrapper(source, encoding, "replace", newline="") as file:
        try:
            for cells in csv.reader(remembered(file), delimiter=delimiter):
                if len(lines) > 1:
                    list(csv.reader(map(_without_padding, lines), delimiter=delimiter, strict=True))
                    if not trusts_pairs and _holds_rows(cells, lines, delimiter):
                        what = f"quotes in row {row + 1} make one cell of {len(lines)} lines that look like rows"
                        raise InvalidConfig(f"{path}: {what}; {_HOW}, or true if that cell is right")
                row += bool(cells)
                lines.clear()
        except csv.Error as error:
            what = (
                f"a quote in row {row + 1} is never closed, or its cell has over {csv.field_size_limit():,} characters"
            )
            raise InvalidConfig(f"{path}: {what}; {_HOW}") from error


def _without_padding(line: str) -> str:
    return re.sub(r'" +', '"', line)


def _holds_rows(cells: list[str], lines: list[str], delimiter: str) -> bool:
    """Return whether each line of a record has as many cells as the whole, if quotes are plain text."""
    return len(cells) > 1 and all(line.count(delimiter) >= len(cells) - 1 for line in lines if line.strip())
