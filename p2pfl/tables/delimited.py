"""Reads a CSV file as text cells, in two steps.

`read_layout` finds the encoding, the separator and the header in the start of the file. `read_cells` then has Arrow
parse the rows. Rows are numbered from 1, beginning below the header.

Real files are untidy. A line with more or fewer cells than the header is left out of the table, and reported in one of
two ways. If it is plainly no data, such as a comment or a footnote, it is listed in `Cells.others`. Otherwise it is a
damaged row, and is called *ragged*. Some programs also end the header or the rows with a *spare* separator: "a,b,".
"""

import codecs
import csv
import io
import re
from collections import Counter
from collections.abc import Collection, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.text import size_text
from p2pfl.tables.answers import NO_SPARE, ONLY_HEADER, ONLY_ROWS, TextAnswers
from p2pfl.tables.encoding import encoding_of, open_bytes
from p2pfl.tables.header import header_of, is_remark, name_of
from p2pfl.tables.notes import Note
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
_AROUND = '"` \r\n\t\x1a'
"""Characters that do not count as the content of a line. A chat puts ``` below a table, and DOS a Ctrl-Z."""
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

    @property
    def width(self) -> int:
        """The number of cells in a row, with the empty one after a spare separator."""
        return self.text.cells_in_row(len(self.names))


@dataclass(frozen=True)
class Cells:
    """The cells of a file.

    Attributes:
        layout: where the table is in the file.
        table: an Arrow table of strings; its columns are named by their position, as names may not be unique.
        ragged: the numbers of rows with more or fewer cells than the header, which are missing in the table.
        others: the lines that were left out because they are no data, by number, each with a description such as
            "a comment".
    """

    layout: Layout
    table: Any
    ragged: tuple[int, ...]
    others: Mapping[int, str]


class _Row(NamedTuple):
    """A row at the start of a file. `last_line` counts from 1; quotes can spread a row over several lines."""

    cells: list[str]
    last_line: int


class _Columns(NamedTuple):
    """The names of a table's columns, and why its header has another length than its rows; see `TextAnswers`."""

    names: tuple[str, ...]
    spare: int = NO_SPARE
    has_row_names: bool = False


class _Fit(NamedTuple):
    """How well a separator fits a text: the share of rows that have the most usual number of cells, and that number."""

    share: float
    width: int


def row_numbers(rows: int, absent: Collection[int]) -> NDArray[np.int64]:
    """Return the number in the file of each of a table's `rows` rows, int64 [rows].

    `absent` has the numbers of the lines that were left out. With 3 rows and line 2 absent, the result is [1, 3, 4].
    """
    numbers = np.arange(rows + len(absent)) + 1
    return numbers[~np.isin(numbers, list(absent))]


def read_layout(path: Path, options: ReadOptions, whole_file: tuple[str, list[Note]] | None = None) -> Layout:
    """Find the encoding, the separator and the header of a file.

    Args:
        path: the file.
        options: what the member has set about reading its files.
        whole_file: what `encoding_of` returned, if the whole file was looked at already.

    Raises:
        InvalidConfig: the file is empty, or its encoding is unclear.
    """
    head = read_head(path)
    encoding, notes = whole_file or _encoding(path, head, options)
    layout = layout_of(path, codecs.getincrementaldecoder(encoding)().decode(head), encoding, options)
    return replace(layout, notes=(*notes, *layout.notes))


def read_head(path: Path) -> bytes:
    """Return the start of a file, which shows its layout."""
    with open_bytes(path) as file:
        return bytes(file.read(SAMPLE_BYTES))


def layout_of(path: Path, head: str, encoding: str, options: ReadOptions) -> Layout:
    """Find the separator and the header in the start of a file.

    Raises:
        InvalidConfig: the file is empty.
    """
    text, skipped_lines, named_delimiter = _cut_above_header(head.removeprefix("\ufeff"), options)
    quotes = options.quotes is not False
    without_comments = _COMMENTS.sub("", text, 1) or text
    delimiter = options.delimiter or named_delimiter or _delimiter(without_comments)
    rows = _rows(text, delimiter, quotes)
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
    names, spare, row_names = _match_header_to_rows(header, below, text, delimiter)
    if row_names:
        notes.append(Note("layout", "the first cell of each row has no column, and is its name, as R writes"))
    answers = TextAnswers(
        delimiter=delimiter, header=header_line, above=lines_above, quotes=quotes, row_names=row_names, spare=spare
    )
    decimal = decimal_mark([cell for row in below for cell in row][:SAMPLE_CELLS])
    return Layout(encoding, answers, names, decimal, tuple(notes))


def _match_header_to_rows(header: _Row, below: list[list[str]], text: str, delimiter: str) -> _Columns:
    """Return the columns of a table, and explain it if the rows `below` the header have one cell more or less."""
    names = tuple(map(name_of, header.cells))
    if not below:
        return _Columns(names)
    ((usual_width, _),) = Counter(map(len, below)).most_common(1)
    if usual_width == len(names) - 1 and not names[-1]:
        return _Columns(names[:-1], spare=ONLY_HEADER)
    if usual_width == len(names) + 1:
        is_last_cell_empty = not any(row[-1].strip() for row in below if len(row) == usual_width)
        if is_last_cell_empty:
            return _Columns(names, spare=ONLY_ROWS)
        if _has_row_names(text, header.last_line, delimiter, below):
            return _Columns(("", *names), has_row_names=True)
    return _Columns(names)


def _cut_above_header(text: str, options: ReadOptions) -> tuple[str, int, str | None]:
    """Cut off a first line such as `sep=;`, and the lines above the header that the member has named.

    Returns:
        The rest of the text, how many lines were cut off, and the separator after `sep=` if there is one.
    """
    skipped = 0
    delimiter = None
    first, _, rest = text.partition("\n")
    first = first.strip().strip('"')
    if first.lower().startswith("sep=") and len(first) == len("sep=;"):  # written by and for Excel
        text = rest
        skipped = 1
        delimiter = first[-1]
    if options.header is not None and (more := options.header - 1 - skipped) > 0:
        one_line = r"[^\r\n]*(?:\r\n|\r|\n)"
        text = re.sub(rf"\A(?:{one_line}){{0,{more}}}", "", text)  # Remove up to `more` lines.
        skipped += more
    return text, skipped, delimiter


def _has_row_names(text: str, header_lines: int, delimiter: str, rows: list[list[str]]) -> bool:
    """Return whether rows that are one cell longer than the header begin with a unique name, as R writes them."""
    lines_through_first_row = text.splitlines()[: header_lines + 1]
    header_and_first_row = lines_through_first_row[-2:]
    # In a file with commas, an unquoted decimal comma would add a cell as well. But R puts quotes around names.
    rules_out_decimal_commas = delimiter != "," or all(line.startswith('"') for line in header_and_first_row)
    first_cells = {row[0] for row in rows}
    return rules_out_decimal_commas and len(first_cells) == len(rows)


def other_line(line: str, delimiter: str, cells: int) -> str:
    """Describe a line with a wrong number of `cells` if it is plainly no data; return an empty text if it may be."""
    text = line.strip(delimiter + _AROUND)
    if not text:
        return "no content"
    if _ROW_COUNT.fullmatch(text):
        return "a count of rows"
    is_comment = text.startswith("# ") or (text.startswith("#") and cells == 1)
    return "a comment" if is_comment else ""


def is_remark_line(line: str, delimiter: str, cells: int, width: int) -> bool:
    """Return whether a line looks like a footnote: fewer than half of `width` cells, and a remark in the first."""
    return 2 * cells < width and is_remark(line.strip(delimiter + _AROUND).partition(delimiter)[0])


def read_cells(path: Path, layout: Layout, places: Collection[int], options: ReadOptions) -> Cells:
    """Read the columns at these positions.

    Raises:
        InvalidConfig: the encoding is unclear, quotes do not pair, or a row is too long.
        ArrowException: the text is no CSV.
        UnicodeDecodeError: the text has another encoding than the layout says.
    """
    import pyarrow as pa  # noqa: PLC0415 - takes a while to load, and few commands read tables

    text = layout.text

    def check_quotes() -> None:
        verify_quotes(path, layout.encoding, text.delimiter, text.header, trusts_pairs=bool(options.quotes))

    # Also read the cell after a spare separator, if there is one, to check below that it is empty.
    places_and_spare = [*places, *range(len(layout.names), layout.width)]
    try:
        cells = _read_if_regular(path, layout, places_and_spare) or _read_irregular(path, layout, places_and_spare)
    except pa.ArrowInvalid as error:
        if layout.encoding == "utf-8":  # The layout knows only the file's start, which may be all ASCII.
            encoding, notes = encoding_of(path, options.encoding)
            if encoding != "utf-8":
                return read_cells(path, read_layout(path, options, (encoding, notes)), places, options)
        if text.quotes:
            check_quotes()
        # Arrow has one class for all these errors, so only its words tell them apart.
        if "skip initial" in str(error):
            raise InvalidConfig(f"{path}: has no rows below the header") from error
        if "straddl" in str(error):
            raise InvalidConfig(f"{path}: has a row of more than {size_text(BLOCK_BYTES)}; shorten it") from error
        raise
    records = text.header + len(cells.table) + len(cells.ragged) + len(cells.others)
    # If the file has more lines than records, a stray quote may have joined several rows into one.
    if text.quotes and may_span_lines(path, records):
        check_quotes()
    return _without_spare(cells) if text.spare == ONLY_ROWS else cells


def _without_spare(cells: Cells) -> Cells:
    """Remove the cell after the last separator. Rows that have something there are too long."""
    import pyarrow.compute as pc  # noqa: PLC0415

    spare_column = str(len(cells.layout.names))  # Columns are named by their position.
    is_empty = pc.equal(pc.utf8_trim_whitespace(cells.table[spare_column]), "")
    numbers = row_numbers(len(cells.table), [*cells.ragged, *cells.others])
    too_long = numbers[~is_empty.to_numpy()].tolist()
    table = cells.table.drop_columns(spare_column).filter(is_empty)
    return replace(cells, table=table, ragged=tuple(sorted([*cells.ragged, *too_long])))


def _read_if_regular(path: Path, layout: Layout, places: Collection[int]) -> Cells | None:
    """Read a file quickly, with threads; return None if a line has more or fewer cells than the header."""
    import pyarrow as pa  # noqa: PLC0415

    ragged = []

    def stop(row: Any) -> str:
        ragged.append(row)
        return "error"

    try:
        return Cells(layout, _parse(path, layout, places, stop, use_threads=True), (), {})
    except pa.ArrowInvalid:
        if not ragged:
            raise
    return None


def _read_irregular(path: Path, layout: Layout, places: Collection[int]) -> Cells:
    """Read a file, and note the rows with more or fewer cells. Arrow numbers them only without threads."""
    ragged: list[int] = []
    others: dict[int, str] = {}
    remarks: set[int] = set()

    def skip(row: Any) -> str:
        number = row.number - layout.text.header
        if what := other_line(row.text, layout.text.delimiter, row.actual_columns):
            others[number] = what
        else:
            ragged.append(number)
            if is_remark_line(row.text, layout.text.delimiter, row.actual_columns, len(layout.names)):
                remarks.add(number)
        return "skip"

    table = _parse(path, layout, places, skip, use_threads=False)
    # What looks like a footnote is one only below the last row of data. Further up, it stays a ragged row. So walk up
    # from the file's end to the last row of data, and move the footnotes from `ragged` to `others`.
    number = len(table) + len(ragged) + len(others)
    while number in others or number in remarks:
        if number in remarks:
            others[ragged.pop()] = "a remark"  # `ragged` is ascending, so its last entry is `number`.
        number -= 1
    return Cells(layout, table, tuple(ragged), others)


def _encoding(path: Path, head: bytes, options: ReadOptions) -> tuple[str, list[Note]]:
    """Return UTF-8 if the file's start is valid UTF-8; otherwise examine the whole file."""
    try:
        codecs.getincrementaldecoder("utf-8")().decode(head)
    except UnicodeDecodeError:
        return encoding_of(path, options.encoding)
    has_zero_bytes = b"\0" in head  # UTF-16 text has them, and may pass as UTF-8.
    return encoding_of(path, options.encoding) if has_zero_bytes else ("utf-8", [])


def _parse(path: Path, layout: Layout, places: Collection[int], on_irregular: Any, *, use_threads: bool) -> Any:
    """Return an Arrow table. `on_irregular` gets each line of a wrong length, and answers "skip" or "error"."""
    import pyarrow as pa  # noqa: PLC0415
    import pyarrow.csv as arrow_csv  # noqa: PLC0415

    names = [str(place) for place in range(layout.width)]
    with open_bytes(path) as source:
        return arrow_csv.read_csv(
            source,
            # Arrow parses "utf8" without decoding it first.
            read_options=arrow_csv.ReadOptions(
                column_names=names, skip_rows=layout.text.header, use_threads=use_threads,
                block_size=max(BLOCK_BYTES, 8 * sum(map(len, layout.names))),
                encoding="utf8" if layout.encoding in {"utf-8", "utf-8-sig"} else layout.encoding,
            ),
            parse_options=arrow_csv.ParseOptions(
                delimiter=layout.text.delimiter, newlines_in_values=True, invalid_row_handler=on_irregular,
                quote_char='"' if layout.text.quotes else False,
                ignore_empty_lines=len(names) > 1,  # in a single column, an empty line is an empty cell
            ),
            convert_options=arrow_csv.ConvertOptions(
                include_columns=[str(place) for place in places], column_types=dict.fromkeys(names, pa.string()),
                strings_can_be_null=False,
            ),
        )  # fmt: skip


def _rows(text: str, delimiter: str, quotes: bool = True) -> list[_Row]:
    """Return the first rows that are not empty."""
    reader = csv.reader(
        io.StringIO(text, newline=""), delimiter=delimiter, quoting=csv.QUOTE_MINIMAL if quotes else csv.QUOTE_NONE
    )
    rows: list[_Row] = []
    with suppress(csv.Error):  # a quote without its partner; Arrow finds the row
        for row in reader:
            if any(cell.strip() for cell in row):
                rows.append(_Row(row, reader.line_num))
            if len(rows) == SAMPLE_ROWS:
                break
    return rows


def _delimiter(text: str) -> str:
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
    widths = Counter(len(row.cells) for row in _rows(text, delimiter)) or Counter([1])
    width, rows = widths.most_common(1)[0]
    return _Fit(rows / widths.total() if width > 1 else 0.0, width)
