"""Guesses how a file is written, for all its columns and without any job's terms.

Where cells disagree, most of them decide, so that no content is a reason to refuse the file.
"""

import codecs
from collections import Counter
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, TypeVar

import numpy as np
from numpy.typing import NDArray

from p2pfl.core.errors import InvalidConfig
from p2pfl.tables.answers import ColumnAnswers, DateOrder, Decimal, FileAnswers, described
from p2pfl.tables.arrow import is_numeric, matches
from p2pfl.tables.columns import Columns, columns_of, columns_of_named
from p2pfl.tables.database import QUERY
from p2pfl.tables.dates import read_dates
from p2pfl.tables.delimited import layout_of, read_head
from p2pfl.tables.encoding import usual_encoding
from p2pfl.tables.formats import Source, opened, verify_width
from p2pfl.tables.kept_reading import GUESS_AGAIN, cell_texts, columns_of_lines, json_rows, read_source, shown_texts
from p2pfl.tables.lines import read_lines
from p2pfl.tables.missing import ALL_MISSING, FIGURES, TOTALS
from p2pfl.tables.no_rows import as_word, units_and_totals
from p2pfl.tables.notes import Note
from p2pfl.tables.numerals import ANSWERS, NO, YES, read_numerals
from p2pfl.tables.read_options import ReadOptions
from p2pfl.tables.spreadsheet import read_sheet
from p2pfl.tables.statistics_files import READERS, read_statistics
from p2pfl.tables.values import STORED

SAMPLE_ROWS = 20_000
"""Rows, spread over the file, whose cells show how a column is written."""
MIN_ANSWERS = 0.9
"""The share of a column's cells that must be yes or no. In a column of M and F, the F is neither."""
Choice = TypeVar("Choice")


def guess_answers(path: Path, options: ReadOptions) -> FileAnswers:
    """Return how a file is written. The member's `options` hold where they say how to find its table.

    Raises:
        InvalidConfig: the file cannot be read, or holds no table.
    """
    with opened(path) as source:
        answers, columns = _layout(path, source, options)
    written = {}
    for name in dict.fromkeys(columns.names):
        if not is_numeric(columns.cells(name)):
            written[name] = _column_answers(columns.cells(name))
    marks = {column.decimal for column in written.values()} - {None}
    decimal = marks.pop() if len(marks) == 1 else None
    if decimal is not None:
        written = {name: column.model_copy(update={"decimal": None}) for name, column in written.items()}
    return answers.model_copy(
        update={
            "names": columns.names,
            "decimal": decimal,
            "columns": {name: column for name, column in written.items() if column != ColumnAnswers()},
            "no_rows": _no_rows(columns, options.skip),
        }
    )


def stamp_of(path: Path) -> str:
    """Return a file's size and time; nothing where these do not show a change, as for a query or a folder."""
    if not path.is_file() or path.suffix.lower() == QUERY:
        return ""
    status = path.stat()
    return f"{status.st_size} {status.st_mtime_ns}"


def misfit_warnings(path: Path, kept: FileAnswers, options: ReadOptions) -> list[Note]:
    """Return a warning if the file has changed so that a new guess would differ from the kept answers."""
    is_unchanged = kept.stamp and kept.stamp == stamp_of(path)  # An empty stamp proves nothing.
    if kept.stamp is None or is_unchanged:
        return []
    try:
        now = guess_answers(path, options)
    except Exception as error:  # noqa: BLE001 - a guess depends on all rows, so it must never end a job
        reason = error.problem if isinstance(error, InvalidConfig) else type(error).__name__
        return [Note("misfit", f"cannot be compared with the kept answers on how it is read: {reason}")]
    before, after = described(kept), described(now)
    changes = [f"now {line}" for line in after if line not in before]
    changes += [f"no longer {line}" for line in before if line not in after]
    if now.names != kept.names:
        changes.append("other columns")
    if not changes:
        return []
    problem = f"the file no longer fits the kept answers on how it is read ({', '.join(changes)})"
    return [Note("misfit", f"{problem}; {GUESS_AGAIN}")]


def _layout(path: Path, source: Source, options: ReadOptions) -> tuple[FileAnswers, Columns]:
    """Return the answers that say where the table is in a file, and all its columns."""

    def choose_all(names: Sequence[str]) -> list[int]:
        verify_width(path, len(names))
        return list(range(len(names)))

    file, kind = source.file, source.format
    if kind == "text":
        encoding = usual_encoding(file, options.encoding)
        head = codecs.getincrementaldecoder(encoding)("replace").decode(read_head(file))
        text = layout_of(path, head, encoding, options).text
        text = text.model_copy(update={"line_breaks": options.line_breaks is not False})
        lines = read_lines(file, encoding, text, choose_all, trusts_pairs=bool(options.quotes))
        if options.line_breaks is None:
            text = text.model_copy(update={"line_breaks": lines.has_line_breaks})
        return FileAnswers(format=kind, names=(), encoding=encoding, text=text), columns_of_lines(lines)
    if kind == "workbook":
        sheet = read_sheet(file, options)
        return FileAnswers(format=kind, names=(), sheet=sheet.answers), columns_of(sheet.names, sheet.table)
    if kind in READERS:
        content = read_statistics(file, kind, options.encoding)
        return FileAnswers(format=kind, names=(), encoding=content.encoding), columns_of_named(content.table, {})
    answers = FileAnswers(format=kind, names=())
    if kind == "JSON":
        encoding = usual_encoding(file, options.encoding)
        names = dict.fromkeys(name for row in json_rows(file, encoding) for name in row or () if name.isprintable())
        answers = FileAnswers(format=kind, names=tuple(names), encoding=encoding)
    return answers, read_source(source, answers, choose_all, options)


def _column_answers(cells: Any) -> ColumnAnswers:
    """Return how most of a column's numbers are written."""
    texts, codes = cell_texts(cells.take(np.arange(0, len(cells), 1 + len(cells) // SAMPLE_ROWS)))
    words = texts.to_pylist()
    rows = np.bincount(codes[codes >= 0], minlength=len(words))
    rows[[word in ALL_MISSING for word in words]] = 0
    numerals = read_numerals(texts)
    is_number = ~np.isnan(numerals.values["."])
    is_written = np.array([not word.endswith(STORED) for word in words], np.bool_)  # a stored number proves no mark
    marks: dict[Decimal, NDArray[np.bool_]] = {".": numerals.proves["."] & is_written, ",": numerals.proves[","]}

    may_be_date = matches(numerals.written, r"^\d\d?[-/]\d\d?[-/]")
    dates = read_dates(numerals.written.filter(may_be_date).to_pylist())
    orders: dict[DateOrder, NDArray[np.bool_]] = {
        "day-first": dates.proves_day_first,
        "month-first": dates.proves_month_first,
    }
    lowered = [word.lower() for word in words]
    answer_rows = rows[[word in ANSWERS for word in lowered]].sum()
    return ColumnAnswers(
        decimal=_most_usual(marks, rows),
        dates=_most_usual(orders, rows[may_be_date]),
        percent=bool(2 * rows[numerals.has_percent & is_number].sum() > rows[is_number].sum()),
        currency=_most_usual({name: numerals.currency == name for name in numerals.currencies}, rows),
        yes_no=bool(not (YES | NO).isdisjoint(lowered) and answer_rows >= MIN_ANSWERS * rows.sum()),
    )


def _most_usual(texts: Mapping[Choice, NDArray[np.bool_]], rows: NDArray[np.int64]) -> Choice | None:
    """Return the choice whose texts are in the most rows; None if there is none, or a tie."""
    counts = Counter({choice: int(rows[shows].sum()) for choice, shows in texts.items()}).most_common()
    if not counts:
        return None
    choice, most = counts[0]
    second_most = max((count for _, count in counts[1:]), default=0)
    return choice if most > second_most else None


def _no_rows(columns: Columns, skip: Sequence[int]) -> tuple[dict[str, str], ...]:
    """Return what marks the lines that are no rows. Their positions cannot: those change with the rows above."""
    import pyarrow as pa  # noqa: PLC0415 - takes a while to load, and few commands read tables

    try:
        lines = units_and_totals(columns.table, columns.names)
    except (pa.ArrowException, UnicodeError):  # a cell that is no text
        lines = {}
    marks = [_totals_mark(columns, place) for places in lines.values() for place in places.tolist()]
    marks += [_cells_of(columns, place) for place in np.flatnonzero(np.isin(columns.numbers_of_rows, skip)).tolist()]
    return tuple(marks)


def _totals_mark(columns: Columns, place: int) -> dict[str, str]:
    """Return the word of a line with totals, whose figures change with the rows; or else all cells of the line."""
    cells = _cells_of(columns, place)
    for name, cell in cells.items():
        if as_word(cell) in TOTALS | FIGURES:
            texts, codes = shown_texts(columns.cells(name))
            if (codes == texts.index(cell)).sum() == 1:
                return {name: cell}
    return cells


def _cells_of(columns: Columns, place: int) -> dict[str, str]:
    return {name: "".join(shown_texts(columns.cells(name).slice(place, 1))[0]) for name in columns.names}
