"""A file's dialect, as it is stored and as it is shown to the member."""

from typing import Annotated, Literal

from pydantic import Field

from p2pfl.core.settings import Settings
from p2pfl.tables.faults import listed

Decimal = Literal[".", ","]
DateOrder = Literal["day-first", "month-first"]

DP_LEAD = 20
"""Under DP, a guess needs so many more proving rows than its rival, so that no lone row decides it. A convention."""
OPEN_CURRENCY = "?"
"""The currency of a column whose signs lack that lead. It equals no sign, so amounts with one are missing."""

# The values of `TextAnswers.spare`.
ONLY_HEADER = -1
"""The header ends with a spare separator, and the rows do not."""
NO_SPARE = 0
"""The header and the rows end alike."""
ONLY_ROWS = 1
"""The rows end with a spare separator, and the header does not."""


class TextAnswers(Settings):
    """Where the table is in a text file.

    Attributes:
        delimiter: the character between cells.
        header: the number of the header's last line; the file's first line is 1.
        above: how many lines are above the header.
        quotes: whether quotes enclose cells.
        line_breaks: whether a quoted cell may go on in the next line.
        row_names: whether each row begins with a cell that the header lacks.
        spare: which lines end with a spare separator: `ONLY_HEADER`, `ONLY_ROWS` or `NO_SPARE`.
    """

    delimiter: Annotated[str, Field(min_length=1, max_length=1)]
    header: Annotated[int, Field(ge=1)] = 1
    above: Annotated[int, Field(ge=0)] = 0
    quotes: bool = True
    line_breaks: bool = False
    row_names: bool = False
    spare: Annotated[int, Field(ge=ONLY_HEADER, le=ONLY_ROWS)] = NO_SPARE

    def cells_in_row(self, columns: int) -> int:
        """Return how many cells a row has: one for each column, and an empty one after a spare separator."""
        return columns + 1 if self.spare == ONLY_ROWS else columns


class SheetAnswers(Settings):
    """Where the table is in a workbook.

    Attributes:
        name: the name of the sheet.
        header: the row of the sheet that has the names, from 1.
        merged: whether a cell that is merged over rows counts for each of them, and not only for the first.
        uncalculated: whether the workbook was saved without calculating its formulas, so that a stored result of 0 is
            only a placeholder.
    """

    name: str
    header: Annotated[int, Field(ge=1)] = 1
    merged: bool = False
    uncalculated: bool = False


class ColumnFormat(Settings):
    """How the numbers of a column are written.

    Attributes:
        decimal: the decimal mark, if it is not that of the file.
        dates: whether the day or the month comes first in a date such as 01/02/2024.
        percent: whether the numbers have a percent sign.
        currency: the currency whose sign they have, or `OPEN_CURRENCY`.
        yes_no: whether the cells are words for yes and no, which are read as numbers.
    """

    decimal: Decimal | None = None
    dates: DateOrder | None = None
    percent: bool = False
    currency: str | None = None
    yes_no: bool = False


class FileDialect(Settings):
    """How a file is read.

    Attributes:
        format: the file's format, as `format_of` names it. For a zip file, it is the format of the table inside.
        names: the names of the columns.
        encoding: the encoding of the file's texts, as Python names it, if the format leaves that open.
        text: where the table is, if this is a text file.
        sheet: where the table is, if this is a workbook.
        decimal: the decimal mark of columns that have none of their own.
        columns: the answers for each column whose numbers are not written plainly, by its name.
        no_rows: the lines to skip because they hold no data, such as a line of totals. Each is recognized by some of
            its cells, which are given by column: {"name": "Total"}.
        stamp: the file's size and modification time when the answers were guessed, if the answers are stored.
        lead: how many more proving rows than its rival each decimal mark, order of dates and currency needed.
        lacks_lead: whether a plain majority of the rows might give another dialect.
    """

    format: str
    names: Annotated[tuple[str, ...], Field(strict=False)]
    encoding: str | None = None
    text: TextAnswers | None = None
    sheet: SheetAnswers | None = None
    decimal: Decimal | None = None
    columns: dict[str, ColumnFormat] = Field(default_factory=dict)
    no_rows: Annotated[tuple[dict[str, str], ...], Field(strict=False)] = ()
    stamp: str | None = None
    lead: Annotated[int, Field(ge=1)] = 1
    lacks_lead: bool = False


def described(answers: FileDialect) -> list[str]:
    """Return the answers in words: one line for each, in an order that is the same for all files."""
    lines = [f"format: {answers.format}"]
    if answers.encoding is not None:
        lines.append(f"encoding: {answers.encoding}")
    if answers.text is not None:
        lines += _text_lines(answers.text)
    if (sheet := answers.sheet) is not None:
        lines += [f"sheet: {sheet.name!r}", f"header: row {sheet.header}"]
        if sheet.merged:
            lines.append("cells merged over rows: count for each of them")
        if sheet.uncalculated:
            lines.append("formulas with the result 0: never calculated")
    if answers.decimal is not None:
        lines.append(f"decimal mark: {answers.decimal!r}")
    columns_by_phrase: dict[str, list[str]] = {}
    for name, column in answers.columns.items():
        for phrase in _phrases(column):
            columns_by_phrase.setdefault(phrase, []).append(name)
    lines += [f"{phrase}: {listed(tuple(names))}" for phrase, names in columns_by_phrase.items()]
    for cells in answers.no_rows:
        texts = tuple(text for text in cells.values() if text)
        lines.append(f"no row: a line with {listed(texts)}")
    return lines


def _text_lines(text: TextAnswers) -> list[str]:
    lines = [f"delimiter: {text.delimiter!r}", f"header: line {text.header}"]
    if not text.quotes:
        lines.append("quotes: plain text")
    elif text.line_breaks:
        lines.append("line breaks in cells: allowed, so a stray quote can join rows")
    else:
        lines.append("line breaks in cells: none")
    if text.row_names:
        lines.append("each row begins with its name")
    if text.spare != NO_SPARE:
        lines.append("the header and the rows differ by a separator at their end")
    return lines


def _phrases(column: ColumnFormat) -> list[str]:
    """Return a phrase for each way in which a column's numbers are not written plainly."""
    phrases = []
    if column.decimal:
        phrases.append(f"decimal mark {column.decimal!r}")
    if column.dates:
        phrases.append(f"dates {column.dates}")
    if column.percent:
        phrases.append("percent signs")
    if column.currency == OPEN_CURRENCY:
        phrases.append("too few rows prove a currency")
    elif column.currency:
        phrases.append(f"amounts in {column.currency}")
    if column.yes_no:
        phrases.append("yes and no")
    return phrases
