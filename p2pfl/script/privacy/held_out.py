"""Counts the rows of `held_out=` for an evaluation with DP. Only the member's own peer gets the exact counts.

Others would see a failure, and the proposer chooses the weights. So each row is computed by itself, and none can raise.
"""

import math
import os
from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from itertools import islice
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from p2pfl.core.errors import InvalidConfig, problem_and_advice
from p2pfl.core.terms.shared import HELD_OUT_CELLS, HELD_OUT_CLASSES
from p2pfl.crypto.masking.gaussian import Integers
from p2pfl.learning.dp_sgd.autograd_check import NotIsolated
from p2pfl.learning.dp_sgd.dataset_gradients import Collate, held_out_units, own_loss
from p2pfl.learning.dp_sgd.held_out_counts import Cells, binary_cells, class_cells, loss_cells
from p2pfl.learning.dp_sgd.isolated_model import Example, IsolatedModel, Loss, in_mode, logits_in, without_traces
from p2pfl.learning.dp_sgd.state_probe import FILLS, HAS_STATE, StateProbe
from p2pfl.learning.loading.task_errors import reason_of
from p2pfl.learning.loading.weights import unwrapped
from p2pfl.learning.nested import Nested, on_tensors, tensors
from p2pfl.learning.seeding import secretly_seeded
from p2pfl.learning.tensors.copies import send
from p2pfl.node.disk.mistakes_file import OUTPUTS_UNCLEAR
from p2pfl.script.privacy.output_probe import SCALES, OutputProbe, Reading, Scale, log_probabilities
from p2pfl.script.privacy.rules import ROWS_NOT_COUNTED
from p2pfl.script.warning import Mistake, warn_of_data

_PROBED_ROWS = 8


class HeldOutRows:
    """`Joined.private` explains the arguments. Raises `InvalidConfig` if one has a wrong type or length."""

    def __init__(
        self,
        model: nn.Module,
        dataset: Any,
        loss: Loss | None,
        persons: Any = None,
        collate: Collate | None = None,
        outputs: Scale | None = None,
    ) -> None:
        if outputs is not None and outputs not in SCALES:
            raise InvalidConfig(f"federation.private: outputs={outputs!r} is unknown; give one of {', '.join(SCALES)}")
        self._model = unwrapped(model)
        self._loss = loss
        self._said = outputs
        self._told_doubts = {""}
        self._examples, self._units, self._has_rows_without_id = held_out_units(dataset, persons, collate)

    def warn_if_unclear(self) -> None:
        """Say now, while that costs no budget, if a possible classifier would give only its loss."""
        doubts = set()
        # `counts` reports a model that fails.
        with suppress(Exception), without_traces(self._model, self._loss), in_mode(self._model, training=False):
            probe = OutputProbe(self._model, self._loss, self._said)
            with secretly_seeded(os.urandom, probe.device):
                doubts = {probe.reading(example).doubt for example in self._first_rows(probe.device)}
        self._tell(doubts)

    def counts(self, clip: float) -> Integers:
        """Return the cells of all rows, or of one row of each person, int64 [HELD_OUT_CELLS]. `clip` limits a loss.

        Raises:
            NotIsolated: the model or the loss keeps state, through which one row could move the cells of all others.
        """
        counts = np.zeros(HELD_OUT_CELLS, np.int64)
        device = next(each.device for each in self._model.parameters() if each.is_floating_point())
        fault = "their id in held_out_persons= is missing" if self._has_rows_without_id else ""
        doubts = set()
        with in_mode(self._model, training=False), secretly_seeded(os.urandom, device):
            probe = OutputProbe(self._model, self._loss, self._said)
            states = {probe.evaluating: self._watch(probe.evaluating, device)}
            for row in self._rows():
                torch.default_generator.manual_seed(int.from_bytes(os.urandom(7)))  # The last row may have seeded it.
                try:
                    example = self._read(row, device)
                    reading = probe.reading(example)
                    if reading.model not in states:
                        states[reading.model] = self._watch(reading.model, device)
                    cells = self._cells(probe, reading, example, clip)
                except (Exception, SystemExit) as error:  # noqa: BLE001 - no row may cancel the evaluation
                    fault = fault or reason_of(error)
                    continue
                doubts.add(reading.doubt)
                counts[list(cells)] += list(cells.values())
            if any(state.has_changed() for state in states.values()):
                raise NotIsolated(HAS_STATE)
        self._tell(doubts)
        if fault:
            warn_of_data(ROWS_NOT_COUNTED.format(reason=fault))
        return counts

    def _tell(self, doubts: set[str]) -> None:
        for doubt in sorted(doubts - self._told_doubts):
            reason, advice = problem_and_advice(doubt)
            problem = f"an evaluation with DP gives only the loss, because {reason}"
            warn_of_data(Mistake(OUTPUTS_UNCLEAR, problem, advice, caller="federation.private"))
        self._told_doubts |= doubts

    def _watch(self, model: IsolatedModel, device: torch.device) -> StateProbe:
        state = StateProbe(model, self._loss or _size_of_outputs, self._first_rows(device), (*FILLS, torch.clone))
        state.warm_up()
        return state

    def _rows(self) -> Tensor:
        return self._units.rows(np.ones(len(self._units), bool))[:, None]

    def _read(self, row: Tensor, device: torch.device) -> Example:
        inputs, targets = on_tensors(lambda tensor: send(tensor, device), self._examples.take(row))
        return inputs, targets

    def _first_rows(self, device: torch.device) -> Iterator[Example]:
        return islice(self._readable(device), _PROBED_ROWS)

    def _readable(self, device: torch.device) -> Iterator[Example]:
        for row in self._rows():
            with suppress(Exception, SystemExit):  # Counting the row reports its fault.
                yield self._read(row, device)

    def _cells(self, probe: OutputProbe, reading: Reading, example: Example, clip: float) -> Cells:
        inputs, targets = example
        if reading.scale is None:
            with reading.model.outputs(inputs) as outputs, torch.no_grad():
                return loss_cells(float((self._loss or own_loss)(outputs, targets)), clip)
        with probe.evaluating.outputs(inputs) as outputs:
            logarithms = log_probabilities(logits_in(outputs), reading.scale).tolist()
        return _cells_of_classes(logarithms, _label(probe, reading.trained, targets))


def _label(probe: OutputProbe, scores: Tensor | None, target: Tensor) -> float:
    """Return a row's class. `scores` are like those that the loss gets. Raises `ValueError` if it skips the label."""
    label = float(target)
    if scores is None:
        return label
    loss_at = partial(probe.loss_at, scores, target)
    if scores.numel() > 1:
        # Ask on equal scores, because the loss may also be NaN for a row that the model is sure of.
        if label in range(scores.numel()) and math.isnan(loss_at(1 / scores.numel(), int(label))):
            raise ValueError("the loss ignores a label")
        return label
    # The label -1 is a class under a margin loss, and marks a missing label under a loss that skips it.
    if label not in (0, 1) and not (label == -1 and loss_at(0, -1) < loss_at(1, -1)):
        raise ValueError("a label is neither 0 nor 1")
    return max(label, 0)


def _size_of_outputs(outputs: Nested, _targets: Nested) -> Tensor:
    """Stand in for the loss in the probe. A classifier can be evaluated without one."""
    return torch.stack([each.float().norm() for each in tensors(outputs)]).sum()


def _cells_of_classes(logarithms: list[float], label: float) -> Cells:
    if len(logarithms) > HELD_OUT_CLASSES:
        raise ValueError(f"the model has more than {HELD_OUT_CLASSES} classes")
    if label not in range(len(logarithms)) or any(map(math.isnan, logarithms)):
        raise ValueError("a label is none of the model's classes, or an output is not a number")
    if len(logarithms) > 2:
        return class_cells(len(logarithms), int(label), logarithms.index(max(logarithms)))
    return binary_cells(logarithms[1] - logarithms[0], is_positive=label == 1)
