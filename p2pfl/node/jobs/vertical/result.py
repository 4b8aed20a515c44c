"""What a member has after a vertical job: its report, and a model that scores files and single applicants."""

import json
import os
import tempfile
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq

from p2pfl.core.errors import InvalidConfig
from p2pfl.node.disk.store import write_atomic
from p2pfl.node.disk.table_files import Table, write_table
from p2pfl.node.jobs.kind import OwnJob
from p2pfl.node.jobs.vertical import files
from p2pfl.node.jobs.vertical.lookups import Asker
from p2pfl.tables.read_options import ReadOptions, options_of
from p2pfl.tables.table import read_table
from p2pfl.vertical.models import Model, Trees
from p2pfl.vertical.people import ids_of, numbers_of
from p2pfl.vertical.points import points_of
from p2pfl.vertical.report import Report
from p2pfl.vertical.scoring import score
from p2pfl.vertical.terms import VerticalCharter


class Score(NamedTuple):
    """The score of one applicant.

    Attributes:
        value: the predicted number, or the probability of the second class.
        model: `together`, or `alone` for the model on this member's columns.
        note: why the joint model was not used; else empty.
    """

    value: float
    model: str
    note: str


@dataclass(frozen=True)
class VerticalResult:
    """A member's result of a job that is done."""

    _job: OwnJob[VerticalCharter]

    @cached_property
    def report(self) -> Report:
        """The member's report. Its `model_dump()` gives plain data."""
        return files.load_report(self._job.folder)

    @property
    def common_file(self) -> Path | None:
        """The CSV file with the common ids, as this member writes them; None after a count."""
        return path if (path := self._job.folder / files.COMMON).exists() else None

    @cached_property
    def model(self) -> Model:
        """The model with which this member scores.

        Raises:
            InvalidConfig: this member has none.
        """
        if isinstance(model := files.load_model(self._job.folder), Model):
            return model
        terms = self._job.charter.vertical
        if terms.action == "train":
            reason = f"only {terms.holder} scores with it"
        elif terms.action == "transfer":
            reason = "only the partners have models"
        else:
            reason = f"a {terms.action} leaves no model"
        raise InvalidConfig(f"job {self._job.id[:8]}: {reason}")

    def predict(self, rows: Any, tell: Callable[[str], None] = lambda _: None) -> Table:
        """Score people, together with the partners whose peers are up.

        Args:
            rows: a file, a data frame, or a list of mappings, with the id and this member's columns. Ids are text.
            tell: gets lines on how the file was read, and on progress.

        Returns:
            Columns by name: the id; `p_CLASS` or the target's name, NaN if the row cannot be read; and `model` and
            `note` as in `Score`. `pandas.DataFrame` takes them.

        Raises:
            InvalidConfig: a column is missing, ids are damaged, or this member has no model.
        """
        options = options_of(self._job.dataset.data)
        if isinstance(rows, str | os.PathLike):
            return self._predict(Path(rows), options, tell)
        records = rows.to_dict("records") if hasattr(rows, "to_dict") else list(rows)
        names = dict.fromkeys(name for record in records for name in record)
        cells = {str(name): [_as_text(record.get(name)) for record in records] for name in names}
        # Through a file, so that a value means exactly what it meant in training.
        with tempfile.TemporaryDirectory(dir=self._job.folder) as folder:
            path = Path(folder) / "rows.parquet"
            pq.write_table(pa.table({name: pa.array(each, pa.string()) for name, each in cells.items()}), path)
            try:
                return self._predict(path, options.model_copy(update={"decimal": "."}), tell)
            except InvalidConfig as error:
                error.rename(str(path), "the given rows")
                raise

    def predict_one(self, applicant: Mapping[str, Any]) -> Score:
        """Score one person; see `predict`.

        Raises:
            InvalidConfig: also if a value cannot be read.
        """
        *_, values, models, notes = self.predict([applicant]).values()  # The columns of the id come first.
        model, note = str(models[0]), str(notes[0])
        if not model:
            raise InvalidConfig(f"the applicant cannot be scored: {note}")
        return Score(float(values[0]), model, note)

    def export(self, path: Path) -> None:
        """Write this member's part: the label holder's trees for XGBoost, and else a table of points or questions.

        Raises:
            InvalidConfig: this member has none, or the file cannot be written.
        """
        part = files.load_model(self._job.folder) or self.model  # Without a file, `self.model` says why.
        if isinstance(part, Model) and isinstance(part.together, Trees):
            write_atomic(path, json.dumps(part.together.xgboost).encode())
        else:
            write_table(path, points_of(part))

    def _predict(self, path: Path, options: ReadOptions, tell: Callable[[str], None]) -> Table:
        model = self.model
        table = read_table(path, model.columns, options, texts=model.id, every_row=True)
        for note in table.notes:
            tell(f"read: {note}")
        ids, _ = ids_of(path, table, self._job.charter.vertical.keep)
        asker = Asker(self._job, model, os.urandom, tell)
        scores = score(model, numbers_of(table, model.columns), ids, table.problems, asker)
        predicted = f"p_{model.classes[1]}" if model.classes else f"predicted {model.target}"
        answers: Table = {predicted: scores.values, "model": scores.models, "note": scores.notes}
        id_columns = {f"{name} (id)" if name in answers else name: cells for name, cells in table.texts.items()}
        return {**id_columns, **answers}


def _as_text(value: object) -> str | None:
    """Return a value as a cell of a file would have it; None for whatever Python or pandas means by missing."""
    is_nan = isinstance(value, float | np.floating) and np.isnan(value)
    if value is None or is_nan or str(value) in ("<NA>", "NaT"):
        return None
    return str(value)
