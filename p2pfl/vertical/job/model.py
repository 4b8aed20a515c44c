"""Lets a member predict with, measure and export the model of a vertical job, as it does with any other model.

In a vertical job, members have different columns about the same people. What each has depends on its role:

- The *label holder*, who has the target, has a model on its own columns (`alone`) and its side of the joint model
  (`together`). To score with the joint one, it asks the partners.
- A *partner* has a `Part` of the joint model, and no labels.
- In a *transfer*, a job in which the label holder teaches a partner, there is no joint model. The partner ends with a
  model on its own columns, whose `together` is None, and still has no labels.
"""

from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import cached_property
from pathlib import Path

from p2pfl.core.errors import InvalidConfig
from p2pfl.models.importance import Importances
from p2pfl.models.predictions import Predictions, PredictOptions
from p2pfl.models.quality import Measured, Quality
from p2pfl.node.jobs.kind import OwnJob
from p2pfl.tables.read_options import options_of
from p2pfl.vertical.job.files import load_held_out
from p2pfl.vertical.job.quality import importances_on, measured_on, metric_lines, shares_of_part
from p2pfl.vertical.job.quality_rows import RowsToMeasure, rows_of_file
from p2pfl.vertical.job.result import VerticalResult
from p2pfl.vertical.job.scorer import Scorer
from p2pfl.vertical.models import Model, Part
from p2pfl.vertical.terms import VerticalCharter

MAX_SUMMARY_LINES = 10
"""The summary of predictions has a line for each distinct note on the rows, of which there may be many."""


@dataclass(frozen=True)
class VerticalModel:
    """What this member has of the model of a vertical job that is done. It implements `models/model.py`."""

    job: OwnJob[VerticalCharter]

    @cached_property
    def scorer(self) -> Scorer:
        """The object that scores rows. It is cached, so that all requests of a service share its connections."""
        return VerticalResult(self.job).scorer

    def predict(self, file: Path, options: PredictOptions) -> Predictions:
        """Score a table together with the partners, and count the rows by their model and note."""
        if option := options.first_given("keep", "cutoff"):
            raise InvalidConfig(f"{option} does not apply to the model of a vertical job; leave it out")
        table = self.scorer.score_file(
            file, options.tell, read=options.read, deadline=options.deadline, reasons=options.reasons
        )
        summary = []
        outcomes = Counter(zip(table["model"], table["note"], strict=True))
        for (model, note), count in outcomes.most_common(MAX_SUMMARY_LINES):
            line = f"{count:,} scored {model}" if model else f"{count:,} not scored"
            summary.append(f"{line}: {note}" if note else line)
        return Predictions(table, rows=len(table["model"]), summary=tuple(summary))

    def evaluate(self, file: Path | None) -> Measured:
        """Measure on a table with ids and the target, together with the partners; else on the held-out rows."""
        model = self.scorer.model
        if file is not None:
            return measured_on(self.job.member, model, self._rows_of(file), self.scorer.scale)
        report = VerticalResult(self.job).report
        if report.together is None:
            raise InvalidConfig("a transfer holds nobody out; name a table with the target to measure on")
        held_out = load_held_out(self.job.folder, model)
        if held_out is None:  # A job of 0.2.0 has kept only its metrics.
            recorded = tuple(metric_lines(report.alone, report.together))
            return Measured(self.job.member, Quality({}), source=None, lines=recorded)
        return measured_on(self.job.member, model, RowsToMeasure(held_out, "held-out rows"), self.scorer.scale)

    def importance(self, file: Path | None, watch: Callable[[int, int], None]) -> Importances:
        """Return how important each of this member's columns is.

        With labels, that is the column's effect on the metric. Without, it is its share in this member's own score.
        """
        member = self.job.member
        model = VerticalResult(self.job).part  # a `Part` at a partner of a joint model, and else a whole model
        if isinstance(model, Part):
            return self._importance_without_labels(model, file or self._own_table)
        if file is not None:
            return importances_on(member, model, self._rows_of(file), watch)
        if model.together is None:  # a transfer
            return self._importance_without_labels(model, self._own_table)
        held_out = load_held_out(self.job.folder, model)
        if held_out is None:
            raise InvalidConfig("the job has kept no held-out rows; name a table with the ids and the target")
        return importances_on(member, model, RowsToMeasure(held_out, "held-out rows"), watch)

    def _importance_without_labels(self, model: Model | Part, file: Path) -> Importances:
        return shares_of_part(self.job.member, model, file, options_of(self.job.dataset.data))

    @property
    def _own_table(self) -> Path:
        return Path(str(self.job.dataset.data.get("path")))

    def _rows_of(self, file: Path) -> RowsToMeasure:
        rows = rows_of_file(self.scorer, self.job.charter.vertical, file)
        if file.resolve() != self._own_table.resolve():
            return rows
        warning = "this is the table of the training, so the figures are too good; without FILE, held-out rows are used"
        return replace(rows, notes=(*rows.notes, warning))

    def export(self, path: Path) -> list[str]:
        """Write this member's part."""
        VerticalResult(self.job).export(path)
        terms = self.job.charter.vertical
        if terms.action == "train" and terms.model == "scorecard":
            return [f"wrote {path}, in log odds; for points by bin: p2pfl vertical scorecard FOLDER {self.job.id[:8]}"]
        return [f"wrote {path}"]
