"""Splits a CSV file into text cells by a given dialect, block by block, with Arrow's parser.

Each line gets the cells that it would get alone, unless the dialect allows line breaks in cells. A line with the wrong
number of cells is left out, and listed.
"""

import csv
import io
import re
from collections.abc import Callable, Collection, Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import islice
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.text import size_text
from p2pfl.tables.answers import ONLY_HEADER, ONLY_ROWS, TextAnswers
from p2pfl.tables.arrow import flags
from p2pfl.tables.faults import UnclearReading
from p2pfl.tables.files.blocks import BLOCK_BYTES, MAX_ROW_BYTES, text_blocks
from p2pfl.tables.files.header import is_remark, name_of
from p2pfl.tables.files.memory import verify_room
from p2pfl.tables.files.quotes import Quoting, Rows, StrayQuote

REMARK = "a remark"
_ROW_COUNT = re.compile(r"\(\d+ (?:rows?|row\(s\)|Zeilen?)(?: affected| betroffen)?\)|\d+ rows? selected\.")
"""What the programs of databases write below a result."""
_AROUND = '"` \r\n\t\x1a'
"""Characters that do not count as the content of a line. A chat puts ``` below a table, and DOS a Ctrl-Z."""
_FOR_NUL, _FOR_DELIMITER = "\uffff", "\x1f"
"""What Arrow gets in place of NUL, and of a delimiter beyond ASCII."""


@dataclass(frozen=True)
class Lines:
    """The cells of a text file, or of a part of it.

    Attributes:
        names: of all columns.
        table: an Arrow table of the chosen columns, which are named by their position.
        numbers: the number in the file of each row of the table, int64 [rows].
        ragged: the numbers of the rows that have more or fewer cells than the header, and are not in the table.
        others: the lines that are no part of the table, such as remarks: by number, a description of each.
        has_line_breaks: whether a cell has one.
    """

    names: tuple[str, ...]
    table: Any
    numbers: NDArray[np.int64]
    ragged: tuple[int, ...]
    others: dict[int, str]
    has_line_breaks: bool

    @property
    def count(self) -> int:
        """The number of rows, with those that are left out."""
        return len(self.numbers) + len(self.ragged) + len(self.others)


def row_numbers(rows: int, absent: Collection[int], above: int = 0) -> NDArray[np.int64]:
    """Return the number in the file of each of a table's rows, int64 [rows]: [1, 3, 4] if row 2 is `absent`."""
    numbers = np.arange(rows + len(absent)) + above + 1
    return numbers[~np.isin(numbers, list(absent))] if absent else numbers


def lines_of(path: Path, encoding: str, longest: int = MAX_ROW_BYTES) -> Iterator[str | None]:
    """Yield each line without its end; None for one that is too long. What is not in the encoding is replaced."""
    for block in text_blocks(path, encoding, longest=longest):
        if block is None:
            yield None
        else:
            yield from map(bytes.decode, block.splitlines())


def is_garbled(line: str) -> bool:
    """Return whether a line of `lines_of` has bytes that are no text in its encoding."""
    return "\N{REPLACEMENT CHARACTER}" in line or "\0" in line


def read_names(path: Path, encoding: str, answers: TextAnswers) -> tuple[str, ...]:
    """Return the names in the header. They depend on no line below it."""
    text = "\n".join(line or "" for line in islice(lines_of(path, encoding), answers.above, answers.header))
    reader = csv.reader(io.StringIO(text), delimiter=answers.delimiter, quotechar='"' if answers.quotes else None)
    rows = list(reader)
    header = rows[-1] if rows and rows[-1] else [""]
    names = [name_of(cell) for cell in header]
    if answers.spare == ONLY_HEADER:  # The header ends with a separator that the rows lack.
        names = names[:-1] or [""]
    if answers.row_names:  # Each row begins with a cell that has no name in the header.
        return ("", *names)
    return tuple(names)


class CsvFile:
    """A text file with its dialect.

    Args:
        path: the file.
        encoding: as Python names it.
        answers: where the table is in the text.
        choose: returns the positions of the columns to read, given the names of all.
        trusts_pairs: whether every pair of quotes is meant as such, even around lines that look like rows.
        refuses: whether a stray quote, a row that is too long and a broken letter are errors. Otherwise no line is.
    """

    def __init__(
        self,
        path: Path,
        encoding: str,
        answers: TextAnswers,
        choose: Callable[[Sequence[str]], list[int]],
        *,
        trusts_pairs: bool,
        refuses: bool = False,
    ) -> None:
        self._path = path
        self._encoding = encoding
        self._answers = answers
        self._refuses = refuses
        self._names = read_names(path, encoding, answers)
        self._chosen = [str(place) for place in choose(self._names)]
        self._width = answers.cells_in_row(len(self._names))
        self._delimiter = answers.delimiter if answers.delimiter.isascii() else _FOR_DELIMITER
        self._quoting = Quoting(self._delimiter.encode(), self._width, answers.line_breaks, trusts_pairs, refuses)

    def read(self) -> Lines:
        """Return all rows."""
        parts = []
        cells = 0
        for lines in self._blocks():
            parts.append(lines)
            cells += len(lines.table) * len(self._chosen)
            verify_room(4 * cells)  # the least that their values will take
        return self._joined(parts)

    def batches(self, size: int) -> Iterator[Lines]:
        """Yield the rows in at least one part. Each takes about `size` bytes of memory."""
        parts: list[Lines] = []
        held = 0
        for lines in self._blocks():
            if held >= size:
                yield self._joined(parts)
                parts.clear()
                held = 0
            parts.append(lines)
            # A row's number and its values take memory too, also if the row is left out.
            held += lines.table.get_total_buffer_size() + 64 * lines.count
        yield self._joined(parts)

    def sample(self) -> Lines:
        """Return the first block's rows, and two blocks' worth from the ends of the others, which are misnumbered."""
        size = max(2 * BLOCK_BYTES**2 // (self._path.stat().st_size + 1), 64 * self._width)
        parts: list[Lines] = []
        for rows in filter(None, self._rows()):
            if not parts or len(rows.text) <= size:
                parts.append(self._split(rows, 0))
            elif rows.has_line_breaks:  # Only the parser knows where these rows begin.
                lines = self._split(rows, 0)
                last = np.arange(len(lines.table))[-1 - len(lines.table) * size // len(rows.text) :]
                parts.append(replace(lines, table=lines.table.take(last), numbers=lines.numbers[last]))
            else:
                start = max(rows.text.rfind(end, 0, -size) for end in (b"\n", b"\r")) + 1
                parts.append(self._split(Rows(rows.text[start:]), 0))
        return self._joined(parts)

    def _rows(self) -> Iterator[Rows | None]:
        errors = "strict" if self._refuses else "replace"
        blocks = text_blocks(self._path, self._encoding, skip=self._answers.header, errors=errors)
        if self._delimiter != self._answers.delimiter:
            written = self._answers.delimiter.encode()
            blocks = (block and block.replace(written, self._delimiter.encode()) for block in blocks)
        if self._answers.quotes:
            return self._quoting.rows(blocks)
        return (None if block is None else Rows(block) for block in blocks)

    def _blocks(self) -> Iterator[Lines]:
        above = 0
        try:
            for rows in self._rows():
                if rows is not None:
                    lines = self._split(rows, above)
                elif self._refuses:
                    raise InvalidConfig(f"{self._path}: has a row of more than {size_text(MAX_ROW_BYTES)}; shorten it")
                else:
                    lines = replace(self._joined([]), ragged=(above + 1,))
                above += lines.count
                yield lines
        except StrayQuote as stray:
            raise _quote_error(self._path, above + 1, stray.lines) from None

    def _split(self, rows: Rows, above: int) -> Lines:
        """Return the cells of a block, `above` which the file has so many rows."""
        import pyarrow.compute as pc  # noqa: PLC0415 - takes a while to load, and few commands read tables

        ragged = []
        others = {}

        def leave_out(row: Any) -> str:
            if description := _other_line(row.text, self._delimiter, row.actual_columns, len(self._names)):
                others[above + row.number] = description
            else:
                ragged.append(above + row.number)
            return "skip"

        spare = [str(len(self._names))] if self._answers.spare == ONLY_ROWS else []
        table = self._parse(rows, [*self._chosen, *spare] or ["0"], leave_out)
        numbers = row_numbers(len(table), [*ragged, *others], above)
        if spare:  # A row with something after its last separator is too long.
            fits = flags(pc.equal(pc.utf8_trim_whitespace(table[spare[0]]), ""))
            ragged = sorted([*ragged, *numbers[~fits].tolist()])
            table, numbers = table.filter(fits), numbers[fits]
        return Lines(self._names, table.select(self._chosen), numbers, tuple(ragged), others, rows.has_line_breaks)

    def _parse(self, rows: Rows, places: list[str], on_wrong_width: Callable[[Any], str]) -> Any:
        import pyarrow as pa  # noqa: PLC0415
        import pyarrow.compute as pc  # noqa: PLC0415
        import pyarrow.csv as arrow_csv  # noqa: PLC0415

        text = rows.text
        if not text:
            return pa.table({place: pa.array([], pa.string()) for place in places})
        replaced = {} if self._delimiter == self._answers.delimiter else {self._delimiter: self._answers.delimiter}
        # After a NUL, some versions of Arrow overlook a quote or the end of a line (apache/arrow, GH-50481).
        if b"\0" in text or (b"\xef" in text and _FOR_NUL.encode() in text):
            text = text.replace(b"\0", _FOR_NUL.encode())
            replaced[_FOR_NUL] = "\0"
        table = arrow_csv.read_csv(
            pa.py_buffer(text),
            # Arrow numbers the rows only without threads.
            arrow_csv.ReadOptions(
                column_names=list(map(str, range(self._width))), use_threads=False, block_size=len(text) + 1
            ),
            arrow_csv.ParseOptions(
                delimiter=self._delimiter,
                quote_char='"' if self._answers.quotes and b'"' in text else False,
                newlines_in_values=rows.has_line_breaks,
                # Where every row must be accounted for, an empty line in a single column is an empty cell.
                ignore_empty_lines=self._width > 1 or not self._refuses,
                invalid_row_handler=on_wrong_width,
            ),
            arrow_csv.ConvertOptions(
                include_columns=places, column_types=dict.fromkeys(places, pa.string()), check_utf8=False
            ),
        )
        for stand_in, original in replaced.items():
            table = pa.table({place: pc.replace_substring(table[place], stand_in, original) for place in places})
        return table

    def _joined(self, parts: list[Lines]) -> Lines:
        import pyarrow as pa  # noqa: PLC0415

        parts = parts or [self._split(Rows(b""), 0)]
        return Lines(
            names=self._names,
            table=pa.concat_tables([part.table for part in parts]),
            numbers=np.concatenate([part.numbers for part in parts]),
            ragged=tuple(number for part in parts for number in part.ragged),
            others={number: what for part in parts for number, what in part.others.items()},
            has_line_breaks=any(part.has_line_breaks for part in parts),
        )


def _other_line(line: str, delimiter: str, cells: int, width: int) -> str:
    """Describe a line with a wrong number of `cells` if it looks like no data; return an empty text if it may be."""
    text = line.strip(delimiter + _AROUND)
    if not text:
        return "no content"
    if _ROW_COUNT.fullmatch(text):
        return "a count of rows"
    if text.startswith("# ") or (text.startswith("#") and cells == 1):
        return "a comment"
    return REMARK if 2 * cells < width and is_remark(text.partition(delimiter)[0]) else ""


def _quote_error(path: Path, row: int, joined_lines: int) -> UnclearReading:
    advice = "correct it, or set reading.quotes = false if quotes are plain text in this file"
    if joined_lines:
        problem = f"{path}: quotes in row {row} make one cell of {joined_lines} lines that look like rows"
        return UnclearReading(problem, advice=f"{advice}, or true if that cell is right", setting="quotes")
    problem = f"a quote in row {row} is never closed, or its cell has over {MAX_ROW_BYTES:,} characters"
    return UnclearReading(f"{path}: {problem}", advice=advice, setting="quotes")
