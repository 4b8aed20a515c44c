"""Guesses the delimiter and header of a CSV file from its start.

Titles or comments may stand above the header. The header may have one cell more or less than the rows, because of a
spare separator or R's row names.
"""

import codecs
import csv
import io
import re
from collections import Counter
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

from p2pfl.core.errors import InvalidConfig
from p2pfl.tables.answers import NO_SPARE, ONLY_HEADER, ONLY_ROWS, TextAnswers
from p2pfl.tables.cells.numerals import decimal_mark
from p2pfl.tables.files.encoding import encoding_of, open_bytes
from p2pfl.tables.files.header import header_of, name_of
from p2pfl.tables.notes import Note
from p2pfl.tables.read_options import ReadOptions

DELIMITERS = ",;\t|"
SAMPLE_ROWS = 200

SAMPLE_BYTES = 1 << 22
"""What is looked at to find the header: enough for the longest header that a charter allows, 10,000 names."""
SAMPLE_CELLS = 20_000
"""So many cells below the header are looked at to find the decimal mark."""
_FIRST_LINES = re.compile(r"(?:[^\r\n]*+[\r\n]++){4000}")
"""Ample room for comments, and for `SAMPLE_ROWS` rows with line breaks."""
_COMMENTS = re.compile(r"\A(?:#.*\n\s*)+")


@dataclass(frozen=True)
class Layout:
    """Where the table is in the text.

    Attributes:
        encoding: as Python names it.
        text: the delimiter, and the lines of the header.
        names: the names of the columns.
        decimal: the decimal mark of the file's numbers, if the first rows leave no doubt.
        notes: what a reader of the file should know.
    """

    encoding: str
    text: TextAnswers
    names: tuple[str, ...]
    decimal: str | None
    notes: tuple[Note, ...]


class _Columns(NamedTuple):
    """The names of a table's columns, and why its header has another length than its rows; see `TextAnswers`."""

    names: tuple[str, ...]
    spare: int = NO_SPARE
    has_row_names: bool = False


def read_layout(path: Path, options: ReadOptions) -> Layout:
    """Find the separator and the header of a file.

    Raises:
        InvalidConfig: the file is empty, or does not fit its encoding.
    """
    encoding = encoding_of(path, options.encoding)
    return layout_of(path, codecs.getincrementaldecoder(encoding)().decode(read_head(path)), encoding, options)


def read_head(path: Path) -> bytes:
    """Return the start of a file, which shows its layout."""
    with open_bytes(path) as file:
        return bytes(file.read(SAMPLE_BYTES))


def layout_of(path: Path, head: str, encoding: str, options: ReadOptions, odd_rows: int = 0) -> Layout:
    """Find the separator and the header in the start of a file.

    Up to `odd_rows` rows, and a tenth at most, may contradict a spare separator or row names.

    Raises:
        InvalidConfig: the file is empty.
    """
    text, skipped_lines, named_delimiter = _cut_above_header(head.removeprefix("\ufeff"), options)
    if first_lines := _FIRST_LINES.match(text):
        text = first_lines.group()
    quotes = options.quotes is not False
    without_comments = _COMMENTS.sub("", text, 1) or text
    delimiter = options.delimiter or named_delimiter or _guessed_delimiter(without_comments)
    rows = _first_rows(text, delimiter, quotes)
    if not rows:
        raise InvalidConfig(f"{path}: is empty; it needs a header and rows")

    titles = 0 if options.header else header_of([row.cells for row in rows])  # the rows above the header
    header = rows[titles]
    header_line = skipped_lines + header.last_line
    lines_above = skipped_lines
    notes = []
    if titles:
        notes.append(Note("layout", f"the header is in line {header_line}; the lines above it are skipped"))
        lines_above += rows[titles - 1].last_line

    below = [row.cells for row in rows[titles + 1 :]]
    names, spare, row_names = _match_header_to_rows(header, below, text, delimiter, min(odd_rows, len(below) // 10))
    if row_names:
        notes.append(Note("layout", "the first cell of each row has no column, and is its name, as R writes"))
    answers = TextAnswers(
        delimiter=delimiter, header=header_line, above=lines_above, quotes=quotes, row_names=row_names, spare=spare
    )
    decimal = decimal_mark([cell for row in below for cell in row][:SAMPLE_CELLS])
    return Layout(encoding, answers, names, decimal, tuple(notes))


def _cut_above_header(text: str, options: ReadOptions) -> tuple[str, int, str | None]:
    """Cut off a first line such as `sep=;`, and the lines above the header that the member has named.

    Returns:
        The rest of the text, how many lines were cut off, and the separator after `sep=` if there is one.
    """
    skipped = 0
    delimiter = None
    first, _, rest = text.partition("\n")
    if named := re.fullmatch(r'\s*"*sep=([^\r"])"*\s*', first, re.IGNORECASE):  # written by and for Excel
        text = rest
        skipped = 1
        delimiter = named[1]
    if options.header is not None and (more := options.header - 1 - skipped) > 0:
        one_line = r"[^\r\n]*(?:\r\n|\r|\n)"
        text = re.sub(rf"\A(?:{one_line}){{0,{more}}}", "", text)  # Remove up to `more` lines.
        skipped += more
    return text, skipped, delimiter


class _Row(NamedTuple):
    """A row at the start of a file. `last_line` counts from 1; quotes can spread a row over several lines."""

    cells: list[str]
    last_line: int


def _match_header_to_rows(header: _Row, below: list[list[str]], text: str, delimiter: str, odd_rows: int) -> _Columns:
    """Return the columns of a table, and explain it if the rows `below` the header have one cell more or less."""
    names = tuple(map(name_of, header.cells))
    if not below:
        return _Columns(names)
    ((usual_width, _),) = Counter(map(len, below)).most_common(1)
    if usual_width == len(names) - 1 and not names[-1]:
        return _Columns(names[:-1], spare=ONLY_HEADER)
    if usual_width == len(names) + 1:
        filled_last_cells = sum(bool(row[-1].strip()) for row in below if len(row) == usual_width)
        if filled_last_cells <= odd_rows:
            return _Columns(names, spare=ONLY_ROWS)
        if _has_row_names(text, header.last_line, delimiter, below, odd_rows):
            return _Columns(("", *names), has_row_names=True)
    return _Columns(names)


def _has_row_names(text: str, header_lines: int, delimiter: str, rows: list[list[str]], odd_rows: int) -> bool:
    """Return whether rows that are one cell longer than the header begin with a unique name, as R writes them."""
    header, *first_lines = text.splitlines()[header_lines - 1 : header_lines + 1 + 2 * odd_rows]
    unquoted = sum(not line.startswith('"') for line in first_lines)
    # In a file with commas, an unquoted decimal comma would add a cell as well. But R puts quotes around names.
    rules_out_decimal_commas = delimiter != "," or (header.startswith('"') and unquoted <= odd_rows)
    first_cells = {row[0] for row in rows}
    return rules_out_decimal_commas and len(first_cells) >= len(rows) - odd_rows


class _Fit(NamedTuple):
    """How well a separator fits a text: the share of rows that have the most usual number of cells, and that number."""

    share: float
    width: int


def _first_rows(text: str, delimiter: str, quotes: bool = True) -> list[_Row]:
    """Return the first rows that are not empty."""
    reader = csv.reader(
        io.StringIO(text, newline=""), delimiter=delimiter, quoting=csv.QUOTE_MINIMAL if quotes else csv.QUOTE_NONE
    )
    rows: list[_Row] = []
    with suppress(csv.Error):  # a quote without its partner, or a very long cell
        for row in reader:
            if any(cell.strip() for cell in row):
                rows.append(_Row(row, reader.line_num))
            if len(rows) == SAMPLE_ROWS:
                break
    return rows


def _guessed_delimiter(text: str) -> str:
    """Guess the separator of a text, by three rules from the most to the least reliable."""
    first_line = next((line for line in text.splitlines() if line.strip()), "")

    # 1. A separator that gives most rows as many cells as the first line. The comma comes last here, and so loses a
    # tie: commas are also in names and numbers.
    fits = {each: _fit(text, each) for each in reversed(DELIMITERS) if each in first_line}
    like_first_line = [
        each for each, fit in fits.items() if fit.share > 0.5 and fit.width == first_line.count(each) + 1
    ]
    if like_first_line and '"' not in first_line:
        return max(like_first_line, key=lambda each: fits[each])

    # 2. The most frequent separator of the first line, if it gives most rows one length.
    most_frequent = max(DELIMITERS, key=first_line.count)
    if most_frequent in fits and fits[most_frequent].share > 0.5:
        return most_frequent

    # 3. The first line may be a title, so take any separator that gives most rows one length.
    best = max(DELIMITERS, key=lambda each: _fit(text, each))
    return best if _fit(text, best).share > 0.5 else most_frequent


def _fit(text: str, delimiter: str) -> _Fit:
    widths = Counter(len(row.cells) for row in _first_rows(text, delimiter)) or Counter([1])
    width, rows = widths.most_common(1)[0]
    return _Fit(rows / widths.total() if width > 1 else 0.0, width)
