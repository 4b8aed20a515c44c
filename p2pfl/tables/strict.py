"""The strict reader, for DP studies: all choices come from the header and the options, and no row is an error.

In the usual reader one Latin-1 letter changes all other letters, and one `7,5` turns `1.250` into 1250. DP noise hides
what a row adds to a result, but not what it does to other rows.
"""

import codecs
import csv
import re
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from dataclasses import dataclass, replace
from difflib import get_close_matches
from itertools import islice
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from p2pfl.core.errors import InvalidConfig
from p2pfl.tables.arrow import text_array
from p2pfl.tables.columns import TextColumn, matched_names
from p2pfl.tables.derived import derived_by_row
from p2pfl.tables.expressions import sources_of
from p2pfl.tables.files.formats import Source, opened
from p2pfl.tables.files.header import name_of
from p2pfl.tables.files.lines import lines_of
from p2pfl.tables.files.row_collector import RowCollector
from p2pfl.tables.files.typed_files import read_typed
from p2pfl.tables.kept_reading import shown_texts
from p2pfl.tables.read_options import ReadOptions
from p2pfl.tables.strict_cells import LONGEST_CELL, numbers_in

_DELIMITERS = ",;\t|"


@dataclass(frozen=True)
class StrictTable:
    """Some columns of a file.

    Attributes:
        names: of all columns of the file.
        cells: the columns that were read, as arrays of Arrow.
        rows: their length.
        lost_lines: the numbers of the lines that take no part, from 1. For the member's own operator only.
    """

    names: tuple[str, ...]
    cells: Mapping[str, Any]
    rows: int
    lost_lines: tuple[int, ...]
    options: ReadOptions

    def __len__(self) -> int:
        """Return the number of rows."""
        return self.rows

    def text(self, name: str) -> TextColumn:
        """Return a column as trimmed texts, cut to `LONGEST_CELL`. A text may stand more than once among the values."""
        texts, codes = shown_texts(self.cells[name])
        return TextColumn(tuple(text[:LONGEST_CELL] for text in texts), codes)

    def numbers(self, name: str, notation: str | None = None) -> NDArray[np.float64]:
        """Return a column as finite numbers, with NaN for all else. The member's own notation overrules `notation`."""
        declared = self.options.of(name)
        of_column = {
            "decimal": declared.decimal or self.options.decimal,
            "dates": declared.dates or self.options.dates,
            "notation": declared.notation or notation,
        }
        return numbers_in(self.cells[name], declared.model_copy(update=of_column))


def strict_names(path: Path, options: ReadOptions) -> tuple[str, ...]:
    """Return the names of a file's columns, without a look at any row.

    Raises:
        InvalidConfig: the file cannot be opened, or is neither text nor Parquet.
    """
    with _opened_strictly(path, options) as source:
        return _names_in(source, options)


def absent_from(names: Sequence[str], wanted: Collection[str], options: ReadOptions) -> list[str]:
    """Return the wanted columns that a header does not have exactly once; of a derived column, its sources."""
    sources = sources_of(wanted, options.derive)
    matched = matched_names(names, sources)
    return [name for name in sources if matched.count(name) != 1]


def verify_header(path: Path, wanted: Collection[str], options: ReadOptions) -> None:
    """Check all that could keep `read_strict_table` from reading these columns, without a look at any row.

    Raises:
        InvalidConfig: a column is absent, or cannot be derived.
    """
    names = strict_names(path, options)
    if absent := absent_from(names, wanted, options):
        if absent[0] in names:
            raise InvalidConfig(f"{path}: the column {absent[0]!r} occurs twice; rename one")
        close = get_close_matches(absent[0], names, 1)
        hint = f"is it {close[0]!r}?" if close else "if its names are not in line 1, set reading.header"
        raise InvalidConfig(f"{path}: there is no column {absent[0]!r}; {hint}")
    sources = sources_of(wanted, options.derive)
    no_cells = dict.fromkeys(sources, _empty_column())
    # Deriving the columns of a table without rows raises the errors of their formulas.
    derived_by_row(StrictTable(matched_names(names, sources), no_cells, 0, (), options), wanted)


def read_strict_table(path: Path, wanted: Collection[str], options: ReadOptions) -> StrictTable:
    """Read these columns, also derived ones.

    Raises:
        InvalidConfig: see `verify_header`; or the file as a whole is damaged. No line or cell is a reason.
    """
    verify_header(path, wanted, options)
    sources = sources_of(wanted, options.derive)
    with _opened_strictly(path, options) as source:
        names = matched_names(_names_in(source, options), sources)
        places = sorted(names.index(name) for name in sources)
        lost_lines: list[int] = []
        if source.format == "Parquet":
            _, table = read_typed(source.file, source.format, lambda _: places, None)
            columns, rows = table.columns, len(table)
        else:
            columns, rows, lost_lines = _read_text(source.file, places, options)
    cells = {names[place]: column for place, column in zip(places, columns, strict=True)}
    strict = StrictTable(names, cells, rows, tuple(lost_lines), options)
    return replace(strict, cells=cells | derived_by_row(strict, wanted))


@contextmanager
def _opened_strictly(path: Path, options: ReadOptions) -> Iterator[Source]:
    if options.skip:  # Removing one person shifts the rows below, so the same numbers would skip other people.
        raise InvalidConfig(
            f"{path}: a study with noise cannot skip rows by their number; remove them, and reading.skip"
        )
    with opened(path) as source:
        if source.format not in ("text", "Parquet"):
            raise InvalidConfig(f"{path}: a study with noise reads only CSV and Parquet; export the table as one")
        # A cell with line breaks spans several lines. Joining them would let one line change how others are read, and
        # reading each as a row would let one person's text pass for many people.
        has_line_breaks = options.line_breaks
        if has_line_breaks is None:
            has_line_breaks = options.quotes  # `quotes = true` says that quoted cells may hold lines.
        if source.format == "text" and has_line_breaks:
            raise InvalidConfig(
                f"{path}: a study with noise cannot read cells with line breaks; export Parquet, or remove them and "
                "set reading.line_breaks = false"
            )
        yield source


def _names_in(source: Source, options: ReadOptions) -> tuple[str, ...]:
    if source.format == "Parquet":
        import pyarrow.parquet as pq  # noqa: PLC0415 - takes a while to load, and few commands read tables

        return tuple(map(name_of, pq.read_schema(source.file).names))
    header, delimiter = _header_of(source.file, options)
    return tuple(map(name_of, _cells_in(header, delimiter, options)))


def _header_of(file: Path, options: ReadOptions) -> tuple[str, str]:
    """Return the line with the names, and the delimiter: the declared one, or the one that this line has most often."""
    with closing(lines_of(file, _encoding(options))) as lines:  # type: ignore[type-var]
        header = next(islice(lines, (options.header or 1) - 1, None), None) or ""
    outside_quotes = re.sub(r'"[^"]*"', "", header)
    return header, options.delimiter or max(_DELIMITERS, key=outside_quotes.count)


def _encoding(options: ReadOptions) -> str:
    try:
        return codecs.lookup(options.encoding or "utf-8").name
    except LookupError:
        raise InvalidConfig(f"reading.encoding: {options.encoding!r} is not known; write one such as cp1252") from None


def _cells_in(line: str, delimiter: str, options: ReadOptions) -> list[str]:
    """Return the cells of one line; none if its quotes do not close."""
    if options.quotes is False or '"' not in line:
        return line.split(delimiter)
    try:
        return next(csv.reader([line], delimiter=delimiter, strict=True))
    except csv.Error:
        return []


def _read_text(file: Path, places: Sequence[int], options: ReadOptions) -> tuple[list[Any], int, list[int]]:
    """Return the columns at these places, their length, and the numbers of the lines that do not fit the header."""
    header, delimiter = _header_of(file, options)
    width = len(_cells_in(header, delimiter, options))
    collector = RowCollector(width, places)
    rows = 0
    lost_lines = []
    numbered_lines = enumerate(lines_of(file, _encoding(options)), 1)
    for number, line in islice(numbered_lines, options.header or 1, None):
        if line == "":
            continue
        cells = [] if line is None else _cells_in(line, delimiter, options)  # None is a line that is too long.
        if len(cells) != width:
            lost_lines.append(number)
            continue
        rows += 1
        collector.add(cells)
    columns = collector.columns()
    return [columns[place] for place in places], rows, lost_lines


def _empty_column() -> Any:
    import pyarrow as pa  # noqa: PLC0415

    return pa.chunked_array([text_array([])])
