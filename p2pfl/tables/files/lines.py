"""Reads a CSV file line by line with a given dialect, so that a stray quote or other damage spoils no other line."""

import codecs
import csv
import io
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing
from dataclasses import dataclass
from itertools import islice
from pathlib import Path
from typing import Any

from p2pfl.tables.answers import ONLY_HEADER, TextAnswers
from p2pfl.tables.files.delimited import BLOCK_BYTES, is_remark_line, other_line
from p2pfl.tables.files.encoding import is_like_ascii, open_bytes
from p2pfl.tables.files.header import name_of
from p2pfl.tables.files.quotes import holds_rows, pair_up
from p2pfl.tables.files.row_collector import RowCollector

MAX_CELL_LINES = 500
"""The most lines of a row, where cells may have line breaks. A guess."""


@dataclass(frozen=True)
class Lines:
    """The cells of a text file.

    Attributes:
        names: of all columns.
        table: an Arrow table of the chosen columns, which are named by their position.
        ragged: the numbers of the rows that have more or fewer cells than the header, and are not in the table.
        others: the lines that are no part of the table, such as remarks: by number, a description of each.
        has_line_breaks: whether a cell has one.
    """

    names: tuple[str, ...]
    table: Any
    ragged: tuple[int, ...]
    others: dict[int, str]
    has_line_breaks: bool


def lines_of(path: Path, encoding: str, longest: int = BLOCK_BYTES) -> Iterator[str | None]:
    """Yield each line without its end; None for one that is too long. What is not in the encoding is replaced."""
    is_utf_8 = codecs.lookup(encoding).name.startswith("utf-8")
    # In a code page, a broken letter or a shift could reach into the next line. So the file is split into lines
    # as Latin-1, which keeps every byte, and each line is then decoded by itself.
    is_code_page = is_like_ascii(encoding) and not is_utf_8
    with (
        open_bytes(path) as source,
        io.TextIOWrapper(source, "latin-1" if is_code_page else encoding, "replace") as file,
    ):
        while line := file.readline(longest + 1):
            if len(line) > longest and not line.endswith("\n"):  # too long, so its rest is skipped
                while line and not line.endswith("\n"):
                    line = file.readline(longest)
                yield None
                continue
            line = line.removesuffix("\n")
            if is_code_page:
                line = line.encode("latin-1").decode(encoding, "replace")
            yield line.removeprefix("\ufeff")


def read_names(path: Path, encoding: str, answers: TextAnswers) -> tuple[str, ...]:
    """Return the names in the header. No line below it is looked at."""
    with closing(lines_of(path, encoding, 4 * BLOCK_BYTES)) as lines:  # type: ignore[type-var]
        header_lines = islice(lines, answers.above, answers.header)
        text = "\n".join(line or "" for line in header_lines)
    reader = csv.reader(io.StringIO(text), delimiter=answers.delimiter, quotechar='"' if answers.quotes else None)
    rows = list(reader)
    header = rows[-1] if rows else [""]
    names = [name_of(cell) for cell in header]
    if answers.spare == ONLY_HEADER:  # The header ends with a separator that the rows lack.
        names = names[:-1]
    if answers.row_names:  # Each row begins with a cell that has no name in the header.
        return ("", *names)
    return tuple(names)


def read_lines(
    path: Path,
    encoding: str,
    answers: TextAnswers,
    choose: Callable[[Sequence[str]], list[int]],
    *,
    trusts_pairs: bool,
) -> Lines:
    """Read the columns at the positions that `choose` gives for the names.

    Two stray quotes can enclose several rows, and make them look like one cell. So lines that each look like a row are
    not joined, unless `trusts_pairs` says that every pair of quotes is meant as such.
    """
    import pyarrow as pa  # noqa: PLC0415 - takes a while to load, and few commands read tables

    names = read_names(path, encoding, answers)
    places = choose(names)
    width = answers.cells_in_row(len(names))  # one more than the columns, if all rows end with a separator
    rows = RowCollector(width, places)
    ragged = []
    others = {}
    has_line_breaks = False
    lines = _LookAhead(islice(lines_of(path, encoding), answers.header, None))  # the lines below the header
    for number, (text, cells) in enumerate(_records(lines, answers, width, trusts_pairs), 1):
        after_last_column = "".join(cells[len(names) :])
        fits_header = len(cells) == width and not after_last_column.strip()
        if fits_header:
            rows.add(cells)
            has_line_breaks = has_line_breaks or "\n" in text
        elif cells and (description := other_line(text, answers.delimiter, len(cells))):  # such as "a comment"
            others[number] = description
        elif cells and is_remark_line(text, answers.delimiter, len(cells), len(names)):
            others[number] = "a remark"
        else:
            ragged.append(number)
    table = pa.table({str(place): column for place, column in rows.columns().items()})
    return Lines(names, table, tuple(ragged), others, has_line_breaks)


class _LookAhead:
    """Iterates over lines, and lets the loop's body look at the coming ones without consuming them."""

    def __init__(self, lines: Iterator[str | None]) -> None:
        self._unread = lines
        self._coming: deque[str | None] = deque()

    def __iter__(self) -> Iterator[str | None]:
        for line in self._unread:
            yield line
            while self._coming:
                yield self._coming.popleft()

    def peek(self) -> Iterator[str | None]:
        """Yield the lines after the current one. The loop will still get them."""
        yield from self._coming
        for line in self._unread:
            self._coming.append(line)
            yield line

    def skip(self, count: int) -> None:
        """Drop the next lines, which `peek` has yielded."""
        for _ in range(count):
            self._coming.popleft()


def _records(
    lines: _LookAhead, answers: TextAnswers, width: int, trusts_pairs: bool
) -> Iterator[tuple[str, list[str]]]:
    """Yield the text and the cells of each row; no cells if it cannot be read."""
    for line in lines:
        if line is None:  # too long
            yield "", []
        elif answers.quotes and '"' in line:
            cells = _cells([line], answers.delimiter)
            if answers.line_breaks and _is_open(cells):  # A quoted cell may go on in the next lines.
                record = _up_to_closing_quote(line, lines.peek(), answers.delimiter)
                if _is_one_row(record, answers.delimiter, width, trusts_pairs):
                    lines.skip(len(record) - 1)
                    yield "\n".join(record), _cells(record, answers.delimiter)
                    continue
            yield line, cells
        elif line:
            yield line, line.split(answers.delimiter)


def _cells(record: Sequence[str], delimiter: str) -> list[str]:
    """Return the cells of a row's lines, or none. A quote that stays open ends with the last line."""
    try:
        return next(csv.reader((f"{line}\n" for line in record), delimiter=delimiter))
    except csv.Error:  # a cell of more than 128 kB
        return []


def _is_open(cells: Sequence[str]) -> bool:
    """Return whether a line ends within quotes. Only then does `_cells` leave the line break in the last cell."""
    return bool(cells) and cells[-1].endswith("\n")


def _up_to_closing_quote(first: str, following: Iterator[str | None], delimiter: str) -> list[str]:
    """Return the lines of a row whose first line ends within quotes; none if the quotes never close."""
    record = [first]
    for line in islice(following, MAX_CELL_LINES - 1):
        if line is None:  # too long
            break
        record.append(line)
        # With a quote in front, the line is parsed as it stands in the file: within an open cell.
        if '"' in line and not _is_open(_cells([f'"{line}'], delimiter)):
            return record
    return []


def _is_one_row(record: Sequence[str], delimiter: str, width: int, trusts_pairs: bool) -> bool:
    """Return whether several lines form one row of `width` cells, and are not rows between two stray quotes."""
    if not record or not pair_up([f"{line}\n" for line in record], delimiter):
        return False
    cells = _cells(record, delimiter)
    return len(cells) == width and (trusts_pairs or not holds_rows(cells, record, delimiter))
