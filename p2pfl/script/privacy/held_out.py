"""Counts the rows of `held_out=` for an evaluation with DP. Only the member's own peer gets the exact counts.

Others would see a failure, and the proposer chooses the weights. So each row is computed by itself, and none can raise.
"""

import math
import os
from collections.abc import Iterator, Mapping
from contextlib import suppress
from functools import partial
from itertools import islice
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from p2pfl.core.terms.shared import HELD_OUT_CELLS, HELD_OUT_CLASSES
from p2pfl.crypto.masking.gaussian import Integers
from p2pfl.learning.dp_sgd.autograd_check import NotIsolated
from p2pfl.learning.dp_sgd.dataset_gradients import Collate, held_out_units, own_loss
from p2pfl.learning.dp_sgd.held_out_counts import Cells, binary_cells, class_cells, loss_cells
from p2pfl.learning.dp_sgd.isolated_model import Example, IsolatedModel, Loss, in_mode
from p2pfl.learning.dp_sgd.state_probe import FILLS, HAS_STATE, StateProbe
from p2pfl.learning.loading.task_errors import reason_of
from p2pfl.learning.loading.weights import unwrapped
from p2pfl.learning.nested import Nested, on_tensors, tensors
from p2pfl.learning.seeding import secretly_seeded
from p2pfl.learning.tensors.copies import send
from p2pfl.script.privacy.rules import ROWS_NOT_COUNTED, warn_of_data

_PROBED_ROWS = 8


class HeldOutRows:
    """`Joined.private` explains the arguments. Raises `InvalidConfig` if one has a wrong type or length."""

    def __init__(
        self, model: nn.Module, dataset: Any, loss: Loss | None, persons: Any = None, collate: Collate | None = None
    ) -> None:
        self._model = unwrapped(model)
        self._loss = loss
        self._examples, self._units, self._has_rows_without_id = held_out_units(dataset, persons, collate)

    def counts(self, clip: float) -> Integers:
        """Return the cells of all rows, or of one row of each person, int64 [HELD_OUT_CELLS]. `clip` limits a loss.

        Raises:
            NotIsolated: the model or the loss keeps state, through which one row could move the cells of all others.
        """
        counts = np.zeros(HELD_OUT_CELLS, np.int64)
        parameters = [each for each in self._model.parameters() if each.is_floating_point()]
        device = parameters[0].device
        fault = "their id in held_out_persons= is missing" if self._has_rows_without_id else ""
        with in_mode(self._model, training=False), secretly_seeded(os.urandom, device):
            model = IsolatedModel(self._model, parameters, self._loss or own_loss)
            rows = self._units.rows(np.ones(len(self._units), bool))[:, None]
            examples = islice(self._readable(rows, device), _PROBED_ROWS)
            probe = StateProbe(model, self._loss or _size_of_outputs, examples, (*FILLS, torch.clone))
            probe.warm_up()
            for row in rows:
                torch.default_generator.manual_seed(int.from_bytes(os.urandom(7)))  # The last row may have seeded it.
                try:
                    inputs, targets = self._read(row, device)
                    with model.outputs(inputs) as outputs, torch.no_grad():
                        cells = self._cells(outputs, targets, clip)
                except (Exception, SystemExit) as error:  # noqa: BLE001 - no row may cancel the evaluation
                    fault = fault or reason_of(error)
                    continue
                counts[list(cells)] += list(cells.values())
            if probe.has_changed():
                raise NotIsolated(HAS_STATE)
        if fault:
            warn_of_data(ROWS_NOT_COUNTED.format(reason=fault))
        return counts

    def _read(self, row: Tensor, device: torch.device) -> Example:
        inputs, targets = on_tensors(lambda tensor: send(tensor, device), self._examples.take(row))
        return inputs, targets

    def _readable(self, rows: Tensor, device: torch.device) -> Iterator[Example]:
        for row in rows:
            with suppress(Exception, SystemExit):  # Counting the row reports its fault.
                yield self._read(row, device)

    def _cells(self, outputs: Nested, targets: Nested, clip: float) -> Cells:
        scores = outputs.get("logits") if isinstance(outputs, Mapping) else getattr(outputs, "logits", outputs)
        if isinstance(scores, Tensor) and isinstance(targets, Tensor) and targets.numel() == 1:
            may_be_class = 2 <= scores.numel() <= HELD_OUT_CLASSES and not targets.is_floating_point()
            if may_be_class and (scores is not outputs or self._scores_classes(scores, targets)):
                if scores is outputs and self._is_ignored(scores, targets):
                    raise ValueError("the loss ignores a label")
                return _cells_of_classes(scores.flatten().tolist(), int(targets), torch.finfo(scores.dtype).eps)
            if scores is outputs and scores.numel() == 1 and (logit := self._logit(scores, targets)) is not None:
                # The label -1 is a class under a margin loss, and marks a missing label under a loss that skips it.
                loss_at = partial(self._loss_at, scores, targets)
                if float(targets) not in (0, 1) and not (float(targets) == -1 and loss_at(0, -1) < loss_at(1, -1)):
                    raise ValueError("a label is neither 0 nor 1")
                return binary_cells(logit, is_positive=float(targets) > 0.5)
        return loss_cells(float((self._loss or own_loss)(outputs, targets)), clip)

    def _loss_at(self, output: Tensor, target: Tensor, value: float | Tensor, label: int) -> float:
        return float((self._loss or own_loss)(torch.zeros_like(output) + value, torch.full_like(target, label)))

    def _is_ignored(self, output: Tensor, target: Tensor) -> bool:
        """Ask the loss on equal scores, because it may also be NaN for a row that the model is sure of."""
        return self._loss is not None and math.isnan(self._loss_at(output, target, 1 / output.numel(), int(target)))

    def _scores_classes(self, output: Tensor, target: Tensor) -> bool:
        """Return whether the loss favors the output at a label's index. Quantiles of a count have the same shapes."""
        if self._loss is None:
            return True
        last = output.numel() - 1
        peaks = torch.full((last + 1, last + 1), 0.1 / last).fill_diagonal_(0.9).to(output).reshape(-1, *output.shape)
        loss_at = partial(self._loss_at, output, target)
        try:
            gains = [loss_at(peaks[last - label], label) - loss_at(peaks[label], label) for label in (0, last)]
        except (IndexError, RuntimeError, ValueError):  # The labels may begin at 1.
            return False
        # A class that the loss ignores, or gives no weight, has a mean loss of NaN.
        return any(gain > 0 for gain in gains) and not any(gain <= 0 for gain in gains)

    def _logit(self, output: Tensor, target: Tensor) -> float | None:
        """Return a single output as a logit; None if it predicts a number. The loss tells, also inside a lambda."""
        if self._loss is None:
            return None
        loss_at = partial(self._loss_at, output, target)
        # The loss of a probability has a pole at each end. Ask that first, since it raises beyond them.
        if loss_at(0, 1) > 1.5 * loss_at(0.01, 1) > 0 and loss_at(1, 0) > 1.5 * loss_at(0.99, 0):
            return _logit_of(float(output))
        # Only the loss of a logit goes on falling beyond the label.
        return float(output) if loss_at(2, 1) < loss_at(1, 1) and loss_at(-1, 0) <= loss_at(0, 0) else None


def _size_of_outputs(outputs: Nested, _targets: Nested) -> Tensor:
    """Stand in for the loss in the probe. A classifier can be evaluated without one."""
    return torch.stack([each.float().norm() for each in tensors(outputs)]).sum()


def _cells_of_classes(scores: list[float], label: int, precision: float) -> Cells:
    if not 0 <= label < len(scores) or any(map(math.isnan, scores)):
        raise ValueError("a label is none of the model's classes, or an output is not a number")
    if len(scores) > 2:
        return class_cells(len(scores), label, scores.index(max(scores)))
    is_softmax = min(scores) >= 0 and math.isclose(sum(scores), 1, abs_tol=max(1e-6, precision))
    return binary_cells(_logit_of(scores[1]) if is_softmax else scores[1] - scores[0], is_positive=label == 1)


def _logit_of(probability: float) -> float:
    return math.log((probability + 1e-12) / (1 - probability + 1e-12))
