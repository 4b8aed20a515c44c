"""Decides where the rows of a CSV file end, so that a stray quote swallows no other row.

A quoted cell may contain line breaks, so a parser would read these three lines as one row:

    1,"Ann,30
    2,Bob,41
    3,Eve",52
"""

import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import cached_property

import numpy as np
from numpy.typing import NDArray

from p2pfl.tables.arrow import matches
from p2pfl.tables.files.blocks import MAX_ROW_BYTES

MAX_CELL_LINES = 500
"""The most lines of a row, where stray quotes are no error. It bounds the search that each of them causes."""
_QUOTED = rb'"(?:[^"]++|"")*+"'


@dataclass(frozen=True)
class Rows:
    """Whole rows in UTF-8, none of which ends within quotes."""

    text: bytes
    has_line_breaks: bool = False


class StrayQuote(Exception):
    """The next row has a stray quote. `lines` is how many lines it joins that look like rows; 0 if it never closes."""

    def __init__(self, lines: int) -> None:
        super().__init__(lines)
        self.lines = lines


@dataclass(frozen=True)
class Quoting:
    """The rules for the quotes of a file.

    Attributes:
        delimiter: one character of ASCII.
        width: the cells of a row.
        line_breaks: whether a quoted cell may go on in the next line.
        trusts_pairs: whether a properly closed cell is accepted even if its lines look like rows.
        refuses: whether a stray quote raises `StrayQuote`. Otherwise it ends with its line.
    """

    delimiter: bytes
    width: int
    line_breaks: bool
    trusts_pairs: bool
    refuses: bool

    def rows(self, blocks: Iterator[bytes | None]) -> Iterator[Rows | None]:
        """Turn blocks of whole lines into blocks of whole rows. None, for a line that is too long, is passed on."""
        waiting: list[bytes] = []  # the lines of a row that may go on in the next block
        for block in blocks:
            if block is None:
                yield from self._mended(waiting, is_last=True)
                yield None
            elif not waiting and (b'"' not in block or _has_regular_quotes(block, self.delimiter)):
                yield Rows(block)
            else:
                waiting += block.splitlines(keepends=True)
                yield from self._mended(waiting, is_last=False)
        yield from self._mended(waiting, is_last=True)

    def _open_lines(self, lines: Sequence[bytes]) -> list[int]:
        """Return the positions of the lines that end within quotes."""
        import pyarrow as pa  # noqa: PLC0415 - takes a while to load, and few commands read tables

        # As for Arrow, a quote opens only at the start of a cell, and plain text may follow the closing one.
        ends = rf"\x{self.delimiter[0]:02x}\r\n"
        cell = rf'(?:"(?:[^"\r\n]|"")*")?(?:[^"{ends}][^{ends}]*)?'
        is_closed = matches(pa.array(lines, pa.binary()), rf"^(?:{cell}[{ends}])*$")
        return [int(place) for place in np.flatnonzero(~is_closed)]

    def _mended(self, lines: list[bytes], *, is_last: bool) -> Iterator[Rows]:
        """Yield the rows that are complete, with stray quotes closed, and remove their lines from the list."""
        if not lines:
            return
        has_line_breaks = False
        complete = len(lines)
        next_row = 0
        for first in self._open_lines(lines):
            if first < next_row:
                continue
            record = self._up_to_closing_quote(lines, first) if self.line_breaks else []
            if record is None and not is_last:
                complete = first
                break
            is_paired = bool(record and self._paired.fullmatch(b"".join(record)))
            if record and is_paired and self._is_one_row(record):
                has_line_breaks = True
                next_row = first + len(record)
            elif self.refuses and first + 1 < len(lines):
                yield Rows(b"".join(lines[:first]), has_line_breaks)
                raise StrayQuote(len(record) if record and is_paired else 0)
            else:
                lines[first] = lines[first].rstrip(b"\r\n") + b'"\n'
        yield Rows(b"".join(lines[:complete]), has_line_breaks)
        del lines[:complete]

    def _up_to_closing_quote(self, lines: list[bytes], first: int) -> list[bytes] | None:
        """Return the lines of a row whose first is open: none if it grows too long, and None if `lines` end first."""
        size = len(lines[first])
        for last in range(first + 1, len(lines)):
            size += len(lines[last])
            if size > MAX_ROW_BYTES or (last - first >= MAX_CELL_LINES and not self.refuses):
                return []
            # With a quote in front, the line is parsed as it stands in the file: within an open cell.
            if b'"' in lines[last] and self._closed.fullmatch(b'"' + lines[last]):
                return lines[first : last + 1]
        return None

    def _is_one_row(self, record: list[bytes]) -> bool:
        """Return whether lines whose quotes pair up are one row, and not rows between two stray quotes."""
        delimiters = self._quoted_cell.sub(b"", b"".join(record)).count(self.delimiter)
        if delimiters != self.width - 1 and not self.refuses:  # Otherwise the row is reported as ragged.
            return False
        are_rows = delimiters > 0 and all(line.count(self.delimiter) >= delimiters for line in record if line.strip())
        return self.trusts_pairs or not are_rows

    @cached_property
    def _closed(self) -> re.Pattern[bytes]:
        return self._row_pattern(after_quote=b"[^%b]*+" % re.escape(self.delimiter))

    @cached_property
    def _paired(self) -> re.Pattern[bytes]:
        return self._row_pattern(after_quote=b"" if self.delimiter == b" " else b" *+")

    @cached_property
    def _quoted_cell(self) -> re.Pattern[bytes]:
        return re.compile(b"(?<![^%b])%b" % (re.escape(self.delimiter), _QUOTED))

    def _row_pattern(self, after_quote: bytes) -> re.Pattern[bytes]:
        delimiter = re.escape(self.delimiter)
        cell = b'(?:%b%b|(?!")[^%b]*+)' % (_QUOTED, after_quote, delimiter)
        return re.compile(b"%b(?:%b%b)*+[\r\n]*" % (cell, delimiter, cell))


def _has_regular_quotes(block: bytes, delimiter: bytes) -> bool:
    """Return whether every second quote opens a cell or doubles a quote, and the next one is in the same line.

    Then no line ends within quotes. Masks have one bit for each byte, which is far quicker than a regular expression.
    """
    letters = np.frombuffer(block, np.uint8)

    def mask_of(letter: bytes) -> NDArray[np.uint64]:
        bits = np.packbits(letters == letter[0], bitorder="little")
        return np.append(bits, np.zeros(-len(bits) % 8, np.uint8)).view("<u8")

    quotes = mask_of(b'"')
    line_ends = mask_of(b"\n") | mask_of(b"\r")
    # A byte is within quotes if their number up to it is odd: counted in its word, and then in the words before.
    within = quotes.copy()
    for shift in (1, 2, 4, 8, 16, 32):
        within ^= within << shift
    within[1:] ^= np.bitwise_xor.accumulate(within[:-1] >> 63) * ~np.uint64(0)
    borders = quotes | line_ends | mask_of(delimiter)
    after_border = borders << 1 | np.append(np.uint64(1), borders[:-1] >> 63)
    return not (within & (line_ends | quotes & ~after_border)).any()
