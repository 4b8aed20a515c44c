"""Reads CSV files as text cells: finds the encoding, the separator and the header, and leaves the parsing to Arrow."""

import codecs
import csv
import io
import re
from collections import Counter
from collections.abc import Collection, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.text import size_text
from p2pfl.tables.encoding import encoding_of, open_bytes
from p2pfl.tables.header import header_of, is_remark, name_of
from p2pfl.tables.numerals import decimal_mark
from p2pfl.tables.quotes import may_span_lines, verify_quotes
from p2pfl.tables.read_options import ReadOptions

DELIMITERS = ",;\t|"
SAMPLE_BYTES, SAMPLE_ROWS, SAMPLE_CELLS = 1 << 22, 200, 20_000
"""What is looked at to find the header: enough for the longest header that a charter allows, 10,000 names."""
BLOCK_BYTES = 1 << 20
"""How much Arrow parses at once, and so the longest row, unless the header is long. Larger blocks are slower."""
_ROW_COUNT = re.compile(r"\(\d+ (?:rows?|row\(s\)|Zeilen?)(?: affected| betroffen)?\)|\d+ rows? selected\.")
"""What the programs of databases write below a result."""
_COMMENTS = re.compile(r"\A(?:#.*\n\s*)+")


@dataclass(frozen=True)
class Layout:
    """Where the table is in the text.

    Attributes:
        encoding: as Python names it.
        delimiter: between cells.
        names: the cells of the header.
        lines: how many lines end with the header.
        decimal: the decimal mark of the file's numbers, if the first rows leave no doubt.
        notes: what a reader of the file should know, one line each.
        quotes: whether quotes enclose cells.
        spare: whether each row ends with a separator that the header lacks.
    """

    encoding: str
    delimiter: str
    names: tuple[str, ...]
    lines: int
    decimal: str | None
    notes: tuple[str, ...]
    quotes: bool = True
    spare: bool = False


@dataclass(frozen=True)
class Cells:
    """The cells of a file.

    Attributes:
        layout: where they were.
        table: an Arrow table of strings; its columns are named by their position, as names may not be unique.
        ragged: the numbers of rows with more or fewer cells than the header, which are missing in the table.
        others: what such rows are that belong to no table, by their numbers: empty ones, comments and remarks.
    """

    layout: Layout
    table: Any
    ragged: tuple[int, ...]
    others: Mapping[int, str]

    def numbers(self) -> NDArray[np.int64]:
        """Return the number of each row of the table in the file, int64 [rows]."""
        numbers = np.arange(len(self.table) + len(self.ragged) + len(self.others)) + 1
        return numbers[~np.isin(numbers, [*self.ragged, *self.others])]


def read_layout(path: Path, options: ReadOptions, found: tuple[str, str] | None = None) -> Layout:
    """Find the encoding, the separator and the header of a file.

    Args:
        path: the file.
        options: the member's answers.
        found: what `encoding_of` returned, if the whole file was looked at already.

    Raises:
        InvalidConfig: the file is empty, or its encoding is unclear.
    """
    with open_bytes(path) as file:
        head = bytes(file.read(SAMPLE_BYTES))
    encoding, note = found or _encoding(path, head, options)
    notes = (note,) if note else ()
    text = codecs.getincrementaldecoder(encoding)().decode(head).removeprefix("\ufeff")
    if not text.strip():
        raise InvalidConfig(f"{path}: is empty; it needs a header and rows")
    lines, marked = 0, None
    first = text.partition("\n")[0].strip().strip('"')
    if first.lower().startswith("sep=") and len(first) == 5:  # written by and for Excel
        text, lines, marked = text.partition("\n")[2], 1, first[4]
    if options.header is not None:
        above = re.match(rf"(?:[^\r\n]*(?:\r\n|\r|\n)){{0,{max(0, options.header - 1 - lines)}}}", text)
        text, lines = text[above.end() if above else 0 :], max(lines, options.header - 1)
    quotes = options.quotes is not False
    delimiter = marked or _delimiter(_COMMENTS.sub("", text, 1) or text)
    rows = _rows(text, delimiter, quotes)
    if not rows:
        raise InvalidConfig(f"{path}: is empty; it needs a header and rows")
    place = 0 if options.header else header_of([row for row, _ in rows])
    header, end = rows[place]
    if place:
        notes = (*notes, f"the header is in line {end + lines}; the lines above it are skipped")
    cells = [cell for row, _ in rows[place + 1 :] for cell in row][:SAMPLE_CELLS]
    names = tuple(name_of(cell) for cell in header)
    below = [row for row, _ in rows[place + 1 :]]
    width = Counter(map(len, below)).most_common(1)[0][0] if below else len(names)
    spare = width == len(names) + 1 and not any(row[-1].strip() for row in below if len(row) == width)
    if width == len(names) - 1 and not names[-1]:
        names = names[:-1]
    elif width == len(names) + 1 and not spare and _has_row_names(text, end, delimiter, below):
        names, notes = ("", *names), (*notes, "the first cell of each row has no column, and is its name, as R writes")
    return Layout(encoding, delimiter, names, end + lines, decimal_mark(cells), notes, quotes, spare)


def _has_row_names(text: str, header_lines: int, delimiter: str, rows: list[list[str]]) -> bool:
    """Return whether rows begin with a name. Decimal commas without quotes also make them longer than the header."""
    is_marked = delimiter != "," or all(line.startswith('"') for line in text.splitlines()[: header_lines + 1][-2:])
    return is_marked and len({row[0] for row in rows}) == len(rows)


def read_cells(path: Path, layout: Layout, places: Collection[int], options: ReadOptions) -> Cells:
    """Read the columns at these positions.

    Raises:
        InvalidConfig: the encoding is unclear, quotes do not pair, or a row is too long.
        ArrowException: the text is no CSV.
        UnicodeDecodeError: the text has another encoding than the layout says.
    """
    import pyarrow as pa  # noqa: PLC0415 - takes a while to load, and few commands read tables

    def check_quotes() -> None:
        verify_quotes(path, layout.encoding, layout.delimiter, layout.lines, trusts_pairs=bool(options.quotes))

    read = [*places, *([len(layout.names)] * layout.spare)]
    try:
        cells = _rows_alike(path, layout, read) or _rows_with_numbers(path, layout, read)
    except pa.ArrowInvalid as error:
        if layout.encoding == "utf-8" and (found := encoding_of(path, options.encoding))[0] != "utf-8":
            return read_cells(path, read_layout(path, options, found), places, options)  # beyond ASCII only far below
        if layout.quotes:
            check_quotes()
        if "skip initial" in str(error):
            raise InvalidConfig(f"{path}: has no rows below the header") from error
        if "straddl" in str(error):
            raise InvalidConfig(f"{path}: has a row of more than {size_text(BLOCK_BYTES)}; shorten it") from error
        raise
    if layout.quotes and may_span_lines(path, layout.lines + len(cells.table) + len(cells.ragged) + len(cells.others)):
        check_quotes()
    return _without_spare(cells) if layout.spare else cells


def _without_spare(cells: Cells) -> Cells:
    """Remove the cell after the last separator. Rows that have something there are too long."""
    import pyarrow.compute as pc  # noqa: PLC0415

    name = str(len(cells.layout.names))
    fits = pc.equal(pc.utf8_trim_whitespace(cells.table[name]), "")
    longer = cells.numbers()[~fits.to_numpy()].tolist()
    return replace(
        cells, table=cells.table.drop_columns(name).filter(fits), ragged=tuple(sorted([*cells.ragged, *longer]))
    )


def _rows_alike(path: Path, layout: Layout, places: Collection[int]) -> Cells | None:
    """Read a file in which all rows have as many cells as the header, or return None."""
    import pyarrow as pa  # noqa: PLC0415

    others = []

    def stop(row: Any) -> str:
        others.append(row)
        return "error"

    try:
        return Cells(layout, _parse(path, layout, places, stop, use_threads=True), (), {})
    except pa.ArrowInvalid:
        if not others:
            raise
    return None


def _rows_with_numbers(path: Path, layout: Layout, places: Collection[int]) -> Cells:
    """Read a file, and note the rows with more or fewer cells. Arrow numbers them only without threads."""
    ragged: list[int] = []
    others: dict[int, str] = {}
    remarks: set[int] = set()

    def skip(row: Any) -> str:
        number = row.number - layout.lines
        text = row.text.strip(layout.delimiter + '"` \r\n\t\x1a')  # a chat puts ``` below a table, and DOS a Ctrl-Z
        if not text or _ROW_COUNT.fullmatch(text):
            others[number] = "a count of rows" if text else "no content"
        elif text.startswith("# ") or (text.startswith("#") and row.actual_columns == 1):
            others[number] = "a comment"
        else:
            ragged.append(number)
            if 2 * row.actual_columns < len(layout.names) and is_remark(text.partition(layout.delimiter)[0]):
                remarks.add(number)
        return "skip"

    table = _parse(path, layout, places, skip, use_threads=False)
    last = len(table) + len(ragged) + len(others)
    while last in others or last in remarks:  # below the table
        if last in remarks:
            others[ragged.pop()] = "a remark"
        last -= 1
    return Cells(layout, table, tuple(ragged), others)


def _encoding(path: Path, head: bytes, options: ReadOptions) -> tuple[str, str]:
    try:
        codecs.getincrementaldecoder("utf-8")().decode(head)
    except UnicodeDecodeError:
        return encoding_of(path, options.encoding)
    return ("utf-8", "") if head.count(0) == 0 else encoding_of(path, options.encoding)


def _parse(path: Path, layout: Layout, places: Collection[int], skip: Any, *, use_threads: bool) -> Any:
    import pyarrow as pa  # noqa: PLC0415
    import pyarrow.csv as arrow_csv  # noqa: PLC0415

    names = [str(place) for place in range(len(layout.names) + layout.spare)]
    with open_bytes(path) as source:
        return arrow_csv.read_csv(
            source,
            # Arrow parses "utf8" without decoding it first.
            read_options=arrow_csv.ReadOptions(
                column_names=names, skip_rows=layout.lines, use_threads=use_threads,
                block_size=max(BLOCK_BYTES, 8 * sum(map(len, layout.names))),
                encoding="utf8" if layout.encoding in {"utf-8", "utf-8-sig"} else layout.encoding,
            ),
            parse_options=arrow_csv.ParseOptions(
                delimiter=layout.delimiter, newlines_in_values=True, invalid_row_handler=skip,
                quote_char='"' if layout.quotes else False,
                ignore_empty_lines=len(names) > 1,  # in a single column, an empty line is an empty cell
            ),
            convert_options=arrow_csv.ConvertOptions(
                include_columns=[str(place) for place in places], column_types=dict.fromkeys(names, pa.string()),
                strings_can_be_null=False,
            ),
        )  # fmt: skip


def _rows(text: str, delimiter: str, quotes: bool = True) -> list[tuple[list[str], int]]:
    """Return the first rows that are not empty, each with the number of lines up to its end."""
    reader = csv.reader(
        io.StringIO(text, newline=""), delimiter=delimiter, quoting=csv.QUOTE_MINIMAL if quotes else csv.QUOTE_NONE
    )
    rows: list[tuple[list[str], int]] = []
    with suppress(csv.Error):  # a quote without its partner; Arrow finds the row
        for row in reader:
            if any(cell.strip() for cell in row):
                rows.append((row, reader.line_num))
            if len(rows) == SAMPLE_ROWS:
                break
    return rows


def _delimiter(text: str) -> str:
    """Return the separator that makes rows as long as the first line, or else of equal length below titles."""
    first = next((line for line in text.splitlines() if line.strip()), "")
    usual = max(DELIMITERS, key=first.count)

    def fit(delimiter: str) -> tuple[float, int]:
        widths = Counter(len(row) for row, _ in _rows(text, delimiter)) or Counter([1])
        width, count = widths.most_common(1)[0]
        return (count / widths.total() if width > 1 else 0.0), width

    fits = {each: fit(each) for each in reversed(DELIMITERS) if each in first}  # commas are also in names and numbers
    whole = [each for each, (share, width) in fits.items() if share > 0.5 and width == first.count(each) + 1]
    if whole and '"' not in first:
        return max(whole, key=fits.__getitem__)
    if usual in first and fit(usual)[0] > 0.5:
        return usual
    best = max(DELIMITERS, key=fit)
    return best if fit(best)[0] > 0.5 else usual
