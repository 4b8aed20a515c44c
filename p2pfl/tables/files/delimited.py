"""Reads the rows of a CSV file as text cells, with Arrow's parser.

A line with the wrong number of cells is left out. It is listed in `Cells.others` if it is plainly not data, such as a
comment or a footnote, and else as ragged.
"""

import re
from collections.abc import Collection, Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.text import size_text
from p2pfl.tables.answers import ONLY_ROWS
from p2pfl.tables.files.encoding import encoding_of, open_bytes
from p2pfl.tables.files.header import is_remark
from p2pfl.tables.files.quotes import may_span_lines, verify_quotes
from p2pfl.tables.files.text_layout import Layout, read_layout
from p2pfl.tables.read_options import ReadOptions

BLOCK_BYTES = 1 << 20
"""How much Arrow parses at once, and so the longest row, unless the header is long. Larger blocks are slower."""
_ROW_COUNT = re.compile(r"\(\d+ (?:rows?|row\(s\)|Zeilen?)(?: affected| betroffen)?\)|\d+ rows? selected\.")
"""What the programs of databases write below a result."""
_AROUND = '"` \r\n\t\x1a'
"""Characters that do not count as the content of a line. A chat puts ``` below a table, and DOS a Ctrl-Z."""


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


def row_numbers(rows: int, absent: Collection[int]) -> NDArray[np.int64]:
    """Return the number in the file of each of a table's `rows` rows, int64 [rows].

    `absent` has the numbers of the lines that were left out. With 3 rows and line 2 absent, the result is [1, 3, 4].
    """
    numbers = np.arange(rows + len(absent)) + 1
    return numbers[~np.isin(numbers, list(absent))]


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

    dialect = layout.text
    header_lines = dialect.header

    def check_quotes() -> None:
        verify_quotes(path, layout.encoding, dialect.delimiter, header_lines, trusts_pairs=bool(options.quotes))

    # Also read the cell after a spare separator, if there is one, to check below that it is empty.
    places_without_name = range(len(layout.names), layout.width)
    places_and_spare = [*places, *places_without_name]
    try:
        cells = _read_if_regular(path, layout, places_and_spare) or _read_irregular(path, layout, places_and_spare)
    except pa.ArrowInvalid as error:
        if layout.encoding == "utf-8":  # The layout knows only the file's start, which may be all ASCII.
            encoding, notes = encoding_of(path, options.encoding)
            if encoding != "utf-8":
                return read_cells(path, read_layout(path, options, (encoding, notes)), places, options)
        if dialect.quotes:
            check_quotes()
        # Arrow has one class for all these errors, so only its words tell them apart.
        if "skip initial" in str(error):
            raise InvalidConfig(f"{path}: has no rows below the header") from error
        if "straddl" in str(error):
            raise InvalidConfig(f"{path}: has a row of more than {size_text(BLOCK_BYTES)}; shorten it") from error
        raise
    records = header_lines + len(cells.table) + len(cells.ragged) + len(cells.others)
    # If the file has more lines than records, a stray quote may have joined several rows into one.
    if dialect.quotes and may_span_lines(path, records):
        check_quotes()
    rows_have_spare_separator = dialect.spare == ONLY_ROWS  # The header has none.
    return _without_spare(cells) if rows_have_spare_separator else cells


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


def _parse(path: Path, layout: Layout, places: Collection[int], on_irregular: Any, *, use_threads: bool) -> Any:
    """Return an Arrow table. `on_irregular` gets each line of a wrong length, and answers "skip" or "error"."""
    import pyarrow as pa  # noqa: PLC0415
    import pyarrow.csv as arrow_csv  # noqa: PLC0415

    names = [str(place) for place in range(layout.width)]
    header_length = sum(map(len, layout.names))
    block_bytes = max(BLOCK_BYTES, 8 * header_length)  # A block must hold a whole line, and a wide table has long ones.
    with open_bytes(path) as source:
        return arrow_csv.read_csv(
            source,
            # Arrow parses "utf8" without decoding it first.
            read_options=arrow_csv.ReadOptions(
                column_names=names, skip_rows=layout.text.header, use_threads=use_threads,
                block_size=block_bytes,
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
