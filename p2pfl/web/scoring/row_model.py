"""`RowModel` scores rows that a program hands over as dicts, instead of a file. `p2pfl score` serves one over HTTP.

It wraps one of two kinds of model. A `TableModel` is complete on this machine. A *vertical* model was trained by
members that have different columns about the same people, so scoring a row means asking those *partners* for their
parts. Both use the code of `p2pfl predict`, and so give the same scores as that command.

On request, each score comes with *reasons*: the columns that did most to bring it about.
"""

import math
import threading
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np

from p2pfl.core.errors import InvalidConfig
from p2pfl.core.table_terms import ColumnTerms
from p2pfl.models.cutoffs import choose_cutoff
from p2pfl.models.deadline import Deadline
from p2pfl.models.model import Model, TableModelAdapter
from p2pfl.models.predictions import Predictions, PredictOptions, predict_file
from p2pfl.models.table_model import TableModel
from p2pfl.node.disk.table_files import Column
from p2pfl.tables.expressions import sources_of
from p2pfl.tables.files.given_rows import GIVEN_ROWS, Records, decimal_points
from p2pfl.tables.read_options import ReadOptions
from p2pfl.vertical.job.model import VerticalModel
from p2pfl.vertical.job.scorer import Scorer

Row = Mapping[str, str | None]
"""Cells by column, as a file would have them. None is a missing value."""
Fields = dict[str, ColumnTerms | None]
"""The columns that each row must have, with their types and ranges. None for a column that the model does not read
directly: an id, or one from which its inputs are computed."""


@dataclass(frozen=True)
class Unreadable:
    """Stands in place of a row or a value that a request has in a wrong form."""

    problem: str


@dataclass(frozen=True)
class ScoredRows:
    """The result for some rows.

    Attributes:
        rows: for each, the columns of `p2pfl predict` with None for NaN, and `problem`: why it has no score, or empty.
        messages: the lines that `p2pfl predict` prints beside them, such as on how values were read.
    """

    rows: list[dict[str, Any]]
    messages: list[str]


Predict = Callable[[Records, int, Deadline | None], Predictions]
"""Scores rows. Its other arguments are the number of reasons for each, and the deadline for the partners' answers."""


@dataclass(frozen=True)
class RowModel:
    """A model that scores rows. Several threads may use it at once. `row_model_of` makes one.

    Attributes:
        predict: scores rows that have all `fields`.
        fields: what it reads.
        classes: the names of its classes; empty if it predicts a number.
        scorer: of a vertical model, for its partners and its monitoring; else None.
    """

    predict: Predict
    fields: Fields
    classes: tuple[str, ...]
    scorer: Scorer | None = None

    def score(self, rows: Sequence[Row | Unreadable], reasons: int = 0, deadline: Deadline | None = None) -> ScoredRows:
        """Score rows. One that lacks a column is not scored, so that a misspelled name is not read as a missing value.

        Raises:
            InvalidConfig: no row can be read, or the model gives no reasons.
        """
        results: dict[int, dict[str, Any]] = {}
        records = {}
        for place, row in enumerate(rows):
            if isinstance(row, Unreadable):
                results[place] = {"problem": row.problem}
            elif problem := self._absent_fields(row):
                results[place] = {"problem": problem}
            else:
                records[place] = {name: row[name] for name in self.fields}
        scored = self._scored(list(records.values()), reasons, deadline) if records else ScoredRows([], [])
        if scored.rows and all(row.keys() == {"problem"} for row in scored.rows):
            raise InvalidConfig(scored.rows[0]["problem"])
        results.update(zip(records, scored.rows, strict=True))
        return ScoredRows([results[place] for place in range(len(rows))], scored.messages)

    def _scored(self, records: Records, reasons: int, deadline: Deadline | None) -> ScoredRows:
        """Score complete rows. One cell can make the reader refuse a column, so refused rows are tried in halves."""
        try:
            predictions = self.predict(records, reasons, deadline)
        except InvalidConfig as error:
            if not str(error).startswith(str(GIVEN_ROWS)):  # It is not the reader's, so partners may have been asked.
                raise
            if len(records) == 1:
                return ScoredRows([{"problem": str(error)}], [])
            half = len(records) // 2
            first, second = (self._scored(part, reasons, deadline) for part in (records[:half], records[half:]))
            return ScoredRows(first.rows + second.rows, list(dict.fromkeys(first.messages + second.messages)))
        columns = dict(predictions.table)
        columns.setdefault("problem", [""] * len(records))
        cells = zip(*map(_plain_cells, columns.values()), strict=True)
        return ScoredRows([dict(zip(columns, row, strict=True)) for row in cells], list(predictions.notes))

    def _absent_fields(self, row: Row) -> str:
        """Return the problem of a row that lacks fields; empty if it has all."""
        absent = [name for name in self.fields if name not in row]
        if not absent:
            return ""
        more = f" (and {len(absent) - 1} more)" if len(absent) > 1 else ""
        return f"there is no column {absent[0]!r}{more}; add it, with null if its value is missing"


def row_model_of(model: Model, cutoff: str | None = None) -> RowModel:
    """Return what `open_model` has returned as a `RowModel`. `cutoff` is as for `p2pfl predict`.

    Raises:
        InvalidConfig: the model reads no table, this member does not score with it, or the cut-off does not fit.
    """
    if isinstance(model, VerticalModel):
        if cutoff is not None:
            raise InvalidConfig("--cutoff does not apply to the model of a vertical job; leave it out")
        return _of_vertical_model(model.scorer)
    if isinstance(model, TableModelAdapter):
        return _of_table_model(model.model, cutoff)
    raise InvalidConfig("this model reads no table, and so cannot score rows; use `p2pfl predict` or `p2pfl export`")


def _of_vertical_model(scorer: Scorer) -> RowModel:
    read = decimal_points(scorer.options)  # Programs write 1.5, even if the member's files have 1,5.

    def predict(records: Records, reasons: int, deadline: Deadline | None) -> Predictions:
        lines: list[str] = []
        table = scorer.score_file(
            GIVEN_ROWS, lines.append, read=read, deadline=deadline, reasons=reasons, given=records
        )
        # The column "model" names the model that scored a row. If it is empty, the column "note" says why.
        problems = ["" if model else note for model, note in zip(table["model"], table["note"], strict=True)]
        return Predictions({**table, "problem": problems}, len(records), notes=tuple(lines))

    model = scorer.model
    id_columns: Fields = dict.fromkeys(model.id)
    fields = _fields({**id_columns, **model.columns}, scorer.options)
    return RowModel(predict, fields, model.classes, scorer)


def _of_table_model(model: TableModel, cutoff: str | None) -> RowModel:
    read = decimal_points(model.options)
    # The cut-off between the classes may be given as a rule, which is evaluated on held-out rows. Turn it into a number
    # once, and not for each request.
    fixed_cutoff = None if cutoff is None else repr(choose_cutoff(cutoff, model).value)
    lock = threading.Lock()  # Predicting switches a torch module's mode, so only one thread may do it at a time.

    def predict(records: Records, reasons: int, _: Deadline | None) -> Predictions:
        options = PredictOptions(cutoff=fixed_cutoff, reasons=reasons, read=read)
        with lock:
            return predict_file(model, GIVEN_ROWS, options, records)

    return RowModel(predict, _fields(dict(model.columns), model.options), model.classes)


def _fields(columns: Fields, options: ReadOptions) -> Fields:
    """Return the model's columns, with each that `options.derive` computes replaced by those it is computed from."""
    return {name: columns.get(name) for name in sources_of(columns, options.derive)}


def _plain_cells(column: Column) -> Sequence[Any]:
    """Return a column as values that JSON can hold, with None for NaN and infinity."""
    if isinstance(column, np.ndarray):
        return [value if math.isfinite(value) else None for value in column.tolist()]
    return column
