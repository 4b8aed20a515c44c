"""The Python interface to a member's result of a vertical job: its report, and scoring with its model.

In a *vertical* job, members have different columns about the same people. The job may only count or match these people,
or train a joint model. Then no member has the whole model. The *label holder*, which has the target column, stores a
`Model`, and scores people by asking the others. Each of those *partners* stores a `Part` for its own columns.
"""

import json
import os
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Any

from p2pfl.core.errors import InvalidConfig
from p2pfl.models.deadline import Deadline
from p2pfl.node.disk.store import write_atomic
from p2pfl.node.disk.table_files import Table
from p2pfl.node.jobs.kind import OwnJob
from p2pfl.studies.boosting.xgboost_file import exported, file_content
from p2pfl.tables.files.given_rows import GIVEN_ROWS, decimal_points
from p2pfl.vertical.inference.reasons import Reason
from p2pfl.vertical.job import files
from p2pfl.vertical.job.scorer import Scorer
from p2pfl.vertical.linear.card import Card, card_alone, card_of
from p2pfl.vertical.models import Model, Part
from p2pfl.vertical.points import points_of
from p2pfl.vertical.report import Report
from p2pfl.vertical.terms import VerticalCharter
from p2pfl.vertical.tree_models import SharedTrees, Trees

KNOWN_ENDINGS = (".csv", ".xlsx", ".xls", ".parquet", ".json", ".onnx", ".safetensors", ".pt", ".pkl", ".pmml", ".ubj")
"""File endings that imply a format. `export` refuses those that it cannot write, and accepts any unknown one."""


@dataclass(frozen=True)
class Score:
    """The score of one applicant.

    Attributes:
        value: the predicted number, or the probability of the class `positive`.
        model: `together`, or `alone` for the model on this member's columns.
        note: why the joint model was not used, and which values were not taken as they are; else empty.
        positive: the class whose probability `value` is; None for a number.
        points: the score on a scorecard's scale; None for other models.
        reasons: the columns and partners that speak most for that class, as many as were asked for.
    """

    value: float
    model: str
    note: str
    positive: str | None = None
    points: float | None = None
    reasons: tuple[Reason, ...] = ()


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
        """The CSV file with the ids that the members have in common; None if the job has only counted them."""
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

    @cached_property
    def scorer(self) -> Scorer:
        """What scores with `model`."""
        return Scorer(self._job, self.model)

    def predict(
        self,
        rows: Any,
        tell: Callable[[str], None] = lambda _: None,
        *,
        deadline: float | None = None,
        reasons: int = 0,
    ) -> Table:
        """Score people, together with the partners whose peers are up.

        Args:
            rows: a file, a data frame, or a list of mappings, with the id and this member's columns. Ids are text.
            tell: gets lines on how the rows were read, on whether they differ from the training, and on progress.
            deadline: the seconds after which the rows are scored alone, if a partner has not answered. By default a
                partner may be silent for a minute, and may take hours to prepare.
            reasons: how many reasons each row gets.

        Returns:
            Columns by name, which `pandas.DataFrame` takes: the id; `p(CLASS)` for each class or `prediction`, NaN if
            the row cannot be read; and `model` and `note` as in `Score`. A scorecard adds `points`. Reasons are
            `reason 1`, `effect 1`, for a scorecard `points lost 1`, and so on.

        Raises:
            InvalidConfig: a column is missing, all ids are damaged, or this member has no model.
        """
        scorer = self.scorer
        end = None if deadline is None else Deadline.after(deadline)
        if isinstance(rows, str | os.PathLike):
            return scorer.score_file(Path(rows), tell, deadline=end, reasons=reasons)
        records = rows.to_dict("records") if hasattr(rows, "to_dict") else list(rows)
        # Rows in memory are read like a file, which messages call `GIVEN_ROWS`. Their numbers have decimal points, even
        # if the member's files have commas.
        read = decimal_points(scorer.options)
        return scorer.score_file(GIVEN_ROWS, tell, read=read, deadline=end, reasons=reasons, given=records)

    def predict_one(
        self,
        applicant: Mapping[str, Any],
        tell: Callable[[str], None] = lambda _: None,
        *,
        deadline: float | None = None,
        reasons: int = 0,
    ) -> Score:
        """Score one person; see `predict`.

        Raises:
            InvalidConfig: also if a value cannot be read.
        """
        table = self.predict([applicant], tell, deadline=deadline, reasons=reasons)
        row = {name: cells[0] for name, cells in table.items()}
        if not row["model"]:
            raise InvalidConfig(f"the applicant cannot be scored: {row['note']}")
        ranks = [rank for rank in range(1, reasons + 1) if row.get(f"reason {rank}")]  # A row may have fewer reasons.
        return Score(
            float(row[self.scorer.predicted_column]),
            str(row["model"]),
            str(row["note"]),
            positive=self.model.classes[1] if self.model.classes else None,
            points=None if self.scorer.scale is None else float(row["points"]),
            reasons=tuple(Reason(str(row[f"reason {rank}"]), float(row[f"effect {rank}"])) for rank in ranks),
        )

    @cached_property
    def part(self) -> Model | Part:
        """What this member has of the model: the label holder's `Model`, or a partner's `Part`.

        Raises:
            InvalidConfig: this member has nothing.
        """
        return files.load_model(self._job.folder) or self.model  # Without a file, `self.model` raises the error.

    def scorecard(self, *, alone: bool = False) -> Card:
        """Return this member's part of a scorecard: the points of each bin of its columns.

        Args:
            alone: return the label holder's own card instead, which scores people whom a partner does not know.

        Raises:
            InvalidConfig: the job's model is no scorecard for two classes, or a partner asks for `alone`.
        """
        terms = self._job.charter.vertical
        card = card_alone(self.model, terms) if alone else card_of(self.part, terms)
        if card is None:
            raise InvalidConfig(
                f"job {self._job.id[:8]}: its model is no scorecard for two classes; `p2pfl export` writes this "
                "member's part of it"
            )
        return card

    def export(self, path: Path) -> None:
        """Write this member's part of the model for other programs.

        The label holder's trees become a file for XGBoost. Any other part becomes a table: of the points that a linear
        model gives for each column, or of the trees' splits on a partner's columns.

        Raises:
            InvalidConfig: this member has none, the leaves of its trees are shared, the file's ending names another
                format, or it cannot be written.
        """
        part = self.part
        if isinstance(part, Model) and isinstance(part.together, SharedTrees):
            raise InvalidConfig(
                f"job {self._job.id[:8]}: the leaves of its trees are secret shares, which mean nothing without the "
                "partners; score with `p2pfl predict` or `p2pfl score`, or train again with each partner's "
                "--consent trees"
            )
        if isinstance(part, Model) and isinstance(part.together, Trees):
            _verify_ending(path, (".json",))
            write_atomic(path, _xgboost_file(part, part.together))
        else:
            _verify_ending(path, (".csv", ".xlsx", ".parquet"))
            files.write_for_spreadsheets(path, points_of(part))


def _xgboost_file(model: Model, trees: Trees) -> bytes:
    """Return the joint trees for XGBoost. Their attribute `p2pfl` says how columns are read, and what is predicted."""
    about = model.model_dump(mode="json", include={"columns", "target", "classes", "widths"}, exclude_none=True)
    learner = trees.xgboost["learner"] | {"attributes": {"p2pfl": json.dumps(about)}}
    return file_content(exported(trees.xgboost | {"learner": learner}, model.columns))


def _verify_ending(path: Path, endings: tuple[str, ...]) -> None:
    """Refuse a name that promises another format than the file would have."""
    ending = path.suffix.lower()
    if ending in KNOWN_ENDINGS and ending not in endings:
        raise InvalidConfig(
            f"{path}: a member has only its part of a vertical model, and this one cannot be written as {ending}; "
            f"name a file that ends in {' or '.join(endings)}"
        )
