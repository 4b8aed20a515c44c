"""Measures a model on held-out rows or on a file, beside the model that the member trained alone."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from pathlib import Path

from p2pfl.learning.metrics import Evaluation, evaluation_of, regression_errors
from p2pfl.models.probabilities import Flags, Scores
from p2pfl.models.table_model import LabelledRows, TableModel


@dataclass(frozen=True)
class Quality:
    """How good a model is.

    Attributes:
        evaluation: the results for a classifier, or the metrics of another model by name.
        scores: for two classes, each example's probability of class 1, float64 [n]; else None.
    """

    evaluation: Evaluation | Mapping[str, float]
    scores: Scores | None = None


@dataclass(frozen=True)
class Measured:
    """A member's model, measured on examples.

    Attributes:
        member: whose model it is.
        model: how good it is.
        source: what the examples are; None if the metrics are those that a job has recorded.
        examples: the number of examples; 0 if it is not known.
        classes: the classes' names, or their numbers; empty if the targets are numbers.
        alone: how good the model is that the member trained alone; None if there is none.
        positive: for two classes, which examples are of class 1, bool [n]; else None.
        left_out: how many rows could not be measured, by the reason.
        notes: how the file was read, where that is not plain, one line each.
        lines: the figures of a vertical model, as they are printed; empty for other models.
        weights: the examples' sample weights, [n]; None if all count alike.
        to_points: turns a vertical scorecard's probabilities into points; else None.
    """

    member: str
    model: Quality
    source: str | None
    examples: int = 0
    classes: tuple[str, ...] = ()
    alone: Quality | None = None
    positive: Flags | None = None
    left_out: Mapping[str, int] = field(default_factory=dict)
    notes: tuple[str, ...] = ()
    lines: tuple[str, ...] = ()
    weights: Scores | None = None
    to_points: Callable[[Scores], Scores] | None = None

    @property
    def evaluation(self) -> Evaluation | Mapping[str, float]:
        """The results of the common model."""
        return self.model.evaluation


def measure(model: TableModel, file: Path | None = None) -> Measured:
    """Measure a model on the rows of a table, or without one on its owner's held-out rows.

    Raises:
        InvalidConfig: the rows cannot be read, or none is usable.
    """
    rows = model.labelled_rows(file)
    notes = rows.notes
    of_alone = None
    if (alone := model.trained_alone()) is not None:
        # A model of another class encodes the same rows in its own way.
        same_rows = rows if isinstance(model, type(alone)) else alone.labelled_rows(file)
        of_alone = _quality(alone, same_rows)
        if file is None:
            notes = tuple(dict.fromkeys((*notes, *same_rows.notes)))
    return Measured(
        member=model.owner,
        model=_quality(model, rows),
        source=rows.source,
        examples=rows.inputs.rows,
        classes=model.classes,
        alone=of_alone,
        positive=rows.targets == 1 if len(model.classes) == 2 else None,
        left_out=rows.left_out,
        notes=notes,
    )


def _quality(model: TableModel, rows: LabelledRows) -> Quality:
    outputs = model.predict(rows.inputs)
    if not model.classes:
        return Quality(regression_errors(outputs, rows.targets))
    evaluation = evaluation_of(outputs.argmax(1), outputs, rows.targets.astype(int))
    return Quality(evaluation, outputs[:, 1] if len(model.classes) == 2 else None)
