"""Splits the start of a CSV file into rows, and guesses which separator it has. `text_layout.py` calls this."""

import csv
import io
from collections import Counter
from contextlib import suppress
from typing import NamedTuple

DELIMITERS = ",;\t|"
SAMPLE_ROWS = 200


class Row(NamedTuple):
    """A row at the start of a file. `last_line` counts from 1; quotes can spread a row over several lines."""

    cells: list[str]
    last_line: int


class _Fit(NamedTuple):
    """How well a separator fits a text: the share of rows that have the most usual number of cells, and that number."""

    share: float
    width: int


def first_rows(text: str, delimiter: str, quotes: bool = True) -> list[Row]:
    """Return the first rows that are not empty."""
    reader = csv.reader(
        io.StringIO(text, newline=""), delimiter=delimiter, quoting=csv.QUOTE_MINIMAL if quotes else csv.QUOTE_NONE
    )
    rows: list[Row] = []
    with suppress(csv.Error):  # a quote without its partner; Arrow finds the row
        for row in reader:
            if any(cell.strip() for cell in row):
                rows.append(Row(row, reader.line_num))
            if len(rows) == SAMPLE_ROWS:
                break
    return rows


def guessed_delimiter(text: str) -> str:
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
    widths = Counter(len(row.cells) for row in first_rows(text, delimiter)) or Counter([1])
    width, rows = widths.most_common(1)[0]
    return _Fit(rows / widths.total() if width > 1 else 0.0, width)
