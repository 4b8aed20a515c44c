"""Measures a run's model on held-out data or on a file, beside the model that the member trained alone."""

from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import torch
from torch import nn

from p2pfl.core.errors import InvalidConfig
from p2pfl.learning.evaluation import Evaluation, measure, predict, score
from p2pfl.learning.task import Data, Examples, LoopTask
from p2pfl.learning.trainers.trainer import Trainer
from p2pfl.learning.vector import flatten, share_the_rest
from p2pfl.models.own_model import load_own_model
from p2pfl.models.probabilities import Flags, Scores
from p2pfl.report.trained_model import TrainedModel, open_model
from p2pfl.tables.input_layout import to_inputs
from p2pfl.tables.read_options import options_of
from p2pfl.tables.table import read_table, target_column


@dataclass(frozen=True)
class Quality:
    """How good a model is.

    Attributes:
        evaluation: the results for a classifier, or the task's metrics for another model.
        scores: for two classes, each example's probability of class 1, float64 [n]; else None.
    """

    evaluation: Evaluation | Mapping[str, float]
    scores: Scores | None = None


@dataclass(frozen=True)
class FileExamples:
    """What a file gives to measure a model on.

    Attributes:
        examples: the rows that can be measured.
        left_out: how many others there are, by the reason.
        notes: how the file was read, where that is not plain, one line each.
    """

    examples: Examples
    left_out: Mapping[str, int]
    notes: tuple[str, ...]


@dataclass(frozen=True)
class Measured:
    """A member's model, measured on examples.

    Attributes:
        member: whose model it is.
        classes: the classes' names, or their numbers; empty if the targets are numbers.
        model: how good it is.
        alone: the same for the model that the member trained alone; None if there is none.
        examples: number of examples.
        positive: for two classes, which examples are of class 1, bool [n]; else None.
        source: what the examples are.
        left_out: how many rows could not be measured, by the reason.
        notes: how the file was read, where that is not plain, one line each.
    """

    member: str
    classes: tuple[str, ...]
    model: Quality
    alone: Quality | None
    examples: int
    positive: Flags | None
    source: str
    left_out: Mapping[str, int]
    notes: tuple[str, ...]

    @property
    def evaluation(self) -> Evaluation | Mapping[str, float]:
        """The results of the run's model."""
        return self.model.evaluation


def evaluate_run(path: Path, member: str | None, data: Path | None = None) -> Measured:
    """Measure a run's model on its task's held-out examples, or on the rows of a table.

    Raises:
        InvalidConfig: there is no such run or model, or the data cannot be read.
    """
    trained = open_model(path, member)
    file, source = examples_of(trained, data), "held-out examples" if data is None else f"rows of {data}"
    examples = file.examples
    own = load_own_model(trained)
    model = _quality(trained, trained.model, examples)
    alone = None if own is None else _quality(trained, own, examples)
    classes: tuple[str, ...] = ()
    if isinstance(model.evaluation, Evaluation):
        classes = trained.class_names(len(model.evaluation.confusion))
    positive = None if model.scores is None else examples.targets.numpy() == 1
    return Measured(
        trained.peer.name, classes, model, alone, len(examples), positive, source, file.left_out, file.notes
    )


def _quality(trained: TrainedModel, model: nn.Module, examples: Examples) -> Quality:
    if isinstance(trained.task, LoopTask):
        return Quality(figures_of(trained, model, examples))
    measured = measure(trained.task, model, examples)
    if not isinstance(measured, Evaluation) or len(measured.confusion) != 2:
        return Quality(measured)
    return Quality(measured, predict(trained.task, model, examples)[1][:, 1])


def figures_of(trained: TrainedModel, model: nn.Module, examples: Examples) -> dict[str, float]:
    """Return the loss and the metrics of a model by name, and the AUC of a classifier with two classes."""
    task, terms = trained.task, trained.run.charter.training
    if isinstance(task, LoopTask):
        data = Data(examples, examples)
        meter = Trainer(task, data, local_steps=terms.local_steps, batch_size=terms.batch_size, clip_norm=0.0, seed=0)
        share_the_rest(model, meter.model)
        return meter.evaluate(flatten(model))
    figures, measured = score(task, model, examples), measure(task, model, examples)
    if isinstance(measured, Evaluation) and len(measured.confusion) == 2 and not np.isnan(measured.auc):
        figures["auc"] = measured.auc
    return figures


def examples_of(trained: TrainedModel, data: Path | None) -> FileExamples:
    """Return the rows of a table, or without one the member's held-out examples.

    Raises:
        InvalidConfig: see `read_examples`.
    """
    if data is not None:
        return read_examples(trained, data)
    held = trained.data()
    return FileExamples(held.test, {}, held.notes)


def read_examples(trained: TrainedModel, data: Path) -> FileExamples:
    """Read the rows of a table that have a target and that the charter accepts.

    Raises:
        InvalidConfig: the model does not read a table; or the file cannot be read, lacks a column, or has no such row.
    """
    terms = trained.table
    if terms is None:
        raise InvalidConfig(f"{data}: this task reads no table; leave out the file to measure on held-out examples")
    target = terms.target.column
    columns = {**terms.columns, target: target_column(terms.target)}
    table = read_table(data, columns, options_of(trained.peer.home.data), every_row=True)
    if len(table.problems) == len(table):
        raise InvalidConfig(f"{data}: no row can be measured; the first: {table.problems[0]}")
    sound = table.take(np.delete(np.arange(len(table)), list(table.problems))) if table.problems else table
    targets = sound[target].values.astype(np.float32 if terms.target.classes is None else np.int64)
    examples = Examples(torch.from_numpy(to_inputs(sound, target)), torch.from_numpy(targets))
    return FileExamples(examples, dict(Counter(table.problems.values()).most_common()), table.notes)
