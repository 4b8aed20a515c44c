"""The answers of a run's model for the rows of a file, with ids, reasons, and why a row has no answer."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from operator import itemgetter
from pathlib import Path

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from p2pfl.core.errors import InvalidConfig
from p2pfl.learning.evaluation import are_classes, forward, predict
from p2pfl.learning.nested import as_tensors, on_tensors, tensors
from p2pfl.learning.task import LoopTask, Task, blame
from p2pfl.models.cutoffs import Cutoff
from p2pfl.models.reasons import Reasons
from p2pfl.report.table_files import Table
from p2pfl.report.trained_model import TrainedModel
from p2pfl.tables.input_layout import to_inputs
from p2pfl.tables.read_options import options_of, with_answers
from p2pfl.tables.table import read_table

Answers = dict[str, list[str] | NDArray[np.float64]]
"""Columns of a result by name: texts, or numbers."""
MAX_NUMBERS = 1000
"""The most numbers that a model may give for each row of a table."""


@dataclass(frozen=True)
class Predictions:
    """A model's answers for the rows of a file.

    Attributes:
        table: the columns of the result: those kept from the file, such as ids; the label and each class's probability,
            or the number that the model gives; the reasons, if they were asked for; and `problem`, if a row could not
            be scored.
        rows: the number of rows.
        problems: how many could not be scored.
        notes: how the file was read, where that is not plain, one line each.
    """

    table: Table
    rows: int
    problems: int
    notes: tuple[str, ...]


def predict_file(
    trained: TrainedModel,
    data: Path,
    keep: Sequence[str] = (),
    cutoff: Cutoff | None = None,
    reasons: Reasons | None = None,
    read: Sequence[str] = (),
) -> Predictions:
    """Score the rows of a file.

    Args:
        trained: the model.
        data: the file, as the task reads it.
        keep: the columns of a table to copy into the result. By default these are all that the charter does not name.
        cutoff: from which probability a row counts as class 1; by default the most probable class is the label.
        reasons: explains each score; None for no reasons.
        read: how to read a table, beyond what the member's `peer.toml` says; see `with_answers`.

    Raises:
        InvalidConfig: the file cannot be read, lacks a column, or does not fit the task.
    """
    inputs, problems, kept, notes = _read(trained, data, keep, read)
    count = len(next(tensors(inputs)))
    sound = np.array([row not in problems for row in range(count)], np.bool_)
    answers = _answers(trained, on_tensors(itemgetter(torch.from_numpy(sound)), inputs), cutoff, reasons)
    return predictions_of(answers, count, problems, kept, notes)


def predictions_of(
    answers: Answers, count: int, problems: Mapping[int, str], kept: Mapping[str, list[str]], notes: tuple[str, ...]
) -> Predictions:
    """Return the result for `count` rows, given the answers for those without `problems`."""
    answers = _spread(answers, np.array([row not in problems for row in range(count)], np.bool_))
    if problems:
        answers["problem"] = [problems.get(row, "") for row in range(count)]
    ids = {f"{name} (in the file)" if name in answers else name: cells for name, cells in kept.items()}
    return Predictions({**ids, **answers}, count, len(problems), notes)


def _read(
    trained: TrainedModel, data: Path, keep: Sequence[str], read: Sequence[str]
) -> tuple[Tensor, dict[int, str], dict[str, list[str]], tuple[str, ...]]:
    """Return the model's inputs, why rows have none, the columns to keep, and notes on how the file was read."""
    if trained.table is None:
        if keep or read:
            raise InvalidConfig(f"--{'keep' if keep else 'read'}: is for tables; this task reads another kind of file")
        with blame(trained.task, "read_inputs"):
            return as_tensors(trained.task.read_inputs(data)), {}, {}, ()
    options = with_answers(options_of(trained.peer.home.data), read)
    table = read_table(data, trained.table.columns, options, texts=keep or None, every_row=True)
    kept = {name: cells for name, cells in table.texts.items() if keep or name != trained.table.target.column}
    return torch.from_numpy(to_inputs(table)), dict(table.problems), kept, table.notes


def _answers(trained: TrainedModel, inputs: Tensor, cutoff: Cutoff | None, reasons: Reasons | None) -> Answers:
    """Return the model's answers for inputs [n, ...], and the reasons for them."""
    with blame(trained.task, "model"):
        first = forward(trained.model, on_tensors(itemgetter(slice(1)), inputs))
    if first.ndim > 1 and not _gives_classes(trained, first):
        return _numbers(trained, inputs, first[0].numel())
    if first.ndim == 1:
        answers: Answers = {"prediction": forward(trained.model, inputs).double().numpy()}
        return answers if reasons is None else answers | reasons.explain(inputs)
    labels, probabilities = predict(trained.task, trained.model, inputs)
    if cutoff is not None:
        labels = (probabilities[:, 1] >= cutoff.value).astype(np.int64)
    names = trained.class_names(probabilities.shape[1])
    answers = {"label": [names[label] for label in labels.tolist()]}
    answers |= {f"p({name})": probabilities[:, place] for place, name in enumerate(names)}
    return answers if reasons is None else answers | reasons.explain(inputs, torch.from_numpy(labels))


def _gives_classes(trained: TrainedModel, outputs: Tensor) -> bool:
    """Return whether outputs [1, ...] are scores of classes. With a loss of its own, a task's examples show it."""
    if isinstance(trained.task, LoopTask):  # only it knows its loss
        return bool(trained.task.classes)
    if type(trained.task).loss is Task.loss or trained.table is not None:
        return True
    try:
        targets = trained.data().test.targets
    except InvalidConfig:  # the data is not on this machine
        return outputs.ndim == 2
    return are_classes(outputs, targets)


def _numbers(trained: TrainedModel, inputs: Tensor, count: int) -> Answers:
    """Return each of a model's numbers in a column of its own."""
    if count > MAX_NUMBERS:
        raise InvalidConfig(
            f"{type(trained.task).__name__}.model gives {count} numbers for each input, too many for a table; "
            "p2pfl export writes the model for use in Python"
        )
    columns = forward(trained.model, inputs).flatten(1).double().numpy().T
    return {f"output {place}": column for place, column in enumerate(columns)}


def _spread(answers: Answers, sound: NDArray[np.bool_]) -> Answers:
    """Return columns of the sound rows as columns of all rows, with empty cells in the others."""
    spread: Answers = {}
    places = np.flatnonzero(sound).tolist()
    for name, column in answers.items():
        if isinstance(column, np.ndarray):
            numbers = np.full(len(sound), np.nan)
            numbers[sound] = column
            spread[name] = numbers
        else:
            cells = [""] * len(sound)
            for place, cell in zip(places, column, strict=True):
                cells[place] = cell
            spread[name] = cells
    return spread
