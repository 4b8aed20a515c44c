"""Lists the lines and cells that the strict reader would skip or garble, for `p2pfl data`.

A DP study cannot warn of them: if the member refused the study after a warning, the others would learn that it has such
rows. So the member gets this list in advance.
"""

from collections.abc import Iterator, Mapping
from pathlib import Path

import numpy as np

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.text import counted
from p2pfl.tables.cells.numerals import is_number
from p2pfl.tables.kept_reading import NO_TEXT
from p2pfl.tables.missing import ALL_MISSING
from p2pfl.tables.read_options import ReadOptions
from p2pfl.tables.strict import StrictTable, read_strict_table
from p2pfl.tables.summary import ColumnSummary


def strict_losses(path: Path, columns: Mapping[str, ColumnSummary], options: ReadOptions) -> list[str]:
    """Return a line for each kind of loss; none if all is read. `columns` says what the usual reader makes of each."""
    try:
        table = read_strict_table(path, list(columns), options)
    except InvalidConfig as error:
        return [str(error).removeprefix(f"{path}: ")]
    losses = []
    if table.lost_lines:
        losses.append(
            f"{counted(len(table.lost_lines), 'line')} would take no part, first line {table.lost_lines[0]}, for an "
            "open quote or a wrong number of cells; write each row in one line, or export Parquet"
        )
    for name, summary in columns.items():
        losses += _column_losses(table, name, is_number_column=summary.kind == "number")
    return losses


def _column_losses(table: StrictTable, name: str, *, is_number_column: bool) -> Iterator[str]:
    """Yield a line if letters of a column cannot be decoded, and a line if numbers in it cannot be read."""
    text = table.text(name)  # `values` has the distinct texts, and `codes` each row's index among them.

    def rows_with(is_value_chosen: list[bool]) -> np.ndarray:
        return np.array([*is_value_chosen, False])[text.codes]  # A null cell's code selects the added False.

    garbled = rows_with([NO_TEXT in value for value in text.values])  # `NO_TEXT` replaces undecodable bytes.
    if garbled.any():
        yield f"{name}: letters would be lost in {counted(int(garbled.sum()), 'cell')}; set reading.encoding"
    if not is_number_column:
        return
    missing_marks = {*ALL_MISSING, *table.options.of(name).missing}
    unread = rows_with([value not in missing_marks for value in text.values]) & np.isnan(table.numbers(name))
    if unread.any():
        example = text.values[text.codes[unread.argmax()]]
        advice = (
            "set reading.decimal, or the column's notation"
            if is_number(example)
            else "set reading.dates, or correct them"
        )
        yield f"{name}: {counted(int(unread.sum()), 'cell')} such as {example[:40]!r} would be missing; {advice}"
