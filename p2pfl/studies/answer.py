"""The answer of a study as plain data: tables, notes and plots. It shows in a terminal or a notebook, and as files.

A *study* is a statistical analysis of all members' rows, computed from *masked sums*, which reveal only totals. A
*rehearsal* plays all members on one machine. A number is *hidden* if it is about so few rows that it could reveal them.
"""

import csv
import html
import io
import itertools
import json
import math
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from typing import Any

import numpy as np

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.text import datasets_text, printable, table_lines
from p2pfl.studies.boosting.xgboost_file import file_content
from p2pfl.studies.plots import Plot, Series, draw

Cell = str | int | float | None


class Hidden(str):
    """The type of `HIDDEN`. It tells that cell from a level or a column that is named "hidden"."""

    __slots__ = ()


class Caution(str):
    """A note that is a warning: with these rows or terms, the answer may be wrong, or lack a part of the question."""

    __slots__ = ()


def note_about(subject: str, note: str) -> str:
    """Return the note `SUBJECT: NOTE`. A warning stays one."""
    text = f"{subject}: {note}"
    return Caution(text) if isinstance(note, Caution) else text


HIDDEN = Hidden("hidden")
"""The cell that stands in place of a hidden number."""
ANSWER_FILE = "answer.json"
MODEL_FILE = "model.json"
WARNINGS_FILE = "WARNINGS.txt"
OWN_WARNINGS_FILE = "OWN-WARNINGS.txt"
FORMAT = "p2pfl-answer/1"
WITH_ERROR = ["estimate", "error", "2.5 %", "97.5 %"]
"""The last columns of a table of noisy figures."""
_HEADED_BY_DATA = ("correlations", "covariance", "counts")
"""The tables whose headings are columns or levels of the data, so that "p" is no p-value there."""


@dataclass(frozen=True)
class Table:
    """A table of an answer.

    Attributes:
        name: of its CSV file, and its key in the answer.
        rows: their cells are texts, numbers, `HIDDEN`, or None where no number exists.
        is_shown: whether people see it. The others repeat it for programs, or hold the points of a plot.
        is_own: whether it is about this member alone. Other members never get it.
    """

    name: str
    title: str
    columns: Sequence[str]
    rows: Sequence[Sequence[Any]]
    is_shown: bool = True
    is_own: bool = False

    def __post_init__(self) -> None:
        object.__setattr__(self, "columns", list(self.columns))
        object.__setattr__(self, "rows", [[_cell(value) for value in row] for row in self.rows])

    def __getitem__(self, column: str) -> list[Any]:
        """Return the cells of a column."""
        return [row[self.columns.index(column)] for row in self.rows]

    def is_hidden(self, row: int, column: int) -> bool:
        """Return whether a cell is a hidden number, and no text that reads the same."""
        return isinstance(self.rows[row][column], Hidden)

    def hidden_cells(self) -> list[list[int]]:
        """Return the row and the column of each hidden number, counted from 0."""
        cells = itertools.product(range(len(self.rows)), range(len(self.columns)))
        return [[row, column] for row, column in cells if self.is_hidden(row, column)]

    def texts(self) -> list[list[str]]:
        """Return the rows with their numbers rounded for people."""
        return [self._texts_of(row) for row in self.rows]

    def _texts_of(self, row: Sequence[Any]) -> list[str]:
        if self.name == "intervals" and self.columns[-len(WITH_ERROR) :] == WITH_ERROR:
            *keys, estimate, error, low, high = row
            digits_by = error if error is not None else error_of_interval(low, high)
            estimate, low, high = (rough_text(cell, digits_by) for cell in (estimate, low, high))
            row = [*keys, estimate, rough_text(error, error and error / 10), low, high]
        formats = [_p_text if self._is_p_value(row, column) else number_text for column in self.columns]
        return [printable(text_of(cell)) for text_of, cell in zip(formats, row, strict=True)]

    def _is_p_value(self, row: Sequence[Any], column: str) -> bool:
        if self.name == "comparison" and self.columns[0] == "figure":  # Each row begins with its figure's name.
            return bool(row[0] == "p")
        return column == "p" and self.name not in _HEADED_BY_DATA

    def lines(self) -> list[str]:
        """Return the table for a terminal."""
        numbers = [at for at in range(len(self.columns)) if not all(isinstance(row[at], str) for row in self.rows)]
        return [printable(self.title), *table_lines([self.columns, *self.texts()], right=numbers)]

    def to_csv(self) -> str:
        """Return the table with all digits. An apostrophe goes before text that a spreadsheet would execute."""
        text = io.StringIO()
        csv.writer(text, lineterminator="\n").writerows(map(_safe, row) for row in (self.columns, *self.rows))
        return text.getvalue()

    def to_pandas(self) -> Any:
        """Return a DataFrame. Hidden numbers are NaN, and its `attrs["hidden"]` has their `hidden_cells`."""
        import pandas as pd  # noqa: PLC0415 - only for those who ask for it

        frame = pd.DataFrame(self.rows, columns=self.columns)
        frame.attrs["hidden"] = self.hidden_cells()
        for at in range(len(self.columns)):
            if all(isinstance(row[at], Hidden) or not isinstance(row[at], str) for row in self.rows):
                frame.isetitem(at, pd.to_numeric(frame.iloc[:, at], errors="coerce"))
        return frame

    def _repr_html_(self) -> str:
        def row(tag: str, cells: Iterable[str]) -> str:
            tagged = "".join(f"<{tag}>{html.escape(cell)}</{tag}>" for cell in cells)
            return f"<tr>{tagged}</tr>"

        head = f"<caption>{html.escape(self.title)}</caption><thead>{row('th', self.columns)}</thead>"
        body = "".join(row("td", cells) for cells in self.texts())
        return f'<table style="white-space: pre">{head}<tbody>{body}</tbody></table>'


def table_of_columns(name: str, title: str, columns: Mapping[str, Any]) -> Table:
    """Return a table, given the cells of each column by its heading."""
    return Table(name, title, list(columns), list(zip(*columns.values(), strict=True)))


def table_of_figures(name: str, title: str, figures: Mapping[str, Any]) -> Table:
    """Return a table with one row, given each cell by its heading."""
    return Table(name, title, list(figures), [list(figures.values())])


@dataclass(frozen=True, repr=False)
class Answer:
    """What a study has found. `answer["coefficients"]` is one of its tables.

    Attributes:
        notes: what a reader must know to read the tables, a line each. They include the `warnings`.
        models: the content of each model's file, by the file's name.
        title: the question.
        members: whose rows it is about.
        sums: how many secure aggregations it took.
        chain: the hash over all of them, which is the same at all members; empty in a rehearsal.
        datasets: each member's own name for the dataset that it gave; empty in a dry run.
        own_warnings: about this member's table. They may quote cells, so they are neither sent nor in `answer.json`.
    """

    tables: Sequence[Table] = ()
    notes: Sequence[str] = ()
    plots: Sequence[Plot] = ()
    models: dict[str, Any] = field(default_factory=dict)
    title: str = ""
    members: Sequence[str] = ()
    sums: int = 0
    chain: str = ""
    datasets: Mapping[str, str] = field(default_factory=dict)
    own_warnings: Sequence[str] = ()

    @property
    def warnings(self) -> list[str]:
        """The notes that say why this answer may be wrong or incomplete. Most answers have none."""
        return [note for note in self.notes if isinstance(note, Caution)]

    @property
    def plain_notes(self) -> list[str]:
        """The notes that are no warnings."""
        return [note for note in self.notes if not isinstance(note, Caution)]

    def with_own_warnings(self, warnings: Iterable[str]) -> Answer:
        """Return the answer with further `own_warnings`, each once."""
        return replace(self, own_warnings=tuple(dict.fromkeys([*self.own_warnings, *warnings])))

    def __getitem__(self, name: str) -> Table:
        """Return a table by its name."""
        for table in self.tables:
            if table.name == name:
                return table
        raise KeyError(f"there is no table {name!r}; the tables are {', '.join(each.name for each in self.tables)}")

    def to_pandas(self, name: str | None = None) -> Any:
        """Return a table as a DataFrame; by default the first."""
        return (self.tables[0] if name is None else self[name]).to_pandas()

    def to_json(self, *, models: bool = False) -> dict[str, Any]:
        """Return the answer as plain values with all digits. Its models are included only with `models`."""
        tables = [vars(table) | {"hidden": table.hidden_cells()} for table in self.tables]
        values = vars(self) | {"tables": tables, "plots": [*map(asdict, self.plots)]}
        if not self.datasets:  # as in a rehearsal
            del values["datasets"]
        if not self.own_warnings:
            del values["own_warnings"]
        return {"format": FORMAT, "warnings": self.warnings, **values, "models": self.models if models else {}}

    @classmethod
    def from_json(cls, values: Any) -> Answer:
        """Return the answer that `to_json` has given.

        Raises:
            InvalidConfig: the values are something else.
        """
        try:
            if values["format"] == FORMAT:
                parts = {key: value for key, value in values.items() if key != "format"}
                parts["tables"] = [_table_of(table) for table in values["tables"]]
                parts["plots"] = [_plot_of(plot) for plot in values["plots"]]
                warnings = set(parts.pop("warnings", ()))  # Releases before 0.4 marked none.
                parts["notes"] = [Caution(note) if note in warnings else note for note in parts.get("notes", ())]
                parts["own_warnings"] = tuple(parts.get("own_warnings", ()))
                return cls(**parts)
        except LookupError, TypeError, ValueError:
            pass
        raise InvalidConfig(f"{ANSWER_FILE}: is damaged, or from a later release; run the study again")

    def files(self, *, plots: bool = True) -> Iterator[tuple[str, bytes]]:
        """Yield the name and content of each file, the JSON last."""
        for name, warnings in ((OWN_WARNINGS_FILE, self.own_warnings), (WARNINGS_FILE, self.warnings)):
            if warnings:
                yield name, "".join(f"{printable(warning)}\n" for warning in warnings).encode()
        for table in self.tables:
            yield f"{table.name}.csv", table.to_csv().encode("utf-8-sig")
        for name, model in self.models.items():
            yield name, file_content(model)
        if plots:
            for plot in self.plots:
                yield f"{plot.name}.png", draw(plot, "png")
        shared = replace(self, own_warnings=())
        yield ANSWER_FILE, json.dumps(shared.to_json(), indent=1, allow_nan=False).encode()

    def lines(self) -> list[str]:
        """Return the answer for a terminal."""
        lines = [printable(self.title)]
        lines += [f"warning: {printable(warning)}" for warning in (*self.own_warnings, *self.warnings)]
        if self.datasets:
            lines.append(printable(datasets_text(self.datasets)))
        for table in self.tables:
            if table.is_shown:
                lines += ["", *table.lines()]
        if self.plain_notes:
            lines += ["", *(f"- {printable(note)}" for note in self.plain_notes)]
        return lines

    def __repr__(self) -> str:
        """Return the answer as in a terminal."""
        return "\n".join(self.lines())

    def _repr_html_(self) -> str:
        tables = [table._repr_html_() for table in self.tables if table.is_shown]
        notes = [f"<li>{html.escape(note)}</li>" for note in self.plain_notes]
        warnings = [
            f'<p role="alert"><mark><b>warning:</b></mark> {html.escape(warning)}</p>'
            for warning in (*self.own_warnings, *self.warnings)
        ]
        if self.datasets:
            notes.insert(0, f"<li>{html.escape(datasets_text(self.datasets))}</li>")
        drawn = [draw(plot, "svg").decode() for plot in self.plots]
        plots = [each[each.index("<svg") :] for each in drawn]
        return "".join([f"<h4>{html.escape(self.title)}</h4>", *warnings, *tables, "<ul>", *notes, "</ul>", *plots])


def _table_of(values: Any) -> Table:
    """Return a table from its JSON, in which a hidden number is the plain text "hidden"."""
    fields = dict(values)
    rows = [list(row) for row in fields["rows"]]
    if "hidden" in fields:
        for row, column in fields.pop("hidden"):
            rows[row][column] = HIDDEN
    else:  # Release 0.2 did not list the hidden cells, so take every such text for one.
        rows = [[HIDDEN if cell == "hidden" else cell for cell in row] for row in rows]
    fields["rows"] = rows
    return Table(**fields)


def _plot_of(values: Any) -> Plot:
    series = [Series(**each) for each in values["series"]]
    return Plot(**values | {"series": series})


def _cell(value: Any) -> Cell:
    """Return a value as a plain Python one, and None for a number that is not finite."""
    plain = value.item() if isinstance(value, np.generic) else value
    plain = float(plain) if isinstance(plain, float) else plain
    return None if isinstance(plain, float) and not math.isfinite(plain) else plain


def _safe(cell: Cell) -> Cell:
    """Return a cell that no spreadsheet takes for a formula."""
    if isinstance(cell, str) and cell.lstrip(" ").startswith(tuple("=+-@\t\r\0")):
        return f"'{cell}"
    return cell


def number_text(cell: Cell) -> str:
    """Return a cell for people: a number has four significant digits, and all before its point."""
    if cell is None or isinstance(cell, str):
        return cell or ""
    # From 999.95 on, four digits round to a whole number. From 1e15 on, a float's last digits mean nothing.
    if isinstance(cell, int) or 999.95 <= abs(cell) < 1e15:
        return f"{cell:,.0f}"
    return f"{cell:#.4g}"


def rough_text(cell: Cell, error: Cell) -> str:
    """Return a number up to the first digit of its standard error."""
    if not (isinstance(cell, float) and isinstance(error, float) and 1e-8 < error < 1e15 and abs(cell) < 1e15):
        return number_text(cell)
    decimals = -math.floor(math.log10(error))
    return f"{round(cell, decimals):z,.{max(decimals, 0)}f}"


def error_of_interval(low: Cell, high: Cell) -> float | None:
    """Return about the standard error behind a 95 % interval; None if an end is not known."""
    return (high - low) / 4 if isinstance(low, float) and isinstance(high, float) else None


def _p_text(cell: Cell) -> str:
    """Return a p-value for people. One of 0 was too small for a float."""
    return "<1e-300" if isinstance(cell, float) and cell == 0 else number_text(cell)


def has_hidden(cells: Iterable[Any]) -> bool:
    """Return whether any of the cells is a hidden number."""
    return any(isinstance(cell, Hidden) for cell in cells)


def shown(count: int) -> Cell:
    """Return the cell for a count over all members. A negative count means that it must be hidden."""
    return HIDDEN if count < 0 else int(count)
