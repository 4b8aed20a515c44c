"""Reads a file by its stored dialect. No row affects how another is read, and no row or cell raises an error."""

import json
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from p2pfl.core.errors import InvalidConfig
from p2pfl.tables.answers import FileDialect
from p2pfl.tables.arrow import as_text, distinct, text_array, undictionary
from p2pfl.tables.columns import Columns, columns_of, columns_of_named, matched_names
from p2pfl.tables.files.database import read_query
from p2pfl.tables.files.delimited import row_numbers
from p2pfl.tables.files.formats import MAX_BYTES, Source, opened
from p2pfl.tables.files.header import name_of
from p2pfl.tables.files.lines import Lines, lines_of, read_lines, read_names
from p2pfl.tables.files.spreadsheet import read_sheet
from p2pfl.tables.files.statistics_files import READERS, read_statistics
from p2pfl.tables.files.typed_files import read_typed
from p2pfl.tables.read_options import ReadOptions
from p2pfl.tables.values import STORED, cell_text, column_part

GUESS_AGAIN = "if the file is written otherwise now, run p2pfl data reading FOLDER --again"
NO_TEXT = "\ufffd"
"""Stands for a cell that cannot be written as text."""


def header_names(path: Path, answers: FileDialect) -> tuple[str, ...]:
    """Return the names of a file's columns without a look at any row.

    Text and Parquet have a header that can be read alone. For other formats, the names are the kept ones.

    Raises:
        InvalidConfig: the file cannot be opened.
    """
    with opened(path, _fixed_format(answers)) as source:
        _verify_format(path, source, answers)
        if answers.text is not None:
            return read_names(source.file, answers.encoding or "utf-8", answers.text)
        if source.format == "Parquet":
            import pyarrow.parquet as pq  # noqa: PLC0415 - takes a while to load, and few commands read tables

            return tuple(map(name_of, pq.read_schema(source.file).names))
    return answers.names


def read_kept(path: Path, answers: FileDialect, wanted: Collection[str], options: ReadOptions) -> Columns:
    """Read the wanted columns of a file, without lines that hold no data, such as totals or units.

    Raises:
        InvalidConfig: the file as a whole cannot be read. No line or cell is a reason for that.
    """
    # Each entry of `no_rows` recognizes such lines by some cells, as {"region": "Total"}. Those columns are read, too.
    marker_columns = {name for marker in answers.no_rows for name in marker}

    def choose(written: Sequence[str]) -> list[int]:
        """Return the positions of the columns to read, given the names in the file's header."""
        names = [name_of(name) for name in written]
        matched = matched_names(names, wanted)  # each name in the spelling of `wanted`, if it is one of them
        return [at for at, name in enumerate(names) if matched[at] in wanted or name in marker_columns]

    with opened(path, _fixed_format(answers)) as source:
        _verify_format(path, source, answers)
        columns = replace(read_source(source, answers, choose, options), options=options)
    skipped: dict[int, str] = {}  # by row number, what the line holds; for a note to the user
    for marker in answers.no_rows:
        row_numbers_with_marker = columns.numbers_of_rows[_rows_with(columns, marker)].tolist()
        skipped |= dict.fromkeys(row_numbers_with_marker, "totals, units or a remark, or was in reading.skip")
    return columns.without(skipped).named_as(wanted)


def read_source(
    source: Source, answers: FileDialect, choose: Callable[[Sequence[str]], list[int]], options: ReadOptions
) -> Columns:
    """Read an open file with the reader of its format. `choose` picks columns; some readers return all of them."""
    file = source.file
    encoding = answers.encoding or "utf-8"
    if answers.text is not None:
        return columns_of_lines(read_lines(file, encoding, answers.text, choose, trusts_pairs=bool(options.quotes)))
    if answers.sheet is not None:
        sheet = read_sheet(file, options, answers.sheet)
        return columns_of(sheet.names, sheet.table, sheet.notes)
    if source.format == "JSON":
        return _read_json(file, encoding, answers.names, choose(answers.names))
    if source.format == "query":
        return columns_of(*read_query(file, MAX_BYTES, options.encoding, takes_any_text=True))
    if source.format in READERS:  # the files of statistics programs
        content = read_statistics(file, source.format, None, encoding)
        return columns_of_named(content.table, content.labels, content.notes)
    return columns_of(*read_typed(file, source.format, choose, None))


def columns_of_lines(lines: Lines) -> Columns:
    """Return the columns of a text file."""
    # Rows keep their numbers in the file, which also counts lines with a wrong number of cells, and others left out.
    numbers = row_numbers(len(lines.table), [*lines.ragged, *lines.others])
    return Columns(lines.names, lines.ragged, numbers, notes=(), decimal=None, table=lines.table, left_out=lines.others)


def json_rows(path: Path, encoding: str) -> Iterator[dict[str, Any] | None]:
    """Yield the rows of a JSON file: the items of its one list, or else its lines. None stands for a non-object."""
    lines = [line for line in lines_of(path, encoding, MAX_BYTES) if line and line.strip()]
    if lines and lines[0].lstrip().startswith("["):
        whole_file = _parsed("\n".join(lines))
        if isinstance(whole_file, list):
            yield from map(_as_row, whole_file)
            return
    for line in lines:
        yield _as_row(_parsed(line))


def cell_texts(cells: Any) -> tuple[Any, NDArray[np.int64]]:
    """Return a column's different cells as an Arrow array of text, and each row's position in it; -1 for a null.

    A cell gets the same text whether the other cells are numbers or not. A number with decimals that the file stores as
    a number ends in the suffix `STORED`, so that 1.234 is not later taken for the text of 1234.
    """
    import pyarrow as pa  # noqa: PLC0415

    cells = undictionary(cells)
    try:
        values, codes = distinct(cells)
    except pa.ArrowException:  # lists and the like
        return text_array([NO_TEXT]), np.zeros(len(cells), np.int64)
    if pa.types.is_float64(values.type):
        return text_array([cell_text(value) for value in values.to_pylist()]), codes
    return _texts(values), codes


def shown_texts(cells: Any) -> tuple[list[str], NDArray[np.int64]]:
    """Return the same as `cell_texts`, but with the texts as a list, and without the suffix `STORED`."""
    texts, codes = cell_texts(cells)
    return [text.removesuffix(STORED) for text in texts.to_pylist()], codes


def _texts(values: Any) -> Any:
    """Return cells as text, with `NO_TEXT` for each that Arrow cannot convert. Bisection finds these cells."""
    import pyarrow as pa  # noqa: PLC0415

    # `as_text` writes 3.0 as 3 only if all values are whole numbers, so one cell would affect the others.
    if pa.types.is_floating(values.type):
        return values.cast(pa.string())
    try:
        texts = as_text(values)
        texts.validate(full=True)
    except pa.ArrowException:
        if len(values) <= 1:
            return text_array([NO_TEXT]).slice(0, len(values))
        half = len(values) // 2
        return pa.concat_arrays([_texts(values.slice(0, half)), _texts(values.slice(half))])
    return texts


def _fixed_format(answers: FileDialect) -> str | None:
    """Return the format in which to open the file; None to detect it from the file's beginning.

    JSON has no header, so its beginning is a row, on which the format must not depend.
    """
    return "JSON" if answers.format == "JSON" else None


def _verify_format(path: Path, source: Source, answers: FileDialect) -> None:
    if source.format != answers.format:
        raise InvalidConfig(f"{path}: its format was {answers.format}, and is {source.format} now", advice=GUESS_AGAIN)


def _rows_with(columns: Columns, cells: Mapping[str, str]) -> NDArray[np.int64]:
    """Return the positions of the rows that have all these cells, by column."""
    rows = np.arange(len(columns))
    for name, wanted in cells.items():
        if name not in columns.names or not len(rows):
            return rows[:0]
        texts, codes = shown_texts(columns.cells(name).take(rows))
        is_wanted = np.array([text == wanted for text in (*texts, "")])  # A null's code, -1, selects the last.
        rows = rows[is_wanted[codes]]
    return rows


def _read_json(path: Path, encoding: str, names: Sequence[str], places: Sequence[int]) -> Columns:
    """Read the columns at these positions in `names`. Rows that are no JSON objects are listed as broken."""
    import pyarrow as pa  # noqa: PLC0415

    cells: dict[int, list[Any]] = {place: [] for place in places}
    broken = []
    for number, row in enumerate(json_rows(path, encoding), 1):
        if row is None:
            broken.append(number)
            continue
        for place, column in cells.items():
            cell = row.get(names[place])
            column.append(NO_TEXT if isinstance(cell, list | dict) else cell)
    table = pa.table({str(place): column_part(column) for place, column in cells.items()})
    return Columns(tuple(names), tuple(broken), row_numbers(len(table), broken), notes=(), decimal=None, table=table)


def _whole_number(digits: str) -> int | float:
    try:
        return int(digits)
    except ValueError:  # Python refuses thousands of digits.
        return float(digits)


_DECODER = json.JSONDecoder(parse_int=_whole_number, strict=False)
"""Accepts any number and any text. If the file is one list, a single cell that failed would lose all rows."""


def _parsed(text: str) -> Any:
    try:
        return _DECODER.decode(text)
    except (ValueError, RecursionError):
        return None


def _as_row(value: Any) -> dict[str, Any] | None:
    return {name_of(name): cell for name, cell in value.items()} if isinstance(value, dict) else None
